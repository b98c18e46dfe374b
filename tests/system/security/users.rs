//! Several Unix users on the machines of `portwarden up`, with all default paths.

use std::fs::File;

use portwarden_probes::start_ticks;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::machine::Machine;
use portwarden_runner::network::{Host, Network};
use portwarden_runner::spawned::{Spawned, wait_for_exec};
use portwarden_runner::wait::wait_for;
use serde_json::{Value, json};

/// Imitates systemd. Alice can replace the program, whoever has built it, so `up --install` copies
/// it.
const SYSTEMD: &str = "mkdir -p /run/systemd/system && ln -s /bin/echo /run/bin/systemctl &&
    mount -t tmpfs -o mode=755 tmpfs /usr/local && mkdir -m 755 /usr/local/bin &&
    chown alice /run/bin";

/// Starts portwarden from the backup of a cluster without TLS. Its allocation `shared` has no
/// owner.
fn up_from_backup(machine: &Machine, flags: &str) -> Spawned {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    cluster.cli(&["allocate", "shared", "--worker", "w", "--ports", "1", "--bound"]).ok();
    let backup = cluster.dir().join("backup.snap");
    cluster.cli(&["snapshot", "save", &backup.display().to_string()]).ok();
    let mut copy = machine.command("root", "dd of=/tmp/backup.snap status=none");
    copy.stdin(File::open(backup).expect("the backup"));
    assert!(copy.status().expect("dd runs").success());
    machine.up("root", &format!("{flags} --restore /tmp/backup.snap"))
}

fn own_names(machine: &Machine, user: &str) -> Vec<Value> {
    let own = machine.cli(user, "list --mine -o json").ok();
    own.as_array().expect("an array").iter().map(|held| held["name"].clone()).collect()
}

/// Tries everything with which `user` could end or take over an allocation of another user.
fn assert_cannot_change(machine: &Machine, user: &str, held: &Value) {
    let (name, token) = (held["name"].as_str().expect("a name"), &held["token"]);
    assert_eq!(machine.get(user, name).expect("everybody reads")["token"], 0);
    for line in [
        format!("release {name} --force"),
        format!("release {name} --token {token}"),
        format!("confirm {name} --token {token}"),
        format!("stop {name}"),
    ] {
        machine.cli(user, &line).refused(1, &format!("unix:{user} cannot change {name}"));
    }
    machine.cli(user, &format!("lease revoke {}", held["lease"])).refused(1, "another caller owns");
    for line in ["token create t --role admin", "join-token create", "worker cordon w1"] {
        machine.cli(user, line).refused(1, "has the role scheduler");
    }
}

#[test]
fn users_share_a_machine_and_then_a_cluster() {
    let mut network = Network::new();
    let [first, second] = &[2001, 2002].map(|uid| Machine::with_first_uid(network.add_host(), uid));
    let mut alone = first.up("root", "--worker w1 --voters 1");
    let mut programs = ["alice", "bob", "carol"].map(|user| first.run(user, &format!("of-{user}")));
    let held = first.get("alice", "of-alice").expect("an allocation");
    assert_eq!(held["owner"], "unix:alice");
    assert_eq!(own_names(first, "bob"), ["bob/of-bob"]);
    assert_cannot_change(first, "bob", &held);
    assert_no_way_around_the_socket(first);
    let again = first.cli("bob", "up");
    again.ok();
    assert!(again.stdout().contains("All users of this machine can use it"), "{}", again.stdout());

    // A token is not the user with the same name.
    first.cli("root", "token create unix:alice --role reader").refused(2, "for Unix users");
    first.cli("root", "token create alice --role scheduler --file /tmp/alice.token").ok();
    first.cli("root", "allocate of-token --worker w1 --ports 1 --token-file /tmp/alice.token").ok();
    first.cli("alice", "release of-token --force").refused(1, "which belongs to alice");

    assert_eq!(alone.terminate(), 0, "{}", alone.stderr());
    let _first = first.up("root", "--address 10.65.0.1");
    // The node of this machine stays a learner. Its alice has the user id of bob on the first
    // machine.
    let _second = second.join(first, "node", "--address 10.65.0.2 --worker w2");
    let mut elsewhere = second.run("alice", "elsewhere");
    assert_eq!(own_names(first, "alice"), ["alice/elsewhere", "alice/of-alice"]);
    assert_cannot_change(second, "carol", &held);
    assert_cannot_change(first, "bob", &second.get("alice", "elsewhere").expect("an allocation"));
    for program in programs.iter_mut().chain([&mut elsewhere]) {
        program.assert_running();
        assert_eq!(program.terminate(), 128 + 15);
    }
    assert_eq!(own_names(first, "alice"), [] as [Value; 0]);
}

