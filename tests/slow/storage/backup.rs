//! Backups, restores, and the recovery of a cluster that lost its majority.

use portwarden_proto::v1;
use portwarden_runner::backups::{restored, same_holdings};
use portwarden_runner::cli::path_text;
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::json::ports;
use portwarden_runner::load::under_load;
use portwarden_runner::members::{prepare_expected, spawn_three};
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::worker_here;

/// A backup is taken while clients write, and restored into a new cluster. The new cluster has the
/// same table, but a worker grants nothing until an operator has verified it. Tokens of the old
/// cluster are refused.
#[test]
fn restored_cluster_allocates_only_on_verified_workers_under_load() {
    let mut cluster = Cluster::start(3);
    cluster.worker("v", 40063);
    let file = cluster.dir().join("saved.snap");
    under_load(&mut cluster, 2, |cluster, load| {
        load.wait_for_progress(10);
        for at in 0..3 {
            let endpoint = cluster.nodes[at].client();
            cluster.cli_at(&endpoint, &["snapshot", "save", &path_text(&file)]).ok();
        }
        load.wait_for_progress(5);
    });
    let held = cluster.cli(&["allocate", "a", "--worker", "v", "--ports", "2", "-o", "json"]).ok();
    cluster.cli(&["snapshot", "save", &path_text(&file)]).ok();
    let before = cluster.list();
    let inspected = cluster.cli(&["snapshot", "inspect", &path_text(&file), "-o", "json"]).ok();
    assert_eq!(inspected["allocations"], before.len());
    // This allocation is not in the backup.
    let late = cluster.cli(&["allocate", "late", "--worker", "v", "--ports", "1", "-o", "json"]);
    let late = ports(&[late.ok()])[0].1;

    let new = restored(&cluster, &file, 1);
    same_holdings(&new.list(), &before);
    let status = new.cli(&["status", "-o", "json"]).ok();
    assert_ne!(status["cluster_id"], inspected["cluster_id"]);
    assert!(status["revision"].as_u64() > Some(1 << 40));
    assert!(problems::has(&status, Kind::WorkerUnverified), "{status}");

    let allocate = ["allocate", "b", "--worker", "v", "--ports", "1"];
    new.cli(&allocate).refused(4, "UNVERIFIED");
    new.cli(&["allocate", "b", "--selector", "", "--ports", "1"]).refused(5, "not ready");
    let token = held["token"].to_string();
    for args in [
        ["release", "a", "--token", &token].as_slice(),
        &["confirm", "a", "--token", &token],
        &["report-conflict", "a", "--token", &token, "--port", "40000"],
    ] {
        new.cli(args).refused(4, &format!("and not {token}"));
    }
    // A holder gets its new token when it repeats its request.
    let uid = held["uid"].as_str().expect("a uid");
    let again = ["allocate", "a", "--worker", "v", "--ports", "2", "--uid", uid, "-o", "json"];
    let again = new.cli(&again).ok();
    assert_eq!(ports(std::slice::from_ref(&again)), ports(std::slice::from_ref(&held)));
    assert!(again["token"].as_u64() > held["token"].as_u64());

    // An operator finds the port of the later allocation in use, and quarantines it.
    let number = late.to_string();
    new.cli(&["worker", "quarantine", "v", "--port", &number, "--reason", "in use"]).ok();
    new.cli(&["worker", "verify", "v"]).ok();
    let granted = new.cli(&["allocate", "b", "--worker", "v", "--ports", "1", "-o", "json"]).ok();
    assert_ne!(ports(&[granted])[0].1, late);
    new.cli(&["worker", "verify", "--all"]).ok();
    new.cli(&["status", "--check"]).ok();
}

/// A new cluster of three nodes starts with one restored data directory and two empty ones.
#[test]
fn restored_cluster_starts_with_two_empty_nodes() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40063);
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1", "--bound"]).ok();
    let file = cluster.dir().join("saved.snap");
    cluster.cli(&["snapshot", "save", &path_text(&file)]).ok();
    let mut new = restored(&cluster, &file, 3);
    wait_for("three voters", || {
        (new.cli(&["member", "list"]).stdout().matches("voter").count() == 3).then_some(())
    });
    same_holdings(&new.list(), &cluster.list());
    // The cluster survives the loss of any node, also of the restored one.
    let leader = new.leader();
    new.kill(leader);
    new.cli(&["worker", "verify", "--all", "--timeout", "30s"]).ok();
    new.cli(&["allocate", "b", "--worker", "w", "--ports", "1", "--timeout", "30s"]).ok();
}

