//! A cluster that keeps its number of voters automatically. After each failure, the tests only
//! start nodes again.

use std::fs;

use portwarden_runner::cli::CliOutput;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::load::{failed_calls, under_load};
use portwarden_runner::members::{first_peers, prepare_expected, spawn_expecting, spawn_three};
use portwarden_runner::tls::{Certificates, call, certify};
use portwarden_runner::wait::wait_for;
use serde_json::Value;

/// Waits until the cluster has exactly these members, and all voters are healthy. `list` runs
/// `member list`.
fn wait_for_members(list: impl Fn() -> CliOutput, voters: &[u64], spares: &[u64]) {
    let ids = |members: &[Value], which: &dyn Fn(&Value) -> bool| {
        let found = members.iter().filter(|member| which(member));
        found.filter_map(|member| member["id"].as_u64()).collect::<Vec<_>>()
    };
    wait_for(&format!("the voters {voters:?} and the spares {spares:?}"), || {
        let members = list().json()?;
        let members = members.as_array()?;
        let is_healthy = |m: &Value| {
            m["role"] == "voter" && m["state"] != "unreachable" && m["lag"].as_u64() < Some(100)
        };
        let found = (ids(members, &is_healthy), ids(members, &|m| m["spare"] == true));
        (found == (voters.to_vec(), spares.to_vec())).then_some(())
    });
}

fn list(cluster: &Cluster) -> CliOutput {
    cluster.cli(&["member", "list", "-o", "json"])
}

/// Kills a node, and deletes its data.
fn lose_disk(cluster: &mut Cluster, at: usize) {
    cluster.kill(at);
    fs::remove_dir_all(cluster.data_dir(at)).expect("the removal");
}

/// A single node grows to three voters and a spare. Then a machine is permanently lost, with its
/// disk.
#[test]
fn spare_replaces_a_lost_voter_under_load() {
    let mut cluster = Cluster::start(1);
    cluster.cli(&["member", "size", "--replace-after", "2s"]).refused(2, "voters");
    assert_eq!(cluster.cli(&["member", "size", "-o", "json"]).ok(), Value::Null);
    cluster.cli(&["member", "size", "--voters", "3"]).ok();
    let size = cluster.cli(&["member", "size", "--replace-after", "8s", "-o", "json"]).ok();
    assert_eq!(size, serde_json::json!({"voters": 3, "replace_after_ms": 8000}));
    for id in 2..=4 {
        let at = cluster.add_joining(id);
        cluster.spawn(at);
    }
    under_load(&mut cluster, 2, |cluster, load| {
        wait_for("three voters and a spare", || {
            let members = list(cluster).json()?;
            let is = |role: &str| {
                members.as_array().map(|m| m.iter().filter(|m| m["role"] == role).count())
            };
            (is("voter") == Some(3) && is("learner") == Some(1)).then_some(())
        });
        let changes = || cluster.log(0).matches("spares have become voters").count();
        wait_for("the change in the log", || (changes() > 0).then_some(()));
        assert_eq!(changes(), 1, "from one voter to three at once");
        load.wait_for_progress(5);

        let members = list(cluster).ok();
        let spare = members.as_array().expect("members").iter().find(|m| m["spare"] == true);
        let spare = spare.and_then(|member| member["id"].as_u64()).expect("a spare");
        let lost = cluster.leader();
        let lost_id = cluster.nodes[lost].id;
        lose_disk(cluster, lost);
        wait_for("the announcement", || {
            let members = list(cluster).json()?;
            let gone = members.as_array()?.iter().find(|m| m["id"] == lost_id)?;
            gone["replaced_in_ms"].as_u64().filter(|ms| *ms <= 8000).map(drop)
        });
        let voters: Vec<_> = (1..=4).filter(|id| *id != lost_id).collect();
        assert!(voters.contains(&spare));
        wait_for_members(|| list(cluster), &voters, &[lost_id]);
        load.wait_for_progress(10);
        assert_eq!(failed_calls(load), 0, "every write must succeed");
    });
}

/// Three nodes with the same command lose one disk after the other.
#[test]
fn cluster_survives_the_loss_of_each_disk_in_turn_under_load() {
    let mut cluster = prepare_expected(3);
    cluster.add_flag("--replace-after", "2s");
    spawn_three(&mut cluster);
    cluster.leader();
    let peers = first_peers(&cluster, 3);
    under_load(&mut cluster, 2, |cluster, load| {
        for (at, new_id) in (0..3).zip(4..) {
            lose_disk(cluster, at);
            spawn_expecting(cluster, at, &peers, None);
            cluster.nodes[at].id = new_id;
            let mut ids: Vec<_> = cluster.nodes.iter().map(|node| node.id).collect();
            ids.sort();
            wait_for_members(|| list(cluster), &ids, &[]);
            load.wait_for_progress(5);
        }
        assert_eq!(failed_calls(load), 0, "every write must succeed");
    });
    cluster.wait_until_healthy();
}

/// The new self of a node has the certificate of the old one.
#[test]
fn node_with_a_new_disk_keeps_its_certificate() {
    let certificates = Certificates::new();
    let mut cluster = prepare_expected(3);
    cluster.add_flag("--replace-after", "3s");
    (0..3).for_each(|at| certify(&mut cluster, at, &certificates));
    spawn_three(&mut cluster);
    let flags = certificates.flags("admin");
    let list = |cluster: &Cluster| call(cluster, &flags, "member list -o json");
    wait_for_members(|| list(&cluster), &[1, 2, 3], &[]);
    let old = cluster.nodes[1].id;
    lose_disk(&mut cluster, 1);
    let peers = first_peers(&cluster, 3);
    spawn_expecting(&mut cluster, 1, &peers, None);
    let voters: Vec<_> = (1..=4).filter(|id| *id != old).collect();
    wait_for_members(|| list(&cluster), &voters, &[]);
    for at in 0..3 {
        assert!(!cluster.log(at).contains("the same certificate"), "{}", cluster.log(at));
    }
}
