//! Clusters with TLS, and their certificates.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use portwarden_client::ClientTls;
use portwarden_dialer::coalesce::channel;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::cli::{CliOutput, binary, run_cli};
use crate::cluster::Cluster;
use crate::node::Node;
use crate::wait::wait_for;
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
        let mut command = Command::new(binary());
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
pub fn certificate_name(node: &Node) -> String {
    format!("node{}", node.id)
}

/// Creates a certificate for a node. The node uses it from its next start on.
pub fn certify(cluster: &mut Cluster, at: usize, certificates: &Certificates) {
    let node = &cluster.nodes[at];
    certificates.create(&format!("node {} {}", certificate_name(node), node.address));
    let flags = certificates.flags(&certificate_name(node));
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

/// Connects to a listener with TLS, and with a certificate if `name` is given.
pub fn connect(certificates: &Certificates, address: &str, name: Option<&str>) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    channel(&endpoint.connect_timeout(Duration::from_secs(5)), Some(&certificates.tls(name)))
}
