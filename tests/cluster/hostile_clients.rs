//! Clients that open connections and calls, and do not read or finish them.
//!
//! Each test checks that the node still serves others, and that its memory stays small. Without the limits in
//! `src/net/budget.rs` and `src/net/connections.rs`, it would need far more, or refuse everybody else.

use std::convert::Infallible;
use std::io::Write as _;
use std::net;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use portwarden_client::ClientTls;
use portwarden_net::connections::raise_file_limit;
use portwarden_proto::v1;
use portwarden_proto::v1::allocator_client::AllocatorClient;
use prost::bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{self, Version};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::ServiceExt as _;

use crate::support::{BINARY, Cluster, http_get, number_from_env, processor_bound, wait_for};
use crate::tls::{self, Certificates};

/// The limit for the peak memory of a node, in MiB. A node without load needs less than a quarter of it.
pub const RESIDENT_MAX_MIB: u64 = 640;
/// The number of idle connections that a test opens. The node can have 256 connections of clients.
const IDLE: usize = 400;

/// A cluster of one node, and the runtime of the clients that attack it.
struct Attack {
    cluster: Cluster,
    clients: Runtime,
    pids: Vec<u32>,
}

impl Attack {
    /// Starts a node with one worker.
    fn start() -> Attack {
        Attack::on(Cluster::start(1))
    }

    fn on(cluster: Cluster) -> Attack {
        raise_file_limit();
        cluster.worker("w", 41_999);
        let clients = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let pids = cluster.pids();
        Attack { cluster, clients: clients.expect("a runtime"), pids }
    }

    /// Allocates `gangs` times 64 claims with many labels. Each gang takes about 280 kB in a listing.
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

