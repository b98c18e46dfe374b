//! Calls the gRPC API of a single node without the client library.
//!
//! The client library retries requests and translates errors. Tests that check the status of a
//! response, or the behaviour of a specific node, use [`NodeClient`] instead.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use portwarden_client::ClientTls;
use portwarden_proto::v1::allocator_client::AllocatorClient;
use portwarden_proto::v1::claim::Placement;
use portwarden_proto::v1::cluster_client::ClusterClient;
use portwarden_proto::v1::leases_client::LeasesClient;
use portwarden_proto::v1::port_request::Ports;
use portwarden_proto::v1::workers_client::WorkersClient;
use portwarden_proto::{DOMAIN, Reason, v1};
use prost::bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::codegen::http::Version;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::cluster::Cluster;
use crate::wait::WAIT_MAX;

/// Runs an asynchronous test on its own runtime. Panics if the test takes longer than three times
/// [`WAIT_MAX`].
pub fn block_on<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        tokio::time::timeout(3 * WAIT_MAX, test).await.expect("the test timed out")
    })
}

/// The clients of all gRPC services of one node. They share one connection, and each call has a
/// timeout of 20 s.
#[derive(Clone)]
pub struct NodeClient {
    pub channel: Channel,
    pub allocator: AllocatorClient<Channel>,
    pub workers: WorkersClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub leases: LeasesClient<Channel>,
}

impl NodeClient {
    /// Creates a client for a node of a cluster. It connects at the first call. Must be called
    /// inside a tokio runtime.
    pub fn to(cluster: &Cluster, at: usize) -> NodeClient {
        NodeClient::at(&cluster.nodes[at].client())
    }

    /// Like [`NodeClient::to`], for an address.
    pub fn at(address: &str) -> NodeClient {
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let channel = endpoint.expect("an address").timeout(Duration::from_secs(20)).connect_lazy();
        NodeClient {
            allocator: AllocatorClient::new(channel.clone()),
            workers: WorkersClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            leases: LeasesClient::new(channel.clone()),
            channel,
        }
    }

    /// A client for each node.
    pub fn all(cluster: &Cluster) -> Vec<NodeClient> {
        (0..cluster.nodes.len()).map(|at| NodeClient::to(cluster, at)).collect()
    }

    /// Allocates a single claim, and returns its allocation.
    pub async fn allocate(&mut self, claim: v1::Claim) -> Result<v1::Allocation, Status> {
        let request = v1::AllocateRequest { claims: vec![claim], ..Default::default() };
        let response = self.allocator.allocate(request).await?.into_inner();
        Ok(response.allocations.into_iter().next().expect("one allocation of one claim"))
    }

    pub async fn release(&mut self, name: &str, token: u64) -> Result<v1::ReleaseResponse, Status> {
        let authority = Some(v1::release_request::Authority::Token(token));
        let request = v1::ReleaseRequest { name: name.into(), authority, ..Default::default() };
        Ok(self.allocator.release(request).await?.into_inner())
    }
}

/// A claim for `count` ports on a worker. Its uid is `NAME-uid`.
pub fn claim(name: &str, worker: &str, count: u32) -> v1::Claim {
    v1::Claim {
        name: name.into(),
        uid: format!("{name}-uid"),
        placement: Some(Placement::Worker(worker.into())),
        ports: vec![ports(Ports::Count(count))],
        ..v1::Claim::default()
    }
}

/// A request for ports, with default values for all other fields.
pub fn ports(ports: Ports) -> v1::PortRequest {
    v1::PortRequest { ports: Some(ports), ..v1::PortRequest::default() }
}

/// A worker that has the ports 40000 to `last` in range `service`, and one GPU of 24 GiB.
pub fn spec(last: u32) -> v1::WorkerSpec {
    v1::WorkerSpec {
        address: "127.0.0.1".into(),
        ranges: vec![v1::PortRange { name: "service".into(), first: 40_000, last }],
        gpus: vec![v1::GpuSpec { memory_bytes: 24 << 30, ..v1::GpuSpec::default() }],
        ..v1::WorkerSpec::default()
    }
}

pub fn details(status: &Status) -> ErrorDetails {
    status.get_error_details()
}

/// The reason of portwarden's `ErrorInfo` in a status. `None` if the status has none, or one of
/// another domain.
pub fn reason(status: &Status) -> Option<Reason> {
    let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN)?;
    Reason::from_str_name(&info.reason)
}

/// Asserts that a call failed with this status code, and returns the status.
pub fn refused<T: std::fmt::Debug>(code: Code, answer: Result<T, Status>) -> Status {
    let status = answer.expect_err("the call must fail");
    assert_eq!(status.code(), code, "{status:?}");
    status
}

/// Asserts that a call failed with INVALID_ARGUMENT. Returns the first invalid field and its
/// description.
pub fn violation<T: std::fmt::Debug>(answer: Result<T, Status>) -> (String, String) {
    let status = refused(Code::InvalidArgument, answer);
    let bad = status.get_details_bad_request();
    let bad = bad.unwrap_or_else(|| panic!("no BadRequest in {status:?}"));
    let first = bad.field_violations.into_iter().next().expect("a violation");
    (first.field, first.description)
}

/// A gRPC message without its last byte. `bytes` is the size that its header announces.
pub fn unfinished_message(bytes: u32) -> Bytes {
    let mut message = vec![0; 4 + bytes as usize];
    message[1..5].copy_from_slice(&bytes.to_be_bytes());
    message.into()
}

/// A gRPC request that never ends. It contains an [`unfinished_message`].
pub fn unfinished_request(path: &str, message: &Bytes) -> http::Request<Body> {
    let message = stream::iter([Ok::<_, !>(message.clone())]);
    let body = axum::body::Body::from_stream(message.chain(stream::pending()));
    let request = http::Request::post(path)
        .version(Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(body));
    request.expect("a request")
}

/// Opens a TLS connection, and sends nothing on it.
pub async fn connect_with_tls(
    address: &str,
    tls: &ClientTls,
) -> impl AsyncRead + AsyncWrite + Unpin {
    let tcp = TcpStream::connect(address).await.expect("the node listens");
    let (host, _) = address.rsplit_once(':').expect("an address with a port");
    tls.connect(host, tcp).await.expect("a handshake")
}