/// Attacks a machine without `--address` as bob, through its ports, its files and its socket.
fn assert_no_way_around_the_socket(machine: &Machine) {
    let bob = |line: &str| machine.sh("bob", line);
    bob("portwarden release of-alice --force --endpoints 127.0.0.1:7601").refused(1, "Unix socket");
    let release =
        "curl -sS -H content-type:application/json -d '{\"name\":\"alice/of-alice\",\"force\":{}}'";
    for (to, says) in [
        (
            "--unix-socket /run/portwarden/portwarden.sock http://localhost",
            "unix:bob cannot change",
        ),
        ("http://127.0.0.1:7601", "unauthenticated"),
        ("--insecure https://127.0.0.1:7601", "unauthenticated"),
    ] {
        let response = bob(&format!("{release} {to}/portwarden.v1.Allocator/Release")).stdout();
        assert!(response.contains(says), "{to}: {response}");
    }
    // The listener for nodes closes the connection before it reads a request. Otherwise curl would
    // get a gRPC status.
    for method in ["Forward", "Join"] {
        for to in ["--http2-prior-knowledge http", "--insecure https"] {
            let url = format!("{to}://127.0.0.1:7701/portwarden.peer.v1.Peer/{method}");
            let sent = bob(&format!("curl -sSi -H content-type:application/grpc -d '' {url}"));
            assert!(sent.code() != 0 && sent.stdout().is_empty(), "{url}: {}", sent.stdout());
        }
    }
    let listen = "--listen 127.0.0.1:7602 --listen-peer 127.0.0.1:7702";
    let node = machine
        .spawn("bob", &format!("serve --id 2 --data-dir ~/n2 {listen} --join 127.0.0.1:7701"));
    node.wait_for_stderr("cannot join yet");
    let members = machine.cli("bob", "member list -o json").ok();
    assert_eq!(members.as_array().map(Vec::len), Some(1), "{members}");
    for line in ["cat /var/lib/portwarden/log/db", "flock -n /var/lib/portwarden/LOCK true"] {
        assert!(bob(line).stderr().contains("Permission denied"), "{line}");
    }
}

#[test]
fn commands_wait_for_the_first_up() {
    let machine = Machine::with_first_uid(Host::isolated(), 2101);
    let run = machine.spawn("alice", "run web --ports 1 --listens none -- sleep 300");
    let mut resolve = machine.spawn("bob", "resolve alice/web --wait");
    run.wait_for_stderr("waiting for `portwarden up`");
    resolve.wait_for_stderr("waiting for `portwarden up`");
    let _up = machine.up("root", "--worker not-the-host");
    assert_eq!((resolve.ended(), resolve.stdout()), (0, "127.0.0.1:20000\n".into()));

    let waits = machine.spawn("bob", "run next --port 20000 -- true");
    waits.wait_for_stderr("is number 1 in the queue");
    machine.cli("bob", "resolve next").refused(3, "is number 1 in the queue");
    machine.cli("bob", "down").refused(4, "use `sudo portwarden down`");
}

