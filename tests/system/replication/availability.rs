//! A healthy majority serves although another node is partly broken, and `status` names the fault.

use std::net::Ipv4Addr;
use std::process::Command;

use itertools::Itertools as _;
use portwarden_runner::cli::must_run;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::node::{Node, PEER_PORT};
use portwarden_runner::spawned::Spawned;
use portwarden_runner::up::{UpHost, first, join};
use portwarden_runner::wait::wait_for;

fn nft(host: &UpHost, rules: &str) {
    must_run(host.network.command("nft").arg(rules));
}

/// The simulation checks how long this takes.
#[test]
fn leader_behind_a_firewall_is_replaced() {
    let hosts = UpHost::network(3);
    let cli = |at: usize, line: &str| hosts[at].cli(&line.split(' ').collect_vec());
    let (_first, token) = first(&hosts[0]);
    let _others =
        [1, 2].map(|at| hosts[at].up_with(&join(&hosts[at], at + 1, "10.65.0.1", &token)));
    cli(0, "member promote 2").ok();
    cli(0, "member promote 3").ok();
    let healthy = || {
        let ran = cli(0, "status --check -o json");
        if ran.code() == 0 { ran.json() } else { None }
    };
    let leader = wait_for("a healthy cluster", healthy)["leader"].as_u64().expect("an id") as usize;
    let follower = leader % 3 + 1;

    nft(
        &hosts[leader - 1],
        "add table inet firewall; add chain inet firewall input { type filter hook input priority \
         0; }; add rule inet firewall input iifname eth0 tcp dport { 7601, 7701 } drop",
    );
    cli(follower - 1, &format!("allocate a --worker w{follower} --ports 1 --timeout 60s")).ok();
    let link = format!("member {follower} cannot call member {leader} at 10.65.0.{leader}:7701");
    let status = wait_for("the broken link in the status", || {
        let status = cli(follower - 1, "status -o json").json()?;
        status["problems"].to_string().contains(&link).then_some(status)
    });
    assert_ne!(status["leader"], leader);

    nft(&hosts[leader - 1], "delete table inet firewall");
    wait_for("a healthy cluster", healthy);
}

/// Starts a cluster with the leader 1, and cuts the links between these pairs of nodes. The last
/// node must then serve a status with the problem `expected`, and without advice to recover.
fn assert_status_after_cuts(count: u8, cuts: &[(usize, usize)], expected: &str) {
    let hosts = UpHost::network(count.into());
    let addresses = (1..=count).map(|id| Ipv4Addr::new(10, 65, 0, id)).collect_vec();
    let nodes = Node::new_cluster(&addresses, PEER_PORT, hosts[0].files.dir());
    let start = |(host, node): (&UpHost, &Node)| {
        // The commands of a host need this file, which only `up` would write.
        std::fs::write(host.files.dir().join("client.toml"), "").expect("the file is written");
        let args = node.serve_args();
        host.spawn(&args.iter().map(String::as_str).chain(["--insecure"]).collect_vec())
    };
    let _processes = hosts.iter().zip(&nodes).map(start).collect_vec();
    let cli = |at: usize, line: &str| {
        let line = format!("--endpoints {} --only-endpoints {line}", nodes[at].client());
        hosts[at].cli(&line.split(' ').collect_vec())
    };
    let elect_first = || (cli(0, "member transfer-leader 1").code() == 0).then_some(());
    wait_for("all members to follow node 1", || {
        elect_first().filter(|()| cli(0, "status --check --members").code() == 0)
    });

    for (one, other) in cuts {
        nft(
            &hosts[one - 1],
            &format!(
                "add table ip cuts; add chain ip cuts input {{ type filter hook input priority 0; \
                 }}; add rule ip cuts input ip saddr 10.65.0.{other} drop"
            ),
        );
    }

    let problems = wait_for(expected, || {
        // A busy machine can cause an election at any time.
        cli(1, "member transfer-leader 1");
        let problems = cli(nodes.len() - 1, "status -o json").json()?["problems"].to_string();
        println!("{problems}");
        problems.contains(expected).then_some(problems)
    });
    for misleading in ["election", "no quorum", "recover"] {
        assert!(!problems.contains(misleading), "{problems}");
    }
    cli(1, "list --timeout 60s").ok();
}

#[test]
fn status_behind_a_cut_link_names_the_leader_of_the_others() {
    let expected = "member 3 reaches no leader, but member 2 has just had a heartbeat";
    assert_status_after_cuts(3, &[(3, 1)], expected);
}

#[test]
fn status_beside_a_hub_reports_its_majority() {
    let cuts = [(2, 3), (2, 4), (2, 5), (3, 4), (3, 5), (4, 5)];
    assert_status_after_cuts(5, &cuts, "2 of 5 voters, but member 1 reports that it leads");
}

#[test]
fn status_names_a_disk_that_hangs() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let mut command = Command::new("strace");
    command.args([
        "-f",
        "-e",
        "trace=fsync,fdatasync",
        "-e",
        "inject=fsync,fdatasync:delay_enter=600s",
    ]);
    command.args(["-p", &cluster.pids()[leader].to_string()]);
    let strace = Spawned::start(&cluster, "strace".into(), command);
    strace.wait_for_stderr("attached");
    cluster.worker("w", 40_063);

    let follower = cluster.nodes[(leader + 1) % 3].client();
    let problem = format!("the disk of member {} hangs", cluster.nodes[leader].id);
    wait_for("the disk in the status", || {
        let ran = cluster.cli_at(&follower, &["status", "--check", "-o", "json"]);
        (ran.code() == 1 && ran.stdout().contains(&problem)).then_some(())
    });
    drop(strace);
    cluster.wait_until_healthy();
}
