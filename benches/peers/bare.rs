//! The *bare* system: three programs that only forward, write and sync requests. It shows the upper
//! limit for any replicated program that uses gRPC on this machine.
//!
//! 1. A caller sends a request with one or more commands to the first program. It is a `Batch`
//!    request of portwarden.
//! 2. The first program writes all requests that have arrived since its last write to a file, and
//!    syncs the file. At the same time it forwards them to the other two programs, over one stream
//!    each. Both write and sync them, too, and respond.
//! 3. As soon as two of the three have synced the requests, the first program responds to the
//!    callers, and starts the next write.
//!
//! The programs are as similar to portwarden as possible: they use the same libraries (hyper,
//! tonic, tokio and the allocator), the same runtime, and requests of the same kinds and sizes.
//! Their responses are no larger, and their syncs bypass the page cache in the same way. They have
//! no Raft, no table and no checks, and only the first program decodes requests.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command as Program;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{BoxStream, FuturesUnordered, StreamExt as _};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use portwarden_dialer::coalesce::{Coalesced, channel};
use portwarden_loadgen::callers::Turns;
use portwarden_loadgen::load::{Caller, Done};
use portwarden_loadgen::workload::claim;
use portwarden_proto::batch::BATCH_COMMANDS_MAX;
use portwarden_proto::v1::batch_command::Command;
use portwarden_proto::v1::batch_result::Answer;
use portwarden_proto::v1::{self, BatchCommand, BatchRequest, BatchResponse, BatchResult};
use portwarden_runner::node::Process;
use prost::Message;
use rustix::process::Signal;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body as HttpBody, Service, StdError, http};
use tonic::server::{StreamingService, UnaryService};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::etcd::call;
use super::processes::{end_with_parent, free_ports};

const CALL: &str = "/bare/Call";
const FORWARD: &str = "/bare/Forward";
/// Size of the file. When it is full, writes start again at its beginning.
const FILE_BYTES: usize = 16 << 20;
/// Direct writes must be a multiple of this size.
const BLOCK_BYTES: usize = 4096;
/// Number of workers that the claims name.
const WORKERS: u32 = 256;
/// Most requests that one write contains.
const REQUESTS_PER_WRITE_MAX: usize = 4096;
/// Pause before another attempt to reach a program that is starting.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The port and token of every allocation in a response.
const PORT: u32 = 40_000;
const TOKEN: u64 = 1 << 20;

/// A write that is forwarded to the other two programs. The response is an empty message of the
/// same type.
#[derive(Clone, PartialEq, Message)]
struct Write {
    #[prost(bytes = "bytes", tag = "1")]
    bytes: Bytes,
}

/// The flags with which this program starts itself as one of the three.
#[derive(Debug, clap::Args)]
pub struct Serve {
    #[arg(long, hide = true)]
    bare: Option<SocketAddr>,
    #[arg(long, hide = true, value_delimiter = ',')]
    bare_followers: Vec<String>,
    #[arg(long, hide = true, default_value = "bare")]
    bare_file: PathBuf,
}

impl Serve {
    pub fn is_wanted(&self) -> bool {
        self.bare.is_some()
    }

    pub async fn run(&self) -> anyhow::Result<()> {
        let Some(address) = self.bare else { return Ok(()) };
        let disk = disk(&self.bare_file)?;
        let followers = self.bare_followers.iter().map(|address| follower(address));
        let log = log(std::iter::once(disk.clone()).chain(followers).collect());
        let (listener, bare) = (TcpListener::bind(address).await?, Bare { disk, log });
        loop {
            let (tcp, _) = listener.accept().await?;
            tcp.set_nodelay(true)?;
            let (io, service) =
                (TokioIo::new(Coalesced::new(tcp)), TowerToHyperService::new(bare.clone()));
            // This is hyper's server, because that of tonic would add several boxed layers to each
            // request.
            let mut server = auto::Builder::new(TokioExecutor::new()).http2_only();
            server.http2().max_concurrent_streams(None);
            tokio::spawn(async move { server.serve_connection(io, service).await });
        }
    }
}

