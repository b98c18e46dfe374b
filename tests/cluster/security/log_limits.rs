//! A caller that floods the log hides no warning about another caller.

use futures::future::join_all;
use futures::stream::pending;
use portwarden_proto::{CLUSTER_HEADER, methods};
use portwarden_runner::cluster::Cluster;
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

    let log = cluster.log(0);
    let slow = || {
        log.lines().filter(|line| line.contains("slow request") && line.contains("Allocator/List"))
    };
    let count = |text: &str| slow().filter(|line| line.contains(text)).count();
    let counts = ["slow request", r#"caller="reader""#, r#"caller="admin""#].map(count);
    assert_eq!(counts, [401, 200, 1], "{log}");
}
