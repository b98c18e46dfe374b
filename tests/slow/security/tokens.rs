//! Access tokens on a cluster with TLS: the first one, roles and scopes, revocation, expiry, and a
//! node without a leader.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use portwarden_client::read_token;
use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::tls::{Certificates, call, call_at, cluster};
use portwarden_runner::wait::wait_for;

/// The error for a token that the cluster does not have.
const REFUSED: &str = "the access token is wrong, was revoked or has expired";

/// A cluster whose clients use tokens. The files of the tokens are in the directory of the cluster.
struct Tokens {
    certificates: Certificates,
    cluster: Cluster,
}

impl Tokens {
    fn new() -> Tokens {
        let certificates = Certificates::new();
        let cluster = cluster(&certificates);
        Tokens { certificates, cluster }
    }

    /// The file for the token with this name.
    fn file(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(format!("{name}.token"))
    }

    /// The flags of a client with this token.
    fn flags(&self, name: &str) -> Vec<String> {
        let (ca, token) = (self.certificates.path("ca.crt"), self.file(name));
        [("--ca", ca), ("--token-file", token)]
            .into_iter()
            .flat_map(|(flag, file)| [flag.to_string(), file.display().to_string()])
            .collect()
    }

    /// Creates a token with the certificate of an admin.
    fn create(&self, name: &str, role: &str) {
        let line =
            format!("token create {name} --role {role} --file {}", self.file(name).display());
        call(&self.cluster, &self.certificates.flags("admin"), &line).ok();
    }

    /// Runs a command with this token on all nodes.
    fn call(&self, name: &str, line: &str) -> CliOutput {
        call(&self.cluster, &self.flags(name), line)
    }

    /// Runs a command with this token on one node.
    fn call_node(&self, at: usize, name: &str, line: &str) -> CliOutput {
        call_at(&self.cluster.nodes[at].client(), &self.flags(name), line)
    }
}

#[test]
fn bootstrap_works_once_with_the_secret_of_the_same_node() {
    let tokens = Tokens::new();
    let (cluster, ca) = (&tokens.cluster, tokens.certificates.path("ca.crt"));
    let bootstrap = |endpoints: &str, at: usize, name: &str| {
        let (dir, file) = (cluster.data_dir(at), tokens.file(name));
        let (dir, file) = (dir.display(), file.display());
        let line = format!("token bootstrap --data-dir {dir} --file {file}");
        call_at(endpoints, &["--ca".into(), ca.display().to_string()], &line)
    };
    let own = cluster.nodes[0].client();
    bootstrap(&cluster.endpoints(), 0, "admin").refused(2, "--endpoints");
    bootstrap(&own, 1, "admin").refused(1, "belongs to another node");
    assert!(!tokens.file("admin").exists(), "there is no file without a token");

    let secret = cluster.data_dir(0).join("bootstrap-secret");
    fs::copy(secret, tokens.file("secret")).expect("a copy");
    tokens.call_node(0, "secret", "list").refused(1, "does not allow this call");

    bootstrap(&own, 0, "admin").ok();
    let created = tokens.call("admin", "token create shown --role reader -o json").ok();
    let fields: Vec<_> = created.as_object().expect("an object").keys().collect();
    let expected = [
        "created_at_ms",
        "created_by",
        "expires_at_ms",
        "file",
        "name",
        "name_prefix",
        "role",
        "token",
        "worker",
    ];
    assert_eq!(fields, expected);
    tokens.call("admin", "token revoke shown").ok();
    let listed = tokens.call("admin", "token list -o json").ok();
    assert_eq!(listed[0]["name"], "admin");
    assert_eq!(listed[0]["role"], "admin");
    bootstrap(&own, 0, "second").refused(4, "exists already");
    let other = cluster.nodes[1].client();
    bootstrap(&other, 1, "second").refused(4, "exists already");
}

#[test]
fn stale_read_that_waits_past_the_revocation_of_its_token_is_refused() {
    let tokens = Tokens::new();
    tokens.create("admin", "admin");
    tokens.create("reader", "reader");
    let revision = tokens.call("admin", "status -o json").ok()["revision"].as_u64().unwrap();
    let read = format!("list --stale --min-revision {} --timeout 60s", revision + 8);
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| tokens.call("reader", &read));
        // The read usually arrives during this call. If it arrives after the revocation, the result
        // is the same.
        tokens.call("reader", "list").ok();
        tokens.call("admin", "token revoke reader").ok();
        for n in (0..).take_while(|_| !waiting.is_finished()) {
            tokens.create(&format!("next-{n}"), "reader");
        }
        waiting.join().unwrap().refused(1, REFUSED);
    });
}

#[test]
fn first_token_can_come_from_a_file() {
    let mut tokens = Tokens::new();
    let file = tokens.file("admin");
    fs::write(&file, "0123456789abcdef0123456789abcdef\n").expect("a file");
    tokens.cluster.add_flag("--bootstrap-token-file", &file.display().to_string());
    tokens.cluster.kill(0);
    tokens.cluster.spawn(0);
    wait_for("the first token", || (tokens.call("admin", "token list").code() == 0).then_some(()));
}

