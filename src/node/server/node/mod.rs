//! [`Node`]: the interface of this crate, and the assembly of the parts behind it.
//!
//! Nearly every method of `Node` passes the call to one part, which documents the details. No part
//! receives the `Node`. The methods for writes and reads return the future of their part, because
//! an `async fn` around it would enlarge the future of every request.

mod critical_task;
mod observers;
mod parts;
mod peer_listener;
mod start;
mod tasks;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use futures::future::LocalBoxFuture;
use portwarden_identity::{CertificateId, Principal};
use portwarden_listener::tls::{MachineCertificates, MachineRequest, NodeTls};
use portwarden_proto::{peer, v1};
use portwarden_raft::{Dial, Metrics, NodeId, Table};
use portwarden_storage::{DataDir, LogStore, StoreError};
use portwarden_table::{
    Command, Guard, Leader, LeaseId, Millis, Predecessor, Request, Revision, Specs, State,
    TokenHash, Worker, WorkerName,
};
use prost::bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::transport::server::Connected;
use tracing::warn;

use self::parts::Parts;
use crate::authority::signing::CertifyError;
use crate::common::config::NodeConfig;
use crate::common::outcome::{CallError, Deadline, ForwardError};
use crate::common::start_error::StartError;
use crate::health::processor_time::ProcessorTime;
use crate::history::History;
use crate::leader::sweeper::{ReportAck, ReportError, Sample};
use crate::membership::{MemberChange, NotChanged, NotReady, bootstrap, readiness, transfer};
use crate::replica::failures::Failure;
use crate::requests::access_tokens::token_caller;
use crate::requests::backups::Pieces;
use crate::requests::forward::{LocalCalls, Sender, forward};
use crate::requests::proposer::Written;
use crate::requests::watch::Hub;
use crate::requests::witness;

/// A handle on a running node. Clones refer to the same node.
#[derive(Clone)]
pub struct Node {
    parts: Arc<Parts>,
}

// The compiler would derive these two traits, but again for each future that holds a node, by
// visiting all types in it. That takes 40 % of the time to compile `portwarden_grpc`. This constant
// lets it check the fields once.
const _: fn(Node) -> Box<dyn Send + Sync> = |Node { parts }| Box::new(parts);
// SAFETY: all fields are `Send`, or the constant above would not compile.
unsafe impl Send for Node {}
// SAFETY: all fields are `Sync`, or the constant above would not compile.
unsafe impl Sync for Node {}

impl Node {
    // The start and the stop.

