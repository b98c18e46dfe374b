//! `portwarden up`, `run` and `down` without further flags, as on a machine of its own: each host
//! of a test has a network namespace, in which the default ports are free.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::UNIX_EPOCH;

use portwarden_listener::tls::{CERTIFICATE_LIFETIME, CertificateAuthority, ServerTls};
use portwarden_runner::cli::must_run;
use portwarden_runner::json::port;
use portwarden_runner::up::{UpHost, first, join};
use portwarden_runner::wait::wait_for;
use portwarden_server::Credentials;
use serde_json::Value;

#[test]
fn up_run_and_down_need_no_further_flags() {
    let host = UpHost::new();
    host.cli(&["list"]).refused(2, "`portwarden up` writes this file");

    let mut up = host.up();
    let ((mut web, first), (mut api, second)) = (host.run("web"), host.run("api"));
    assert_eq!([port(&first), port(&second)], [20_000, 20_001]);

    let again = host.cli(&["up"]);
    again.ok();
    let says = format!("already running (process {})", up.pid());
    assert!(again.stdout().contains(&says), "{}", again.stdout());

    // The programs continue while portwarden is down, and keep their allocations.
    host.cli(&["down"]).ok();
    assert_eq!(up.ended(), 0, "{}", up.stderr());
    host.cli(&["down"]).refused(3, "does not run");
    let mut up = host.up();
    let tokens = |list: &Value| {
        let held = list.as_array().expect("an array").iter();
        held.map(|held| (held["name"].clone(), held["token"].clone())).collect::<Vec<_>>()
    };
    let before = tokens(&Value::from(vec![second, first]));
    assert_eq!(tokens(&host.cli(&["list", "-o", "json"]).ok()), before);
    web.assert_running();
    api.assert_running();

    // A crash leaves the lock file behind.
    up.kill();
    let _up = host.up();
    assert_eq!(tokens(&host.cli(&["list", "-o", "json"]).ok()), before);
    assert_eq!([web.terminate(), api.terminate()], [128 + 15; 2]);
    assert_eq!(host.cli(&["list", "-o", "json"]).ok(), Value::from(Vec::<Value>::new()));
}

#[test]
fn machines_join_with_a_token_and_voters_get_the_key_of_the_ca() {
    let hosts = UpHost::network(3);
    let (_first, token) = first(&hosts[0]);
    let mut second = hosts[1].up_with(&join(&hosts[1], 2, "10.65.0.1", &token));
    // The second machine is a learner, and passes the request on.
    let mut third = hosts[2].up_with(&join(&hosts[2], 3, "10.65.0.2", &token));

    let members = hosts[2].cli(&["member", "list", "-o", "json"]).ok();
    let endpoints: Vec<_> =
        members.as_array().expect("members").iter().map(|m| m["endpoint"].clone()).collect();
    assert_eq!(endpoints, ["10.65.0.1:7601", "10.65.0.2:7601", "10.65.0.3:7601"]);
    let (mut web, allocation) = hosts[2].run("web");
    assert_eq!(
        (&allocation["worker"], &allocation["address"]),
        (&"w3".into(), &"10.65.0.3".into())
    );

    let key = |at: usize| hosts[at].files.dir().join("data/ca/ca.key");
    assert!(!key(1).exists() && !key(2).exists());
    hosts[0].cli(&["member", "promote", "2"]).ok();
    wait_for("the key of the CA on the second voter", || key(1).exists().then_some(()));
    assert_eq!(fs::read(key(1)).unwrap(), fs::read(key(0)).unwrap());
    assert_eq!(fs::metadata(key(1)).unwrap().permissions().mode() & 0o777, 0o600);

    // A restart needs no flags, and ignores those of the first start.
    assert_eq!(second.terminate(), 0, "{}", second.stderr());
    let mut second = hosts[1].up();
    assert_eq!(second.terminate(), 0, "{}", second.stderr());
    let _second = hosts[1].up_with(&join(&hosts[1], 2, "10.65.0.1", "expired"));
    wait_for("a healthy cluster", || {
        (hosts[1].cli(&["status", "--check"]).code() == 0).then_some(())
    });
    assert_eq!(web.terminate(), 128 + 15);

    // A voter signs the certificate for the new address of a learner.
    assert_eq!(third.terminate(), 0, "{}", third.stderr());
    must_run(hosts[2].network.command("ip").args("address add 10.65.0.13/16 dev eth0".split(' ')));
    let mut third = hosts[2].up_with("up --address 10.65.0.13");
    assert!(!key(2).exists(), "a learner does not get the key");

    // Its certificates expire while it is off. With a token, it continues as the same member.
    assert_eq!(third.terminate(), 0, "{}", third.stderr());
    expire_certificates(&hosts[2], "10.65.0.13", &hosts[0]);
    hosts[2].cli(&["up"]).refused(2, "the certificate of this machine has expired");
    let again = join(&hosts[2], 3, "10.65.0.1", &token).replace("10.65.0.3", "10.65.0.13");
    let _third = hosts[2].up_with(&again);
    wait_for("a healthy cluster", || {
        (hosts[0].cli(&["status", "--check", "--members"]).code() == 0).then_some(())
    });
    let members = hosts[2].cli(&["member", "list", "-o", "json"]).ok();
    assert_eq!(members.as_array().map(Vec::len), Some(3), "{members}");
    assert_eq!(members[2]["id"], 3);
}