    /// Asserts that the node was not restarted, serves other clients and health checks, and has not used too much
    /// memory.
    fn assert_harmless(&self) {
        assert_eq!(self.cluster.pids(), self.pids);
        self.cluster.cli(&["allocate", "other", "--worker", "w", "--ports", "1"]).ok();
        for path in ["/healthz", "/readyz"] {
            let response = http_get(&self.cluster.nodes[0].http(), path).expect("a response");
            assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
        }
        let peak = self.cluster.peak_resident_mib(0);
        eprintln!("peak memory: {peak} MiB");
        assert!(peak < RESIDENT_MAX_MIB, "the node used {peak} MiB");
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

/// A gRPC message without its last byte. `bytes` is the size that its header announces.
pub fn unfinished_message(bytes: u32) -> Bytes {
    let mut message = vec![0; 4 + bytes as usize];
    message[1..5].copy_from_slice(&bytes.to_be_bytes());
    message.into()
}

/// A gRPC request that never ends. It contains an [`unfinished_message`].
pub fn unfinished_request(path: &str, message: &Bytes) -> http::Request<Body> {
    let message = stream::iter([Ok::<_, Infallible>(message.clone())]);
    let body = axum::body::Body::from_stream(message.chain(stream::pending()));
    let request = http::Request::post(path)
        .version(Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(body));
    request.expect("a request")
}

#[test]
#[ignore = "slow"]
fn unread_watches_use_little_memory() {
    let _cores = processor_bound();
    let attack = Attack::start();
    let channel = attack.connect();
    let watches = attack.clients.block_on(watch(&channel, 500));
    assert_eq!(watches.len(), 64, "the other watches are refused");
    attack.fill("a", 12);
    attack.assert_harmless();
}

#[test]
#[ignore = "slow"]
fn unread_listings_use_little_memory() {
    let _cores = processor_bound();
    let attack = Attack::start();
    attack.fill("a", 8);
    let channel = attack.connect();
    let listings = attack.clients.block_on(list(&channel, 400));
    assert!(listings.len() <= 4, "the other listings wait, and then fail");
    attack.assert_harmless();
}

#[test]
#[ignore = "slow"]
fn unread_calls_on_several_connections_use_little_memory() {
    let _cores = processor_bound();
    let attack = Attack::start();
    attack.fill("a", 8);
    let channels = [(); 8].map(|()| attack.connect());
    let calls = channels.iter().map(|channel| async move {
        let watches = watch(channel, 30).await;
        (watches, list(channel, 50).await)
    });
    let unread = attack.clients.block_on(join_all(calls));
    attack.fill("b", 8);
    attack.assert_harmless();
    drop(unread);
}

#[test]
#[ignore = "slow"]
fn endless_requests_use_little_memory() {
    let _cores = processor_bound();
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

/// Starts a node that can open 512 files. It then has at most 256 connections of clients, 64 of other nodes, and 32 for
/// HTTP.
pub fn spawn_small(cluster: &mut Cluster, at: usize) {
    let mut command = Command::new("bash");
    command.args(["-c", "ulimit -n 512; exec \"$@\"", "bash", BINARY]);
    command.args(cluster.serve_args(at));
    cluster.spawn_as(at, command);
}

#[test]
#[ignore = "slow"]
fn idle_connections_do_not_lock_out_others() {
    let mut cluster = Cluster::prepare(1);
    spawn_small(&mut cluster, 0);
    cluster.leader();
    let attack = Attack::on(cluster);
    let node = &attack.cluster.nodes[0];
    let idle: Vec<_> = [node.client(), node.http(), node.peer()]
        .iter()
        .flat_map(|address| (0..IDLE).map(move |_| net::TcpStream::connect(address)))
        .collect::<Result<_, _>>()
        .expect("the node listens");
    attack.assert_harmless();
    drop(idle);
}

#[test]
#[ignore = "slow"]
fn clients_without_a_credential_do_not_lock_out_others() {
    raise_file_limit();
    let certificates = Certificates::new();
    let mut cluster = Cluster::prepare(1);
    tls::certify(&mut cluster, 0, &certificates);
    spawn_small(&mut cluster, 0);
    let admin = certificates.flags("admin");
    wait_for("the node to serve", || {
        (tls::call(&cluster, &admin, "list --timeout 2s").code() == 0).then_some(())
    });

    let address = cluster.nodes[0].client();
    let silent: Vec<_> = (0..IDLE).map(|_| net::TcpStream::connect(&address)).collect();
    tls::call(&cluster, &admin, "list").ok();
    drop(silent);

    let clients = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let clients = clients.expect("a runtime");
    let tls = ClientTls::load(certificates.path("ca.crt"), None).expect("a CA");
    let anonymous = clients.block_on(async {
        let mut anonymous = Vec::new();
        for _ in 0..IDLE {
            anonymous.push(connect(&address, &tls).await);
        }
        anonymous
    });
    tls::call(&cluster, &admin, "list").ok();
    drop(anonymous);
}

#[test]
fn slow_http_requests_do_not_stop_health_checks() {
    let attack = Attack::start();
    let slow: Vec<_> = (0..IDLE)
        .map(|_| {
            let address = attack.cluster.nodes[0].http();
            let mut stream = net::TcpStream::connect(address).expect("the node listens");
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: ").expect("a connection");
            stream
        })
        .collect();
    attack.assert_harmless();
    drop(slow);
}

/// Connects with TLS.
async fn connect(address: &str, tls: &ClientTls) -> impl AsyncRead + AsyncWrite + Unpin {
    let tcp = TcpStream::connect(address).await.expect("the node listens");
    let (host, _) = address.rsplit_once(':').expect("an address with a port");
    tls.connect(host, tcp).await.expect("a handshake")
}

/// An HTTP/2 frame with a valid length and random content.
fn frame(random: &mut StdRng) -> Vec<u8> {
    let mut payload = vec![0u8; random.random_range(0..256)];
    random.fill(&mut payload[..]);
    let length = [0, 0, payload.len() as u8];
    let (kind, flags) = (random.random_range(0..11), random.random());
    let stream = [0, 0, 0, random.random_range(0..8)];
    [&length[..], &[kind, flags][..], &stream[..], &payload[..]].concat()
}

/// Input that begins like a valid connection, continues with random bytes, and ends somewhere.
fn input(random: &mut StdRng) -> Vec<u8> {
    let mut input = match random.random_range(0..5) {
        0 => Vec::new(),
        1 => b"GET /metrics HTTP/1.1\r\nHost: a\r\nContent-Length: 9".to_vec(),
        // The begin of a TLS handshake.
        2 => vec![0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3],
        _ => {
            let frames: Vec<_> = (0..random.random_range(1..20)).map(|_| frame(random)).collect();
            [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec(), frames.concat()]
                .concat()
        }
    };
    let mut end = vec![0u8; random.random_range(0..4096)];
    random.fill(&mut end[..]);
    input.extend(end);
    input.truncate(random.random_range(0..=input.len()));
    input
}

/// Sends the input, and waits shortly for the answer.
async fn send(mut stream: impl AsyncRead + AsyncWrite + Unpin, input: Vec<u8>) {
    // Each step fails if the node closes the connection.
    let _ = stream.write_all(&input).await;
    let _ = stream.flush().await;
    let _ = timeout(Duration::from_millis(200), stream.read_to_end(&mut Vec::new())).await;
}

/// Sends random and truncated input to each listener, before and after the TLS handshake.
#[test]
#[ignore = "slow"]
fn random_input_does_no_harm() {
    let _cores = processor_bound();
    const INPUTS: usize = 100;
    let seed = number_from_env("PORTWARDEN_SEED").unwrap_or_else(rand::random);
    eprintln!("PORTWARDEN_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);

    let attack = Attack::start();
    let node = &attack.cluster.nodes[0];
    for address in [node.client(), node.http(), node.peer()] {
        let inputs: Vec<_> = (0..INPUTS).map(|_| input(&mut random)).collect();
        let sent = inputs.into_iter().map(|input| async {
            send(TcpStream::connect(&address).await.expect("the node listens"), input).await;
        });
        attack.clients.block_on(join_all(sent));
    }
    attack.assert_harmless();

    let certificates = Certificates::new();
    let cluster = tls::cluster(&certificates);
    let pids = cluster.pids();
    let own = |name: &str| -> (PathBuf, PathBuf) {
        (certificates.path(&format!("{name}.crt")), certificates.path(&format!("{name}.key")))
    };
    let node = &cluster.nodes[0];
    for (address, name) in
        [(node.client(), "admin"), (node.http(), "admin"), (node.peer(), "node2")]
    {
        let tls = ClientTls::load(certificates.path("ca.crt"), Some(own(name)));
        let tls = tls.expect("valid certificates");
        let inputs: Vec<_> = (0..INPUTS).map(|_| input(&mut random)).collect();
        let sent = inputs.into_iter().map(|input| async {
            let tcp = TcpStream::connect(&address).await.expect("the node listens");
            send(tcp, input.clone()).await;
            send(connect(&address, &tls).await, input).await;
        });
        attack.clients.block_on(join_all(sent));
    }
    assert_eq!(cluster.pids(), pids);
    tls::call(&cluster, &certificates.flags("admin"), "status --check").ok();
}