#[test]
fn user_who_starts_up_administers_and_others_find_its_socket() {
    let machine = Machine::new();
    let up = machine.up("alice", "--worker w1");
    machine.cli("bob", "allocate of-bob --worker w1 --ports 1").ok();
    machine.cli("carol", "release of-bob --force").refused(1, "which belongs to unix:bob");
    let worker = machine.cli("bob", "run --ports 1 -- printenv PORTWARDEN_WORKER").stdout();
    assert_eq!(worker.trim(), "w1");
    for user in ["bob", "root"] {
        let again = machine.cli(user, "up").stdout();
        assert!(again.contains("/tmp/portwarden-2001/portwarden.sock"), "{user}: {again}");
    }
    machine.cli("root", "token list").ok();
    machine.cli("alice", "release of-bob --force").ok();
    machine.cli("bob", "snapshot save /tmp/table").refused(1, "has the role scheduler");
    up.wait_for_stderr("Cluster/Snapshot");

    machine.sh("root", "rm -r /tmp/portwarden-2001").ok();
    machine.sh("bob", "mkdir /tmp/portwarden-2001").ok();
    machine.cli("alice", "list").refused(2, "another user has created the directory");
}

#[test]
fn only_the_owner_adopts_a_process_through_the_api() {
    let machine = Machine::new();
    let listen =
        "import socket, time; s = socket.create_server((\"\", 20000)); print(1); time.sleep(300)";
    let command = machine.command("alice", &format!("exec python3 -uc '{listen}'"));
    let server = Spawned::start(&machine.files, "the server".into(), command);
    wait_for("the server", || server.stdout().contains('1').then_some(()));
    let _up = machine.up("root", "--worker w1");
    let (pid, shown) = (server.pid(), || machine.cli("bob", "worker get w1").stdout());
    wait_for("the quarantine", || shown().contains(&format!("process {pid}")).then_some(()));

    let adopt = |user: &str, pid: u32| {
        let process = json!({"pid": pid, "startTicks": start_ticks(pid).unwrap()});
        let boot_id = machine.output("root", "cat /proc/sys/kernel/random/boot_id");
        let adopt = json!({"bootId": boot_id, "process": process});
        let ports = json!([{"specific": 20000}]);
        let claim =
            json!({"name": "a", "uid": "u", "worker": "w1", "ports": ports, "adopt": adopt});
        let curl = "curl -sS -H content-type:application/json --unix-socket \
                    /run/portwarden/portwarden.sock";
        let (body, url) = (json!({"claims": [claim]}), "http://localhost/portwarden.v1.Allocator");
        machine.sh(user, &format!("{curl} -d '{body}' {url}/Allocate")).stdout()
    };
    let own =
        Spawned::start(&machine.files, "sleep".into(), machine.command("bob", "exec sleep 300"));
    wait_for_exec(own.pid(), "sleep");
    let mut attempts =
        vec![(pid, "it belongs to unix:alice"), (own.pid(), "listens on port 20000")];
    wait_for("the refusals", || {
        attempts.retain(|(pid, says)| !adopt("bob", *pid).contains(says));
        attempts.is_empty().then_some(())
    });
    let adopted =
        machine.cli("alice", &format!("adopt a --pid {pid} --port 20000 --timeout 1m -o json"));
    assert_eq!(adopted.ok()["owner"], "unix:alice");
}

