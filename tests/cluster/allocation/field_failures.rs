//! A public bug of another allocator, from `docs/internals/field-failures.md`.

use portwarden_proto::v1;
use portwarden_proto::v1::allocator_client::AllocatorClient;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::wait::wait_for;

/// A client that leaked connections used up the descriptors of the servers, and locked out all
/// others. A node of portwarden closes idle connections of the address that has the most. If none
/// is idle, its refusal names the limit.
#[test]
fn nomad_3686() {
    const LIMIT: usize = 256;
    let mut cluster = Cluster::prepare(1);
    cluster.spawn_with_few_files(0);
    cluster.leader();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let connect = || {
        let address = format!("http://{}", cluster.nodes[0].client());
        runtime.block_on(AllocatorClient::connect(address)).expect("a connection")
    };
    let watch = || runtime.block_on(connect().watch(v1::WatchRequest::default())).expect("a watch");

    let mut oldest = watch().into_inner();
    let mut leaked = Vec::new();
    for _ in 0..LIMIT {
        let mut client = connect();
        runtime.block_on(client.list(v1::ListRequest::default())).expect("a listing");
        leaked.push(client);
    }
    cluster.worker("w", 40063);
    // A connection with a watch is not idle, so it receives the event of the worker.
    while runtime.block_on(oldest.message()).expect("no error").expect("no end").events.is_empty() {
    }

    let _watches: Vec<_> = (1..LIMIT).map(|_| watch()).collect();
    wait_for("the refusal", || {
        let refused = cluster.cli(&["list", "--timeout", "1s"]);
        refused.stderr().contains("its limit of 256 connections").then_some(())
    });
}
