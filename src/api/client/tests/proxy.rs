//! A gRPC proxy in front of a real node. It counts requests, and injects the delays and errors that
//! a test chooses.

use std::collections::VecDeque;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::IntoResponse;
use axum::serve::ListenerExt as _;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use portwarden_grpc::testing::{TestNode, status_of};
use portwarden_proto::methods::{self, MethodInfo};
use portwarden_proto::{BytesCodec, v1};
use portwarden_server::CallError;
use portwarden_server::watch::WatchEnd;
use prost::Message;
use prost::bytes::Bytes;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::sleep;
use tonic::Status;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tower::service_fn;

use crate::{Client, Options};

/// The responses to one request. On the wire, a unary response is a stream with one message.
type Responses = BoxStream<'static, Result<Bytes, Status>>;

pub struct Proxy {
    upstream: Mutex<(TestNode, Channel)>,
    /// The next requests fail with these errors, and do not reach the node. In a batch, each
    /// command takes one error.
    pub failures: Mutex<VecDeque<CallError>>,
    /// The delay of each request.
    pub delay: Mutex<Duration>,
    /// The response to `ListMembers`, which is never delayed and never fails.
    pub members: Mutex<v1::ListMembersResponse>,
    /// The number of writes after their delay. In a batch, each command counts.
    pub writes: Mutex<usize>,
    /// The number of requests with at least one read, after their delay.
    pub reads: Mutex<usize>,
    /// The node applies this many writes, but their responses never arrive.
    pub lost_responses: Mutex<usize>,
    /// The proxy denies this many batches as a whole.
    pub batch_denials: Mutex<usize>,
    /// The request id of the first batch.
    pub batch_id: Mutex<Option<String>>,
    /// The responses to `Allocate` and `Await` wait while this lock is held.
    pub grants: tokio::sync::Mutex<()>,
    /// Notified when such a response begins to wait.
    pub grant_arrived: Notify,
}

impl Proxy {
    /// Starts a node, and returns a proxy for it.
    pub async fn start() -> Arc<Proxy> {
        Arc::new(Proxy {
            upstream: Mutex::new(connect(TestNode::start().await).await),
            failures: Mutex::default(),
            delay: Mutex::default(),
            members: Mutex::default(),
            writes: Mutex::default(),
            reads: Mutex::default(),
            lost_responses: Mutex::default(),
            batch_denials: Mutex::default(),
            batch_id: Mutex::default(),
            grants: tokio::sync::Mutex::default(),
            grant_arrived: Notify::new(),
        })
    }

    /// Returns a client whose attempts do not time out.
    pub fn patient_client(address: String) -> Client {
        let timeout = Duration::from_secs(60);
        let options = Options { timeout, attempt_timeout: timeout, ..Options::default() };
        Client::connect(vec![address], options).unwrap()
    }

    pub fn node(&self) -> TestNode {
        self.upstream.lock().0.clone()
    }

    /// Relays later requests to another node, and ends the watches of the previous one.
    pub async fn switch_to(&self, node: TestNode) {
        let upstream = connect(node).await;
        let (previous, _) = std::mem::replace(&mut *self.upstream.lock(), upstream);
        previous.node.hub().end_all(WatchEnd::Gap);
    }

    /// Serves on a new local address until `shutdown` resolves, and returns the address.
    pub async fn listen(
        self: &Arc<Self>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let listener = listener.tap_io(|tcp| drop(tcp.set_nodelay(true)));
        let app = axum::Router::new().fallback(respond).with_state(self.clone());
        tokio::spawn(axum::serve(listener, app).with_graceful_shutdown(shutdown).into_future());
        address
    }