/// Replaces the certificates of a host with the same ones from two years ago. `voter` has the key
/// of the CA.
fn expire_certificates(host: &UpHost, address: &str, voter: &UpHost) {
    let credentials = Credentials::new(&host.files.dir().join("data"));
    let ca = CertificateAuthority::load(&voter.files.dir().join("data/ca")).expect("the CA");
    let name = ServerTls::load(credentials.of_node()).expect("a certificate").name();
    let request = credentials.request(address).expect("the keys");
    let then = UNIX_EPOCH.elapsed().expect("the time") - 2 * CERTIFICATE_LIFETIME;
    let expired = ca.certify_machine(&name, &request, then).expect("certificates");
    credentials.store(&expired).expect("the files");
}

#[test]
fn join_token_only_permits_joining_and_expires() {
    let hosts = UpHost::network(2);
    let (_first, token) = first(&hosts[0]);
    let refused = |token: &str, code, says: &str| {
        let line = join(&hosts[1], 2, "10.65.0.1", token);
        hosts[1].cli(&line.split(' ').collect::<Vec<_>>()).refused(code, says);
    };
    refused("pwt_secret", 2, "has no join token");
    let (ca, secret) = token.rsplit_once('_').expect("two parts");
    refused(
        &format!("{}{}_{secret}", &ca[..9], "0".repeat(64)),
        4,
        "does not belong to the cluster",
    );
    refused(&format!("{ca}_{}", "0".repeat(64)), 4, "has expired or was revoked");
    let elsewhere = join(&hosts[1], 2, "10.65.0.9", &token);
    let elsewhere = hosts[1].cli(&elsewhere.split(' ').collect::<Vec<_>>());
    elsewhere.refused(6, "cannot connect to port 7601 of 10.65.0.9");

    let [file, ca] = ["join.token", "data/ca/ca.crt"].map(|name| {
        let path = hosts[0].files.dir().join(name);
        path.display().to_string()
    });
    fs::write(&file, &token).expect("a file");
    let flags = ["--ca", &ca, "--token-file", &file];
    for line in [
        "list",
        "status",
        "member list",
        "token list",
        "token create a --role admin",
        "join-token create",
        "member remove 1",
        "snapshot save copy",
    ] {
        let args: Vec<_> = line.split(' ').chain(flags).collect();
        hosts[0].cli(&args).refused(1, "has the role join");
    }

    let short = hosts[0].cli(&["join-token", "create", "--ttl", "1s"]);
    fs::write(&file, short.stdout()).expect("a file");
    wait_for("the token to expire", || {
        let ran = hosts[0].cli(&[&["list"], &flags[..]].concat());
        (!ran.stderr().contains("has the role join")).then_some(())
    });
    refused(short.stdout().trim(), 4, "has expired or was revoked");
    let tokens = hosts[0].cli(&["token", "list"]).stdout();
    assert!(tokens.contains("join:") && !tokens.contains(secret), "{tokens}");
    assert!(!hosts[1].files.dir().join("data/up.toml").exists(), "nothing was accepted");
}

#[test]
fn machine_whose_worker_is_refused_does_not_become_a_member() {
    let hosts = UpHost::network(2);
    let (_first, token) = first(&hosts[0]);
    let cli = |host: &UpHost, line: &str| host.cli(&line.split(' ').collect::<Vec<_>>());
    cli(&hosts[0], "worker register old --address 10.65.0.2 --range s=20000-20009").ok();
    let refused = cli(&hosts[1], &join(&hosts[1], 2, "10.65.0.1", &token));
    assert!(refused.code() != 0 && refused.stderr().contains("old"), "{}", refused.stderr());
    let members = cli(&hosts[0], "member list -o json").ok();
    assert_eq!(members.as_array().map(Vec::len), Some(1), "{members}");

    cli(&hosts[0], "worker remove old").ok();
    let _second = hosts[1].up();
    cli(&hosts[1], "allocate a --worker w2 --ports 1").ok();
}

