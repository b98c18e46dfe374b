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

use std::sync::Arc;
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
use super::sweeper::samples::Samples;
use super::timer_queue::{Renewal, TimerKey, Timers};
use crate::common::outcome::{CallError, Deadline};
use crate::common::ticks::ticks;
use crate::membership::view::MembershipView;
use crate::replica::Replica;
use crate::requests::{Reader, Writer};

/// How often the leader advances its clock, and checks for expired timers.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a proposal. Without a result it is retried, which is safe because the command is
/// guarded.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a keepalive waits for the outcome if the expiry of its lease is already proposed.
const ENDING_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause between two checks during that wait.
const ENDING_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Renews leases, and proposes the commands of expired timers.
pub(crate) struct Expirer {
    replica: Arc<Replica>,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    timers: Timers,
    /// The samples of a term are discarded together with its timers.
    samples: Samples,
}

impl Expirer {
    pub fn new(
        replica: Arc<Replica>,
        reader: Arc<Reader>,
        writer: Arc<Writer>,
        timers: Timers,
        samples: Samples,
    ) -> Expirer {
        Expirer { replica, reader, writer, timers, samples }
    }

    /// Renews leases, and returns the time to live of each; `None` if a lease has ended or belongs
    /// to another caller. Works only on the leader.
    pub async fn keep_alive(
        &self,
        ids: &[LeaseId],
        caller: Option<&Principal>,
        deadline: Deadline,
    ) -> Result<Vec<Option<Millis>>, CallError> {
        let state = &self.reader.read_urgently(deadline).await?.state;

        // For the caller, the lease of another caller does not exist.
        let find = |id: &LeaseId| {
            let lease = state.lease(*id);
            lease.filter(|lease| caller.is_none_or(|caller| state.may_use(caller, lease)))
        };

        // Renew all leases before the first wait below, so that one lease cannot delay the others.
        for lease in ids.iter().filter_map(find) {
            self.timers.renew(lease);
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
            match self.timers.renew(lease) {
                Renewal::Renewed => return Ok(Some(lease.ttl)),
                Renewal::Retry => return Err(CallError::NotLeader { leader: None }),
                Renewal::Ending if Instant::now() >= until => return Ok(None),
                Renewal::Ending => sleep(ENDING_POLL_INTERVAL).await,
            }
        }
    }

    /// Runs the timers while this node leads, until Raft ends.
    pub async fn run(self: Arc<Self>) {
        let mut every = ticks(TICK_INTERVAL);

        while self.replica.runs() {
            every.tick().await;

            let timed_term = self.timers.leader();
            let leads = self.replica.leads();
            if leads != timed_term {
                self.timers.timers().end();
                self.samples.end();
                if let Some(leader) = leads {
                    self.begin(leader).await;
                }
                continue;
            }

            let is_running =
                leads.and_then(|under| read_clock(&self.replica, &self.timers, under)).is_some();
            if is_running && self.timers.timers().is_due() {
                self.propose_due().await;
            }
        }
    }

    /// Starts all timers with their full duration, once this leader has applied all entries of
    /// earlier terms.
    async fn begin(&self, leader: Leader) {
        if self.reader.read(Instant::now() + PROPOSE_TIMEOUT).await.is_err()
            || self.replica.leads() != Some(leader)
        {
            return;
        }
        self.timers.timers().begin(leader);
        // The table is read after events began to arrive, so each object is in the table or in an
        // event.
        let table = self.replica.table();
        self.timers.timers().catch_up(&table.state);
        info!(
            %leader,
            leases = table.state.lease_count(),
            unconfirmed = table.state.phase_count(Phase::Reserved),
            "this node leads: all timers start with their full duration"
        );
    }

    /// Proposes the commands of all expired timers, after a quorum has confirmed that this node
    /// still leads.
    async fn propose_due(&self) {
        let Ok(table) = self.reader.read_urgently(Instant::now() + PROPOSE_TIMEOUT).await else {
            return;
        };
        let mut due = self.timers.timers().take_due();
        due.retain(|(key, _)| !self.timers.timers().extend_if_away(key, &table.state));
        drop(table);

        join_all(due.into_iter().map(|(key, command)| self.propose_expiry(key, command))).await;
    }

    /// Proposes the command of one expired timer, and settles the timer with the result.
    async fn propose_expiry(&self, key: TimerKey, command: Command) {
        if planted::is(Bug::ExpiryOutsideLog) && matches!(key, TimerKey::Lease(_)) {
            return self.apply_outside_log(command).await;
        }

        let by = Instant::now() + PROPOSE_TIMEOUT;
        let written = self.writer.propose(command.clone(), by).await;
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

        self.timers.timers().settle(&key, &command, &answer);
    }

    /// Implements the planted bug [`Bug::ExpiryOutsideLog`].
    async fn apply_outside_log(&self, command: Command) {
        let applied = self.replica.raft.with_state_machine(move |machine| {
            machine.apply_outside_log(&command);
            Box::pin(std::future::ready(()))
        });
        let _ = applied.await;
    }
}

/// Advances the leader's clock, and reads it. Returns `None` if this term has ended.
pub(super) fn read_clock(replica: &Replica, timers: &Timers, under: Leader) -> Option<Reading> {
    let view = MembershipView::of(replica);
    if view.leads().is_err() || view.term() != under.term {
        return None;
    }
    let sent_at = if view.is_only_voter() || planted::is(Bug::OutageCounts) {
        Some(RaftInstant::now())
    } else {
        view.metrics.last_quorum_acked.map(|at| at.into_inner())
    };

    let mut timers = timers.timers();
    let clock = timers.clock(under)?;
    if let Some(sent_at) = sent_at {
        clock.advance(sent_at);
    }
    Some(clock.read())
}

/// Advances the leader's clock until Raft ends. The readers of the clock wait for their proposals,
/// so without this task a slow commit would look like an outage.
pub(crate) async fn run_clock(replica: Arc<Replica>, timers: Timers) {
    let mut every = ticks(TICK_INTERVAL);
    while replica.runs() {
        every.tick().await;
        if let Some(under) = timers.leader() {
            read_clock(&replica, &timers, under);
        }
    }
}