/// A file that is truncated, damaged, of a newer format, or no backup at all is refused, and so is
/// a target directory that is not empty. No incomplete directory remains.
#[test]
fn damaged_backup_is_refused_and_leaves_no_files() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40063);
    for i in 0..5 {
        cluster.cli(&["allocate", &format!("i{i}"), "--worker", "w", "--ports", "1"]).ok();
    }
    let file = cluster.dir().join("saved.snap");
    cluster.cli(&["snapshot", "save", &path_text(&file)]).ok();
    let good = std::fs::read(&file).expect("the file");
    let bad = cluster.dir().join("bad.snap");
    let target = cluster.dir().join("target");
    let restore = |id: &str| {
        let (bad, target) = (path_text(&bad), path_text(&target));
        let list = format!("{id}=127.0.0.1:1");
        let args = ["snapshot", "restore", &bad, "--data-dir", &target, "--id", id];
        cluster.cli(&[&args[..], &["--initial-cluster", &list]].concat())
    };
    let mut newer = good.clone();
    newer[7] = 9;
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    for (bytes, message) in [
        (&b""[..], "not a complete backup"),
        (b"not a backup at all", "it is not a snapshot"),
        (&good[..good.len() - 1], "it ends too early"),
        (&good[..good.len() / 2], "it ends too early"),
        (&flipped, "wrong checksum"),
        (&[&good[..], b"x"].concat(), "something follows its end"),
        (&newer, "format version 9"),
    ] {
        std::fs::write(&bad, bytes).expect("a file");
        for ran in [restore("1"), cluster.cli(&["snapshot", "inspect", &path_text(&bad)])] {
            ran.refused(2, message);
            assert!(ran.stderr().contains("bad.snap"), "{}", ran.stderr());
        }
        assert!(!target.exists());
    }
    std::fs::write(&bad, &good).expect("a file");
    std::fs::create_dir(&target).expect("a directory");
    std::fs::write(target.join("something"), "").expect("a file");
    restore("1").refused(4, "is not empty");
    std::fs::remove_file(target.join("something")).expect("the file");
    restore("1").ok();
    restore("1").refused(4, "is not empty");
    let left: Vec<_> = std::fs::read_dir(&target)
        .expect("the directory")
        .map(|item| item.expect("an item").file_name().into_string().expect("a name"))
        .filter(|name| name.starts_with('.'))
        .collect();
    assert!(left.is_empty(), "{left:?}");
    let missing = path_text(&cluster.dir().join("missing"));
    cluster.cli(&["snapshot", "inspect", &missing]).refused(2, "missing");
    cluster.cli(&["snapshot", "save", "/nowhere/at/all"]).refused(2, "/nowhere/at/all");
}

/// Scheduled backups can be read, and the oldest ones are deleted.
#[test]
fn backups_are_written_on_schedule() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = path_text(dir.path());
    let flags = ["--backup-dir", &path, "--backup-every", "1s", "--backup-keep", "2"];
    let cluster = Cluster::start_with(1, &flags);
    let names = || {
        let mut names: Vec<_> = std::fs::read_dir(dir.path())
            .expect("the directory")
            .map(|item| item.expect("an item").path())
            .filter(|path| path.extension().is_some_and(|e| e == "backup"))
            .collect();
        names.sort();
        names
    };
    for i in 0..4 {
        cluster.worker(&format!("w{i}"), 40063);
        let revision = i + 1;
        wait_for("a backup of this revision", || {
            let newest = names().pop()?;
            let shown = cluster.cli(&["snapshot", "inspect", &path_text(&newest), "-o", "json"]);
            (shown.json()?["revision"].as_u64()? == revision).then_some(())
        });
    }
    wait_for("the oldest backups to be deleted", || (names().len() == 2).then_some(()));
    assert_eq!(cluster.metric(0, "portwarden_backups_total{result=\"failed\"}"), Some(0.0));
}

