//! Agents whose host is disconnected, rebooted or cloned, or has other settings of the kernel.

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::{assert_unique, port};
use portwarden_runner::mounts::with_replaced_file;
use portwarden_runner::remote::RemoteHost;
use portwarden_runner::spawned::{Spawned, foreign_listener, free_ports, server};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{
    EVERY_SECOND, SERVE, allocate, cluster_with_agent_and_flags, confirm, get, get_worker,
    run_server, start_agent, wait_for_reports, wait_until_bound,
};

/// Field failure gpustack-5181: the managed range overlapped with the ephemeral range of the
/// kernel, without a warning. The agent of portwarden warns, and prints the `sysctl` command that
/// resolves it.
#[test]
fn gpustack_5181() {
    let cluster = Cluster::start(1);
    let read = |name: &str| {
        std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).expect("the setting")
    };
    let range = read("ip_local_port_range");
    let last: u16 = range.split_whitespace().nth(1).and_then(|n| n.parse().ok()).expect("a number");
    let service = format!("service={}-{last}", last - 9);
    let flags = ["--address", "127.0.0.1", "--range", &service];
    let warns = start_agent(&cluster, &flags);
    warns.wait_for_stderr(&format!(
        "10 of range service ({} to {last}) lie in ip_local_port_range",
        last - 9
    ));
    let line = "sysctl -w net.ipv4.ip_local_reserved_ports=";
    warns.wait_for_stderr(line);
    let warning = warns.stderr();
    let ports = warning.lines().find_map(|l| l.trim().strip_prefix(line)).expect("the line");
    assert!(ports.ends_with(&format!("{}-{last}", last - 9)), "{ports}");

    // After that command the agent does not warn. The setting belongs to a network namespace, so
    // the test runs the command in a new one.
    let apart = RemoteHost::new(&cluster);
    let changed = apart
        .host
        .command("sysctl")
        .args(["-qw", &format!("net.ipv4.ip_local_reserved_ports={ports}")])
        .status();
    assert!(changed.is_ok_and(|status| status.success()), "sysctl runs");
    let args = ["agent", "--worker", "v", "--interval", "1s"];
    let silent = apart.cli(&cluster, &[&args[..], &flags].concat());
    silent.wait_for_stderr("listed the worker's allocations");
    wait_for("a report", || {
        (cluster.metric(0, "portwarden_reports_total").unwrap_or(0.0) >= 4.0).then_some(())
    });
    assert!(!silent.stderr().contains(line), "{}", silent.stderr());
}

/// A worker is disconnected for longer than every timeout. Its ports are not granted to others, and
/// after it reconnects its allocation is the same.
#[test]
fn ports_of_disconnected_worker_are_not_granted_twice() {
    let cluster = Cluster::start_with(3, &SERVE);
    let apart = RemoteHost::new(&cluster);
    let first = free_ports(2);
    let range = format!("service={first}-{}", first + 1);
    let args = ["agent", "--address", "10.0.0.1", "--range", &range];
    let agent = apart.cli(&cluster, &[&args[..], &EVERY_SECOND].concat());
    agent.wait_for_stderr("listed the worker's allocations");
    let program = server();
    let program = program.iter().map(String::as_str);
    let flags = ["run", "a", "--worker", "w", "--ports", "1", "--lease-ttl", "5s", "--"];
    let mut run = apart.cli(&cluster, &flags.into_iter().chain(program).collect::<Vec<_>>());
    let before = wait_until_bound(&cluster, "a");

    apart.disconnect();
    wait_for("the worker to be lost", || (get_worker(&cluster)["phase"] == "LOST").then_some(()));
    let lingers = wait_for("the allocation to linger", || {
        Some(get(&cluster, "a")?).filter(|a| a["phase"] == "LINGERING")
    });
    assert_eq!(lingers["ports"], before["ports"]);
    for claim in [["--ports", "1"], ["--port", &port(&before).to_string()]] {
        let refused = cluster.cli(&[&["allocate", "b", "--worker", "w"], &claim[..]].concat());
        refused.refused(4, "LOST");
    }
    run.assert_running();

    apart.reconnect();
    let after = wait_until_bound(&cluster, "a");
    assert_eq!((&after["token"], &after["ports"]), (&before["token"], &before["ports"]));
    wait_for("the worker to be ready again", || {
        (get_worker(&cluster)["phase"] == "READY").then_some(())
    });
    let other = allocate(&cluster, "b", &["--ports", "1"]);
    assert_ne!(port(&other), port(&before));
    assert_unique(&cluster.list());
    assert_eq!(run.terminate(), 128 + 15, "{}", run.stderr());
    assert!(get(&cluster, "a").is_none());
}

