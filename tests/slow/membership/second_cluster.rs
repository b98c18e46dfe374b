//! The founder of a grown cluster loses its disk, and bootstraps a second cluster.

use std::fs;
use std::process::Command;

use portwarden_client::{Claim, Gpus, Reason};
use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::{Cluster, connect_client, discovering};
use portwarden_runner::members::start_joining;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::{WAIT_MAX, wait_for};

/// A command that has only the address of the founder, and saves the members.
fn command(cluster: &Cluster, line: &str) -> Command {
    let args: Vec<_> = line.split(' ').collect();
    discovering(cluster, Command::new(binary()), &cluster.nodes[0].client(), &args)
}

fn cli(cluster: &Cluster, line: &str) -> CliOutput {
    CliOutput::of(&[line], &mut command(cluster, line))
}

#[test]
fn clients_stay_with_their_cluster_until_it_is_gone() {
    let mut cluster = Cluster::start(1);
    for id in [2, 3] {
        start_joining(&mut cluster, id);
        cluster.line(&format!("member promote {id} --timeout 60s")).ok();
    }
    cluster.worker("w", 40_063);
    let (runtime, client) = connect_client(&cluster);
    let client = client.with_timeout(WAIT_MAX);
    let allocate = |name: &str| {
        runtime.block_on(client.allocate([Claim::new(name).worker("w").gpus(Gpus::count(1))]))
    };
    allocate("first").expect("the only GPU");

    let founder = cluster.nodes[0].client();
    let file = cluster.dir().join(format!("portwarden/members/{founder}.members"));
    wait_for("the saved members", || {
        cli(&cluster, "list");
        file.exists().then_some(())
    });

    // The founder would exit if the others reached it before it has bootstrapped.
    cluster.pause(1);
    cluster.pause(2);
    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0)).expect("the data directory");
    cluster.spawn(0);
    let list_workers = ["worker", "list", "-o", "json", "--only-endpoints", "--timeout", "60s"];
    let no_workers = cluster.cli_at(&founder, &list_workers).ok();
    cluster.resume(1);
    cluster.resume(2);

    // A running client, a new command and a restarted agent stay with the first cluster.
    runtime.block_on(client.get("first", None)).expect("the allocation in the first cluster");
    assert_eq!(allocate("second").expect_err("a refusal").reason(), Some(Reason::Capacity));
    cli(&cluster, "get first --timeout 60s").ok();
    let agent = command(&cluster, "agent --worker v --address 127.0.0.2 --range s=20000-20001");
    Spawned::start(&cluster, "agent".into(), agent)
        .wait_for_stderr("listed the worker's allocations");
    assert_eq!(cluster.cli_at(&founder, &list_workers).ok(), no_workers);

    // Silence proves nothing.
    cluster.kill(1);
    cluster.pause(2);
    wait_for("the error that says how to switch", || {
        let listed = cli(&cluster, "list --timeout 3s");
        listed.refused(6, "nothing was changed");
        listed.stderr().contains(&format!("delete {}", file.display())).then_some(())
    });

    // With all other ports closed on loopback, this is a playground that was started anew.
    cluster.kill(2);
    cli(&cluster, "get first --timeout 60s").refused(3, "first");
    let listed = runtime.block_on(client.list(Default::default())).expect("a listing");
    assert!(listed.items.is_empty());
}
