//! Timers that run on the leader. They end leases that are not renewed, allocations that are not
//! confirmed, and quarantines on workers without an agent. They also mark workers lost whose agent
//! has stopped reporting, and allocations overdue that do not end. They free the kept ports that
//! their last holders have not claimed.
//!
//! When a timer expires, the leader proposes a command for it, such as `ExpireLease`. The timer
//! itself proves nothing: the command names the leader's term and the state that the leader has
//! seen. The table refuses it if another node leads by then, or if the lease or allocation has
//! changed.
//!
//! The timers run on [the leader's clock](super::clock), which stops during an outage.
//!
//! **A new leader** restarts every timer with its full duration. So a holder that renews in time
//! never loses its lease, but the lease of a dead holder may last longer than its time to live.
//!
//! **A machine that is away** cannot renew the leases of its waiting requests. So a lease without
//! allocations is extended by up to ten minutes while the agent of the worker that its requests
//! name is silent. A lost worker grants nothing. It stays lost until each such lease was renewed or
//! has ended, so the requests of dead clients get no GPUs.
//!
//! **Keepalives** are acknowledged only after a read round that began after they arrived. So the
//! node was the leader at that time, and had applied everything before. A keepalive is refused once
//! the expiry of its lease has been proposed.

use std::time::Duration;

use futures::future::join_all;
use metrics::counter;
use openraft::async_runtime::Instant as _;
use portwarden_identity::Principal;
use portwarden_planted::{self as planted, Bug};
use portwarden_raft::RaftInstant;
use portwarden_table::{Applied, Command, Leader, Lease, LeaseId, Millis, Outcome, Phase};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::clock::Reading;
use super::timer_queue::{Renewal, TimerKey, Timers};
use crate::common::outcome::CallError;
use crate::common::ticks::ticks;
use crate::{Deadline, Node};

/// How often the leader advances its clock, and checks for expired timers.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a proposal. Without a result it is retried, which is safe because the command is
/// guarded.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a keepalive waits for the outcome if the expiry of its lease is already proposed.
const ENDING_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause between two checks during that wait.
const ENDING_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Node {
    /// Renews leases, and returns the time to live of each; `None` if a lease has ended or belongs
    /// to another caller. Works only on the leader.
    pub async fn keep_alive(
        &self,
        ids: &[LeaseId],
        caller: Option<&Principal>,
        deadline: Deadline,
    ) -> Result<Vec<Option<Millis>>, CallError> {
        let state = &self.read_urgently(deadline).await?.state;

        // For the caller, the lease of another caller does not exist.
        let find = |id: &LeaseId| {
            let lease = state.lease(*id);
            lease.filter(|lease| caller.is_none_or(|caller| state.may_use(caller, lease)))
        };

        // Renew all leases before the first wait below, so that one lease cannot delay the others.
        for lease in ids.iter().filter_map(find) {
            self.inner.leader.timers.renew(lease);
        }

        let until = Instant::now() + ENDING_TIMEOUT;
        let mut ttls = Vec::with_capacity(ids.len());
        for id in ids {
            let ttl = match find(id) {
                Some(lease) => self.renew(lease, until).await?,
                None => None,
            };
            let result = match ttl {
                Some(_) => "renewed",
                None if state.lease(*id).is_some() && find(id).is_none() => "denied",
                None => "gone",
            };
            counter!("portwarden_keepalives_total", "result" => result).increment(1);
            ttls.push(ttl);
        }
        Ok(ttls)
    }

    /// Renews one lease. If it is about to end, waits for the outcome until this time at most.
    async fn renew(&self, lease: &Lease, until: Instant) -> Result<Option<Millis>, CallError> {
        loop {
            match self.inner.leader.timers.renew(lease) {
                Renewal::Renewed => return Ok(Some(lease.ttl)),
                Renewal::Retry => return Err(CallError::NotLeader { leader: None }),
                Renewal::Ending if Instant::now() >= until => return Ok(None),
                Renewal::Ending => sleep(ENDING_POLL_INTERVAL).await,
            }
        }
    }

    /// Advances the leader's clock, and reads it. Returns `None` if this term has ended.
    pub(super) fn read_clock(&self, under: Leader) -> Option<Reading> {
        let view = self.membership_view();
        if view.leads().is_err() || view.term() != under.term {
            return None;
        }
        let sent_at = if view.is_only_voter() || planted::is(Bug::OutageCounts) {
            Some(RaftInstant::now())
        } else {
            view.metrics.last_quorum_acked.map(|at| at.into_inner())
        };

        let mut timers = self.inner.leader.timers.timers();
        let clock = timers.clock(under)?;
        if let Some(sent_at) = sent_at {
            clock.advance(sent_at);
        }
        Some(clock.read())
    }

    /// Implements the planted bug [`Bug::ExpiryOutsideLog`].
    async fn apply_outside_log(&self, command: Command) {
        let applied = self.inner.raft.with_state_machine(move |machine| {
            machine.apply_outside_log(&command);
            Box::pin(std::future::ready(()))
        });
        let _ = applied.await;
    }
}

