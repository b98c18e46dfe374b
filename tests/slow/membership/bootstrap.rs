//! The bootstrap of a cluster with `--expect`, and its proposal files. Either one correct cluster
//! starts, or the nodes wait and log the solution. Two clusters must never start.

use std::fs;

use portwarden_runner::cluster::Cluster;
use portwarden_runner::members::{
    assert_one_cluster, cluster_id, first_peers, has_accepted, prepare_expected, spawn_expecting,
    spawn_three, wait_for_log,
};
use portwarden_runner::tls::{Certificates, call, certify};
use portwarden_runner::wait::wait_for;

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
