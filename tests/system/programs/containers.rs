//! Workers and programs in containers. The tests need no container engine: they create the same
//! namespaces, port proxies and firewall rules themselves.

use std::os::fd::OwnedFd;
use std::process::Command;

use libc::NETLINK_NETFILTER;
use netlink_sys::{Socket, SocketAddr};
use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::port;
use portwarden_runner::network::{Host, Network};
use portwarden_runner::remote::{NEW_PID_NAMESPACE, RemoteHost};
use portwarden_runner::spawned::{
    Spawned, as_child, foreign_listener, free_ports, is_child, server, wait_for_exec,
};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{
    SERVE, ZOMBIE_AFTER, allocate, cluster_with_agent, confirm, get, quarantined, wait_for_reports,
    wait_until_bound, wait_until_quarantined,
};

/// Field failure nomad-12216: the container that held a network namespace was restarted, and the
/// workloads in it could not come back. In portwarden the agent of the new namespace takes the
/// worker over, and allocations of the old namespace are reclaimed.
#[test]
fn nomad_12216() {
    let cluster = Cluster::start_with(3, &SERVE);
    let first = free_ports(1);
    let range = format!("service={first}-{first}");
    let args =
        ["agent", "--worker", "w", "--interval", "1s", "--address", "10.0.0.1", "--range", &range];
    let before = RemoteHost::new(&cluster);
    let mut agent = before.contained(&cluster, &args);
    agent.wait_for_stderr("listed the worker's allocations");
    let program = server();
    let run = ["run", "a", "--worker", "w", "--ports", "1", "--lease-ttl", "5s", "--"];
    let program = program.iter().map(String::as_str);
    let mut run = before.contained(&cluster, &run.into_iter().chain(program).collect::<Vec<_>>());
    let held = wait_until_bound(&cluster, "a");
    run.kill();
    agent.kill();
    drop(before);

    let after = RemoteHost::new(&cluster);
    let agent = after.contained(&cluster, &args);
    agent.wait_for_stderr("listed the worker's allocations");
    wait_for("the allocation of the old namespace to be reclaimed", || {
        get(&cluster, "a").is_none().then_some(())
    });
    cluster
        .cli(&["get", "a"])
        .refused(3, "the network namespace in which it was started has ended");
    let next = ["allocate", "b", "--worker", "w", "--ports", "1"];
    wait_for("its port to be granted", || (cluster.cli(&next).code() == 0).then_some(()));
    assert_eq!(port(&get(&cluster, "b").expect("it is held")), port(&held));
}

/// Field failure moby-13024: a port that a firewall rule published had no socket, so it was granted
/// to another program. The agent of portwarden reads the firewall rules and reports such a port as
/// in use. So it is not granted, and the allocation that holds it is not reclaimed.
#[test]
fn moby_13024() {
    if is_child() {
        return publish_ports();
    }
    let cluster = Cluster::start_with(3, &ZOMBIE_AFTER);
    let apart = RemoteHost::new(&cluster);
    let first = free_ports(3);
    let range = format!("service={first}-{}", first + 2);
    let args =
        ["agent", "--worker", "w", "--interval", "1s", "--address", "10.0.0.1", "--range", &range];
    let agent = apart.cli(&cluster, &args);
    agent.wait_for_stderr("listed the worker's allocations");
    let published = allocate(&cluster, "published", &["--ports", "1"]);
    assert_eq!(port(&published), first);
    let child = as_child();
    let made = apart
        .host
        .command(&child[0])
        .args(&child[1..])
        .env("PORTS", format!("{first},{}", first + 1))
        .output()
        .expect("it runs");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stdout));
    wait_until_quarantined(&cluster, &[first + 1]);
    confirm(&cluster, &published, &[]);
    assert_eq!(port(&allocate(&cluster, "a", &["--ports", "1"])), first + 2);
    cluster.cli(&["allocate", "b", "--worker", "w", "--ports", "1"]).refused(5, "1 quarantined");
    // Eight reports take longer than the limit after which closed ports are reclaimed.
    wait_for_reports(&cluster, 8.0);
    assert_eq!(get(&cluster, "published").expect("it is held")["phase"], "BOUND");
    assert_eq!(quarantined(&cluster), [u64::from(first) + 1]);
    assert!(!agent.stderr().contains("BOUND_BUT_CLOSED"), "{}", agent.stderr());

    // Without an agent the cluster grants the published ports. `run` finds that they are in use,
    // and gets another one.
    cluster.cli(&["worker", "register", "v", "--address", "10.0.0.2", "--range", &range]).ok();
    let program = server();
    let run = ["run", "c", "--worker", "v", "--ports", "1", "--"];
    let program = program.iter().map(String::as_str);
    let _run = apart.cli(&cluster, &run.into_iter().chain(program).collect::<Vec<_>>());
    assert_eq!(port(&wait_until_bound(&cluster, "c")), first + 2);
}

