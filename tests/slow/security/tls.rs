//! The listener for nodes in a cluster with TLS, and the replacement of certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use portwarden_runner::cli::binary;
use portwarden_runner::node::Node;
use portwarden_runner::tls::{Certificates, call, call_at, certificate_name, certify, cluster};
use portwarden_runner::wait::wait_for;

/// Only nodes can use the listener for nodes, and nodes of another CA cannot join.
#[test]
fn only_nodes_can_connect_to_the_peer_listener() {
    let certificates = Certificates::new();
    let mut cluster = cluster(&certificates);
    let peer = cluster.nodes[0].peer();
    call_at(&peer, &certificates.flags("admin"), "status --timeout 1s").refused(6, "");

    let foreign = Certificates::new();
    let at = cluster.add_joining(4);
    certify(&mut cluster, at, &foreign);
    cluster.spawn(at);
    wait_for("the refusal", || cluster.log(at).contains("certificate").then_some(()));
    let members = call(&cluster, &certificates.flags("admin"), "member list -o json").ok();
    assert_eq!(members.as_array().expect("members").len(), 3);

    cluster.kill(at);
    certify(&mut cluster, at, &certificates);
    cluster.spawn(at);
    wait_for("the node to join", || {
        let members = call(&cluster, &certificates.flags("admin"), "member list -o json").ok();
        (members.as_array()?.len() == 4).then_some(())
    });
}

/// Replaces the CA and all certificates while clients write. No request fails.
#[test]
fn certificates_are_replaced_under_load() {
    let certificates = Certificates::new();
    let cluster = cluster(&certificates);
    let replace = |pem: Vec<u8>, path: &Path| {
        let temporary = path.with_extension("new");
        fs::write(&temporary, pem).expect("a file");
        fs::rename(&temporary, path).expect("a file");
    };
    let read = |path: PathBuf| fs::read(path).expect("a file");
    let mut bench = Command::new(binary());
    bench.args(["--endpoints", &cluster.endpoints()]).args(certificates.flags("admin"));
    bench.args(["bench", "-o", "json", "--clients", "4", "--seconds", "12"]);
    let bench = bench.stdout(Stdio::piped()).spawn().expect("the benchmark runs");

    let next = Certificates::new();
    for node in &cluster.nodes {
        next.create(&format!("node {} {}", certificate_name(node), node.address));
    }
    let both = [read(certificates.path("ca.crt")), read(next.path("ca.crt"))].concat();
    // Each step must reach all processes before the next one, so it waits for a connection that
    // needs it.
    replace(both, &certificates.path("ca.crt"));
    let mut flags = next.flags("admin");
    flags[1] = certificates.path("ca.crt").display().to_string();
    wait_for("the nodes to trust the new CA", || {
        let mut nodes = cluster.nodes.iter();
        let trusts =
            |node: &Node| call_at(&node.client(), &flags, "status --timeout 1s").code() == 0;
        nodes.all(trusts).then_some(())
    });
    for name in cluster.nodes.iter().map(certificate_name).chain(["admin".into()]) {
        for file in [format!("{name}.crt"), format!("{name}.key")] {
            replace(read(next.path(&file)), &certificates.path(&file));
        }
    }
    let only_new = next.flags("admin");
    wait_for("the nodes to show the new certificate", || {
        (call(&cluster, &only_new, "status --timeout 1s").code() == 0).then_some(())
    });
    let output = bench.wait_with_output().expect("its output");
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert!(report["operations"].as_u64().expect("a number") > 0, "{report}");
    assert_eq!(report["errors"], 0, "{report}");
}

#[test]
fn renewed_certificate_for_another_address_is_reported_and_not_used() {
    let certificates = Certificates::new();
    let cluster = cluster(&certificates);
    let (node, admin) = (&cluster.nodes[0], certificates.flags("admin"));
    let status = || call_at(&node.client(), &admin, "status --check -o json");

    certificates.create("node node1 10.9.9.9 --force");
    let problem = format!("node1.crt must be valid for {}", node.address);
    wait_for("the problem in the status", || status().stdout().contains(&problem).then_some(()));
    let metrics = certificates.metrics(node, Some("admin"), "");
    assert!(metrics.contains("\nportwarden_certificate_reload_failed 1"), "{metrics}");

    certificates.create(&format!("node node1 {} --force", node.address));
    wait_for("a healthy cluster", || (status().code() == 0).then_some(()));
}