    /// Opens the data directory, serves peers on `listener`, and starts the background tasks. Call
    /// [`Node::enter_cluster`] next.
    ///
    /// The future is boxed so that the node's tasks are compiled in this crate
    /// (docs/decisions/0020-workspace.md).
    pub fn start(
        config: NodeConfig,
        listener: TcpListener,
        tls: Option<NodeTls>,
    ) -> LocalBoxFuture<'static, Result<Node, StartError>> {
        Box::pin(async { Ok(Node { parts: start::start_on_host(config, listener, tls).await? }) })
    }

    /// Like [`Node::start`], but with an open data directory, any stream of incoming connections,
    /// and any way to connect to peers. A simulation replaces all three.
    pub async fn start_with<Io, E>(
        config: NodeConfig,
        data: DataDir,
        incoming: impl Stream<Item = Result<Io, E>> + Send + 'static,
        dial: Dial,
    ) -> Result<Node, StartError>
    where
        Io: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
    {
        Ok(Node { parts: start::start(config, data, incoming, dial, None).await? })
    }

    /// Bootstraps the cluster or joins it. After an error, the process must exit.
    pub async fn enter_cluster(&self) -> Result<(), StartError> {
        bootstrap::enter_cluster(&self.parts.config, &self.parts.replica).await
    }

    /// Sets the handler for calls that peers forward. Until then, such calls are refused.
    pub fn serve_calls(&self, calls: Arc<dyn LocalCalls>) {
        self.parts.forwarded.set_handler(calls);
    }

    /// Returns the reason once this node must stop: Raft has ended because of a storage error or a
    /// panic, or the peers refuse this node because another data directory uses its id.
    pub async fn failed(&self) -> String {
        // The wait is a task of its own, because each message from the leader wakes it. The caller
        // is the main thread, and waking that would cost two context switches for each log entry.
        let replica = self.parts.replica.clone();
        let mut raft_ended = JoinSet::from_iter([async move { replica.raft_ended().await }]);
        tokio::select! {
            Some(Ok(why)) = raft_ended.join_next() => why,
            why = self.parts.replica.refused() => {
                StartError::Refused { id: self.id(), why }.to_string()
            }
        }
    }

    /// Withdraws from elections, and transfers the leadership if this node has it. Call it before
    /// the node stops serving.
    pub async fn hand_over(&self) {
        self.parts.replica.network.election_pause().withdraw();
        transfer::hand_over(&self.parts.replica, self.parts.membership.assessor()).await;
    }

    /// Stops Raft and the peer listener. Every acknowledged write is already on disk.
    pub async fn stop(&self) {
        if let Err(e) = self.parts.replica.raft.shutdown().await {
            warn!(error = %e, "Raft did not stop cleanly");
        }
        self.parts.observers.history.flush_all().await;
        self.parts.replica.network.close();
        self.parts.peer_listener.stop().await;
    }

    // The identity and the settings.

    pub fn id(&self) -> NodeId {
        self.parts.replica.id()
    }

    /// Returns `None` until this node has entered a cluster.
    pub fn cluster_id(&self) -> Option<&str> {
        self.parts.replica.cluster_id()
    }

    /// The clusters that this one has replaced. Returns `None` while they are unknown.
    pub fn predecessors(&self) -> Option<&[Predecessor]> {
        self.parts.replica.predecessors()
    }

    /// The address at which clients reach this node.
    pub fn client_endpoint(&self) -> &str {
        &self.parts.config.advertise
    }

    /// How long an agent may send no report before its worker counts as lost.
    pub fn worker_lost_after(&self) -> Duration {
        self.parts.config.lifecycle.worker_lost_after
    }

    pub fn desired_state_ttl(&self) -> Duration {
        self.parts.config.lifecycle.desired_state_ttl
    }

    /// How long an allocation may stay unconfirmed if its request sets no limit.
    pub fn confirm_within(&self) -> Millis {
        Millis(self.parts.config.lifecycle.confirm_within.as_millis() as u64)
    }

    // Readiness.

    /// Fails unless this node accepts writes, and counts for the quorum.
    pub fn readiness(&self) -> Result<(), NotReady> {
        readiness::check(&self.parts.replica)
    }

    pub fn is_ready(&self) -> bool {
        self.readiness().is_ok()
    }

    /// Returns whether this node serves writes. A learner forwards only reads.
    pub fn accepts_changes(&self) -> bool {
        readiness::check_accepts_writes(&self.parts.replica).is_ok()
    }

    /// The measurement of how late this node runs.
    pub fn processor_time(&self) -> &ProcessorTime {
        &self.parts.processor
    }

    /// Returns whether a leader has contacted this node since it started.
    pub fn had_contact_with_leader(&self) -> bool {
        self.parts.replica.network.last_led().is_some()
    }

    /// Returns whether the table is at least as new as it was before the restart.
    pub fn has_recovered(&self) -> bool {
        self.parts.replica.has_recovered()
    }

    /// Fails if this node has been removed from the cluster.
    pub fn check_member(&self) -> Result<(), CallError> {
        self.parts.replica.check_member()
    }

    /// Returns once this node has been removed from the cluster. The text tells clients what to do.
    pub async fn removed(&self) -> String {
        self.parts.replica.removed().await
    }

    // Routing.

    /// Returns the term in which this node leads, or `None` if it does not lead.
    pub fn leads(&self) -> Option<Leader> {
        self.parts.replica.leads()
    }

    /// Waits for a leader, and returns it. Returns `None` if this node leads.
    pub fn route(
        &self,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Option<NodeId>, CallError>> {
        self.parts.replica.route(deadline)
    }

    /// Sends a call to a peer. The outer error means that there is no response.
    pub fn forward(
        &self,
        to: NodeId,
        method: &str,
        request: Bytes,
        sender: Sender,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Result<Bytes, tonic::Status>, ForwardError>> {
        forward(&self.parts.replica, to, method, request, sender, deadline)
    }

    /// Returns once this node sees a leader other than `than`.
    pub async fn led_by_another(&self, than: NodeId) {
        self.parts.replica.led_by_another(than).await;
    }

    /// Returns once `leader` has fallen silent and was replaced.
    pub async fn wait_for_failover(&self, leader: NodeId) {
        self.parts.replica.wait_for_failover(leader).await;
    }

    // The credentials of callers.

    /// Returns the caller that this access token identifies, if the token is valid.
    pub fn token_caller(&self, token: &TokenHash) -> Option<Arc<Principal>> {
        token_caller(&self.parts.replica, token)
    }

    /// Returns whether this node's own copy of the table accepts the certificate.
    pub fn accepts(&self, certificate: &CertificateId) -> bool {
        self.parts.certificates.accepts(certificate)
    }

    /// Like [`Node::accepts`], but never decides on an outdated table. Works only on the leader.
    pub async fn confirm_certificate(
        &self,
        certificate: &CertificateId,
        deadline: Deadline,
    ) -> Result<bool, CallError> {
        self.parts.certificates.confirm(certificate, deadline).await
    }

    // Writes and reads.

    /// Proposes a command, and returns once this node has applied it. Works only on the leader.
    pub fn propose(
        &self,
        command: Command,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Written, CallError>> {
        self.parts.writer.propose(command, deadline)
    }

    /// Like [`Node::propose_all`], for one command.
    pub fn propose_as(
        &self,
        command: Command,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Written, CallError>> {
        self.parts.writer.propose_as(command, caller, deadline)
    }

    /// Adds the guard of its client to a command that sets a value.
    pub async fn guarded(
        &self,
        command: Command,
        guard: Option<Guard>,
        deadline: Deadline,
    ) -> Result<Command, CallError> {
        self.parts.writer.guarded(command, guard, deadline).await
    }

    /// Proposes many commands of one caller. Returns one result for each, in the same order.
    pub fn propose_all(
        &self,
        commands: Vec<Command>,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> impl Future<Output = Vec<Result<Written, CallError>>> {
        self.parts.writer.propose_all(commands, caller, deadline)
    }

    /// Commits a command that changes nothing. So each command that is already in the log has been
    /// applied when this returns.
    pub async fn barrier(
        &self,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Result<(), CallError> {
        // The table has no empty command, but no lease has this id.
        let nothing = Command::RevokeLease { id: LeaseId(0) };
        self.propose_all(vec![nothing], caller, deadline).await.remove(0).map(drop)
    }

    /// Fails if this node would refuse to propose the command now, for example on a full disk.
    pub fn check_admitted(
        &self,
        command: &Command,
        caller: Option<&Arc<Principal>>,
    ) -> Result<(), CallError> {
        self.parts.writer.check_admitted(command, caller)
    }

    /// Fails if this node must not hand a grant to its holder, because its cluster may be the wrong
    /// one.
    pub async fn admit_handover(&self, deadline: Deadline) -> Result<(), CallError> {
        self.parts.writer.admit_handover(deadline).await
    }

    /// Makes a linearizable read. Works only on the leader.
    pub fn read(&self, deadline: Deadline) -> impl Future<Output = Result<Arc<Table>, CallError>> {
        self.parts.reader.read(deadline)
    }

    /// Like [`Node::read`], but also works on a follower or a learner.
    pub fn read_on_any_node(
        &self,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Arc<Table>, CallError>> {
        self.parts.reader.read_on_any_node(deadline)
    }

    /// Returns the vote of this node, with which it confirms a read of its leader.
    pub fn testify(&self) -> Option<peer::Witness> {
        witness::testify(&self.parts.replica)
    }

    /// Returns the read index for a follower, if this node leads and the two are a quorum.
    pub async fn read_index_for(&self, witness: &peer::Witness) -> Option<u64> {
        witness::index_for(&self.parts.replica, witness).await
    }

    /// Like [`Node::read`], with the capacity that is reserved for keepalives and credentials.
    pub fn read_urgently(
        &self,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Arc<Table>, CallError>> {
        self.parts.reader.read_urgently(deadline)
    }

    /// Returns this node's own copy of the table, once it has reached `min_revision`.
    pub fn read_stale(
        &self,
        min_revision: Revision,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Arc<Table>, CallError>> {
        self.parts.reader.read_stale(min_revision, deadline)
    }

    // This node's own copy of the data.

    /// Returns the current table. It may lag behind the leader's.
    pub fn table(&self) -> Arc<Table> {
        self.parts.replica.table()
    }

    /// Reads the table without a copy. `apply` waits meanwhile, so `read` must be short.
    pub fn with_state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.parts.replica.with_state(read)
    }

    /// Returns the specs of these workers from this node's own copy. Waits while an entry is being
    /// applied.
    pub fn specs_of(&self, workers: &BTreeSet<&WorkerName>) -> Specs {
        if workers.is_empty() {
            return Specs::new();
        }
        self.parts.replica.view.with_table(|table| table.state.specs_of(workers))
    }

    /// Returns once a request has left the queue in this node's own copy, or a snapshot has
    /// replaced that copy.
    pub async fn wait_for_departure(&self, request: &Request) {
        self.parts.observers.departures.wait_for(request, &self.parts.replica.view).await;
    }

    /// The hub through which watchers receive the changes that this node applies.
    pub fn hub(&self) -> &Hub {
        &self.parts.observers.hub
    }

    /// Returns the recent handovers of a caller that have ended without a request, oldest first.
    pub fn failures_of(&self, caller: Option<&str>) -> Vec<Arc<Failure>> {
        self.parts.observers.failures.of_caller(caller)
    }

    pub fn history(&self) -> &Arc<History> {
        &self.parts.observers.history
    }

    /// Starts a backup of the table, and with `history` of the history up to that revision.
    pub fn backup(&self, history: Option<Revision>) -> Result<(Arc<Table>, Pieces), CallError> {
        self.parts.backups.start(history)
    }

    /// Returns this node's log.
    pub fn log(&self) -> Result<LogStore, StoreError> {
        self.parts.replica.data.log()
    }

    /// Returns Raft's metrics. For tests and simulations.
    pub fn raft_metrics(&self) -> Metrics {
        self.parts.replica.metrics()
    }

    // Leases and the reports of agents. These work only on the leader.

    /// Renews leases, and returns the time to live of each one that the caller still has.
    pub async fn keep_alive(
        &self,
        ids: &[LeaseId],
        caller: Option<&Principal>,
        deadline: Deadline,
    ) -> Result<Vec<Option<Millis>>, CallError> {
        self.parts.expirer.keep_alive(ids, caller, deadline).await
    }

    /// Whether the lease was granted or renewed since this node became the leader.
    pub fn has_heard_from(&self, lease: LeaseId) -> bool {
        self.parts.observers.timers.timers().has_heard_from(lease)
    }

    /// Stops the leader's clock for a moment, because this node has no capacity left for
    /// keepalives. Never call it for a limit that one caller can reach alone.
    pub fn mark_keepalives_refused(&self) {
        self.parts.observers.timers.stop_for_overload();
    }

    /// Accepts a sample of an agent.
    #[expect(clippy::result_large_err, reason = "an agent reports only every few seconds")]
    pub fn report(
        &self,
        sample: Sample,
        deadline: Deadline,
    ) -> impl Future<Output = Result<ReportAck, ReportError>> {
        self.parts.sweeper.report(sample, deadline)
    }

    /// Waits for the agent's next sample, and returns whether the holder has left its GPUs.
    pub async fn is_vacated(&self, held: Arc<portwarden_table::Allocation>) -> bool {
        self.parts.sweeper.is_vacated(held).await
    }

    /// Returns the ports of an allocation on which its worker's agent has seen no listener.
    pub fn closed_ports_of(&self, held: &portwarden_table::Allocation) -> Vec<u16> {
        self.parts.sweeper.closed_ports_of(held)
    }

    /// Returns the usage of the GPUs of a worker in `state`.
    pub fn usage(&self, state: &State, worker: &Worker) -> v1::WorkerUsage {
        self.parts.sweeper.usage(state, worker)
    }

    /// Returns the agent's reasons if a worker lacks GPUs that have never worked.
    pub fn why_gpus_are_missing(&self, worker: &WorkerName) -> Option<String> {
        self.parts.sweeper.why_gpus_are_missing(worker)
    }

    /// Marks a worker as lost if its record has another boot than `boot_id`. The caller must know
    /// that no other machine can reach the cluster.
    pub async fn lose_earlier_boot(
        &self,
        worker: WorkerName,
        boot_id: &str,
    ) -> Result<(), CallError> {
        self.parts.sweeper.lose_earlier_boot(worker, boot_id).await
    }

    // Members and their certificates. Changes work only on the leader.

    /// Changes the membership. A change that is already done succeeds.
    pub async fn change_members(
        &self,
        change: MemberChange,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        self.parts.membership.change_members(change, deadline).await
    }

    /// Removes a member, and revokes the certificates that the cluster has issued to it.
    pub async fn remove_member(
        &self,
        id: NodeId,
        force: bool,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        self.parts.membership.remove_member(id, force, caller, deadline).await
    }

    /// Removes the member, the certificates and the worker with this name.
    pub async fn remove_machine(
        &self,
        name: &WorkerName,
        force: bool,
        caller: Option<&Arc<Principal>>,
        guard: Option<Guard>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        self.parts.membership.remove_machine(name, force, caller, guard, deadline).await
    }

    /// Revokes the certificates with this name. Returns false if they were already refused.
    pub async fn revoke_certificates(
        &self,
        name: Arc<str>,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Result<bool, NotChanged> {
        self.parts.membership.revoke_certificates(name, caller, deadline).await
    }

    /// Signs the certificates of a machine that is recorded, or has a join token.
    pub async fn issue_certificates(
        &self,
        machine: &WorkerName,
        request: &MachineRequest,
        token: &TokenHash,
        deadline: Deadline,
    ) -> Result<MachineCertificates, CertifyError> {
        self.parts.authority.issue_certificates(machine, request, token, deadline).await
    }

    /// Returns the certificate of the CA in PEM format.
    pub async fn ca_certificate(&self) -> Result<String, CertifyError> {
        self.parts.authority.ca_certificate().await
    }

    // The status.

    /// Probes every member and reports the result. The fields about the caller stay empty.
    pub async fn status(&self, deadline: Deadline) -> v1::StatusResponse {
        self.parts.status.status(deadline).await
    }

    /// Returns the members with their states, as in the status.
    pub async fn probe_members(&self, deadline: Deadline) -> v1::ListMembersResponse {
        self.parts.status.probe_members(deadline).await
    }

    /// Returns the members as the membership lists them, without contacting them.
    pub fn membership(&self) -> v1::ListMembersResponse {
        self.parts.status.membership()
    }

    /// Returns once [`Node::membership`] may differ from its result at the time of this call.
    pub fn membership_changed(&self) -> impl Future<Output = ()> {
        self.parts.replica.membership_changed()
    }

    /// Makes the status show for a while that a client has listed this cluster as replaced.
    pub fn report_replacement(&self) {
        self.parts.predecessors.record_refusal();
    }

    /// Makes the status show for a while that an account has reached a limit.
    pub fn report_limit(&self, account: &str, text: String) {
        self.parts.observers.throttle.notify(account, text);
    }
}
