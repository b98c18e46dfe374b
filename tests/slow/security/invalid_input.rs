//! Invalid, oversized and random input. A request gets a clear error, and the nodes neither crash
//! nor run out of memory.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Buf as _;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use portwarden_client::ClientTls;
use portwarden_proto::v1;
use portwarden_runner::cluster::{Cluster, client_runtime};
use portwarden_runner::random::seeded_random;
use portwarden_runner::tls;
use portwarden_runner::tls::Certificates;
use portwarden_runner::wire::{
    NodeClient, block_on, claim, connect_with_tls, ports, refused, violation,
};
use prost::Message as _;
use prost::bytes::{BufMut as _, Bytes};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status};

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

#[test]
fn oversized_messages_are_refused() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_999);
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
            // Each empty claim takes two bytes in the message, and about a hundred times that in
            // memory.
            let million = Bytes::from([0x0a, 0x00].repeat(1_000_000));
            let status = refused(Code::OutOfRange, send(&client, ALLOCATE, million).await);
            assert!(status.message().contains("2000000"), "{status:?}");
            // A message just below the size limit, sent eight times at once.
            let most = Bytes::from([0x0a, 0x00].repeat(500_000));
            let calls = (0..8).map(|_| send(&client, ALLOCATE, most.clone()));
            for answer in join_all(calls).await {
                let (field, text) = violation(answer);
                assert_eq!(field, "claims");
                assert!(text.contains("500000") && text.contains("16777216"), "{text}");
            }
            // These GPUs are within the limit of the decoded size, so their number is refused.
            let gpus = [field(1, b"h"), field(5, b"").repeat(50_000)].concat();
            let gpus = Bytes::from([field(1, b"x"), field(2, &gpus)].concat());
            let (field, text) =
                violation(send(&client, "/portwarden.v1.Workers/Register", gpus).await);
            assert_eq!(field, "spec.gpus");
            assert!(text.contains("50000") && text.contains("64"), "{text}");
        }
    });
    cluster.assert_serving();
    cluster.assert_memory_is_bounded();
}

#[test]
fn errors_name_the_invalid_field_and_its_limit() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_999);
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
    cluster.assert_serving();
    cluster.assert_memory_is_bounded();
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
async fn send_input(mut stream: impl AsyncRead + AsyncWrite + Unpin, input: Vec<u8>) {
    // Each step fails if the node closes the connection.
    let _ = stream.write_all(&input).await;
    let _ = stream.flush().await;
    let _ = timeout(Duration::from_millis(200), stream.read_to_end(&mut Vec::new())).await;
}

/// Sends random and truncated input to each listener, before and after the TLS handshake.
#[test]
fn random_input_does_no_harm() {
    const INPUTS: usize = 100;
    // A node closes handshakes that stall, as they do behind 100 others on a busy machine.
    const CONCURRENT_HANDSHAKES: usize = 8;
    let mut random = seeded_random();

    let clients = client_runtime();
    let cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    let node = &cluster.nodes[0];
    for address in [node.client(), node.http(), node.peer()] {
        let mut inputs: Vec<_> = (0..INPUTS).map(|_| input(&mut random)).collect();
        inputs.push(vec![0xff; 1 << 20]);
        let sent = inputs.into_iter().map(|input| async {
            send_input(TcpStream::connect(&address).await.expect("the node listens"), input).await;
        });
        clients.block_on(join_all(sent));
    }
    cluster.assert_serving();
    cluster.assert_memory_is_bounded();

    let certificates = Certificates::new();
    let mut cluster = tls::cluster(&certificates);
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
        let sent = stream::iter(inputs).for_each_concurrent(CONCURRENT_HANDSHAKES, |input| async {
            let tcp = TcpStream::connect(&address).await.expect("the node listens");
            send_input(tcp, input.clone()).await;
            send_input(connect_with_tls(&address, &tls).await, input).await;
        });
        clients.block_on(sent);
    }
    cluster.assert_running();
    tls::call(&cluster, &certificates.flags("admin"), "status --check").ok();
}