/// Two agents in different network namespaces are started for one worker. Only the first one
/// reports.
#[test]
fn second_agent_waits_until_the_first_is_silent() {
    let (cluster, _, mut first) = cluster_with_agent_and_flags(2, &SERVE);
    let apart = RemoteHost::new(&cluster);
    let held = allocate(&cluster, "a", &["--ports", "1"]);
    confirm(&cluster, &held, &[]);
    let second = apart.cli(&cluster, &["agent", "--worker", "w", "--interval", "1s"]);
    second.wait_for_stderr("its agent still reports");
    second.wait_for_stderr("lost_after=5s");
    // `portwarden run` refuses to start in a namespace that the agent of the worker does not see.
    let run = ["run", "b", "--worker", "w", "--ports", "1", "--", "true"];
    let mut elsewhere = apart.cli(&cluster, &run);
    assert_eq!(elsewhere.ended(), 4, "{}", elsewhere.stderr());
    assert!(elsewhere.stderr().contains("is not this machine"), "{}", elsewhere.stderr());
    first.assert_running();
    // Once the first agent is silent, the second one takes over. When the first one resumes, it
    // exits.
    first.signal("STOP");
    second.wait_for_stderr("listed the worker's allocations");
    first.signal("CONT");
    assert_eq!(first.ended(), 4, "{}", first.stderr());
    assert!(first.stderr().contains("another agent has taken over worker w"));
}

/// Starts an agent that reads another boot id, as on a clone of this machine, or after a reboot.
/// The boot id is replaced in a new mount namespace.
fn agent_with_other_boot_id(cluster: &Cluster) -> Spawned {
    let boot_id = cluster.dir().join("boot_id");
    std::fs::write(&boot_id, "00000000-0000-4000-8000-000000000001\n").expect("a file");
    let mut command = with_replaced_file("/proc/sys/kernel/random/boot_id", &boot_id);
    command.args(["--endpoints", &cluster.endpoints(), "agent"]).args(EVERY_SECOND);
    Spawned::start(cluster, "the agent with another boot id".into(), command)
}

/// After a reboot no earlier process is alive, even if another process has its pid now. So once the
/// agent has registered the new boot id, allocations from before the reboot are reclaimed at once.
#[test]
fn reboot_reclaims_confirmed_allocations() {
    let (cluster, first, mut agent_before) = cluster_with_agent_and_flags(2, &SERVE);
    let me = std::process::id().to_string();
    let alive = allocate(&cluster, "a", &["--ports", "1"]);
    confirm(&cluster, &alive, &["--pid", &me]);
    let _listener = foreign_listener(first);
    assert_eq!(agent_before.terminate(), 0);
    let _after = agent_with_other_boot_id(&cluster);
    wait_for("the allocation to be reclaimed", || get(&cluster, "a").is_none().then_some(()));
    cluster.cli(&["get", "a"]).refused(3, "its worker has booted since");
}

/// Field failure gpustack-4578: machines made from one image had the same id, and overwrote each
/// other's worker record. In portwarden the agent of a clone must wait as long as the original
/// reports.
#[test]
fn gpustack_4578() {
    let (cluster, first, mut original) = cluster_with_agent_and_flags(2, &SERVE);
    let mut production = run_server(&cluster, "production", &["--ports", "1"]);
    let before = wait_until_bound(&cluster, "production");
    let registered = get_worker(&cluster)["identity"].clone();
    let clone = agent_with_other_boot_id(&cluster);
    clone.wait_for_stderr("its agent still reports");
    clone.wait_for_stderr("clone");
    // Ten reports take longer than the limit for a silent agent.
    wait_for_reports(&cluster, 10.0);
    assert_eq!(get_worker(&cluster)["identity"], registered);
    production.assert_running();
    assert_eq!(wait_until_bound(&cluster, "production")["token"], before["token"]);
    assert_eq!(port(&allocate(&cluster, "other", &["--ports", "1"])), first + 1);
    assert_eq!(production.terminate(), 128 + 15);
    assert_eq!(original.terminate(), 0);
    clone.wait_for_stderr("listed the worker's allocations");
    assert_ne!(get_worker(&cluster)["identity"], registered);
}
