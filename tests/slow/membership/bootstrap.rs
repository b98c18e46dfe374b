//! The bootstrap of a cluster, also with invalid settings. Either one correct cluster starts, or
//! the nodes exit with an error that contains the solution. Two clusters must never start.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::members::{
    assert_one_cluster, cluster_id, first_peers, has_accepted, prepare_expected, spawn_expecting,
    spawn_three, wait_for_log,
};
use portwarden_runner::tls::{Certificates, call, certify};
use portwarden_runner::wait::wait_for;

/// The time within which a node with invalid settings must exit.
const LIMIT: Duration = Duration::from_secs(15);

/// Starts a node with another `--initial-cluster` list than the rest.
fn spawn_with_list(cluster: &mut Cluster, at: usize, list: &str) {
    let mut args = cluster.serve_args(at);
    let place = args.iter().position(|arg| arg == "--initial-cluster").expect("a list");
    args[place + 1] = list.into();
    let mut command = Command::new(binary());
    command.args(args);
    cluster.spawn_as(at, command);
}

/// The `--initial-cluster` list of some nodes.
fn list_of(cluster: &Cluster, nodes: &[usize]) -> String {
    let part = |at: &usize| format!("{}={}", cluster.nodes[*at].id, cluster.nodes[*at].peer());
    nodes.iter().map(part).collect::<Vec<_>>().join(",")
}

/// Waits until a node exits with an error, and returns that error.
fn refusal(cluster: &mut Cluster, at: usize) -> String {
    let began = Instant::now();
    let code = wait_for("a refusal", || cluster.try_exit_code(at));
    assert!(began.elapsed() < LIMIT, "it took {:?}", began.elapsed());
    assert_eq!(code, 1);
    let log = cluster.log(at);
    log.lines().rev().find(|line| line.starts_with("error")).expect("an error").to_string()
}

#[test]
fn different_initial_cluster_lists_are_refused() {
    let mut cluster = Cluster::prepare(3);
    let (all, two) = (list_of(&cluster, &[0, 1, 2]), list_of(&cluster, &[0, 2]));
    spawn_with_list(&mut cluster, 0, &all);
    spawn_with_list(&mut cluster, 1, &all);
    wait_for_log(&cluster, 0, "the cluster begins when all nodes are up");
    spawn_with_list(&mut cluster, 2, &two);
    let why = refusal(&mut cluster, 0);
    for part in ["node 3 was started with", &two, &all, "start all nodes with the same list"] {
        assert!(why.contains(part), "{part}: {why}");
    }
    // The other nodes keep running. Their logs name the node whose list differs.
    wait_for_log(&cluster, 1, "node 3 was started with --initial-cluster");
    wait_for_log(&cluster, 2, "the cluster has not begun");
    cluster.assert_running();
    assert!((0..3).all(|at| !cluster.log(at).contains("the cluster has begun")));
    // An operator starts the node with the right list.
    cluster.kill(2);
    cluster.spawn(2);
    cluster.spawn(0);
    assert_one_cluster(&cluster);
}

/// Two lists overlap, and have different lowest ids. So two nodes try to bootstrap a cluster, and
/// both must fail.
#[test]
fn overlapping_lists_start_no_cluster() {
    let mut cluster = Cluster::prepare(4);
    let (first, second) = (list_of(&cluster, &[0, 2, 3]), list_of(&cluster, &[1, 2, 3]));
    spawn_with_list(&mut cluster, 0, &first);
    spawn_with_list(&mut cluster, 2, &first);
    spawn_with_list(&mut cluster, 1, &second);
    spawn_with_list(&mut cluster, 3, &second);
    for at in [0, 1] {
        let why = refusal(&mut cluster, at);
        assert!(why.contains("start all nodes with the same list"), "{why}");
    }
    assert!((0..4).all(|at| !cluster.log(at).contains("the cluster has begun")));
}

/// Two of three nodes lost their data. They must exit, and must not bootstrap another cluster.
#[test]
fn two_emptied_nodes_start_no_new_cluster() {
    for kept in [0, 2] {
        let mut cluster = Cluster::start(3);
        assert_one_cluster(&cluster);
        cluster.kill_all();
        let others: Vec<_> = (0..3).filter(|at| *at != kept).collect();
        for at in &others {
            fs::remove_dir_all(cluster.data_dir(*at)).expect("the removal");
        }
        (0..3).for_each(|at| cluster.spawn(at));
        for at in others {
            let why = refusal(&mut cluster, at);
            assert!(why.contains(&format!("node {}", cluster.nodes[at].id)), "{why}");
            assert!(why.contains("join"), "{why}");
            let log = cluster.log(at);
            let begun = log.matches("the cluster has begun").count();
            assert!(begun <= 1, "only the first start may create a cluster: {log}");
        }
        cluster.assert_running();
        let read = cluster.cli(&["get", "a", "--timeout", "2s"]);
        assert_eq!(read.code(), 6, "one of three is no majority: {}", read.stderr());
    }
}