/// A queue of writes to a disk or to another program. Each write is acknowledged when it is synced,
/// in order.
type WriteQueue = mpsc::UnboundedSender<(Write, oneshot::Sender<()>)>;

/// Queues a write. The receiver resolves when the write is synced.
fn write(queue: &WriteQueue, forwarded: Write) -> oneshot::Receiver<()> {
    let (done, written) = oneshot::channel();
    let _ = queue.send((forwarded, done)); // the receiver lives as long as this program
    written
}

/// Starts a thread that writes to a file and syncs it.
fn disk(path: &Path) -> anyhow::Result<WriteQueue> {
    let file = File::create(path)?;
    file.write_all_at(&vec![0; FILE_BYTES], 0)?;
    file.sync_all()?;
    // If the file system does not support direct writes, the page cache is used.
    let direct = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path);
    let file = direct.unwrap_or(file);
    let (disk, mut asked) = mpsc::unbounded_channel::<(Write, oneshot::Sender<()>)>();
    std::thread::spawn(move || {
        let mut memory = vec![0; BLOCK_BYTES];
        let mut at = 0;
        while let Some((Write { bytes }, done)) = asked.blocking_recv() {
            let length = bytes.len().next_multiple_of(BLOCK_BYTES);
            if memory.len() < length + BLOCK_BYTES {
                memory.resize(length + BLOCK_BYTES, 0);
            }
            let begin = memory.as_ptr().align_offset(BLOCK_BYTES);
            let blocks = &mut memory[begin..begin + length];
            blocks[..bytes.len()].copy_from_slice(&bytes);
            if at + length > FILE_BYTES {
                at = 0;
            }
            let written = file.write_all_at(blocks, at as u64).and_then(|()| file.sync_data());
            written.expect("the disk accepts writes");
            at += length;
            let _ = done.send(());
        }
    });
    Ok(disk)
}