    async fn relay(&self, method: MethodInfo, request: Bytes) -> Result<Responses, Status> {
        if method == methods::MEMBERS.info {
            return Ok(once(&*self.members.lock()));
        }

        let delay = *self.delay.lock();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        if method == methods::BATCH.info {
            return self.relay_batch(v1::BatchRequest::decode(request).unwrap()).await;
        }

        *self.reads.lock() += usize::from(!method.writes());
        if let Some(status) = self.next_failure(method) {
            return Err(status);
        }

        let responses = self.forward(method, request).await;
        if [methods::ALLOCATE.info, methods::AWAIT.info].contains(&method)
            && self.grants.try_lock().is_err()
        {
            self.grant_arrived.notify_one();
            drop(self.grants.lock().await);
        }
        if method.writes()
            && let left @ 1.. = &mut *self.lost_responses.lock()
        {
            *left -= 1;
            return Ok(stream::pending().boxed());
        }
        responses
    }

    /// Forwards the commands that do not fail, and merges their results with the errors of the
    /// others.
    async fn relay_batch(&self, mut batch: v1::BatchRequest) -> Result<Responses, Status> {
        if let left @ 1.. = &mut *self.batch_denials.lock() {
            *left -= 1;
            return Err(Status::permission_denied("a reader cannot send batches"));
        }

        let method_of = |command: &v1::BatchCommand| command.command.as_ref().unwrap().method();
        let methods: Vec<_> = batch.commands.iter().map(method_of).collect();
        *self.reads.lock() += usize::from(methods.iter().any(|method| !method.writes()));
        let failures: Vec<_> =
            methods.into_iter().map(|method| self.next_failure(method)).collect();
        let mut fails = failures.iter().map(Option::is_some);
        batch.commands.retain(|_| fails.next() == Some(false));

        let mut responses = self.forward(methods::BATCH.info, batch.encode_to_vec().into()).await?;
        let response = v1::BatchResponse::decode(responses.try_next().await?.unwrap()).unwrap();
        let mut forwarded = response.results.into_iter();
        let results = failures.into_iter().map(|failure| {
            let Some(status) = failure else { return forwarded.next().unwrap() };
            let (message, details) = (status.message().into(), status.details().to_vec());
            let error =
                v1::BatchError { code: status.code().into(), message, details, summary: None };
            v1::BatchResult { answer: Some(v1::batch_result::Answer::Error(error)) }
        });
        Ok(once(&v1::BatchResponse { results: results.collect() }))
    }

    /// Counts a write, and returns the next error.
    fn next_failure(&self, method: MethodInfo) -> Option<Status> {
        *self.writes.lock() += usize::from(method.writes());
        self.failures.lock().pop_front().map(status_of)
    }

    async fn forward(&self, method: MethodInfo, request: Bytes) -> Result<Responses, Status> {
        let mut grpc = tonic::client::Grpc::new(self.upstream.lock().1.clone());
        grpc.ready().await.unwrap();
        let (request, path) =
            (tonic::Request::new(request), PathAndQuery::from_static(method.path));
        Ok(grpc.server_streaming(request, path, BytesCodec).await?.into_inner().boxed())
    }
}

async fn connect(node: TestNode) -> (TestNode, Channel) {
    let channel = Client::endpoint(&node.listen().await).unwrap().connect_lazy();
    (node, channel)
}

async fn respond(State(proxy): State<Arc<Proxy>>, request: Request) -> impl IntoResponse {
    let method = *methods::ALL.iter().find(|method| method.path == request.uri().path()).unwrap();
    if method == methods::BATCH.info {
        let id = request.headers()["x-request-id"].to_str().unwrap();
        proxy.batch_id.lock().get_or_insert_with(|| id.into());
    }

    let relay = service_fn(move |request: tonic::Request<Bytes>| {
        let proxy = proxy.clone();
        async move { proxy.relay(method, request.into_inner()).await.map(tonic::Response::new) }
    });
    tonic::server::Grpc::new(BytesCodec).server_streaming(relay, request).await
}

fn once(response: &impl Message) -> Responses {
    stream::once(ready(Ok(response.encode_to_vec().into()))).boxed()
}