/// Advances the leader's clock until Raft ends. The readers of the clock wait for their proposals,
/// so without this task a slow commit would look like an outage.
pub(crate) async fn run_clock(node: Node) {
    let mut every = ticks(TICK_INTERVAL);
    while node.runs() {
        every.tick().await;
        if let Some(under) = node.inner.leader.timers.leader() {
            node.read_clock(under);
        }
    }
}

/// Runs the timers while this node leads, until Raft ends.
pub(crate) async fn run(node: Node) {
    let mut every = ticks(TICK_INTERVAL);
    let timers = node.inner.leader.timers.clone();

    while node.runs() {
        every.tick().await;

        let timed_term = timers.leader();
        let leads = node.leads();
        if leads != timed_term {
            timers.timers().end();
            node.inner.leader.sweeper.end();
            if let Some(leader) = leads {
                begin(&node, &timers, leader).await;
            }
            continue;
        }

        let is_running = leads.and_then(|under| node.read_clock(under)).is_some();
        if is_running && timers.timers().is_due() {
            propose_due(&node, &timers).await;
        }
    }
}

/// Starts all timers with their full duration, once this leader has applied all entries of earlier
/// terms.
async fn begin(node: &Node, timers: &Timers, leader: Leader) {
    if node.read(Instant::now() + PROPOSE_TIMEOUT).await.is_err() || node.leads() != Some(leader) {
        return;
    }
    timers.timers().begin(leader);
    // The table is read after events began to arrive, so each object is in the table or in an
    // event.
    let table = node.table();
    timers.timers().catch_up(&table.state);
    info!(
        %leader,
        leases = table.state.lease_count(),
        unconfirmed = table.state.phase_count(Phase::Reserved),
        "this node leads: all timers start with their full duration"
    );
}

/// Proposes the commands of all expired timers, after a quorum has confirmed that this node still
/// leads.
async fn propose_due(node: &Node, timers: &Timers) {
    let Ok(table) = node.read_urgently(Instant::now() + PROPOSE_TIMEOUT).await else { return };
    let mut due = timers.timers().take_due();
    due.retain(|(key, _)| !timers.timers().extend_if_away(key, &table.state));
    drop(table);

    join_all(due.into_iter().map(|(key, command)| propose_expiry(node, timers, key, command)))
        .await;
}

/// Proposes the command of one expired timer, and settles the timer with the result.
async fn propose_expiry(node: &Node, timers: &Timers, key: TimerKey, command: Command) {
    if planted::is(Bug::ExpiryOutsideLog) && matches!(key, TimerKey::Lease(_)) {
        return node.apply_outside_log(command).await;
    }

    let by = Instant::now() + PROPOSE_TIMEOUT;
    let written = node.propose(command.clone(), by).await;
    let answer = written.map(|written| written.applied);

    match &answer {
        Ok(Applied { outcome: Ok(Outcome::Stopping(Some(held))), .. }) => {
            let name = held.name();
            let worker = &held.worker;
            let owner = &held.owner;
            warn!(%name, %worker, %owner, "allocation has not ended in time");
        }
        Ok(Applied { outcome: Ok(_), revision }) => {
            info!(?key, %revision, "timer ran out");
        }
        Ok(Applied { outcome: Err(why), .. }) => {
            debug!(?key, %why, "timer ran out, but the table has changed");
        }
        Err(why) => warn!(?key, %why, "timer ran out, but the command could not be proposed"),
    }

    timers.timers().settle(&key, &command, &answer);
}
