//! A cluster with TLS: who can connect, what each role can do, and the replacement of certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use portwarden_client::ClientTls;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::{BINARY, CliOutput, Cluster, Node, run_cli, wait_for};
use crate::wire::block_on;

/// The certificates of a cluster, in a temporary directory.
pub struct Certificates(tempfile::TempDir);

impl Certificates {
    /// Creates a CA, and a certificate with the role `admin`.
    pub fn new() -> Certificates {
        let certificates = Certificates(tempfile::tempdir().expect("a directory"));
        certificates.create("init");
        certificates.create("client admin --role admin");
        certificates
    }

    /// Runs `portwarden certs`.
    pub fn create(&self, line: &str) {
        let mut command = Command::new(BINARY);
        command.arg("certs").args(line.split(' ')).arg("--dir").arg(self.0.path());
        let output = command.output().expect("the command runs");
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Loads the CA, and the certificate with this name.
    pub fn tls(&self, name: Option<&str>) -> ClientTls {
        let file = |name: &str, end| self.path(&format!("{name}.{end}"));
        let own = name.map(|name| (file(name, "crt"), file(name, "key")));
        ClientTls::load(self.path("ca.crt"), own).expect("certificates")
    }

    /// Requests the metrics of a node, with this certificate and these header lines. Returns the
    /// whole response. It is empty if the node does not accept the connection.
    pub fn metrics(&self, node: &Node, name: Option<&str>, header: &str) -> String {
        let host = node.address.to_string();
        let request =
            format!("GET /metrics HTTP/1.1\r\nHost: {host}\r\n{header}Connection: close\r\n\r\n");
        let mut response = Vec::new();
        block_on(async {
            let tcp = TcpStream::connect(node.http()).await.expect("a connection");
            let Ok(mut stream) = self.tls(name).connect(&host, tcp).await else { return };
            let _ = stream.write_all(request.as_bytes()).await;
            let _ = stream.flush().await;
            // The server may close the connection without the end of the TLS session.
            let _ = stream.read_to_end(&mut response).await;
        });
        String::from_utf8_lossy(&response).into_owned()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The flags for the certificate with this name.
    pub fn flags(&self, name: &str) -> Vec<String> {
        let file = |name: String| self.path(&name).display().to_string();
        let (ca, cert, key) = ("ca.crt".into(), format!("{name}.crt"), format!("{name}.key"));
        let flags = [("--ca", ca), ("--cert", cert), ("--key", key)];
        flags.into_iter().flat_map(|(flag, name)| [flag.to_string(), file(name)]).collect()
    }
}

/// The name in the certificate of a node.
fn name(node: &Node) -> String {
    format!("node{}", node.id)
}

/// Creates a certificate for a node. The node uses it from its next start on.
pub fn certify(cluster: &mut Cluster, at: usize, certificates: &Certificates) {
    let node = &cluster.nodes[at];
    certificates.create(&format!("node {} {}", name(node), node.address));
    let flags = certificates.flags(&name(node));
    cluster.node_flags.insert(at, flags);
}

/// Starts three nodes with TLS. Their certificates have the names `node1`, `node2` and `node3`.
pub fn cluster(certificates: &Certificates) -> Cluster {
    cluster_with(certificates, Cluster::spawn)
}

/// Like [`cluster`], but `spawn` starts each node.
pub fn cluster_with(certificates: &Certificates, spawn: fn(&mut Cluster, usize)) -> Cluster {
    let mut cluster = Cluster::prepare(3);
    for at in 0..3 {
        certify(&mut cluster, at, certificates);
        spawn(&mut cluster, at);
    }
    wait_for("a healthy cluster", || {
        let ran = call(&cluster, &certificates.flags("admin"), "status --check");
        (ran.code() == 0).then_some(())
    });
    cluster
}

/// Runs a command with these flags on all nodes.
pub fn call(cluster: &Cluster, flags: &[String], line: &str) -> CliOutput {
    call_at(&cluster.endpoints(), flags, line)
}

pub fn call_at(endpoints: &str, flags: &[String], line: &str) -> CliOutput {
    let flags = flags.iter().map(String::as_str);
    run_cli(endpoints, &flags.chain(line.split(' ')).collect::<Vec<_>>())
}

const WORKER: &str = "worker register w --address 10.0.0.1 --range service=40000-40063";

#[test]
fn callers_need_a_certificate_whose_role_allows_the_call() {
    let certificates = Certificates::new();
    let cluster = cluster(&certificates);
    for role in ["reader", "scheduler", "agent", "operator"] {
        let scope = if role == "agent" { " --worker w" } else { "" };
        certificates.create(&format!("client {role} --role {role}{scope}"));
    }
    let denied = "does not allow this call";
    for (role, line, denial) in [
        ("agent", WORKER, None),
        ("scheduler", "allocate a --worker w --ports 1", None),
        ("scheduler", "release a --force --reason x", Some("needs the role operator")),
        ("scheduler", "worker cordon w", Some(denied)),
        ("scheduler", "member remove 3", Some(denied)),
        ("reader", "get a", None),
        ("reader", "allocate b --worker w --ports 1", Some(denied)),
        ("reader", "snapshot save /tmp/denied.backup", Some(denied)),
        ("operator", "worker cordon w", None),
        ("operator", "member remove 3", Some(denied)),
        ("operator", "release a --force --reason x", None),
        ("admin", "member list", None),
        ("node1", "list", Some(denied)),
    ] {
        let ran = call(&cluster, &certificates.flags(role), line);
        match denial {
            None => drop(ran.ok()),
            Some(denial) => ran.refused(1, denial),
        }
    }

    let only_ca = &certificates.flags("admin")[..2];
    call(&cluster, only_ca, "list").refused(1, "needs a client certificate");
    let other = Certificates::new();
    let foreign = other.flags("admin");
    // Without TLS, with the files of another CA, and with a certificate that another CA has signed.
    for flags in [vec![], foreign.clone(), [only_ca, &foreign[2..]].concat()] {
        call(&cluster, &flags, "list --timeout 1s").refused(6, "");
    }
}

/// Only nodes can use the listener for nodes, and nodes of another CA cannot join.
#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
fn certificates_are_replaced_under_load() {
    let certificates = Certificates::new();
    let cluster = cluster(&certificates);
    let replace = |pem: Vec<u8>, path: &Path| {
        let temporary = path.with_extension("new");
        fs::write(&temporary, pem).expect("a file");
        fs::rename(&temporary, path).expect("a file");
    };
    let read = |path: PathBuf| fs::read(path).expect("a file");
    let mut bench = Command::new(BINARY);
    bench.args(["--endpoints", &cluster.endpoints()]).args(certificates.flags("admin"));
    bench.args(["bench", "-o", "json", "--clients", "4", "--seconds", "12"]);
    let bench = bench.stdout(Stdio::piped()).spawn().expect("the benchmark runs");

    let next = Certificates::new();
    for node in &cluster.nodes {
        next.create(&format!("node {} {}", name(node), node.address));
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
    for name in cluster.nodes.iter().map(name).chain(["admin".into()]) {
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
#[ignore = "slow"]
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
