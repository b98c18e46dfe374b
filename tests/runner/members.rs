//! Starts nodes that form or join a cluster, and reads the membership.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::cli::binary;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::wait::wait_for;

/// Waits until the log of a node contains `text`.
pub fn wait_for_log(cluster: &Cluster, at: usize, text: &str) {
    wait_for(text, || cluster.log(at).contains(text).then_some(()));
}

/// Waits until a node belongs to a cluster, and returns the cluster id in its data directory.
pub fn cluster_id(cluster: &Cluster, at: usize) -> String {
    let identity = cluster.data_dir(at).join("identity");
    wait_for("a cluster id", || {
        let text = fs::read_to_string(&identity).ok()?;
        text.lines().find_map(|line| line.strip_prefix("cluster ").map(String::from))
    })
}

/// Asserts that all nodes belong to the same cluster, and that it allocates ports.
pub fn assert_one_cluster(cluster: &Cluster) {
    cluster.leader();
    let ids: BTreeSet<_> = (0..cluster.nodes.len()).map(|at| cluster_id(cluster, at)).collect();
    assert_eq!(ids.len(), 1, "{ids:?}");
    cluster.worker("w", 40_063);
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
}

/// Prepares nodes that find each other. Each gets the id that a new cluster of all these nodes
/// gives it.
pub fn prepare_expected(count: usize) -> Cluster {
    let mut cluster = Cluster::prepare(count);
    let mut peers: Vec<_> = cluster.nodes.iter().map(Node::peer).collect();
    peers.sort();
    for node in &mut cluster.nodes {
        node.id = (1..).zip(&peers).find(|(_, peer)| **peer == node.peer()).expect("its rank").0;
    }
    cluster
}

/// The peer addresses of the first nodes, for `--join`.
pub fn first_peers(cluster: &Cluster, count: usize) -> String {
    cluster.nodes[..count].iter().map(Node::peer).collect::<Vec<_>>().join(",")
}

/// Starts a node that finds or bootstraps a cluster of three nodes. `failpoint` stops it before one
/// of the steps.
pub fn spawn_expecting(cluster: &mut Cluster, at: usize, list: &str, failpoint: Option<&str>) {
    let mut args = cluster.serve_args(at);
    let id = args.iter().position(|arg| arg == "--id").expect("an id");
    args.drain(id..id + 2);
    let entry = args.iter().position(|arg| arg == "--initial-cluster").expect("a list");
    args.splice(entry..entry + 2, ["--join", list, "--expect", "3"].map(String::from));
    let mut command = Command::new(binary());
    command.args(args);
    if let Some(name) = failpoint {
        command.env("FAILPOINTS", format!("{name}=return"));
    }
    cluster.spawn_as(at, command);
}

pub fn spawn_three(cluster: &mut Cluster) {
    let list = first_peers(cluster, 3);
    (0..3).for_each(|at| spawn_expecting(cluster, at, &list, None));
}

pub fn has_accepted(cluster: &Cluster, at: usize) -> bool {
    cluster.data_dir(at).join("proposal").exists()
}

/// The `member list` entry of a node, or `None`.
pub fn member(cluster: &Cluster, id: u64) -> Option<Value> {
    let members = cluster.cli(&["member", "list", "-o", "json"]).json()?;
    members.as_array()?.iter().find(|m| m["id"].as_u64() == Some(id)).cloned()
}

/// The ids of all members.
pub fn member_ids(cluster: &Cluster) -> Vec<u64> {
    let members = cluster.cli(&["member", "list", "-o", "json"]).ok();
    members.as_array().expect("an array").iter().filter_map(|m| m["id"].as_u64()).collect()
}

pub fn is_voter(cluster: &Cluster, id: u64) -> bool {
    member(cluster, id).is_some_and(|member| member["role"] == "voter")
}

/// Starts another node, which joins the cluster, and waits until it is a member.
pub fn start_joining(cluster: &mut Cluster, id: u64) -> usize {
    let at = cluster.add_joining(id);
    cluster.spawn(at);
    wait_for("the node to be a member", || member(cluster, id));
    at
}

/// Starts a node with `old` replaced by `new` in all its arguments.
pub fn spawn_at_port(cluster: &mut Cluster, at: usize, old: &str, new: &str) {
    let args = cluster.serve_args(at).into_iter().map(|arg| arg.replace(old, new));
    let mut command = std::process::Command::new(binary());
    command.args(args);
    cluster.spawn_as(at, command);
}