/// Forwards writes to another program, which acknowledges them in order when they are synced.
fn follower(address: &str) -> WriteQueue {
    let (follower, mut asked) = mpsc::unbounded_channel::<(Write, oneshot::Sender<()>)>();
    let address = address.to_owned();
    tokio::spawn(async move {
        while TcpStream::connect(&address).await.is_err() {
            tokio::time::sleep(RETRY_AFTER).await; // the program does not listen yet
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
        let mut grpc = Grpc::new(channel(&endpoint, None));
        grpc.ready().await.expect("a channel");
        let waiting = Arc::new(Mutex::new(VecDeque::new()));
        let sent = waiting.clone();
        let requests = futures::stream::poll_fn(move |cx| {
            asked.poll_recv(cx).map(|next| {
                next.map(|(forwarded, done)| {
                    sent.lock().push_back(done);
                    forwarded
                })
            })
        });
        let codec = ProstCodec::<Write, Write>::default();
        let path = PathAndQuery::from_static(FORWARD);
        let answers = grpc.streaming(Request::new(requests), path, codec).await;
        let mut answers = answers.expect("the other one serves").into_inner();
        while let Ok(Some(_)) = answers.message().await {
            let done = waiting.lock().pop_front();
            let _ = done.map(|done: oneshot::Sender<()>| done.send(()));
        }
    });
    follower
}

/// Writes to all `queues`, and acknowledges a write when a majority has synced it. Only one write
/// is in flight. Requests that arrive meanwhile form the next write.
fn log(queues: Vec<WriteQueue>) -> WriteQueue {
    let (log, mut asked) = mpsc::unbounded_channel::<(Write, oneshot::Sender<()>)>();
    tokio::spawn(async move {
        let mut waiting = Vec::new();
        while asked.recv_many(&mut waiting, REQUESTS_PER_WRITE_MAX).await > 0 {
            let mut bytes = BytesMut::new();
            waiting.iter().for_each(|(request, _)| bytes.extend_from_slice(&request.bytes));
            let forwarded = Write { bytes: bytes.freeze() };
            let written = queues.iter().map(|queue| write(queue, forwarded.clone()));
            let mut synced: FuturesUnordered<_> = written.collect();
            for _ in 0..=queues.len() / 2 {
                match synced.next().await {
                    Some(Ok(())) => {}
                    _ => return, // no majority is left, so no write is acknowledged any more
                }
            }
            for (_, done) in waiting.drain(..) {
                let _ = done.send(());
            }
        }
    });
    log
}

/// The gRPC service of one program.
#[derive(Clone)]
struct Bare {
    /// The queue for writes that the first program forwards to this one.
    disk: WriteQueue,
    /// The queue for requests of callers.
    log: WriteQueue,
}

impl Bare {
    /// Returns when a majority has synced the request.
    async fn write(&self, request: &BatchRequest) -> Result<(), Status> {
        let bytes = request.encode_length_delimited_to_vec().into();
        let written = write(&self.log, Write { bytes });
        written.await.map_err(|_| Status::unavailable("no majority has synced the write"))
    }
}

/// The response to a command: like portwarden's, but without the worker and the times of the
/// allocation.
fn answer(command: BatchCommand) -> BatchResult {
    let granted = |name: String, uid: String| v1::Allocation {
        name,
        uid,
        address: "127.0.0.1".into(),
        ports: vec![v1::Port { name: String::new(), range: "bench".into(), number: PORT }],
        token: TOKEN,
        version: TOKEN,
        ..Default::default()
    };
    let answer = command.command.map(|command| match command {
        Command::Release(request) => Answer::Release(v1::ReleaseResponse {
            released: true,
            allocation: Some(granted(request.name.clone(), request.name)),
            revision: TOKEN,
            ..Default::default()
        }),
        Command::Allocate(request) => {
            let of = |claim: v1::Claim| granted(claim.name, claim.uid);
            let allocations = request.claims.into_iter().map(of).collect();
            let revision = TOKEN;
            Answer::Allocate(v1::AllocateResponse { allocations, revision, ..Default::default() })
        }
        _ => Answer::Error(v1::BatchError::default()),
    });
    BatchResult { answer }
}

impl<B> Service<http::Request<B>> for Bare
where
    B: HttpBody<Error: Into<StdError> + Send> + Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let bare = self.clone();
        async move {
            Ok(match request.uri().path() {
                CALL => serve().unary(bare, request).await,
                _ => serve().streaming(Follower(bare), request).await,
            })
        }
        .boxed()
    }
}

fn serve<Req, Res>() -> tonic::server::Grpc<ProstCodec<Res, Req>>
where
    Req: Message + Default + 'static,
    Res: Message + Default + 'static,
{
    tonic::server::Grpc::new(ProstCodec::default())
}

impl UnaryService<BatchRequest> for Bare {
    type Response = BatchResponse;
    type Future = BoxFuture<'static, Result<Response<BatchResponse>, Status>>;

    fn call(&mut self, request: Request<BatchRequest>) -> Self::Future {
        let bare = self.clone();
        async move {
            let request = request.into_inner();
            bare.write(&request).await?;
            let results = request.commands.into_iter().map(answer).collect();
            Ok(Response::new(BatchResponse { results }))
        }
        .boxed()
    }
}

struct Follower(Bare);

impl StreamingService<Write> for Follower {
    type Response = Write;
    type ResponseStream = BoxStream<'static, Result<Write, Status>>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Write>>) -> Self::Future {
        let disk = self.0.disk.clone();
        let answers = request.into_inner().then(move |forwarded| {
            let written = forwarded.map(|forwarded| write(&disk, forwarded));
            async move {
                written?.await.map_err(|_| Status::unavailable("the disk is gone"))?;
                Ok(Write::default())
            }
        });
        async move { Ok(Response::new(answers.boxed())) }.boxed()
    }
}

