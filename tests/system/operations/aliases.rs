//! One machine cannot be registered under two spellings of its address.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;
use std::time::{Duration, Instant};

use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::Cluster;

const HOSTS: &str =
    "127.0.1.1 own.test own\n10.0.0.1 gpu1.test gpu1\n10.0.0.2 gpu2\nfd00::2 gpu2\n";

/// Runs a command on the host `own`, which has [`HOSTS`], and looks names up in these sources.
fn cli(cluster: &Cluster, sources: &str, line: &str) -> CliOutput {
    let nsswitch = format!("hosts: {sources}\n");
    let resolver = format!("nameserver {}\noptions timeout:30\n", cluster.nodes[0].address);
    let mut script = "echo own >/proc/sys/kernel/hostname".to_string();
    for (file, text) in [("hosts", HOSTS), ("nsswitch.conf", &nsswitch), ("resolv.conf", &resolver)]
    {
        fs::write(cluster.dir().join(file), text).expect("a file");
        script += &format!(" && mount --bind {file} /etc/{file}");
    }

    let mut command = Command::new("unshare");
    command.args(["--mount", "--uts", "sh", "-c", &format!("{script} && exec \"$@\""), "sh"]);
    command.args([binary(), "--endpoints", &cluster.endpoints()]).args(line.split(' '));
    CliOutput::of(&[line], command.current_dir(cluster.dir()))
}

#[test]
fn name_and_address_of_one_machine_cannot_share_a_port() {
    let cluster = Cluster::start(1);
    let worker = |line: &str| cli(&cluster, "files", &format!("worker {line}"));
    let register = |name: &str, address: &str| {
        worker(&format!("register {name} --address {address} --range s=40000-40009"))
    };
    for (first, second) in [
        ("10.0.0.1", "gpu1"),
        ("GPU1.test.", "10.0.0.1"),
        ("gpu1", "gpu1.test"),
        ("gpu1", "::ffff:a00:1"),
        ("FD00:0::02", "gpu2"),
        ("10.0.0.1", "0x0a000001"),
        ("fd00::2", "[fd00::2]"),
        ("localhost", "own"),
    ] {
        register("a", first).ok();
        register("b", second).refused(4, "both would grant port 40000");
    }

    register("a", "10.0.0.1").ok();
    for other in ["gpu2", "unknown", "gpu2"] {
        register("b", other).ok();
    }
    worker("apply b --address gpu1").refused(4, "same address 10.0.0.1");
    worker("apply b --advertise gpu1").refused(4, "same address 10.0.0.1");
    worker("apply b --address gpu1 --range s=40010-40019").ok();
    worker("apply b --range s=40009-40019").refused(4, "port 40009");

    let entry = |name, address| {
        format!(
            "- {{name: {name}, address: {address}, ranges: [{{name: s, first: 1, last: 9}}]}}\n"
        )
    };
    fs::write(cluster.dir().join("w"), entry("c", "gpu2") + &entry("d", "10.0.0.2")).unwrap();
    worker("apply -f w").refused(4, "same address 10.0.0.2");
    worker("get c").refused(3, "no worker c");
}

#[test]
fn silent_name_server_delays_a_registration_only_briefly() {
    let cluster = Cluster::start(1);
    let _silent = UdpSocket::bind(format!("{}:53", cluster.nodes[0].address)).expect("a socket");
    let register = |name: &str| {
        let line = format!("worker register {name} --address {name} --range s=40000-40009");
        cli(&cluster, "files dns", &line)
    };
    register("gpu1").ok();

    let began = Instant::now();
    register("unknown.test").refused(0, "no name server has resolved unknown.test");
    assert!(began.elapsed() < Duration::from_secs(30), "it has waited for the resolver");
    register("gpu1.test").refused(4, "same address 10.0.0.1");
}