#[test]
fn lost_cluster_is_restored_while_programs_continue() {
    let machines = Machine::network(3);
    let [first, second, worker] = &machines[..] else { unreachable!() };
    let start = |more: &str| {
        let flags = |number| format!("--address 10.65.0.{number} --worker w{number}");
        let up = first.up("root", &format!("{} {more}", flags(1)));
        [up, second.join(first, "node", &flags(2)), worker.join(first, "worker", &flags(3))]
    };
    let lost = start("--backup-dir /var/backups --backup-every 1s");
    let in_backup = [first.run("alice", "a"), second.run("bob", "b")];
    let version = first.get("bob", "b").expect("the allocation")["version"].as_u64();
    wait_for("a backup with both allocations", || {
        first.sh("root", "cp $(ls /var/backups/*.backup | tail -n 1) /tmp/backup");
        let backup = first.cli("root", "snapshot inspect /tmp/backup -o json").json()?;
        (backup["revision"].as_u64() >= version).then_some(())
    });
    let programs = in_backup.into_iter().chain([worker.run("carol", "later")]);
    let before = ["a", "b", "later"].map(|name| first.get("root", name).expect("an allocation"));
    wait_for("a backup in the default directory", || {
        (second.sh("root", "ls /var/lib/portwarden/backups/*.backup").code() == 0).then_some(())
    });
    let ca = || first.sh("root", "cat /var/lib/portwarden/ca/ca.crt").stdout();
    let old_ca = ca();
    drop(lost);

    first.cli("root", "up --restore /tmp/backup").refused(4, "move it away first");
    for machine in &machines {
        machine.sh("root", "rm -r /var/lib/portwarden").ok();
    }
    let _restored = start("--restore /tmp/backup");
    assert_ne!(ca(), old_ca);
    // On a machine without a node, root is a user like the others, and can become them only there.
    worker.cli("root", "token list").refused(1, "has the role scheduler");
    worker.cli("alice", "release a --force").refused(1, "can use only worker w3");
    for (held, mut program) in before.iter().zip(programs) {
        let name = held["name"].as_str().expect("a name");
        let after = wait_for("the allocation", || second.get("carol", name));
        assert_eq!([&after["ports"], &after["owner"]], [&held["ports"], &held["owner"]]);
        program.assert_running();
        assert_eq!(program.terminate(), 128 + 15);
        second.cli("carol", &format!("get {name}")).refused(3, name);
    }
    second.cli("carol", "allocate c --worker w2 --ports 1").ok();
}

#[test]
fn restored_cluster_refuses_unrecorded_certificates_and_protects_unowned_allocations() {
    let machine = Machine::network(1).remove(0);
    let _up = up_from_backup(&machine, "--address 10.65.0.1 --worker w1");
    machine.cli("bob", "release shared --force").refused(1, "belongs to the administrators");
    machine.cli("root", "release shared --force").ok();

    let ca = "/var/lib/portwarden/ca";
    machine.cli("root", &format!("certs client own --role admin --dir {ca}")).ok();
    let list = format!("list --ca {ca}/ca.crt --cert {ca}/own.crt --key {ca}/own.key");
    machine.cli("root", &list).refused(1, "the cluster has no record of it");
}

#[test]
fn installed_unit_starts_the_machine_with_its_settings() {
    let machine = Machine::new();
    let install = "up --install --worker w1 --voters 1 --replace-after 0 --data-dir '/var/my data'";
    machine.cli("alice", install).refused(2, "needs root");
    machine.cli("root", install).refused(4, "systemd does not run");
    machine.sh("root", SYSTEMD).ok();
    let calls = machine.cli("root", install).stdout();
    machine
        .cli("root", "up --install --voters 3")
        .refused(4, "would lose --data-dir, --replace-after;");
    machine.cli("root", &install.replace("--replace-after 0", "--replace-after 1h")).ok();
    assert!(calls.starts_with("daemon-reload\nenable --now portwarden-up.service\n"), "{calls}");

    let unit = machine.sh("root", "cat /etc/systemd/system/portwarden-up.service").stdout();
    let flags =
        unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/portwarden up"));
    let _up = machine.up("root", flags.expect("the command"));
    machine.cli("alice", "allocate a --worker w1 --ports 1").ok();
    let voters = wait_for("the leader to record the size", || {
        machine.cli("alice", "status -o json").ok()["sizing"]["voters"].as_u64()
    });
    assert_eq!(voters, 1);
}

#[test]
fn installation_keeps_the_edits_of_the_unit_and_a_script_of_the_operator() {
    let machine = Machine::new();
    machine.sh("root", SYSTEMD).ok();
    machine.write("root", "/usr/local/bin/portwarden", "#!/bin/sh");
    machine.cli("root", "up --install").refused(4, "move that file away");
    machine.output("root", "rm /usr/local/bin/portwarden");

    let file = "/etc/systemd/system/portwarden-up.service";
    machine.cli("root", "up --install --backup-dir '/var/a --b'").ok();
    machine.output("root", &format!("sed -i s/RestartSec=5s/RestartSec=9s/ {file}"));
    machine.cli("root", "up --install --backup-dir /var/cafe\u{301}").ok();
    let unit = machine.output("root", &format!("cat {file}"));
    assert!(unit.contains(" up \"--backup-dir=/var/cafe\u{301}\"\n"), "{unit}");
    assert!(unit.contains("RestartSec=9s"), "{unit}");
}

