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
//! **The leader's clock.** A holder must not lose its lease because the leader could not receive
//! its keepalives. So the timers run on a clock of their own, which stops in these cases:
//!
//! - The process was paused or starved: two ticks are further apart than [`TICK_TIMEOUT`].
//! - The leader had no contact with a quorum for [`CONTACT_TIMEOUT`] or longer. It also confirms
//!   its leadership before it acts on any timer.
//! - The leader refused urgent calls because of overload.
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
use portwarden_identity::Principal;
use portwarden_planted::{self as planted, Bug};
use portwarden_table::{Applied, Command, Leader, Lease, LeaseId, Millis, Outcome, Phase};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::membership_view::CONTACT_TIMEOUT;
use super::timer_queue::{Renewal, TICK_TIMEOUT, TimerKey, Timers};
use crate::outcome::CallError;
use crate::ticks::ticks;
use crate::{Deadline, Node};

/// How often the leader checks for expired timers.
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
        let read = self.read_urgently(deadline).await;
        if matches!(read, Err(CallError::Overloaded { .. })) {
            self.mark_urgent_refused();
        }
        let state = &read?.state;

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

    /// Implements the planted bug [`Bug::ExpiryOutsideLog`].
    async fn apply_outside_log(&self, command: Command) {
        let applied = self.inner.raft.with_state_machine(move |machine| {
            machine.apply_outside_log(&command);
            Box::pin(std::future::ready(()))
        });
        let _ = applied.await;
    }
}

/// Runs the timers while this node leads, until Raft ends.
pub(crate) async fn run(node: Node) {
    let mut every = ticks(TICK_INTERVAL);
    let timers = node.inner.leader.timers.clone();
    let mut last = Instant::now();
    // How long the clock has run since the quorum was last missing.
    let mut counted = Duration::ZERO;

    while node.runs() {
        every.tick().await;
        let since = std::mem::replace(&mut last, Instant::now()).elapsed();

        let timed_term = timers.leader();
        let leads = node.leads();
        if leads != timed_term {
            timers.timers().end();
            node.inner.leader.sweeper.end();
            counted = Duration::ZERO;
            if let Some(leader) = leads {
                begin(&node, &timers, leader).await;
            }
            continue;
        }
        if leads.is_none() {
            continue;
        }

        let urgent_refused = node.inner.proposer.take_urgent_refused();
        if since > TICK_TIMEOUT || urgent_refused {
            debug!(?since, urgent_refused, "timers are paused: renewals may be lost");
            timers.timers().pause_clock(since);
            continue;
        }

        if !node.membership_view().has_leader() && !planted::is(Bug::OutageCounts) {
            // The loss of the quorum shows only after a timeout, during which the clock has run.
            let unnoticed = std::mem::take(&mut counted).min(CONTACT_TIMEOUT);
            timers.timers().pause_clock(since + unnoticed);
            continue;
        }

        counted += since;
        if timers.timers().is_due() {
            propose_due(&node, &timers, &mut last).await;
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
/// leads. For `last` see [`TimerQueue::take_due`](super::timer_queue::TimerQueue::take_due).
async fn propose_due(node: &Node, timers: &Timers, last: &mut Instant) {
    // The read must not outlast an outage, because `run` would then never detect it.
    let confirmed = tokio::select! {
        biased;
        read = node.read(Instant::now() + PROPOSE_TIMEOUT) => read.ok(),
        () = wait_for_outage(node) => None,
    };
    let Some(table) = confirmed else {
        // Without a quorum, no keepalive could be answered either. Clients retry with backoff, so
        // they get more time.
        let since = std::mem::replace(last, Instant::now()).elapsed();
        timers.timers().pause_clock(since + TICK_TIMEOUT);
        return;
    };

    // `take_due` also stops the clock if the read took long, or if this process was paused around
    // it.
    let mut due = timers.timers().take_due(last);
    due.retain(|(key, _)| !timers.timers().extend_if_away(key, &table.state));
    drop(table);

    join_all(due.into_iter().map(|(key, command)| propose_expiry(node, timers, key, command)))
        .await;
}

/// Waits until this leader has lost the contact with its quorum.
async fn wait_for_outage(node: &Node) {
    while node.membership_view().has_leader() {
        sleep(TICK_INTERVAL).await;
    }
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
