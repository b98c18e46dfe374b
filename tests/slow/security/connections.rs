//! Clients that open connections and leave them idle. They must lock out neither other clients, nor
//! the other nodes, nor health checks.

use std::io::Write as _;
use std::net::TcpStream;

use portwarden_client::ClientTls;
use portwarden_listener::connections::raise_file_limit;
use portwarden_runner::cluster::{Cluster, client_runtime};
use portwarden_runner::tls;
use portwarden_runner::tls::Certificates;
use portwarden_runner::wait::wait_for;
use portwarden_runner::wire::connect_with_tls;

/// The number of idle connections that a test opens. The node can have 256 connections of clients.
const IDLE: usize = 400;

/// Opens [`IDLE`] connections, and sends `text` on each.
fn open_idle(address: &str, text: &str) -> Vec<TcpStream> {
    let open = |_| {
        let mut stream = TcpStream::connect(address).expect("the node accepts further connections");
        stream.write_all(text.as_bytes()).expect("a connection");
        stream
    };
    (0..IDLE).map(open).collect()
}

/// The connections exceed the leader's limit on open files. Its log and its connections to the
/// other nodes need files too.
#[test]
fn idle_connections_lock_out_neither_clients_nor_members() {
    raise_file_limit();
    let mut cluster = Cluster::prepare(3);
    for at in 0..3 {
        cluster.spawn_with_few_files(at);
    }
    cluster.wait_until_healthy();
    cluster.worker("w", 40_063);
    let leader = cluster.leader();
    let node = &cluster.nodes[leader];
    let silent = [node.client(), node.http(), node.peer()].map(|address| open_idle(&address, ""));
    cluster.assert_serving();
    let unfinished = open_idle(&node.http(), "GET /healthz HTTP/1.1\r\nHost: ");
    cluster.assert_serving();
    assert_eq!(cluster.leader(), leader);

    drop((silent, unfinished));
    cluster.wait_until_healthy();
    cluster.assert_memory_is_bounded();
}

#[test]
fn clients_without_a_credential_do_not_lock_out_others() {
    raise_file_limit();
    let certificates = Certificates::new();
    let mut cluster = Cluster::prepare(1);
    tls::certify(&mut cluster, 0, &certificates);
    cluster.spawn_with_few_files(0);
    let admin = certificates.flags("admin");
    wait_for("the node to serve", || {
        (tls::call(&cluster, &admin, "list --timeout 2s").code() == 0).then_some(())
    });

    let address = cluster.nodes[0].client();
    let silent = open_idle(&address, "");
    tls::call(&cluster, &admin, "list").ok();
    drop(silent);

    let clients = client_runtime();
    let tls = ClientTls::load(certificates.path("ca.crt"), None).expect("a CA");
    let anonymous = clients.block_on(async {
        let mut anonymous = Vec::new();
        for _ in 0..IDLE {
            anonymous.push(connect_with_tls(&address, &tls).await);
        }
        anonymous
    });
    tls::call(&cluster, &admin, "list").ok();
    drop(anonymous);
}
