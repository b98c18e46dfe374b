//! Clients that open calls, and do not read or finish them.
//!
//! Each test checks that the node still serves others, and that its memory stays small. Without the
//! limits in `src/node/listener/budget.rs` and `src/node/listener/connections.rs`, it would need
//! far more, or refuse everybody else.

use std::time::Duration;

use futures::future::join_all;
use portwarden_proto::v1;
use portwarden_proto::v1::allocator_client::AllocatorClient;
use portwarden_runner::cluster::{Cluster, client_runtime};
use portwarden_runner::wire::{unfinished_message, unfinished_request};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::ServiceExt as _;

/// A cluster of one node, and the runtime of the clients that attack it.
struct Attack {
    cluster: Cluster,
    clients: Runtime,
}

impl Attack {
    /// Starts a node with one worker.
    fn start() -> Attack {
        let cluster = Cluster::start(1);
        cluster.worker("w", 41_999);
        Attack { cluster, clients: client_runtime() }
    }

    /// Allocates `gangs` times 64 claims with many labels. Each gang takes about 280 kB in a
    /// listing.
    fn fill(&self, name: &str, gangs: usize) {
        for gang in 0..gangs {
            self.cluster.large_gang("w", &format!("{name}-{gang}")).ok();
        }
    }

    /// Opens a connection whose flow-control window is smaller than one message, and stays full.
    fn connect(&self) -> Channel {
        let _runtime = self.clients.enter();
        let endpoint = Endpoint::from_shared(format!("http://{}", self.cluster.nodes[0].client()));
        endpoint.expect("an address").initial_stream_window_size(64).connect_lazy()
    }

    fn assert_harmless(&self) {
        self.cluster.assert_serving();
        self.cluster.assert_memory_is_bounded();
    }
}

/// Starts watches on one connection. Returns those that the node accepts.
async fn watch(channel: &Channel, count: usize) -> Vec<Streaming<v1::WatchResponse>> {
    let calls = (0..count).map(|_| {
        let mut client = AllocatorClient::new(channel.clone());
        async move { client.watch(v1::WatchRequest::default()).await }
    });
    let accepted = join_all(calls).await.into_iter().filter_map(Result::ok);
    accepted.map(tonic::Response::into_inner).collect()
}

/// Requests listings on one connection. Returns those that the node answers, without reading them.
async fn list(channel: &Channel, count: usize) -> Vec<Streaming<v1::ListResponse>> {
    let calls = (0..count).map(|_| async {
        let mut client = tonic::client::Grpc::new(channel.clone());
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = Request::new(v1::ListRequest { page_size: 10_000, ..Default::default() });
        request.set_timeout(Duration::from_secs(2));
        let path = PathAndQuery::from_static("/portwarden.v1.Allocator/List");
        // A unary call would read the response.
        client.server_streaming(request, path, ProstCodec::default()).await
    });
    let answered = join_all(calls).await.into_iter().filter_map(Result::ok);
    answered.map(tonic::Response::into_inner).collect()
}

#[test]
fn unread_watches_and_listings_use_little_memory() {
    let attack = Attack::start();
    attack.fill("a", 8);
    let watches = attack.clients.block_on(watch(&attack.connect(), 500));
    assert_eq!(watches.len(), 64, "the other watches of the connection are refused");
    let listings = attack.clients.block_on(list(&attack.connect(), 400));
    assert!(listings.len() <= 4, "the other listings of the connection wait, and then fail");

    let channels = [(); 8].map(|()| attack.connect());
    let calls = channels.iter().map(|channel| async move {
        let watches = watch(channel, 30).await;
        (watches, list(channel, 50).await)
    });
    let unread = attack.clients.block_on(join_all(calls));
    attack.fill("b", 12);
    attack.assert_harmless();
    drop((watches, listings, unread));
}

#[test]
fn endless_requests_use_little_memory() {
    const REQUESTS: usize = 500;
    /// The requests that fit into the limit of 24 MiB for one connection.
    const ACCEPTED_MAX: usize = 24;
    let attack = Attack::start();
    let channel = attack.connect();
    let message = unfinished_message(1 << 20);
    let requests = attack.clients.block_on(async {
        let mut requests = JoinSet::new();
        for _ in 0..REQUESTS {
            let request = unfinished_request("/portwarden.v1.Allocator/Allocate", &message);
            requests.spawn(channel.clone().oneshot(request));
        }
        for _ in ACCEPTED_MAX..REQUESTS {
            drop(requests.join_next().await.expect("a refusal").expect("no panic"));
        }
        requests
    });
    attack.assert_harmless();
    drop(requests);
}