/// The first of two machines is lost. It cannot bootstrap a second cluster, and the other machine
/// recovers the first one.
#[test]
fn machine_that_has_lost_its_data_bootstraps_no_second_cluster() {
    let hosts = UpHost::network(2);
    let (mut lost, token) = first(&hosts[0]);
    let taken = join(&hosts[1], 2, "10.65.0.1", &token).replace("--worker w2", "--worker w1");
    hosts[1]
        .cli(&taken.split(' ').collect::<Vec<_>>())
        .refused(4, "pass another name with --worker");
    let members = hosts[0].cli(&["member", "list", "-o", "json"]).ok();
    assert_eq!(members.as_array().map(Vec::len), Some(1), "the machine has not joined: {members}");
    let mut left = hosts[1].up_with(&join(&hosts[1], 2, "10.65.0.1", &token));
    // The first machine can lose its data at any time after the join.
    let config = fs::read_to_string(hosts[0].files.dir().join("client.toml")).expect("the file");
    assert!(config.contains("10.65.0.2:7601"), "{config}");
    hosts[1].cli(&["allocate", "a", "--worker", "w2", "--ports", "1"]).ok();
    hosts[0].cli(&["member", "promote", "2"]).ok();
    let key = hosts[1].files.dir().join("data/ca/ca.key");
    wait_for("the key of the CA on the second voter", || key.exists().then_some(()));
    let changed = ["up", "--address", "10.65.0.3"];
    hosts[0].cli(&changed).refused(4, "first run `portwarden down`");

    lost.kill();
    fs::remove_dir_all(hosts[0].files.dir().join("data")).expect("the removal");
    let again = hosts[0].cli(&["up", "--address", "10.65.0.1"]);
    again.refused(4, "this machine was in a cluster with 10.65.0.2");

    let survivor = &hosts[1];
    let ca = || fs::read(survivor.files.dir().join("data/ca/ca.crt")).expect("a certificate");
    let old_ca = ca();
    survivor.cli(&["recover"]).refused(4, "`portwarden down`");
    survivor.cli(&["down"]).ok();
    assert_eq!(left.ended(), 0, "{}", left.stderr());
    let recovered = survivor.cli(&["recover", "-o", "json"]).ok();
    let old_data = recovered["old_data"].as_str().expect("a path");
    survivor.cli(&["up", "--data-dir", old_data]).refused(1, "`portwarden recover` has replaced");

    // The recovery outlasts a restart, also with the flags of the machine's first start.
    let mut left = survivor.up();
    survivor.cli(&["down"]).ok();
    assert_eq!(left.ended(), 0, "{}", left.stderr());
    let _left = survivor.up_with(&join(survivor, 2, "10.65.0.1", &token));
    assert_eq!(survivor.cli(&["status", "-o", "json"]).ok()["cluster_id"], recovered["cluster_id"]);
    assert_eq!(survivor.cli(&["get", "a", "-o", "json"]).ok()["worker"], "w2");
    assert_eq!(ca(), old_ca);

    let token = survivor.cli(&["join-token", "create"]).stdout();
    let _rejoined = hosts[0].up_with(&join(&hosts[0], 1, "10.65.0.2", token.trim()));
    hosts[0].cli(&["allocate", "b", "--worker", "w1", "--ports", "1"]).ok();
    wait_for("a healthy cluster", || {
        (survivor.cli(&["status", "--check"]).code() == 0).then_some(())
    });

    // The agent saves such a file when it reaches a successor.
    let id = recovered["cluster_id"].as_str().expect("an id");
    survivor.cli(&["down"]).ok();
    fs::write(survivor.files.dir().join("data/replaced").join(id), "").expect("a file");
    for command in ["up", "recover"] {
        survivor.cli(&[command]).refused(4, &format!("has replaced cluster {id}"));
    }
}

