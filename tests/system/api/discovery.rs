//! A command finds the cluster through one host name for all nodes.

use std::fs;
use std::process::Stdio;

use portwarden_runner::cli::CliOutput;
use portwarden_runner::cluster::{Cluster, discovering};
use portwarden_runner::mounts::with_replaced_file;
use portwarden_runner::wait::wait_for;

/// The first address of the name belongs to a node that never answers.
#[test]
fn one_name_for_all_nodes_is_enough() {
    let cluster = Cluster::start(3);
    let hosts = cluster.dir().join("hosts");
    let lines = cluster.nodes.iter().map(|node| format!("{} portwarden.test\n", node.address));
    fs::write(&hosts, lines.collect::<String>()).expect("a file");
    let list = || {
        let program = with_replaced_file("/etc/hosts", &hosts);
        let args = ["list", "--timeout", "3s"];
        let mut list = discovering(&cluster, program, "portwarden.test:7601", &args);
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
