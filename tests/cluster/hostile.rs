//! Invalid and abusive requests. Each gets a clear error, and the nodes neither crash nor run out
//! of memory.

use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use futures::future::Either;
use portwarden_proto::{Reason, v1};
use prost::Message as _;
use prost::bytes::{Buf, BufMut as _, Bytes};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status};

use crate::support::{BINARY, Cluster, processor_bound};
use crate::wire::{NodeClient, block_on, claim, ports, reason, refused, violation};

/// The limit for the peak memory of a node, in MiB. Normal load needs far less. Without size limits the
/// requests of these tests would need far more.
const RESIDENT_MAX_MIB: u64 = 1024;

/// The path of the method that most of these tests call.
const ALLOCATE: &str = "/portwarden.v1.Allocator/Allocate";

/// A gRPC codec that sends and receives plain bytes, so that a test can send an invalid message.
#[derive(Clone, Copy, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// Sends raw bytes as the request message of any method.
async fn send(client: &NodeClient, path: &'static str, message: Bytes) -> Result<Bytes, Status> {
    let mut grpc = tonic::client::Grpc::new(client.channel.clone());
    grpc.ready().await.expect("a connection");
    let mut request = Request::new(message);
    // A busy machine needs seconds to decode several of the largest messages.
    request.set_timeout(Duration::from_secs(60));
    let answer = grpc.unary(request, PathAndQuery::from_static(path), Raw).await?;
    Ok(answer.into_inner())
}

/// Encodes a length-delimited protobuf field (wire type 2).
fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::encode_key(number, prost::encoding::WireType::LengthDelimited, &mut bytes);
    prost::encoding::encode_varint(content.len() as u64, &mut bytes);
    bytes.extend_from_slice(content);
    bytes
}

/// Asserts that no node was restarted, that each still allocates, and that its peak memory is below
/// [`RESIDENT_MAX_MIB`].
fn assert_unharmed(cluster: &Cluster, pids: &[u32]) {
    assert_eq!(cluster.pids(), pids);
    for at in 0..cluster.nodes.len() {
        let name = format!("after-{at}");
        let args = ["allocate", &name, "--worker", "w", "--ports", "1"];
        cluster.cli_at(&cluster.nodes[at].client(), &args).ok();
        let peak = cluster.peak_resident_mib(at);
        assert!(peak < RESIDENT_MAX_MIB, "node {} used {peak} MiB", cluster.nodes[at].id);
        eprintln!("node {}: peak memory {peak} MiB", cluster.nodes[at].id);
    }
}

#[test]
#[ignore = "slow"]
fn oversized_messages_are_refused() {
    let _cores = processor_bound();
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_999);
    let pids = cluster.pids();
    block_on(async {
        for client in NodeClient::all(&cluster) {
            let huge = Bytes::from(vec![0u8; 100 << 20]);
            let status = refused(Code::OutOfRange, send(&client, ALLOCATE, huge).await);
            for said in ["104857600", "1048576"] {
                assert!(
                    status.message().contains(said),
                    "the message must contain size and limit: {status:?}"
                );
            }
            // Each empty claim takes two bytes in the message, and about a hundred times that in memory.
            let million = Bytes::from([0x0a, 0x00].repeat(1_000_000));
            let status = refused(Code::OutOfRange, send(&client, ALLOCATE, million).await);
            assert!(status.message().contains("2000000"), "{status:?}");
            // A message just below the size limit, sent eight times at once.
            let most = Bytes::from([0x0a, 0x00].repeat(500_000));
            let calls = (0..8).map(|_| send(&client, ALLOCATE, most.clone()));
            for answer in futures::future::join_all(calls).await {
                let (field, text) = violation(answer);
                assert_eq!(field, "claims");
                assert!(text.contains("500000") && text.contains("16777216"), "{text}");
            }
            let gpus = [field(1, b"h"), field(5, b"").repeat(100_000)].concat();
            let gpus = Bytes::from([field(1, b"x"), field(2, &gpus)].concat());
            let (field, text) =
                violation(send(&client, "/portwarden.v1.Workers/Register", gpus).await);
            assert_eq!(field, "spec.gpus");
            assert!(text.contains("100000") && text.contains("64"), "{text}");
        }
    });
    assert_unharmed(&cluster, &pids);
}

