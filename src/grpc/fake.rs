//! A node in memory for tests, with failures that the test chooses.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use portwarden_identity::Principal;
use portwarden_net::connections::{Kind, tcp_incoming};
use portwarden_net::tls::{MachineCertificates, MachineRequest};
use portwarden_proto::methods::Method;
use portwarden_proto::v1;
use portwarden_server::leader::membership::{MemberChange, NotChanged};
use portwarden_server::watch::Hub;
use portwarden_server::{
    CallError, CertifyError, Deadline, ForwardError, MemberReport, Node, NodeId, StatusReport,
    Written,
};
use portwarden_table::{
    Command, LeaseId, Millis, Origin, Revision, Specs, State, TokenHash, WorkerName, apply,
};
use prost::Message;
use prost::bytes::Bytes;
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::api::{Api, Backend, Backup, Context};
use super::authentication::Identity;
use super::call::Call;
use super::json::WebAccess;
use super::server::{Readiness, serve};
use super::{convert, services};

pub fn claim(name: &str) -> v1::Claim {
    v1::Claim {
        name: name.into(),
        uid: format!("{name}-uid"),
        placement: Some(v1::claim::Placement::Worker("w".into())),
        ports: vec![count(1)],
        ..Default::default()
    }
}

pub fn count(n: u32) -> v1::PortRequest {
    request(v1::port_request::Ports::Count(n))
}

pub fn request(ports: v1::port_request::Ports) -> v1::PortRequest {
    v1::PortRequest { ports: Some(ports), ..Default::default() }
}

pub fn spec() -> v1::WorkerSpec {
    v1::WorkerSpec {
        address: "10.0.0.1".into(),
        ranges: vec![v1::PortRange { name: "service".into(), first: 40000, last: 40063 }],
        ..Default::default()
    }
}

/// A table with worker `w` and, on it, allocation `a`.
pub fn table() -> State {
    let mut state = State::default();
    let register = Command::RegisterWorker {
        name: "w".parse().unwrap(),
        spec: convert::worker_spec(Some(&spec())).unwrap(),
    };
    assert!(apply(&mut state, &Origin::default(), &register).0.outcome.is_ok());
    assert!(apply(&mut state, &Origin::default(), &allocate("a")).0.outcome.is_ok());
    state
}

/// The command for [`claim`].
pub fn allocate(name: &str) -> Command {
    Command::allocate(convert::claims(&[claim(name)]).unwrap(), Millis(600_000))
}

pub type Forwarded = Result<Result<Bytes, Status>, ForwardError>;

/// A leader with its own table. It returns the queued failures first.
#[derive(Default)]
pub struct Fake {
    pub state: Mutex<State>,
    /// Errors that `propose` and `read` return before they use the table.
    pub failures: Mutex<VecDeque<CallError>>,
    /// Results of `forward`. Node 2 is the leader until they are used up.
    pub forwards: Mutex<VecDeque<Forwarded>>,
    pub proposed: Mutex<usize>,
    pub reads: Mutex<usize>,
    pub turned_away: Mutex<usize>,
    /// The time that `propose` and `read` take. The node still returns its members at once.
    pub delay: Mutex<Duration>,
    pub members: Mutex<Vec<MemberReport>>,
    pub cluster_id: Mutex<String>,
    pub hub: Hub,
    /// Notified when another node becomes the leader.
    pub elections: Notify,
}

impl Fake {
    async fn wait(&self) {
        let delay = *self.delay.lock().unwrap();
        if !delay.is_zero() {
            sleep(delay).await;
        }
    }
}

