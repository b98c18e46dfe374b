//! A cluster that keeps its number of voters automatically, with TLS and through the CLI.

use std::fs;

use portwarden_runner::cli::CliOutput;
use portwarden_runner::cluster::Cluster;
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

/// Kills a node, and deletes its data.
fn lose_disk(cluster: &mut Cluster, at: usize) {
    cluster.kill(at);
    fs::remove_dir_all(cluster.data_dir(at)).expect("the removal");
}

#[test]
fn size_is_set_in_parts_and_shown() {
    let cluster = Cluster::start(1);
    cluster.cli(&["member", "size", "--replace-after", "2s"]).refused(2, "voters");
    assert_eq!(cluster.cli(&["member", "size", "-o", "json"]).ok(), Value::Null);

    cluster.cli(&["member", "size", "--voters", "3"]).ok();
    let size = cluster.cli(&["member", "size", "--replace-after", "8s", "-o", "json"]).ok();
    assert_eq!(size, serde_json::json!({"voters": 3, "replace_after_ms": 8000}));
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