#[test]
fn token_has_a_role_and_a_scope() {
    let tokens = Tokens::new();
    tokens.create("admin", "admin");
    tokens.create("operator", "operator");
    tokens.create("gpu1", "agent");
    tokens.create("team-a", "scheduler --names a-");
    tokens.create("team-b", "scheduler --names b-");
    tokens.create("reader", "reader");
    let denied = "does not allow this call";
    let register =
        |worker| format!("worker register {worker} --address 10.0.0.1 --range service=40000-40063");
    for (name, line, denial) in [
        ("gpu1", &*register("gpu1"), None),
        ("gpu1", &*register("gpu2"), Some("can use only worker gpu1")),
        ("team-a", &*register("gpu2"), Some(denied)),
        ("team-a", "allocate a-1 --worker gpu1 --ports 1", None),
        ("team-b", "allocate b-1 --worker gpu1 --ports 1", None),
        ("team-a", "allocate b-2 --worker gpu1 --ports 1", Some("begin with \"a-\"")),
        ("reader", "get a-1", None),
        ("reader", "allocate a-2 --worker gpu1 --ports 1", Some(denied)),
        ("team-a", "release a-1 --force --reason x", Some("needs the role operator")),
        ("operator", "release a-1 --force --reason x", None),
        ("operator", "token list", Some(denied)),
        ("admin", "member list", None),
    ] {
        let ran = tokens.call(name, line);
        match denial {
            None => drop(ran.ok()),
            Some(denial) => ran.refused(1, denial),
        }
    }
    // A fencing token is no permission.
    let held = tokens.call("team-b", "get b-1 -o json").ok();
    assert_eq!(held["granted_by"], "team-b");
    let release = format!("release b-1 --token {}", held["token"]);
    tokens.call("team-a", &release).refused(1, "begin with \"a-\"");
    tokens.call("team-b", &release).ok();
}

#[test]
fn revoked_token_stops_working_on_all_nodes() {
    let mut tokens = Tokens::new();
    tokens.cluster.kill(0);
    tokens.cluster.add_flag("--log-level", "debug");
    tokens.cluster.spawn(0);
    tokens.create("a", "reader");
    tokens.create("b", "reader --ttl 1s");
    fs::write(tokens.file("unknown"), "pwt_unknown").expect("a file");
    for at in 0..3 {
        wait_for("the node to accept the token", || {
            (tokens.call_node(at, "a", "list --timeout 5s").code() == 0).then_some(())
        });
        tokens.call_node(at, "unknown", "list").refused(1, REFUSED);
    }
    let header = |name: &str| {
        let token = read_token(&tokens.file(name)).expect("a token");
        format!("Authorization: Bearer {token}\r\n")
    };
    let node = &tokens.cluster.nodes[0];
    assert!(
        tokens.certificates.metrics(node, None, &header("a")).contains("portwarden_has_leader")
    );
    for refused in ["", &*header("unknown")] {
        assert!(tokens.certificates.metrics(node, None, refused).starts_with("HTTP/1.1 401"));
    }

    let mut watch = Command::new(binary());
    watch.args(["--endpoints", &tokens.cluster.endpoints()]).args(tokens.flags("a")).arg("watch");
    let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    let mut header_line = String::new();
    let mut printed = BufReader::new(watch.stdout.take().expect("piped"));
    printed.read_line(&mut header_line).expect("the watch has begun");

    call(&tokens.cluster, &tokens.certificates.flags("admin"), "token revoke a").ok();
    for name in ["a", "b"] {
        for at in 0..3 {
            wait_for("the node to refuse the token", || {
                let ran = tokens.call_node(at, name, "list --timeout 5s");
                (ran.code() == 1 && ran.stderr().contains(REFUSED)).then_some(())
            });
        }
    }
    let ended = wait_for("the watch to end", || watch.try_wait().expect("a status"));
    let mut error = String::new();
    watch.stderr.take().expect("piped").read_to_string(&mut error).expect("text");
    assert!(ended.code() == Some(1) && error.contains(REFUSED), "{ended:?}: {error}");

    for at in 0..3 {
        let log = tokens.cluster.log(at);
        for name in ["a", "b", "unknown"] {
            let token = read_token(&tokens.file(name)).expect("a token");
            assert!(!log.contains(&token), "the log of node {at} contains a token");
        }
    }
}

/// A node without a leader cannot know whether an unknown token is new. So it never says that the
/// token is wrong.
#[test]
fn node_without_a_leader_accepts_known_tokens_for_stale_reads() {
    let mut tokens = Tokens::new();
    tokens.create("a", "reader");
    fs::write(tokens.file("unknown"), "pwt_unknown").expect("a file");
    tokens.call_node(0, "a", "list").ok();
    tokens.cluster.kill(1);
    tokens.cluster.kill(2);
    tokens.call_node(0, "a", "list --stale").ok();
    tokens.call_node(0, "a", "status").ok();
    tokens.call_node(0, "a", "list --timeout 2s").refused(6, "");
    tokens.call_node(0, "unknown", "list --stale --timeout 2s").refused(6, "");
}