/// The port proxy of Docker listens on the host for a container, but is neither its child nor in
/// its cgroup. The agent must match it to the container by its arguments.
#[test]
fn port_proxy_belongs_to_its_container() {
    let (cluster, _, agent) = cluster_with_agent(2);
    let mut network = Network::new();
    let (container, other) = (network.add_host(), network.add_host());
    let main = |host: &Host| {
        let mut command = host.command("sleep");
        command.arg("1000");
        let program = Spawned::start(&cluster, "the program of a container".into(), command);
        wait_for_exec(program.pid(), "sleep");
        program
    };
    let (own, _others) = (main(&container), main(&other));
    let program = cluster.dir().join("docker-proxy");
    // A child of a parallel test could inherit a descriptor for writing, and `exec` would fail with
    // ETXTBSY.
    assert!(Command::new("cp").arg("/bin/sh").arg(&program).status().expect("cp runs").success());
    let proxy = |port: u16, to: &Host| {
        let listener = foreign_listener(port);
        let mut command = Command::new(&program);
        // The process keeps the listener open, and waits for a line that is never written.
        let fifo = cluster.dir().join(format!("fifo-{port}"));
        assert!(Command::new("mkfifo").arg(&fifo).status().expect("mkfifo runs").success());
        command.args(["-c", &format!("read line < {}", fifo.display()), "docker-proxy"]);
        command.args(["-proto", "tcp", "-host-ip", "127.0.0.1", "-host-port", &port.to_string()]);
        command.args(["-container-ip", &to.address.to_string(), "-container-port", "80"]);
        Spawned::with_stdin(
            &cluster,
            "a port proxy".into(),
            command,
            OwnedFd::from(listener).into(),
        )
    };
    let [a, b] = ["a", "b"].map(|name| allocate(&cluster, name, &["--ports", "1"]));
    let _proxies = [proxy(port(&a), &container), proxy(port(&b), &other)];
    for held in [&a, &b] {
        confirm(&cluster, held, &["--pid", &own.pid().to_string()]);
    }
    agent.wait_for_stderr("kind=\"HELD_BY_ANOTHER\" name=\"b\"");
    assert!(!agent.stderr().contains("name=\"a\""), "{}", agent.stderr());
}

/// A netlink attribute, padded to four bytes.
fn attribute(kind: u16, content: &[u8]) -> Vec<u8> {
    let length = content.len() as u16 + 4;
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), content].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// A netlink attribute with a number in network byte order.
fn number_attribute(kind: u16, number: i32) -> Vec<u8> {
    attribute(kind, &number.to_be_bytes())
}

/// A single expression of an nftables rule.
fn expression(name: &[u8], parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(1, &[attribute(1, name), attribute(2, &parts.concat())].concat())
}

/// Adds the firewall rule `tcp dport PORT redirect` for each port in the environment variable
/// `PORTS`. It sends netlink messages, because many hosts have no `nft`.
fn publish_ports() {
    let message = |kind: u16, flags: u16, family: u8, subsystem: u8, content: &[u8]| {
        let length = content.len() as u32 + 20;
        let head = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes()].concat();
        [&head, &[0; 8][..], &[family, 0, 0, subsystem], content].concat()
    };
    let compared = |value: &[u8]| {
        let data = attribute(3, &attribute(1, value));
        expression(b"cmp\0", &[number_attribute(1, 1), number_attribute(2, 0), data])
    };
    let (table, chain) = (attribute(1, b"published\0"), b"prerouting\0");
    let hook = attribute(4, &[number_attribute(1, 0), number_attribute(2, -100)].concat());
    let base = [table.clone(), attribute(3, chain), hook, attribute(7, b"nat\0")].concat();
    let mut batch = message(0x10, 1, 0, 10, &[]);
    batch.extend(message(0xa00, 0x405, 2, 0, &table));
    batch.extend(message(0xa03, 0x405, 2, 0, &base));
    let ports = std::env::var("PORTS").expect("the ports");
    let ports: Vec<u16> = ports.split(',').map(|port| port.parse().expect("a port")).collect();
    for port in &ports {
        let destination = (1..=4).zip([1, 2, 2, 2]).map(|(kind, n)| number_attribute(kind, n));
        let rule = [
            expression(b"meta\0", &[number_attribute(1, 1), number_attribute(2, 16)]),
            compared(&[6]),
            expression(b"payload\0", &destination.collect::<Vec<_>>()),
            compared(&port.to_be_bytes()),
            expression(b"redir\0", &[]),
        ]
        .concat();
        let rule = [table.clone(), attribute(2, chain), attribute(4, &rule)].concat();
        batch.extend(message(0xa06, 0xc05, 2, 0, &rule));
    }
    batch.extend(message(0x11, 1, 0, 10, &[]));
    let netlink = Socket::new(NETLINK_NETFILTER).expect("netfilter");
    netlink.bind_auto().expect("an address");
    netlink.send_to(&batch, &SocketAddr::new(0, 0), 0).expect("it is sent");
    for _ in 0..ports.len() + 2 {
        let (answer, _) = netlink.recv_from_full().expect("an answer");
        assert_eq!(answer[16..20], [0; 4], "the kernel refused the firewall rules");
    }
}

/// In a container, the agent never reports that a process has ended. The demo must therefore skip
/// the step that waits for the port of a killed server.
#[test]
fn demo_finishes_in_a_container() {
    let mut command = Command::new("unshare");
    command.args(NEW_PID_NAMESPACE).args([binary(), "demo"]);
    let output = command.output().expect("unshare starts");
    assert!(output.status.success(), "{output:?}");

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains("not in the host's PID namespace"), "{stdout}");
    assert!(stdout.contains("10 of 10 servers responded"), "{stdout}");
}