#[test]
fn service_never_runs_a_program_that_a_user_can_replace() {
    let machine = Machine::new();
    let root = |line: &str| machine.sh("root", line);
    root(SYSTEMD).ok();
    root("chmod g+w /usr/local && portwarden up --install")
        .refused(4, "a copy below /usr/local too");
    root("chmod g-w /usr/local && ln -s /run/bin/portwarden /usr/local/bin").ok();

    let upgrade = "sudo install /run/bin/portwarden /usr/local/bin/portwarden &&";
    assert!(root("umask 077 && portwarden up --install").stdout().contains(upgrade));
    assert_eq!(root("stat -c '%U %a' /usr/local/bin/portwarden").stdout(), "root 755\n");
    let again = root("/usr/local/bin/portwarden up --install").stdout();
    assert!(again.contains("starts at each boot") && !again.contains("copy"), "{again}");

    root("install -d -o alice /var/open && portwarden up --install --data-dir /var/open/data")
        .refused(1, "/var/open belongs to the user with the id");
}

#[test]
fn installed_unit_has_the_flags_and_the_variables_and_reads_the_file() {
    let machine = Machine::new();
    machine.sh("root", SYSTEMD).ok();
    let prepare = concat!(
        r#"printf '%s\n' 'data-dir = "data"' 'worker = "w1"' 'confirm-within = "1h"'"#,
        " >/var/up.toml"
    );
    machine.sh("root", prepare).ok();
    let install = "cd /var && PORTWARDEN_QUARANTINE=1m portwarden up --install --config up.toml \
                   --low-space 0";
    machine.sh("root", install).ok();

    let unit = machine.sh("root", "cat /etc/systemd/system/portwarden-up.service").stdout();
    let flags = "--data-dir=/var/data --config=/var/up.toml --quarantine=1m --low-space=0";
    assert!(unit.contains(&format!("ExecStart=/usr/local/bin/portwarden up {flags}\n")), "{unit}");
    assert!(unit.contains("\nOOMScoreAdjust=-900\n"), "{unit}");
    machine.sh("root", "sed -i s/1h/1s/ /var/up.toml").ok();
    let _up = machine.up("root", flags);
    machine.cli("alice", "allocate a --worker w1 --ports 1").ok();
    wait_for("the end of the allocation", || {
        (machine.cli("alice", "get a").code() == 3).then_some(())
    });
}

#[test]
fn installed_unit_has_the_address_and_the_worker_that_override_the_file() {
    let machine = Machine::new();
    machine.sh("root", SYSTEMD).ok();
    let prepare = r#"printf '%s\n' 'address = "127.0.0.2"' 'worker = "w1"' >/var/up.toml"#;
    machine.sh("root", prepare).ok();
    machine.cli("root", "up --install --config /var/up.toml --address 127.0.0.1 --worker w2").ok();

    let unit = machine.sh("root", "cat /etc/systemd/system/portwarden-up.service").stdout();
    let flags =
        unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/portwarden up"));
    let _up = machine.up("root", flags.expect("the command"));
    let held = machine.cli("alice", "allocate a --worker w2 --ports 1 -o json").ok();
    assert_eq!(held["address"], "127.0.0.1");
}

#[test]
fn single_machine_does_not_wait_for_its_agent_from_before_a_reboot() {
    let machine = Machine::new();
    machine.sh("root", "echo 0123456789abcdef0123456789abcdef >/etc/machine-id").ok();
    machine.up("root", "--worker w1").terminate();
    let random = "/proc/sys/kernel/random";
    machine
        .sh(
            "root",
            &format!("cat {random}/uuid >/tmp/boot && mount --bind /tmp/boot {random}/boot_id"),
        )
        .ok();
    let _up = machine.up("root", "--worker-lost-after 1h");
    machine.cli("alice", "run --ports 1 -- true").ok();
}