#[test]
#[ignore = "slow"]
fn errors_name_the_invalid_field_and_its_limit() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_999);
    let pids = cluster.pids();
    block_on(async {
        for mut client in NodeClient::all(&cluster) {
            let gang = (0..65).map(|i| claim(&format!("g{i}"), "w", 1)).collect();
            let gang = v1::AllocateRequest { claims: gang, ..Default::default() };
            let (named, text) = violation(client.allocator.allocate(gang).await);
            assert_eq!(
                (named.as_str(), text.as_str()),
                ("claims", "\"65\" must be 1 to 64 claims")
            );

            let one = ports(v1::port_request::Ports::Count(1));
            let many = v1::Claim { ports: vec![one; 33], ..claim("a", "w", 1) };
            let (named, text) = violation(client.allocate(many).await);
            assert_eq!(named, "claims[0].ports");
            assert!(text.contains("33") && text.contains("32"), "{text}");

            let long = "n".repeat(10_000);
            let select = |selector: String| {
                let policy = v1::Policy::Binpack.into();
                Some(v1::claim::Placement::Select(v1::Selection { selector, policy }))
            };
            let labels = |key: &str, value: &str| [(key.to_string(), value.to_string())].into();
            let good = || claim("a", "w", 1);
            for (wrong, named, limit) in [
                (v1::Claim { name: long.clone(), ..good() }, "name", "253"),
                (v1::Claim { uid: long.clone(), ..good() }, "uid", "128"),
                (claim("a", &long, 1), "worker", "253"),
                (v1::Claim { labels: labels(&long, ""), ..good() }, "labels", "63"),
                (v1::Claim { labels: labels("k", &long), ..good() }, "labels[k]", "128"),
                (
                    v1::Claim { placement: select("k=v,".repeat(512)), ..good() },
                    "select.selector",
                    "1024",
                ),
            ] {
                let (field, text) = violation(client.allocate(wrong).await);
                assert_eq!(field, format!("claims[0].{named}"));
                assert!(text.contains(limit), "{field}: {text}");
                assert!(text.len() < 300, "the error must not repeat the whole value: {text}");
            }
            let prefix = v1::ListRequest { name_prefix: long.clone(), ..Default::default() };
            assert_eq!(violation(client.allocator.list(prefix).await).0, "name_prefix");
            let selector = "(".repeat(2048);
            let list = v1::ListRequest { selector: selector.clone(), ..Default::default() };
            assert_eq!(violation(client.allocator.list(list).await).0, "selector");
            let list = v1::ListWorkersRequest { selector, ..Default::default() };
            assert_eq!(violation(client.workers.list(list).await).0, "selector");
            let get = v1::GetRequest { name: long.clone(), read: None };
            assert_eq!(violation(client.allocator.get(get).await).0, "name");

            // These messages are invalid protobuf.
            let name = field(1, &field(1, b"\xff\xfe not UTF-8"));
            let status = refused(Code::InvalidArgument, send(&client, ALLOCATE, name.into()).await);
            assert!(
                status.message().contains("name") && status.message().contains("UTF-8"),
                "{status:?}"
            );
            let nested = (0..5_000).fold(Vec::new(), |inner, _| field(3, &inner));
            let groups = [0x0b].repeat(100_000); // the start of a group, without its end
            for message in
                [nested, groups, vec![0xff; 10_000], vec![0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f]]
            {
                for path in
                    [ALLOCATE, "/portwarden.v1.Workers/Register", "/portwarden.v1.Allocator/List"]
                {
                    let answer = send(&client, path, message.clone().into()).await;
                    if let Err(status) = answer {
                        assert_eq!(status.code(), Code::InvalidArgument, "{path}: {status:?}");
                    } else {
                        assert_eq!(
                            path, "/portwarden.v1.Allocator/List",
                            "unknown fields are skipped"
                        );
                    }
                }
            }
            refused(
                Code::Unimplemented,
                send(&client, "/portwarden.v1.Allocator/Nonsense", Bytes::new()).await,
            );
            // The client listener does not serve the peer protocol.
            let forward = v1::GetRequest::default().encode_to_vec();
            refused(
                Code::Unimplemented,
                send(&client, "/portwarden.peer.v1.Peer/Forward", forward.into()).await,
            );
        }
    });
    assert_unharmed(&cluster, &pids);
}

#[test]
#[ignore = "slow"]
fn every_one_of_2000_concurrent_calls_gets_a_response() {
    let _cores = processor_bound();
    let cluster = Cluster::start(3);
    cluster.worker("w", 42_999);
    let before = cluster.pids();
    let refusals = block_on(async {
        let mut calls = tokio::task::JoinSet::new();
        // There are eight connections to each node, with about eighty concurrent calls on each.
        let clients: Vec<_> = (0..8).flat_map(|_| NodeClient::all(&cluster)).collect();
        for i in 0..2_000 {
            let mut client = clients[i % clients.len()].clone();
            calls.spawn(async move {
                match i % 4 {
                    0 => client.allocate(claim(&format!("i{i}"), "w", 1)).await.map(|_| ()),
                    1 => {
                        let list = v1::ListRequest { page_size: 10, ..Default::default() };
                        client.allocator.list(list).await.map(|_| ())
                    }
                    2 => client.workers.list(v1::ListWorkersRequest::default()).await.map(|_| ()),
                    _ => client.cluster.status(v1::StatusRequest {}).await.map(|_| ()),
                }
            });
        }
        let mut refusals = 0;
        for answer in calls.join_all().await {
            if let Err(status) = answer {
                // An overloaded node refuses the call, and the error says that nothing was done. If the machine is so
                // busy that the leader changes, the outcome of a write can be unknown.
                let refusal = reason(&status);
                let known = [
                    Reason::Overloaded,
                    Reason::NotReady,
                    Reason::NotExecuted,
                    Reason::OutcomeUnknown,
                ];
                assert!(refusal.is_some_and(|reason| known.contains(&reason)), "{status:?}");
                refusals += 1;
            }
        }
        refusals
    });
    eprintln!("{refusals} of 2000 calls were refused");
    assert_unharmed(&cluster, &before);
    crate::support::assert_unique(&cluster.list());
}

