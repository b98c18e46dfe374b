//! A user of a worker tries to stall its agent, or to reach the terminals of other users.

use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::process::Command;

use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_runner::cluster::{Cluster, connect_client, peak_resident_mib};
use portwarden_runner::spawned::{Spawned, foreign_listener};
use portwarden_runner::wait::wait_for;
use portwarden_runner::wire::claim;
use portwarden_runner::worker::{
    allocate, confirm, run_server, wait_until_bound, wait_until_quarantined, worker_here,
};

/// Starts a node, and a worker with an agent and a GPU. Returns them with the first port.
fn node_with_agent() -> (Cluster, u16, Spawned) {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 8);
    let agent =
        Spawned::cli(&cluster, &["agent", "--worker=w", "--interval=1s", "--gpu=memory=24GiB"]);
    agent.wait_for_stderr("listed the worker's allocations");
    (cluster, first, agent)
}

/// Starts a sleeping process with this name and these arguments, which listens on the port.
fn listener_named(cluster: &Cluster, name: &str, arguments: &[String], port: u16) -> Spawned {
    let program = cluster.dir().join(name);
    symlink("/bin/sh", &program).expect("a link");
    let mut command = Command::new(program);
    command.args(["-c", "kill -STOP $$"]).args(arguments);
    let socket = OwnedFd::from(foreign_listener(port));
    Spawned::with_stdin(cluster, "the hostile process".into(), command, socket.into())
}

/// Asserts that `run` and `stop` work, and that the agent still proves the end of a process.
fn assert_others_are_served(cluster: &Cluster) {
    let mut run = run_server(cluster, "other", &["--ports", "1"]);
    wait_until_bound(cluster, "other");
    let held = allocate(cluster, "orphaned", &["--ports", "1"]);
    confirm(cluster, &held, &["--pid", &run.pid().to_string()]);
    cluster.cli(&["stop", "other"]).ok();
    run.ended();
    wait_for("the reclaim", || (cluster.cli(&["get", "orphaned"]).code() == 3).then_some(()));
    assert_eq!(cluster.cli(&["worker", "get", "w", "-o", "json"]).ok()["phase"], "READY");
}

#[test]
fn slow_links_in_the_arguments_of_a_proxy_are_not_followed() {
    let (cluster, first, _agent) = node_with_agent();
    // Each lookup of this link visits 80 000 path components before it fails.
    let link = cluster.dir().join("l");
    symlink("./".repeat(2000) + "l", &link).expect("a link");
    let arguments = vec![link.display().to_string(); 10_000];
    let ports = Vec::from_iter(first..first + 4);
    let names = ["pasta", "pasta.avx2", "slirp4netns", "rootlessport"];
    let start = |(name, port): (_, &u16)| listener_named(&cluster, name, &arguments, *port);
    let _proxies = Vec::from_iter(names.into_iter().zip(&ports).map(start));
    wait_until_quarantined(&cluster, &ports);
    assert_others_are_served(&cluster);
}

#[test]
fn agent_stays_small_and_keeps_reporting_under_load() {
    let (cluster, _, agent) = node_with_agent();
    let (runtime, client) = connect_client(&cluster);
    let share = |number: u32| {
        let share = Some(v1::gpu_request::Share::MemoryBytes(1));
        vec![v1::Claim {
            ports: Vec::new(),
            gpus: Some(v1::GpuRequest { count: 1, share, ..Default::default() }),
            labels: (0..28).map(|key| (format!("k{key}"), "v".repeat(128))).collect(),
            bound: true,
            ..claim(&format!("flood-{number}"), "w", 0)
        }]
    };
    let before = peak_resident_mib(agent.pid());
    runtime.block_on(async {
        for chunk in &(0..8_000).chunks(200) {
            let calls = chunk.map(|number| client.allocate(share(number)));
            futures::future::try_join_all(calls).await.expect("the shares");
        }
        for number in 8_000..8_200 {
            let held = client.allocate(share(number)).await.expect("a share").allocations.remove(0);
            let authority = Some(v1::release_request::Authority::Token(held.token));
            let release =
                v1::ReleaseRequest { name: held.name, authority, now: true, ..Default::default() };
            client.release_with(release).await.expect("a release");
        }
    });
    // The reclaim shows that the agent has applied all these changes.
    assert_others_are_served(&cluster);
    let added = peak_resident_mib(agent.pid()) - before;
    assert!(added < 35, "the agent has grown by {added} MiB");
}

#[test]
fn name_of_a_process_reaches_no_terminal_unescaped() {
    let cluster = Cluster::start(1);
    let port = worker_here(&cluster, 1);
    let _hostile = listener_named(&cluster, "\x1b[2J\r\u{202e}\nx", &[], port);
    let port = port.to_string();
    for words in [
        &["adopt", "a", "--worker=w", "--pid", &cluster.pids()[0].to_string(), "--port", &port][..],
        &["run", "b", "--worker=w", "--port", &port, "--wait=0s", "--", "true"],
    ] {
        let error = cluster.cli(words).stderr();
        assert!(error.contains("[2J") && !error.contains(['\x1b', '\r', '\u{202e}']), "{error:?}");
        assert!(!error.contains("\nx"), "{error:?}");
    }
}
