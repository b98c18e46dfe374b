//! Nodes whose disks run full: first one of them, then all, until there is free space again.
//!
//! Each node has a small file system of its own. Only root can mount them.

use portwarden_runner::cli::CliOutput;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;
use portwarden_runner::mounts::Tmpfs;
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::wait::wait_for;
use serde_json::Value;

/// The `--low-space` limit of the nodes.
const LOW: &str = "12MiB";
/// The size in bytes of the file that a node keeps to free space in an emergency.
const RESERVE: u64 = 3 << 20;

/// Starts three nodes, each on its own disk, and waits until they have their reserve files. The
/// caller must drop the disks after the nodes.
fn start() -> (Cluster, Vec<Tmpfs>) {
    let mut cluster = Cluster::prepare(3);
    cluster.flags = ["--low-space", LOW, "--checkpoint-every", "0"].map(String::from).to_vec();
    let disks = (0..3).map(|at| Tmpfs::mount(&cluster.data_dir(at), "size=48m,mode=700")).collect();
    for at in 0..3 {
        cluster.spawn(at);
    }
    cluster.leader();
    cluster.worker("w", 40_063);
    cluster.worker("big", 59_999);
    for at in 0..3 {
        wait_for("the reserve", || {
            let reserve = std::fs::metadata(cluster.data_dir(at).join("reserve")).ok()?;
            (reserve.len() == RESERVE).then_some(())
        });
    }
    (cluster, disks)
}

/// Allocates one port. A repeated call for the same name is a repeated request.
fn allocate(cluster: &Cluster, name: &str) -> CliOutput {
    let args = ["allocate", name, "--worker", "w", "--ports", "1", "-o", "json"];
    cluster.cli(&[&args[..], &["--uid", name]].concat())
}

fn status(cluster: &Cluster) -> Value {
    cluster.cli(&["status", "-o", "json"]).ok()
}

#[test]
fn cluster_tolerates_one_full_disk_under_load() {
    let (mut cluster, disks) = start();
    allocate(&cluster, "before").ok();
    // The disk of the leader runs full.
    let full = cluster.leader();
    disks[full].fill(4 << 20);
    wait_for("the node to report low disk space", || {
        cluster.metric(full, "portwarden_low_space").filter(|low| *low == 1.0)
    });
    let id = cluster.nodes[full].id;
    wait_for("status to name only this node", || {
        problems::member_has(&status(&cluster), id, Kind::DiskLow).then_some(())
    });
    allocate(&cluster, "low").ok();

    // The disk is completely full, and the reserve is gone. The node cannot write its log, so it
    // must exit.
    cluster.pause(full);
    let _ = std::fs::remove_file(cluster.data_dir(full).join("reserve"));
    disks[full].fill_up();
    cluster.resume(full);
    let mut granted = Vec::new();
    for number in 0..8 {
        let ran = cluster.large_gang("big", &format!("gang{number}"));
        match ran.code() {
            0 => granted.push(format!("gang{number}-0")),
            // The node was the leader, and exited during this request.
            code => assert_eq!(code, 6, "{}", ran.stderr()),
        }
    }
    assert!(granted.len() >= 7, "{granted:?}");
    assert_eq!(
        cluster.ended(full),
        Some(74),
        "the node must exit because of its disk: {}",
        cluster.log(full)
    );
    let held = cluster.list();
    assert_unique(&held);
    for name in granted.iter().map(String::as_str).chain(["before", "low"]) {
        assert!(held.iter().any(|a| a["name"] == name), "{name} was lost");
    }

    // With free space it starts again under its own id, with all entries that it has acknowledged.
    disks[full].free_space();
    cluster.spawn(full);
    wait_for("all members to be healthy", || {
        (cluster.cli(&["status", "--check"]).code() == 0).then_some(())
    });
}

#[test]
fn start_on_a_full_disk_has_the_exit_code_of_a_full_disk() {
    let mut cluster = Cluster::prepare(1);
    let disk = Tmpfs::mount(&cluster.data_dir(0), "size=1m,mode=700");
    disk.fill_up();
    cluster.spawn(0);
    assert_eq!(cluster.ended(0), Some(74), "{}", cluster.log(0));
}

