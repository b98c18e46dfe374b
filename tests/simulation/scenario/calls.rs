//! The lines of a script that call the API. Like a command of the CLI, each uses a new client.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use goldenscript::Context;
use itertools::Itertools as _;
use jiff::SignedDuration;
use portwarden_client::{Claim, ClientError};
use portwarden_proto::v1;
use portwarden_proto::v1::allocator_client::AllocatorClient;
use portwarden_proto::v1::cluster_client::ClusterClient;
use portwarden_runner::wire::{claim, ports, reason, spec};
use prost::Message as _;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::leases::Leases;
use super::state::{Scenario, Task};
use super::{Outcome, abort};

/// The worker of all allocations. Its ports begin at 40000.
pub const WORKER: &str = "w";
pub const LAST_PORT: u32 = 49_999;

#[derive(goldenscript::Command)]
pub enum Call {
    /// Registers the worker `w`, in a cluster that began with `stopped=true`.
    RegisterWorker,
    /// Prints the phase of `w`.
    GetWorker,
    /// Removes the machine of `w`.
    RemoveMachine,
    /// Allocates one port. A repetition is a retry, unless it has another `uid`.
    Allocate {
        name: String,
        #[arg(key)]
        uid: Option<String>,
        #[arg(key)]
        port: Option<u16>,
        #[arg(key)]
        lease: Option<String>,
        #[arg(key)]
        confirm_within: Option<SignedDuration>,
        #[arg(key, optional)]
        bound: bool,
    },
    /// Claims port 40000 for the slot `web`, and waits for it on a lease. A repetition is a retry.
    Ensure(String, #[arg(key = "wait")] String),
    /// Wants this many servers with one port each. Prints the numbers of servers and of offers.
    Reconcile(u32),
    Confirm(String),
    /// Releases an allocation with the token of its last grant.
    Release(String),
    Get {
        name: String,
        #[arg(key, optional)]
        stale: bool,
        #[arg(key, optional)]
        min_revision: u64,
    },
    /// Prints the names of all allocations. With `[once]` it prints only the first of several, and
    /// the node from whose table it is.
    List(#[arg(key = "stale", optional)] bool),
    /// Lets the first node forward an `allocate` to the second one, as if that were the leader.
    Forward(String, String),

    /// Grants a lease with this name and TTL.
    LeaseGrant(String, SignedDuration),
    /// Prints the allocations of a lease.
    LeaseGet(String),
    LeaseRevoke(String),
    /// Sends one keepalive, by default to the leader.
    KeepAlive(String),
    /// Lets the client library renew a lease, until `stop_keeper` prints its last status.
    StartKeeper(String),
    StopKeeper(String),

    /// Creates a watch with this name, for all later changes. It connects at its first `events`.
    Watch(String, #[arg(key = "from_start", optional)] bool),
    /// Prints the events of a watch since the last such call.
    Events(String),

    /// Fails with the problems of the cluster, like `status --check`. It prints the kind and the
    /// member of each, or else its text with the advice.
    Status(#[arg(key = "text", optional)] bool),
    /// Fails unless the gRPC health check of a node passes, which has the rule of `/readyz`.
    Ready(String),
    /// Prints the members. It omits which of them leads, because the seed decides an election.
    MemberList,
    /// Adds a member, and creates its machine. `start` or `join` then starts it.
    MemberAdd(String),
    MemberPromote(String),
    MemberRemove(String, #[arg(key = "force", optional)] bool),
    MemberSize {
        #[arg(key)]
        voters: Option<u32>,
        #[arg(key)]
        replace_after: Option<SignedDuration>,
    },
    TransferLeader(String),
}

impl Scenario {
    pub fn call(&mut self, line: &goldenscript::Command, context: &Context) -> Outcome {
        let call = Call::try_from(line).unwrap_or_else(|error| abort(error));
        let node = context.prefix.as_deref();
        let task = if context.tags.contains("once") {
            self.send_once(call, node.unwrap_or_else(|| abort("[once] needs a prefix")))
        } else {
            self.send(call, node)
        };

        if context.tags.contains("background") {
            self.background.push((line.to_string(), task));
            return Ok(String::new());
        }
        self.wait_for_task(task).map_err(|why| self.leases.with_names(why))
    }

    /// Starts a call through the client library.
    fn send(&mut self, call: Call, node: Option<&str>) -> Task<Outcome> {
        let (client, grants) = (self.client(node), self.grants.clone());
        let (leases, watches) = (self.leases.clone(), self.watches.clone());
        match call {
            Call::RegisterWorker => self
                .spawn_change(async move { client.worker_register(WORKER, spec(LAST_PORT)).await }),
            Call::GetWorker => self.spawn(async move {
                let found = client.worker_get(WORKER, None).await.map_err(describe_error)?;
                Ok(format!("{WORKER} is {:?}", found.worker.expect("the worker").phase()))
            }),
            Call::RemoveMachine => {
                self.spawn_change(async move { client.machine_remove(WORKER, false).await })
            }
            Call::Allocate { .. } => self.spawn(async move {
                let granted = client.submit(allocate_request(call, &leases)).await;
                Ok(grants.record(granted.map_err(describe_error)?))
            }),
            Call::Ensure(name, lease) => self.ensure(&name, &lease, node.unwrap_or("leader")),
            Call::Reconcile(count) => self.spawn(async move {
                let response = client.reconcile_with(reconcile_request(count)).await;
                Ok(describe_service(response.map_err(describe_error)?))
            }),
            Call::Confirm(name) => {
                self.spawn_change(async move { client.confirm(&grants.last(&name)).await })
            }
            Call::Release(name) => {
                self.spawn_change(async move { client.release(&name, grants.token(&name)).await })
            }
            Call::Get { name, stale, min_revision } => self.spawn(async move {
                let found = client.get(&name, read_options(stale, min_revision)).await;
                Ok(grants.compare(found.map_err(describe_error)?))
            }),
            Call::List(stale) => self.spawn(async move {
                let request =
                    v1::ListRequest { read: read_options(stale, 0), ..Default::default() };
                let held = client.list(request).await.map_err(describe_error)?.items;
                Ok(format!("allocations: [{}]", held.iter().map(|held| &held.name).join(", ")))
            }),
            Call::Forward(from, to) => self.forward(&from, &to),

            Call::LeaseGrant(name, ttl) => {
                self.spawn(leases.grant(client, name, ttl.unsigned_abs()))
            }
            Call::LeaseGet(name) => self.spawn(leases.get(client, name)),
            Call::LeaseRevoke(name) => self.spawn(leases.revoke(client, name)),
            Call::KeepAlive(name) => {
                self.spawn(leases.keep_alive(self.channel(node.unwrap_or("leader")), name))
            }
            Call::StartKeeper(name) => self.spawn(leases.start_keeper(client, name)),
            Call::StopKeeper(name) => self.spawn(leases.stop_keeper(name)),

            Call::Watch(name, from_start) => self.spawn(watches.create(client, name, from_start)),
            Call::Events(name) => self.spawn(watches.events(client, name)),

            Call::Status(as_text) => self.spawn(async move {
                describe_health(&client.status().await.map_err(describe_error)?, as_text)
            }),
            Call::Ready(name) => self.check_ready(name),
            Call::MemberList => self.spawn(async move {
                let members = client.members().await.map_err(describe_error)?;
                Ok(members.iter().map(describe_member).join("\n"))
            }),
            Call::MemberAdd(name) => {
                let at = self.find_or_add(&name, None);
                let slot = &self.cluster.nodes[at];
                let (id, peer, endpoint) = (slot.id, slot.peer(), slot.client());
                self.spawn_change(async move { client.member_add(id, &peer, &endpoint).await })
            }
            Call::MemberPromote(name) => {
                let id = self.id(&name);
                self.spawn_change(async move { client.member_promote(id).await })
            }
            Call::MemberRemove(name, force) => {
                let id = self.id(&name);
                self.spawn_change(async move { client.member_remove(id, force).await })
            }
            Call::MemberSize { voters, replace_after } => {
                let replace_after = replace_after.map(|span| span.unsigned_abs());
                self.spawn_change(async move { client.set_sizing(voters, replace_after).await })
            }
            Call::TransferLeader(name) => {
                let id = self.id(&name);
                self.spawn_change(async move { client.transfer_leader(id).await })
            }
        }
    }

    /// Starts a call that prints nothing if it succeeds.
    pub fn spawn_change<T>(
        &self,
        change: impl Future<Output = Result<T, ClientError>> + 'static,
    ) -> Task<Outcome> {
        self.spawn(async { change.await.map(|_| String::new()).map_err(describe_error) })
    }

    /// Starts a single attempt at one node.
    fn send_once(&self, call: Call, node: &str) -> Task<Outcome> {
        let mut allocator = AllocatorClient::new(self.channel(node));
        let grants = self.grants.clone();
        match call {
            Call::Allocate { .. } => {
                let request = self.request(allocate_request(call, &self.leases));
                self.spawn(async move {
                    let granted = allocator.allocate(request).await.map_err(describe_status)?;
                    Ok(grants.record(granted.into_inner()))
                })
            }
            Call::Get { name, stale, min_revision } => {
                let request =
                    self.request(v1::GetRequest { name, read: read_options(stale, min_revision) });
                self.spawn(async move {
                    let found = allocator.get(request).await.map_err(describe_status)?;
                    Ok(grants.compare(found.into_inner()))
                })
            }
            Call::List(stale) => {
                let read = read_options(stale, 0);
                let request =
                    self.request(v1::ListRequest { read, page_size: 1, ..Default::default() });
                self.spawn(async move {
                    let page = allocator.list(request).await.map_err(describe_status)?;
                    Ok(describe_first_page(page.get_ref()))
                })
            }
            Call::Reconcile(count) => {
                let request = self.request(reconcile_request(count));
                self.spawn(async move {
                    let response = allocator.reconcile(request).await.map_err(describe_status)?;
                    Ok(describe_service(response.into_inner()))
                })
            }
            Call::RemoveMachine => {
                let mut cluster = ClusterClient::new(self.channel(node));
                let removal = v1::RemoveMemberRequest { name: WORKER.into(), ..Default::default() };
                let request = self.request(removal);
                self.spawn(async move {
                    cluster.remove_member(request).await.map_err(describe_status)?;
                    Ok(String::new())
                })
            }
            _ => abort("this call does not support [once]"),
        }
    }

    fn ensure(&self, name: &str, lease: &str, node: &str) -> Task<Outcome> {
        let ports = vec![ports(v1::port_request::Ports::Specific(40_000))];
        let claim =
            v1::Claim { slot: "web".into(), uid: name.into(), ports, ..claim(name, WORKER, 1) };
        let (claims, wait_lease) = (vec![claim], self.leases.named(lease).id);
        let request =
            self.request(v1::AllocateRequest { claims, wait_lease, ..Default::default() });

        let mut allocator = AllocatorClient::new(self.channel(node));
        self.spawn(async move {
            let response = allocator.ensure(request).await.map_err(describe_status)?.into_inner();
            Ok(match response.allocation {
                Some(held) => {
                    format!("{}, created: {}", describe_allocation(&held), response.created)
                }
                None => format!("{} waits", response.waiting.expect("the request").name()),
            })
        })
    }

    fn forward(&self, from: &str, to: &str) -> Task<Outcome> {
        let (sender, receiver, timeout) = (self.slot(from), self.id(to), self.timeout);
        let node = sender.node().expect("a node that runs");
        let path = "/portwarden.v1.Allocator/Allocate";
        let claims = vec![claim("forwarded", WORKER, 1)];
        let request = v1::AllocateRequest { claims, ..Default::default() }.encode_to_vec().into();

        self.spawn_on(sender.host, async move {
            let deadline = Instant::now() + timeout;
            let response =
                node.forward(receiver, path, request, Default::default(), deadline).await;
            response.expect("a response").map_err(describe_status)?;
            Ok(String::new())
        })
    }

    fn check_ready(&self, name: String) -> Task<Outcome> {
        let mut health = HealthClient::new(self.channel(&name));
        let request = self.request(HealthCheckRequest::default());
        self.spawn(async move {
            match health.check(request).await.map(|response| response.get_ref().status()) {
                Ok(ServingStatus::Serving) => Ok(format!("{name} is ready")),
                Ok(_) => Err(format!("{name} is not ready")),
                Err(_) => Err(format!("{name} does not respond")),
            }
        })
    }

    pub fn channel(&self, node: &str) -> Channel {
        let (_, channel) = self.connect(Some(node)).remove(0);
        channel
    }

    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }
}

/// The last acknowledged grant of each name. A token is a revision, which an unrelated edit can
/// change. So scripts print no tokens, and this type compares them. Clones share the grants.
#[derive(Clone, Default)]
pub struct Grants(Rc<RefCell<BTreeMap<String, v1::Allocation>>>);

impl Grants {
    pub fn token(&self, name: &str) -> u64 {
        self.last(name).token
    }

    fn last(&self, name: &str) -> v1::Allocation {
        let granted = self.0.borrow().get(name).cloned();
        granted.unwrap_or_else(|| abort(format!("{name} was not granted")))
    }

    fn record(&self, mut response: v1::AllocateResponse) -> String {
        let granted = response.allocations.remove(0);
        let text = describe_allocation(&granted);
        match self.0.borrow_mut().insert(granted.name.clone(), granted.clone()) {
            None => text,
            Some(last) if last == granted => format!("{text}, as before"),
            Some(last) if last.token < granted.token => format!("{text}, with a higher token"),
            Some(_) => format!("{text}, changed without a higher token"),
        }
    }

    fn compare(&self, response: v1::GetResponse) -> String {
        let found = response.allocation.expect("the allocation");
        let text = describe_allocation(&found);
        match self.0.borrow().get(&found.name) {
            Some(last) if last.token != found.token => format!("{text}, with another token"),
            _ => text,
        }
    }
}

fn allocate_request(call: Call, leases: &Leases) -> v1::AllocateRequest {
    let Call::Allocate { name, uid, port, lease, confirm_within, bound } = call else {
        unreachable!("the caller has matched the call");
    };
    let mut claim = v1::Claim {
        lease: lease.map_or(0, |name| leases.named(&name).id),
        confirm_within_ms: confirm_within.map_or(0, |time| time.as_millis() as u64),
        bound,
        ..claim(&name, WORKER, 1)
    };
    if let Some(port) = port {
        claim.ports = vec![ports(v1::port_request::Ports::Specific(port.into()))];
    }
    if let Some(uid) = uid {
        claim.uid = uid;
    }
    v1::AllocateRequest { claims: vec![claim], ..Default::default() }
}

fn reconcile_request(count: u32) -> v1::ReconcileRequest {
    v1::ReconcileRequest {
        service: "llm".into(),
        count,
        version: "v1".into(),
        claim: Some(Claim::for_service().port("http").into()),
        stop_all: count == 0,
        ..Default::default()
    }
}

fn describe_service(response: v1::ReconcileResponse) -> String {
    format!("{} servers, {} to start", response.servers.len(), response.to_start.len())
}

fn read_options(stale: bool, min_revision: u64) -> Option<v1::ReadOptions> {
    Some(v1::ReadOptions { stale, min_revision })
}

fn describe_allocation(held: &v1::Allocation) -> String {
    let mut ports = held.ports.iter().map(|port| port.number);
    format!("{} has port {}", held.name, ports.join(", "))
}

/// A page token begins with the id of the node that has read its table.
fn describe_first_page(page: &v1::ListResponse) -> String {
    let (id, _) = page.next_page_token.split_once('.').expect("a second page");
    format!("the first allocation is {}, in the table of n{id}", page.allocations[0].name)
}

fn describe_health(status: &v1::StatusResponse, as_text: bool) -> Outcome {
    if status.problems.is_empty() {
        return Ok("healthy".into());
    }
    let leader = if status.leader == 0 { "without" } else { "with" };
    let describe = if as_text { v1::Problem::to_string } else { describe_problem };
    let problems = status.problem_details.iter().map(describe).join("\n- ");
    Err(format!("unhealthy, {leader} a leader\n- {problems}"))
}

fn describe_problem(problem: &v1::Problem) -> String {
    let kind = problem.kind().as_str_name();
    match problem.subject.as_ref().and_then(|subject| subject.member) {
        Some(id) => format!("{kind} n{id}"),
        None => kind.into(),
    }
}

fn describe_member(member: &v1::Member) -> String {
    let mut text = format!("n{} {}", member.id, member.role);
    for (applies, remark) in [
        (member.spare, ", spare"),
        (member.pending, ", pending"),
        (member.is_unreachable(), ", unreachable"),
        (member.replaced_in_ms.is_some(), ", to be replaced"),
    ] {
        if applies {
            text.push_str(remark);
        }
    }
    text
}

/// Only a refusal keeps its message. The other messages depend on the timing of the last attempt,
/// so they only go to the transcript.
pub fn describe_error(error: ClientError) -> String {
    eprintln!("the call has failed: {error}");
    match &error {
        ClientError::Refused(refused) => format!("{:?}: {error}", refused.status.code()),
        ClientError::Unavailable { .. } => "not done".into(),
        ClientError::OutcomeUnknown { .. } => "outcome unknown".into(),
        ClientError::Endpoint { .. } => abort(error),
    }
}

/// Returns the code and the reason, on which a client decides whether it may retry.
pub fn describe_status(status: Status) -> String {
    eprintln!("the call has failed: {}", status.message());
    match reason(&status) {
        Some(reason) => format!("{:?} ({})", status.code(), reason.as_str_name()),
        None => format!("{:?}", status.code()),
    }
}