/// The three running programs.
pub struct BareCluster {
    leader: String,
    rounds: AtomicU32,
    _nodes: Vec<Process>,
}

impl BareCluster {
    pub async fn start(dir: &Path) -> anyhow::Result<BareCluster> {
        let ports = free_ports(3)?;
        let address = |at: usize| format!("127.0.0.1:{}", ports[at]);
        let mut nodes = Vec::new();
        for at in 0..3 {
            let mut command = Program::new(std::env::current_exe()?);
            command.args(["--bare", &address(at), "--bare-file"]);
            command.arg(dir.join(format!("bare-{at}")));
            if at == 0 {
                command.args(["--bare-followers", &[address(1), address(2)].join(",")]);
            }
            let log = dir.join(format!("bare-{at}.log"));
            nodes.push(Process::start(end_with_parent(&mut command, Signal::KILL), &log)?);
        }
        let three = BareCluster { leader: address(0), rounds: AtomicU32::new(0), _nodes: nodes };
        for _ in 0..100 {
            if three.callers("call", 1)?.remove(0).call().await.is_ok() {
                return Ok(three);
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
        anyhow::bail!("the bare programs do not answer: see the logs in {}", dir.display())
    }

    /// Creates the callers of a workload, on as many connections as portwarden's have. With many
    /// commands in each request, `clients` is the number of commands in flight over all callers.
    pub fn callers(&self, name: &str, clients: u32) -> anyhow::Result<Vec<Box<dyn Caller>>> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.leader))?;
        let (connections, each) = match name {
            "call" => (4, 1),
            _ => (2, (clients / 2).min(BATCH_COMMANDS_MAX as u32)),
        };
        let channels: Vec<Channel> = (0..connections).map(|_| channel(&endpoint, None)).collect();
        // Callers of an earlier round may still hold their names.
        let round = self.rounds.fetch_add(1, Ordering::Relaxed);
        let caller = |i: u32| -> Box<dyn Caller> {
            let channel = channels[i as usize % channels.len()].clone();
            let claim = |j| claim(&format!("bench-{round:08}-{i}-{j}"), &worker(j % WORKERS), 1);
            let (claims, turns) = ((0..each).map(claim).collect(), Turns::new([].into(), 0));
            Box::new(Calls { channel, claims, turns, is_holding: false })
        };
        Ok((0..clients / each).map(caller).collect())
    }
}

fn worker(number: u32) -> String {
    format!("bench-01234567-w{number}")
}

/// Allocates its claims with one request, and releases them with the next. portwarden's callers
/// send the same commands.
struct Calls {
    channel: Channel,
    claims: Vec<v1::Claim>,
    turns: Turns,
    is_holding: bool,
}

#[tonic::async_trait]
impl Caller for Calls {
    async fn call(&mut self) -> Result<Done, String> {
        let command = |claim: &v1::Claim| {
            let command = if self.is_holding {
                Command::Release(v1::ReleaseRequest {
                    name: claim.name.clone(),
                    authority: Some(v1::release_request::Authority::Token(TOKEN)),
                    ..Default::default()
                })
            } else {
                Command::Allocate(v1::AllocateRequest {
                    claims: vec![claim.clone()],
                    ..Default::default()
                })
            };
            BatchCommand { command: Some(command) }
        };
        let request = BatchRequest { commands: self.claims.iter().map(command).collect() };
        let response = call::<_, BatchResponse>(&self.channel, CALL, request).await;
        let operations = response.map_err(|status| status.to_string())?.results.len() as u64;
        self.is_holding = !self.is_holding;
        if self.is_holding {
            self.turns.place(&mut self.claims);
        }
        Ok(Done { kind: "call", operations, ports: 0 })
    }
}