/// Runs short commands one after the other, until it is dropped. Each change must succeed.
struct Writer {
    stop: Arc<AtomicBool>,
    changes: Arc<AtomicU32>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Writer {
    fn start(host: Arc<UpHost>) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let changes = Arc::new(AtomicU32::new(0));
        let (stopped, counted) = (stop.clone(), changes.clone());
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                let args =
                    ["allocate", "written", "--worker", "batch", "--ports", "1", "-o", "json"];
                let token = host.cli(&args).ok()["token"].to_string();
                host.cli(&["release", "written", "--token", &token]).ok();
                counted.fetch_add(2, Ordering::Relaxed);
            }
        });
        Writer { stop, changes, thread: Some(thread) }
    }

    /// Waits for `count` further changes.
    fn wait_for_changes(&self, count: u32) {
        let goal = self.changes.load(Ordering::Relaxed) + count;
        wait_for("further changes", || {
            assert!(!self.thread.as_ref().expect("it runs").is_finished(), "a change has failed");
            (self.changes.load(Ordering::Relaxed) >= goal).then_some(())
        });
    }

    fn finish(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().expect("it runs").join().expect("every change succeeds");
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// A single machine becomes a fleet of four. Then a voter is permanently lost, and nobody types
/// anything.
#[test]
fn fleet_grows_from_one_machine_and_replaces_a_lost_one() {
    let hosts = UpHost::network(4);
    let hosts: Vec<_> = hosts.into_iter().map(Arc::new).collect();
    let mut alone = hosts[0].up_with("up --worker w1 --replace-after 10s");
    hosts[0].cli(&["worker", "apply", "w1", "--gpu", "memory=24GiB"]).ok();
    let (mut web, first) = hosts[0].run("web");
    let (mut model, second) = hosts[0].run_with("model", &["--gpus", "1"]);
    assert_eq!([port(&first), port(&second)], [20_000, 20_001]);
    assert_eq!(second["gpus"][0]["index"], 0);
    assert_eq!(alone.terminate(), 0, "{}", alone.stderr());

    let mut machines = vec![hosts[0].up_with("up --address 10.65.0.1")];
    let created = hosts[0].cli(&["join-token", "create"]);
    let token = created.stdout().trim().to_string();
    for number in 2..=4 {
        let line = join(&hosts[number - 1], number, "10.65.0.1", &token);
        machines.push(hosts[number - 1].up_with(&line));
    }
    let healthy_voters = |host: &UpHost| {
        let members = host.cli(&["member", "list", "-o", "json"]).json()?;
        let is_voter = |m: &&Value| m["role"] == "voter" && m["state"] != "unreachable";
        let voters: Vec<_> = members.as_array()?.iter().filter(is_voter).cloned().collect();
        let has_leader = voters.iter().any(|m| m["state"] == "leader");
        (voters.len() == 3 && has_leader).then_some(voters)
    };
    let voters = wait_for("three voters", || healthy_voters(&hosts[0]));
    // `up` writes the new members to `client.toml`, where the supervisors find them.
    web.wait_for_stderr("10.65.0.4:7601");
    model.wait_for_stderr("10.65.0.4:7601");

    let lost = voters.iter().find(|m| m["state"] == "leader").expect("a leader")["id"].clone();
    let at = lost.as_u64().expect("an id") as usize - 1;
    let remaining = &hosts[(at + 1) % 4];
    let batch =
        ["worker", "register", "batch", "--address", "10.65.0.9", "--range", "b=30000-30063"];
    remaining.cli(&batch).ok();
    let writer = Writer::start(remaining.clone());
    writer.wait_for_changes(2);
    machines[at].kill();
    fs::remove_dir_all(hosts[at].files.dir().join("data")).expect("the removal");
    writer.wait_for_changes(8);
    wait_for("three healthy voters without the lost one", || {
        healthy_voters(remaining)?.iter().all(|member| member["id"] != lost).then_some(())
    });
    writer.wait_for_changes(4);
    writer.finish();

    for (program, name) in [(&mut web, "web"), (&mut model, "model")] {
        program.assert_running();
        let held = remaining.cli(&["get", name, "-o", "json"]).ok();
        assert_eq!(held["worker"], "w1", "{held}");
    }
    // The supervisors release the ports through the remaining machines.
    assert_eq!([web.terminate(), model.terminate()], [128 + 15; 2]);
    remaining.cli(&["get", "web"]).refused(3, "web");
}

#[test]
fn advice_for_ephemeral_ports_has_the_node_and_all_that_is_reserved() {
    let host = UpHost::new();
    let reserved = "1100,1200,1300,1400,1500,1600,1700,1800,1900-1950";
    let reserve = format!("net.ipv4.ip_local_reserved_ports={reserved}");
    let widen = "net.ipv4.ip_local_port_range=1024 65000";
    must_run(host.network.command("sysctl").args(["-qw", widen, &reserve]));

    let up = host.up_with("up --listen-peer 127.0.0.1:7702");
    up.wait_for_stderr(&format!("sysctl -w {reserve},7601,7702,7801,20000-23999"));
}

#[test]
fn edit_of_client_toml_survives_a_start_with_other_settings() {
    let host = UpHost::network(1).remove(0);
    host.up().terminate();
    let file = host.path("client.toml");
    let written = fs::read_to_string(&file).expect("the file");
    fs::write(&file, written.replace("\nworker = ", "\nworker = \"mine\" # ")).expect("an edit");

    let _up = host.up_with("up --address 10.65.0.1");
    let text = fs::read_to_string(&file).expect("the file");
    assert!(text.contains("\nworker = \"mine\" # "), "{text}");
    assert!(text.contains("\nendpoints = [\"10.65.0.1:7601\"]"), "{text}");
    host.cli(&["list"]).ok();
}