#[test]
fn full_disks_refuse_allocations_but_not_releases() {
    let (mut cluster, disks) = start();
    let token = |name| allocate(&cluster, name).ok()["token"].to_string();
    let (a, b) = (token("a"), token("b"));
    for disk in &disks {
        disk.fill(256 << 10);
    }
    for (at, disk) in disks.iter().enumerate() {
        wait_for("the node to delete its reserve", || {
            let gone = !cluster.data_dir(at).join("reserve").exists();
            (gone && disk.free_bytes() < 12 << 20).then_some(())
        });
    }
    wait_for("status to show that allocations are refused", || {
        problems::has(&status(&cluster), Kind::AllocationsRefused).then_some(())
    });
    allocate(&cluster, "more").refused(6, "disk nearly full");
    let register = ["worker", "register", "x", "--address", "a", "--range", "s=1-9"];
    cluster.cli(&register).refused(6, "disk nearly full");
    let refused = |at| cluster.metric(at, "portwarden_proposals_refused_total");
    assert!((0..3).filter_map(refused).sum::<f64>() >= 2.0);
    // A repeated request needs no space: it returns the existing allocation.
    assert_eq!(allocate(&cluster, "a").ok()["token"].to_string(), a);
    cluster.cli(&["confirm", "a", "--token", &a]).ok();
    cluster.cli(&["worker", "quarantine", "w", "--port", "40050", "--reason", "seen"]).ok();
    cluster.cli(&["release", "b", "--token", &b]).ok();

    // A node can restart with a full disk, even without a reserve.
    let restarted = cluster.leader();
    cluster.kill(restarted);
    cluster.spawn(restarted);
    wait_for("the node to have a leader", || {
        let ready = cluster.metric(restarted, "portwarden_has_leader");
        ready.filter(|has| *has == 1.0)
    });
    wait_for("a new leader to probe the others", || {
        problems::has(&status(&cluster), Kind::AllocationsRefused).then_some(())
    });
    allocate(&cluster, "still").refused(6, "disk nearly full");

    for disk in &disks {
        disk.free_space();
    }
    wait_for("allocations to work again", || {
        (allocate(&cluster, "after").code() == 0).then_some(())
    });
    wait_for("all members to be healthy", || {
        (cluster.cli(&["status", "--check"]).code() == 0).then_some(())
    });
    for at in 0..3 {
        wait_for("the node to create its reserve again", || {
            cluster.data_dir(at).join("reserve").exists().then_some(())
        });
    }
    let held = cluster.list();
    let names: Vec<_> = held.iter().map(|a| a["name"].as_str().unwrap_or_default()).collect();
    assert_eq!(names, ["a", "after"]);
    assert_eq!(held[0]["phase"], "BOUND");
}

#[test]
fn history_leaves_the_rest_of_the_disk_to_the_log() {
    let mut cluster = Cluster::prepare(1);
    cluster.add_flag("--low-space", LOW);
    let disk = Tmpfs::mount(&cluster.data_dir(0), "size=128m,mode=700");
    cluster.spawn(0);
    cluster.leader();
    cluster.worker("w", 40_063);
    disk.fill(40 << 20);
    allocate(&cluster, "a").ok();
    cluster.cli(&["release", "a", "--force"]).ok();
    let history = || cluster.cli(&["history", "-o", "json", "--timeout", "60s"]);
    history().refused(1, "it is unknown");
    let status = cluster.cli(&["status", "-o", "json"]).stdout();
    assert!(status.contains("the disk has less than 64 MiB free"), "{status}");
    disk.free_space();
    wait_for("the record", || history().stdout().contains("forced").then_some(()));
    cluster.kill_all();
}

/// The volume is a mount point, and has another owner than the files of the node, as in Kubernetes.
#[test]
fn restore_and_recovery_work_in_a_volume() {
    let cluster = Cluster::start(1);
    let disk = Tmpfs::mount(&cluster.dir().join("volume"), "size=128m,mode=770,uid=12345");
    std::fs::create_dir(disk.path().join("lost+found")).expect("a directory");
    let backup = cluster.dir().join("backup").display().to_string();
    cluster.cli(&["snapshot", "save", &backup]).ok();

    let dir = format!("--data-dir={}", disk.path().display());
    let list = "--initial-cluster=1=127.0.0.1:1";
    cluster.cli(&["snapshot", "restore", &backup, &dir, "--id=1", list]).ok();

    // An interrupted recovery does not block the next one.
    for name in ["successor", "successor/log"] {
        std::fs::create_dir(disk.path().join(name)).expect("a directory");
        std::os::unix::fs::chown(disk.path().join(name), Some(12345), None).expect("an owner");
    }
    cluster.cli(&["recover", &dir]).ok();

    std::os::unix::fs::chown(disk.path().join("identity"), Some(54321), None).expect("an owner");
    cluster.cli(&["recover", &dir]).refused(2, "belongs to the user with the id 54321");
}