#[tonic::async_trait]
impl Backend for Fake {
    fn node(&self) -> &Node {
        panic!("a test has called a method of the node that the fake does not override")
    }
    fn id(&self) -> NodeId {
        1
    }
    fn check_member(&self) -> Result<(), CallError> {
        Ok(())
    }
    fn mark_urgent_refused(&self) {
        *self.turned_away.lock().unwrap() += 1;
    }
    async fn propose_all(
        &self,
        commands: Vec<Command>,
        caller: Option<&Arc<Principal>>,
        _: Deadline,
    ) -> Vec<Result<Written, CallError>> {
        self.wait().await;
        let origin = Origin { caller: caller.cloned(), ..Origin::default() };
        let propose = |command| {
            *self.proposed.lock().unwrap() += 1;
            if let Some(error) = self.failures.lock().unwrap().pop_front() {
                return Err(error);
            }
            let mut state = self.state.lock().unwrap();
            let (applied, _) = apply(&mut state, &origin, &command);
            let specs = state.specs_of(&applied.workers().collect());
            Ok(Written { applied, specs: Arc::new(specs) })
        };
        commands.into_iter().map(propose).collect()
    }
    fn token_caller(&self, token: &TokenHash) -> Option<Arc<Principal>> {
        let state = self.state.lock().unwrap();
        state.access_tokens().with_hash(token).map(|token| token.caller())
    }
    async fn read(&self, _: Deadline) -> Result<State, CallError> {
        self.wait().await;
        *self.reads.lock().unwrap() += 1;
        match self.failures.lock().unwrap().pop_front() {
            Some(error) => Err(error),
            None => Ok(self.state.lock().unwrap().clone()),
        }
    }
    async fn read_urgently(&self, deadline: Deadline) -> Result<State, CallError> {
        self.read(deadline).await
    }
    async fn read_stale(&self, _: Revision, _: Deadline) -> Result<State, CallError> {
        Ok(self.state.lock().unwrap().clone())
    }
    fn specs_of(&self, workers: &BTreeSet<&WorkerName>) -> Specs {
        self.state.lock().unwrap().specs_of(workers)
    }
    async fn route(&self, _: Deadline) -> Result<Option<NodeId>, CallError> {
        Ok((!self.forwards.lock().unwrap().is_empty()).then_some(2))
    }
    async fn led_by_another(&self, _: NodeId) {
        self.elections.notified().await;
    }
    async fn forward(&self, _: NodeId, _: &str, _: Bytes, _: &Context) -> Forwarded {
        self.forwards.lock().unwrap().pop_front().expect("route saw one")
    }
    fn membership(&self) -> StatusReport {
        let members = self.members.lock().unwrap().clone();
        let cluster_id = self.cluster_id.lock().unwrap().clone();
        StatusReport { cluster_id, members, ..StatusReport::default() }
    }
    async fn status(&self, _: Deadline) -> StatusReport {
        StatusReport::default()
    }
    fn hub(&self) -> &Hub {
        &self.hub
    }
    fn confirm_within(&self) -> Millis {
        Millis(600_000)
    }
    fn worker_lost_after(&self) -> Duration {
        Duration::from_secs(30)
    }
    async fn keep_alive(
        &self,
        ids: &[LeaseId],
        _: Option<&Arc<Principal>>,
        _: Deadline,
    ) -> Result<Vec<Option<Millis>>, CallError> {
        let state = self.state.lock().unwrap();
        Ok(ids.iter().map(|id| state.lease(*id).map(|lease| lease.ttl)).collect())
    }
    fn backup(&self) -> Result<Backup, CallError> {
        Ok((v1::SnapshotChunk::default(), mpsc::channel(1).1))
    }
    async fn change_members(&self, _: MemberChange, _: Deadline) -> Result<(), NotChanged> {
        Ok(())
    }
    async fn certify(
        &self,
        _: Option<(String, MachineRequest)>,
    ) -> Result<MachineCertificates, CertifyError> {
        Err(CertifyError::NoCa)
    }
}

pub fn fake() -> (Arc<Fake>, Api) {
    let fake = Arc::new(Fake { state: Mutex::new(table()), ..Fake::default() });
    (fake.clone(), Api::over(fake))
}

/// Calls a unary method like a client with a timeout of 1 s.
pub async fn call<Req: Message, Res: Message + Default>(
    api: &Api,
    method: Method<Req, Res>,
    request: Req,
) -> Result<Res, Status> {
    let arrived = Instant::now();
    let call = Call {
        identity: Identity::UNCHECKED,
        address: None,
        request_id: None,
        arrived,
        deadline: arrived + Duration::from_millis(900),
        large_response: None,
    };
    let handler = services::handler(method.info.path).expect("a unary method");
    let response = api.serve_unary(handler, &call, request.encode_to_vec().into()).await?;
    Ok(Res::decode(response).expect("a response of the method"))
}

/// Serves on a new local address until `shutdown` resolves, and returns the address.
pub async fn listen(api: Api, shutdown: impl Future<Output = ()> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let readiness = Readiness::new().await;
    readiness.set(true).await;
    let origins = vec!["https://console.example.com".into()];
    let web = WebAccess { origins, hosts: vec!["node1".into()] };
    tokio::spawn(serve(api, web, readiness, tcp_incoming(listener, Kind::Client, None), shutdown));
    address
}