/// A node that lost its data exits with an error that names its id and the solution. It has
/// forgotten its votes and log entries, so it must not vote.
#[test]
fn emptied_node_is_refused_and_does_not_vote() {
    for emptied in [0, 1] {
        let mut cluster = Cluster::start(3);
        assert_one_cluster(&cluster);
        // In the first case the other two nodes are a working majority.
        cluster.kill(emptied);
        fs::remove_dir_all(cluster.data_dir(emptied)).expect("the removal");
        cluster.spawn(emptied);
        let check = |why: &str| {
            assert!(why.contains(&format!("node {}", emptied + 1)), "{why}");
            assert!(why.contains("join"), "{why}");
        };
        check(&refusal(&mut cluster, emptied));
        // In the second case there is no leader. Only one node with data is up, and the vote of the
        // emptied node would make a majority. All nodes were restarted, so they use only the state
        // on their disks.
        let up = 1 - emptied;
        cluster.kill_all();
        fs::remove_dir_all(cluster.data_dir(emptied)).expect("the removal");
        cluster.spawn(up);
        wait_for_log(&cluster, up, "starting");
        cluster.spawn(emptied);
        check(&refusal(&mut cluster, emptied));
        let read = cluster.cli(&["list", "--timeout", "3s"]);
        assert_eq!(read.code(), 6, "an emptied node voted: {}", read.stdout());
        // The third node still has its data, and completes a majority.
        cluster.spawn((0..3).find(|at| *at != up && *at != emptied).expect("a third"));
        cluster.cli(&["get", "a", "--timeout", "30s"]).ok();
    }
}

fn assert_no_cluster(cluster: &mut Cluster) {
    cluster.assert_running();
    assert!((0..3).all(|at| !cluster.log(at).contains("the cluster has begun")));
    assert_eq!(cluster.cli(&["list", "--timeout", "1s"]).code(), 6);
}

#[test]
fn more_addresses_than_expected_nodes_bootstrap_no_cluster() {
    let mut cluster = prepare_expected(4);
    let list = first_peers(&cluster, 4);
    (0..4).for_each(|at| spawn_expecting(&mut cluster, at, &list, None));
    for at in 0..4 {
        wait_for_log(&cluster, at, "--join has 4 addresses and --expect is 3");
    }
    assert_no_cluster(&mut cluster);
}

/// Each node is once the only one that has not accepted the proposal when all are killed.
#[test]
fn killed_nodes_finish_their_proposal() {
    for late in 0..3 {
        let mut cluster = prepare_expected(3);
        let list = first_peers(&cluster, 3);
        for at in 0..3 {
            let failpoint = if at == late { "formation-accept" } else { "formation-begin" };
            spawn_expecting(&mut cluster, at, &list, Some(failpoint));
        }
        let others = (0..3).filter(|at| *at != late);
        wait_for("two proposals", || {
            others.clone().all(|at| has_accepted(&cluster, at)).then_some(())
        });
        assert!(!has_accepted(&cluster, late));
        assert_no_cluster(&mut cluster);
        let proposal = |at| fs::read_to_string(cluster.data_dir(at).join("proposal"));
        let accepted = proposal((late + 1) % 3).expect("a proposal");
        cluster.kill_all();
        spawn_three(&mut cluster);
        assert_one_cluster(&cluster);
        assert!(accepted.contains(&format!("cluster {}\n", cluster_id(&cluster, late))));
    }
}

/// A node loses its disk after all have accepted the proposal. No cluster is bootstrapped, and the
/// logs show what to do.
#[test]
fn disk_lost_between_the_steps_bootstraps_no_cluster() {
    let mut cluster = prepare_expected(3);
    let list = first_peers(&cluster, 3);
    (0..3).for_each(|at| spawn_expecting(&mut cluster, at, &list, Some("formation-begin")));
    wait_for("the proposals", || (0..3).all(|at| has_accepted(&cluster, at)).then_some(()));
    cluster.kill_all();
    fs::remove_dir_all(cluster.data_dir(1)).expect("the removal");
    spawn_three(&mut cluster);
    for at in 0..3 {
        wait_for_log(&cluster, at, "delete their data directories");
    }
    assert_no_cluster(&mut cluster);
    cluster.kill_all();
    for at in [0, 2] {
        fs::remove_dir_all(cluster.data_dir(at)).expect("the removal");
    }
    spawn_three(&mut cluster);
    assert_one_cluster(&cluster);
}

/// Two empty nodes do not bootstrap a cluster while the third one has data.
#[test]
fn two_emptied_nodes_wait_for_the_third() {
    let mut cluster = prepare_expected(3);
    spawn_three(&mut cluster);
    assert_one_cluster(&cluster);
    cluster.kill_all();
    for at in [0, 1] {
        fs::remove_dir_all(cluster.data_dir(at)).expect("the removal");
    }
    spawn_three(&mut cluster);
    for at in [0, 1] {
        wait_for_log(&cluster, at, "cannot join the cluster yet");
        assert!(!has_accepted(&cluster, at));
    }
    let read = cluster.cli(&["get", "a", "--timeout", "2s"]);
    assert_eq!(read.code(), 6, "one of three is no majority: {}", read.stderr());
}

#[test]
fn nodes_with_certificates_bootstrap_a_cluster() {
    let certificates = Certificates::new();
    let mut cluster = prepare_expected(3);
    (0..3).for_each(|at| certify(&mut cluster, at, &certificates));
    // A certificate belongs to one node.
    let own = cluster.node_flags.insert(1, cluster.node_flags[&0].clone()).expect("its flags");
    spawn_three(&mut cluster);
    wait_for_log(&cluster, 2, "certificate");
    assert!((0..3).all(|at| !has_accepted(&cluster, at)));
    cluster.kill(1);
    cluster.node_flags.insert(1, own);
    let list = first_peers(&cluster, 3);
    spawn_expecting(&mut cluster, 1, &list, None);
    wait_for("a healthy cluster", || {
        let ran = call(&cluster, &certificates.flags("admin"), "status --check --timeout 5s");
        (ran.code() == 0).then_some(())
    });
}