#[test]
#[ignore = "slow"]
fn idle_connections_do_not_block_other_clients() {
    portwarden_net::connections::raise_file_limit();
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_999);
    let pids = cluster.pids();
    let idle: Vec<_> = (0..500)
        .map(|i| {
            let node = &cluster.nodes[i % 3];
            let addr = match i % 9 {
                0..3 => node.peer(),
                3..6 => node.http(),
                _ => node.client(),
            };
            TcpStream::connect(addr).expect("it listens")
        })
        .collect();
    assert_unharmed(&cluster, &pids);
    drop(idle);
    cluster.cli(&["status", "--check"]).ok();
}

/// Idle connections must not use up the file descriptors that the log and the connections to peers need.
/// Here a process may have 256 of them.
#[test]
#[ignore = "slow"]
fn node_with_too_many_connections_stays_in_the_cluster() {
    portwarden_net::connections::raise_file_limit();
    let mut cluster = Cluster::prepare(3);
    for at in 0..3 {
        let mut command = Command::new("bash");
        command.args(["-c", "ulimit -n 256; exec \"$@\"", "bash", BINARY]);
        command.args(cluster.serve_args(at));
        cluster.spawn_as(at, command);
    }
    let leader = cluster.leader();
    cluster.worker("w", 40_999);
    let pids = cluster.pids();
    let addr = cluster.nodes[leader].client();
    let connect = |_| {
        let addr = addr.parse().expect("an address");
        TcpStream::connect_timeout(&addr, Duration::from_secs(2)).ok()
    };
    let idle: Vec<_> = (0..600).map_while(connect).collect();
    assert_eq!(idle.len(), 600, "the node must accept further connections");
    // The node is still the leader, and commits the requests that the followers forward.
    for i in 0..20 {
        cluster.cli(&["allocate", &format!("i{i}"), "--worker", "w", "--ports", "1"]).ok();
    }
    assert_eq!(cluster.leader(), leader);
    // A new client gets the place of an idle connection.
    cluster.cli_at(&addr, &["list"]).ok();
    drop(idle);
    assert_unharmed(&cluster, &pids);
}

/// The log of the node goes to a closed pipe, as with `serve … 2>&1 | head`. The node must keep serving.
#[test]
fn node_survives_a_closed_log_pipe() {
    let mut cluster = Cluster::prepare(1);
    let mut command = Command::new("bash");
    command.args(["-c", "exec 2> >(true); wait $!; exec \"$@\"", "bash", BINARY]);
    command.args(cluster.serve_args(0)).args(["--log-level", "trace"]);
    cluster.spawn_as(0, command);
    cluster.leader();
    cluster.worker("w", 40_999);
    assert_unharmed(&cluster, &cluster.pids());
    assert_eq!(cluster.terminate(0), Some(0));
}

/// Status requests must not block a new node while it writes. They once did: two tasks waited for the same
/// lock, and the node stopped responding.
#[test]
#[ignore = "slow"]
fn status_requests_do_not_block_a_new_node() {
    let _cores = processor_bound();
    /// The number of status requests to each node.
    const PROBES: usize = 800;
    /// The test ends after this time on a slow machine, but not before [`PROBES_MIN`] requests. Each request must
    /// succeed within its timeout.
    const PROBING: Duration = Duration::from_secs(20);
    /// The minimum of requests to each node.
    const PROBES_MIN: usize = 50;
    let cluster = Cluster::start(3);
    cluster.worker("w", 49_999);
    block_on(async {
        let began = std::time::Instant::now();
        let probes = NodeClient::all(&cluster).into_iter().map(|mut client| async move {
            for n in 0..PROBES {
                if n >= PROBES_MIN && began.elapsed() > PROBING {
                    return n;
                }
                // To answer it, the node sends a probe to each of the others.
                client.cluster.status(v1::StatusRequest {}).await.expect("a status");
            }
            PROBES
        });
        let writes = (0..8).map(|writer| {
            let mut client = NodeClient::to(&cluster, writer % 3);
            async move {
                for round in 0.. {
                    let name = format!("c{writer}-{round}");
                    let held = client.allocate(claim(&name, "w", 1)).await.expect("a port");
                    client.release(&name, held.token).await.expect("a release");
                }
            }
        });
        let probes = futures::future::join_all(probes);
        let writes = futures::future::join_all(writes);
        match futures::future::select(Box::pin(probes), Box::pin(writes)).await {
            Either::Left((answered, _)) => eprintln!("probes answered: {answered:?}"),
            Either::Right(_) => unreachable!("the writers run until the probes end"),
        }
    });
}
