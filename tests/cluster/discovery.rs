//! Commands and agents that know only some nodes of the cluster, and nodes that accept connections
//! and never answer.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::agent::SERVE;
use crate::spawned::Spawned;
use crate::support::{BINARY, CliOutput, Cluster, wait_for};

/// A command that looks for other members, and saves them in the directory of the cluster.
fn command(cluster: &Cluster, mut command: Command, endpoints: &str, args: &[&str]) -> Command {
    command.env_remove("PORTWARDEN_ONLY_ENDPOINTS").env("XDG_CACHE_HOME", cluster.dir());
    command.args(["--endpoints", endpoints]).args(args);
    command
}

fn cli(cluster: &Cluster, endpoints: &str, args: &[&str]) -> CliOutput {
    CliOutput::of(args, &mut command(cluster, Command::new(BINARY), endpoints, args))
}

/// A forced release cannot be repeated. With a silent first endpoint, its outcome would be unknown.
#[test]
fn commands_succeed_although_the_first_endpoint_is_frozen() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let frozen = (cluster.leader() + 1) % 3;
    let (first, second) =
        (cluster.nodes[frozen].client(), cluster.nodes[(frozen + 1) % 3].client());
    cluster.pause(frozen);
    let both = format!("{first},{second}");
    for name in ["a", "b"] {
        cli(&cluster, &both, &["allocate", name, "--worker", "w", "--ports", "1"]).ok();
        cli(&cluster, &both, &["release", name, "--force", "--reason", "test"]).ok();
    }
    cluster.resume(frozen);

    // With one endpoint, the command knows the others from the last one.
    cli(&cluster, &first, &["list"]).ok();
    cluster.pause(frozen);
    cli(&cluster, &first, &["allocate", "c", "--worker", "w", "--ports", "1"]).ok();
    cli(&cluster, &first, &["release", "c", "--force", "--reason", "test"]).ok();
    cluster.resume(frozen);
}

#[test]
#[ignore = "slow"]
fn restarted_agent_finds_the_cluster_although_its_only_endpoint_is_dead() {
    let mut cluster = Cluster::start_with(3, &SERVE);
    cluster.worker("w", 40_063);
    let known = (cluster.leader() + 1) % 3;
    let endpoint = cluster.nodes[known].client();
    let start = |cluster: &Cluster| {
        let args = ["agent", "--worker", "w", "--interval", "1s"];
        let agent = command(cluster, Command::new(BINARY), &endpoint, &args);
        Spawned::start(cluster, "agent".into(), agent)
    };
    let wait_for_phase = |cluster: &Cluster, phase: &str| {
        wait_for(&format!("the worker to be {phase}"), || {
            let worker: Value = cluster.cli(&["worker", "get", "w", "-o", "json"]).json()?;
            (worker["phase"] == phase).then_some(())
        });
    };
    let mut agent = start(&cluster);
    agent.wait_for_stderr("listed the worker's allocations");
    let saved = cluster.dir().join("portwarden/members").join(format!("{endpoint}.members"));
    wait_for("the saved members", || saved.exists().then_some(()));
    agent.kill();
    cluster.kill(known);
    wait_for_phase(&cluster, "LOST");
    let mut agent = start(&cluster);
    wait_for_phase(&cluster, "READY");
    agent.assert_running();
}

/// The first address of the name belongs to a node that never answers.
#[test]
#[ignore = "needs root and unshare"]
fn one_name_for_all_nodes_is_enough() {
    let cluster = Cluster::start(3);
    let hosts = cluster.dir().join("hosts");
    let lines = cluster.nodes.iter().map(|node| format!("{} portwarden.test\n", node.address));
    fs::write(&hosts, lines.collect::<String>()).expect("a file");
    let list = || {
        let mut unshare = Command::new("unshare");
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        unshare.args(["--mount", "sh", "-c", script]).arg(&hosts).arg(BINARY);
        let args = ["list", "--timeout", "3s"];
        let mut list = command(&cluster, unshare, "portwarden.test:7601", &args);
        // No command may know the members from the one before.
        list.env("XDG_CACHE_HOME", "/dev/null").stdin(Stdio::null());
        CliOutput::of(&args, &mut list)
    };
    list().ok();
    for frozen in 0..3 {
        cluster.pause(frozen);
        wait_for("a leader among the other nodes", || (list().code() == 0).then_some(()));
        cluster.resume(frozen);
    }
}
