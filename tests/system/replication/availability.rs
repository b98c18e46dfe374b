//! A healthy majority serves although another node is partly broken, and `status` names the fault.

use std::process::Command;

use itertools::Itertools as _;
use portwarden_runner::cli::must_run;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::problems::{self, Kind};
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
    let target = format!("10.65.0.{leader}:7701");
    let status = wait_for("the broken link in the status", || {
        let status = cli(follower - 1, "status -o json").json()?;
        let blocked = problems::of_kind(&status, Kind::LinkBlocked).pop()?;
        blocked.to_string().contains(&target).then_some(status)
    });
    assert_ne!(status["leader"], leader);

    nft(&hosts[leader - 1], "delete table inet firewall");
    wait_for("a healthy cluster", healthy);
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
    let id = cluster.nodes[leader].id;
    wait_for("the disk in the status", || {
        let ran = cluster.cli_at(&follower, &["status", "--check", "-o", "json"]);
        (ran.code() == 1 && problems::member_has(&ran.json()?, id, Kind::DiskHangs)).then_some(())
    });
    drop(strace);
    cluster.wait_until_healthy();
}
