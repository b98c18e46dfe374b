//! A caller that floods the log hides no warning about another caller, and a log that nobody reads
//! stalls no node.

use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use futures::future::join_all;
use futures::stream::pending;
use portwarden_proto::{CLUSTER_HEADER, methods};
use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::node::http_get;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::tls::{Certificates, call, certify, connect};
use portwarden_runner::wait::wait_for;
use portwarden_runner::wire::block_on;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{Codec as _, EncodeBody};
use tonic::codegen::http::Request;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;
use tower::ServiceExt as _;

/// Sends a request for another cluster, and withholds its body. The node waits a second for that.
async fn send_slow_request(address: &str, channel: Channel) {
    let encoder = ProstCodec::<(), ()>::default().encoder();
    let body = EncodeBody::new_client(encoder, pending::<Result<(), Status>>(), None, None);
    let request = Request::post(format!("https://{address}{}", methods::LIST.info.path))
        .header(CLUSTER_HEADER, "another")
        .header("content-type", "application/json")
        .header("content-length", 2)
        .body(Body::new(body));
    channel.oneshot(request.expect("a request")).await.expect("a response");
}

#[test]
fn slow_request_is_logged_after_the_floods_of_a_stranger_and_of_a_reader() {
    let certificates = Certificates::new();
    certificates.create("client reader --role reader");
    let mut cluster = Cluster::prepare(1);
    certify(&mut cluster, 0, &certificates);
    cluster.spawn(0);
    wait_for("the node", || {
        (call(&cluster, &certificates.flags("admin"), "status --check").code() == 0).then_some(())
    });

    let address = cluster.nodes[0].client();
    block_on(async {
        for name in [None, Some("reader")] {
            let on_one_connection = async |_| {
                let channel = connect(&certificates, &address, name);
                join_all((0..16).map(|_| send_slow_request(&address, channel.clone()))).await
            };
            join_all((0..14).map(on_one_connection)).await;
        }
        send_slow_request(&address, connect(&certificates, &address, Some("admin"))).await;
    });

    assert_eq!(cluster.terminate(0), Some(0));
    let log = cluster.log(0);
    let slow = || {
        log.lines().filter(|line| line.contains("slow request") && line.contains("Allocator/List"))
    };
    let count = |text: &str| slow().filter(|line| line.contains(text)).count();
    let counts = ["slow request", r#"caller="reader""#, r#"caller="admin""#].map(count);
    assert_eq!(counts, [401, 200, 1], "{log}");
}

/// Starts a node whose stderr is a full socket, as that of a stuck journald is. Returns the process
/// and the other end.
fn start_with_full_log(cluster: &Cluster) -> (Spawned, UnixStream) {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(&[b'\n'; 1024]).is_ok() {}
    writer.set_nonblocking(false).unwrap();

    // The runner sets stdout and stderr itself, so the socket arrives as stdin.
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$@" 2>&0"#, "sh", binary()]).args(cluster.serve_args(0));
    let node = Spawned::with_stdin(cluster, "serve".into(), command, OwnedFd::from(writer).into());
    wait_for("the node to be ready", || {
        http_get(&cluster.nodes[0].http(), "/readyz").ok().filter(|text| text.contains("200 OK"))
    });
    (node, reader)
}

#[test]
fn node_works_and_exits_while_nobody_reads_its_log() {
    let cluster = Cluster::prepare(1);
    let (mut node, _unread) = start_with_full_log(&cluster);

    let lease = cluster.line("lease grant --ttl 2s -o json").ok()["id"].to_string();
    wait_for("the lease to expire", || {
        (cluster.cli(&["lease", "get", &lease]).code() == 3).then_some(())
    });
    assert_eq!(node.terminate(), 0);
}

#[test]
fn late_reader_gets_the_first_and_the_last_line() {
    let cluster = Cluster::prepare(1);
    let (node, mut reader) = start_with_full_log(&cluster);

    node.signal("TERM");
    let mut log = String::new();
    reader.read_to_string(&mut log).unwrap();
    assert!(log.contains(" starting ") && log.contains(" stopped"), "{}", log.trim());
}
