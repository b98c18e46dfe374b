//! The access tokens after a restart, a recovery and a restore.

use std::fs;
use std::process::Command;

use portwarden_runner::cli::{CliOutput, must_run, path_text};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::text;
use portwarden_runner::tls::{Certificates, call, certify};
use portwarden_runner::wait::wait_for;

const UNCONFIRMED: &str = "can only keep and end what it has";

/// A node with TLS, whose first token is from a file.
struct Site {
    certificates: Certificates,
    cluster: Cluster,
}

impl Site {
    /// Starts the node, and creates the token `fleet`.
    fn new() -> Site {
        let (certificates, mut cluster) = (Certificates::new(), Cluster::prepare(1));
        certify(&mut cluster, 0, &certificates);
        let mut site = Site { certificates, cluster };
        fs::write(site.file("first"), "0123456789abcdef0123456789abcdef\n").unwrap();
        site.cluster.add_flag("--bootstrap-token-file", &site.file("first"));

        site.cluster.spawn(0);
        wait_for("the first token", || (site.call("first", "list").code() == 0).then_some(()));
        let create = format!("token create fleet --role scheduler --file {}", site.file("fleet"));
        site.call("first", &create).ok();
        site
    }

    fn file(&self, name: &str) -> String {
        path_text(&self.cluster.dir().join(name))
    }

    fn call(&self, token: &str, line: &str) -> CliOutput {
        let ca = path_text(&self.certificates.path("ca.crt"));
        call(&self.cluster, &["--ca".into(), ca, "--token-file".into(), self.file(token)], line)
    }

    /// Starts the node, and waits until it has decided whether to create the first token.
    fn start(&mut self) {
        let decisions = |cluster: &Cluster| cluster.log(0).matches("access token").count();
        let before = decisions(&self.cluster);
        self.cluster.spawn(0);
        wait_for("the decision", || (decisions(&self.cluster) > before).then_some(()));
    }

    /// Runs `recover` with these flags, as root on the node does.
    fn confirm(&self, flags: &str) -> CliOutput {
        let ca = &self.certificates.flags("admin")[..2];
        let data_dir = path_text(&self.cluster.data_dir(0));
        call(&self.cluster, ca, &format!("recover --data-dir {data_dir} {flags}"))
    }

    fn token_names(&self) -> Vec<String> {
        let list = call(&self.cluster, &self.certificates.flags("admin"), "token list -o json");
        list.ok().as_array().unwrap().iter().map(|token| text(&token["name"])).collect()
    }
}

#[test]
fn node_restarts_while_the_file_of_its_first_token_hangs() {
    let mut site = Site::new();
    site.cluster.terminate(0);
    fs::remove_file(site.file("first")).unwrap();
    must_run(Command::new("mkfifo").arg(site.file("first")));

    site.cluster.spawn(0);
    wait_for("the node", || (site.call("fleet", "list").code() == 0).then_some(()));
    assert!(site.cluster.log(0).contains("a path that hangs"));
}

#[test]
fn recovery_keeps_the_access_tokens_and_allows_one_more_bootstrap() {
    let mut site = Site::new();
    let data_dir = path_text(&site.cluster.data_dir(0));
    site.cluster.terminate(0);

    let recovered = site.cluster.line(&format!("recover --data-dir {data_dir}"));
    recovered.refused(0, "keeps the access tokens admin, fleet");
    recovered.refused(0, "recover --confirm NAME");
    site.start();
    site.call("fleet", "list").ok();
    site.confirm("--confirm-all").ok();

    // The file of the first token does not undo a revocation.
    site.call("first", "token revoke admin").ok();
    site.cluster.terminate(0);
    site.start();
    assert_eq!(site.token_names(), ["fleet"]);

    let admin = site.certificates.flags("admin");
    call(&site.cluster, &admin, "token create admin --role admin").ok();
    let bootstrap =
        || call(&site.cluster, &admin[..2], &format!("token bootstrap --data-dir {data_dir}"));
    bootstrap().ok();
    assert_eq!(site.token_names(), ["admin", "admin-2", "fleet"]);
    bootstrap().refused(4, "exists already");
}

#[test]
fn restore_drops_the_access_tokens_and_says_so() {
    let mut site = Site::new();
    let (backup, data_dir) = (site.file("backup"), site.cluster.data_dir(0));
    site.call("first", &format!("snapshot save {backup}")).ok();
    site.cluster.terminate(0);
    fs::remove_dir_all(&data_dir).unwrap();

    let restore = format!(
        "snapshot restore {backup} --replace --data-dir {} --id 1 --initial-cluster {}",
        data_dir.display(),
        site.cluster.initial_cluster()
    );
    site.cluster.line(&restore).refused(0, "drops all access tokens");
    site.cluster.spawn(0);
    wait_for("the first token", || (site.call("first", "list").code() == 0).then_some(()));

    // The old cluster may have revoked the certificate after the backup.
    let admin = site.certificates.flags("admin");
    call(&site.cluster, &admin, "token create evil --role admin").refused(1, UNCONFIRMED);
    site.call("first", "recover --confirm admin").ok();
    assert_eq!(site.token_names(), ["admin"]);
}

#[test]
fn recovered_token_only_keeps_and_ends_its_allocations_until_it_is_confirmed() {
    let mut site = Site::new();
    site.call("first", "worker register w --address 127.0.0.1 --range service=20000-20009").ok();
    for name in ["kept", "ended"] {
        site.call("fleet", &format!("allocate {name} --ports 1")).ok();
    }
    site.cluster.terminate(0);
    site.cluster.line(&format!("recover --data-dir {}", site.cluster.data_dir(0).display())).ok();
    site.start();

    let token = site.call("fleet", "get kept -o json").ok()["token"].to_string();
    for line in [
        "token create evil --role admin",
        "worker verify w",
        &format!("snapshot save {}", site.file("copy")),
        &format!("release kept --token {token}"),
        "recover --confirm-all",
    ] {
        site.call("first", line).refused(1, UNCONFIRMED);
    }
    site.call("fleet", &format!("confirm kept --token {token}")).ok();
    site.call("fleet", &format!("release ended --token {token}")).ok();
    site.call("fleet", "status --check").refused(1, "");
    assert!(site.call("fleet", "status").stdout().contains("the access tokens admin, fleet"));

    site.confirm("--confirm admin").ok();
    site.call("first", "worker verify w").ok();
    site.call("fleet", "allocate new --ports 1").refused(1, UNCONFIRMED);
    site.call("first", "recover --confirm fleet").ok();
    site.call("fleet", "allocate new --ports 1").ok();
    site.call("fleet", "status --check").ok();
}

#[test]
fn revocation_of_an_unknown_token_fails_and_does_not_show_the_name() {
    let site = Site::new();
    let secret = fs::read_to_string(site.file("fleet")).unwrap();
    for name in ["feet", secret.trim()] {
        let refused = site.call("first", &format!("token revoke {name}"));
        refused.refused(3, "no access token has this name");
        assert!(!refused.stderr().contains(name), "{}", refused.stderr());
    }
    site.call("fleet", "list").ok();
}