/// A cluster lost two of three nodes permanently. `recover` creates a new cluster from the data of
/// the third one. It refuses to do so while the other nodes may be alive.
#[test]
fn cluster_is_recovered_from_one_surviving_node() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    for i in 0..5 {
        let name = format!("i{i}");
        cluster.cli(&["allocate", &name, "--worker", "w", "--ports", "1", "--bound"]).ok();
    }
    cluster.cli(&["release", "i0", "--force"]).ok();
    let before = cluster.list();
    let survivor = (cluster.leader() + 1) % 3;
    // Waits until the survivor has all acknowledged changes.
    let own = cluster.nodes[survivor].client();
    let revision = cluster.cli(&["status", "-o", "json"]).ok()["revision"].to_string();
    cluster.cli_at(&own, &["list", "--stale", "--min-revision", &revision]).ok();
    cluster.cli_at(&own, &["history", "--only-endpoints", "--timeout", "60s"]).ok();
    let mut new = Cluster::prepare(1);
    let (from, dir) = (path_text(&cluster.data_dir(survivor)), path_text(&new.data_dir(0)));
    let list = new.initial_cluster();
    let args =
        ["recover", "--from", &from, "--data-dir", &dir, "--id", "1", "--initial-cluster", &list];
    cluster.cli(&args).refused(1, "is in use by process");
    cluster.kill(survivor);
    cluster.cli(&args).refused(4, "other members may still run");
    cluster.kill_all();
    let ran = cluster.cli(&args);
    ran.ok();
    assert!(ran.stderr().contains("are lost"), "{}", ran.stderr());
    new.spawn(0);
    new.leader();
    same_holdings(&new.list(), &before);
    let ended = new.cli(&["history", "--name", "i0", "-o", "json", "--timeout", "60s"]).ok();
    assert_eq!(ended[0]["end"]["cause"], "forced");
    new.cli(&["allocate", "x", "--worker", "w", "--ports", "1"]).refused(4, "UNVERIFIED");
    // The data directory of the survivor did not change.
    cluster.cli(&args).refused(4, "is not empty");
}

#[test]
fn dead_worker_gives_up_its_slots_after_a_restore() {
    let start_agent =
        |cluster: &Cluster| Spawned::cli(cluster, &["agent", "--worker", "w", "--interval", "1s"]);
    let fill_slot = |cluster: &Cluster, worker: &str| {
        let ports = Some(v1::port_request::Ports::Count(1));
        let claim = v1::Claim {
            name: format!("web.{worker}"),
            slot: "web".into(),
            placement: Some(v1::claim::Placement::Worker(worker.into())),
            ports: vec![v1::PortRequest { ports, ..Default::default() }],
            bound: true,
            ..Default::default()
        };
        let (runtime, client) = connect_client(cluster);
        runtime.block_on(client.allocate(vec![claim])).expect("the slot is vacant");
    };

    let old = Cluster::start(1);
    worker_here(&old, 2);
    let mut agent = start_agent(&old);
    agent.wait_for_stderr("listed the worker's allocations");
    fill_slot(&old, "w");
    let file = old.dir().join("backup");
    old.cli(&["snapshot", "save", &path_text(&file)]).ok();
    agent.kill();

    // An unverified worker may be silent for twenty times as long.
    let mut new = restored(&old, &file, 1);
    new.kill(0);
    new.add_flag("--worker-lost-after", "1s");
    new.spawn(0);
    let wait_until_lost_is = |expected: bool| {
        wait_for(&format!("worker_lost to be {expected}"), || {
            (new.cli(&["get", "web.w", "-o", "json"]).json()?["worker_lost"] == expected)
                .then_some(())
        });
    };
    wait_until_lost_is(true);
    assert_eq!(new.cli(&["worker", "get", "w", "-o", "json"]).ok()["phase"], "UNVERIFIED");

    new.worker("spare", 40_063);
    fill_slot(&new, "spare");

    let _agent = start_agent(&new);
    wait_until_lost_is(false);
}

/// The empty nodes have no ids, and the restored one cannot become the leader without their votes.
#[test]
fn nodes_with_expect_complete_a_restored_cluster() {
    let old = Cluster::start(1);
    old.worker("w", 40063);
    old.line("allocate a --worker w --ports 1").ok();
    let file = path_text(&old.dir().join("saved.snap"));
    old.cli(&["snapshot", "save", &file]).ok();

    let mut new = prepare_expected(3);
    let dir = format!("--data-dir={}", new.data_dir(0).display());
    let list = format!("--initial-cluster={}", new.initial_cluster());
    old.cli(&["snapshot", "restore", &file, &dir, "--id=1", &list]).ok();
    spawn_three(&mut new);

    wait_for("three healthy voters", || {
        (new.line("status --check --members").code() == 0).then_some(())
    });
    same_holdings(&new.list(), &old.list());
}
