//! Keeps any number of leases alive.
//!
//! [`Keeper`] owns a background task that renews each lease after a third of its time to live
//! (TTL). All leases that are due share a request. If it fails or its response is overdue, the task
//! renews the same leases over the next endpoint.
//!
//! [`LeaseStatus`] shows the holder of a lease whether it can rely on the lease:
//!
//! - `Held` until a time that is counted from when the last acknowledged request was *sent*. The
//!   cluster starts to count later, so the lease does not end earlier.
//! - `Unproven` once that time has passed without an acknowledgement. The cluster may have ended
//!   the lease. A later response may prove that it still exists, because a new leader gives every
//!   lease its full TTL again.
//! - `Gone` when the cluster reports that the lease has ended. This is final: lease ids are never
//!   reused.
//!
//! The task has one request in flight at a time, for at most [`KEEP_ALIVE_LEASES_MAX`] leases.
//! Further renewals wait, the longest overdue first. The number of leases therefore never makes a
//! working node miss the response timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use portwarden_proto::methods::{self, Effect};
use portwarden_proto::{KEEP_ALIVE_LEASES_MAX, v1};
use portwarden_util::RepeatedWarning;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::error::AttemptError;
use crate::members::rotation::EndpointRotation;
use crate::transport::call::with_endpoint;
use crate::{Client, Result};

/// A lease is renewed after its TTL divided by this number.
pub(super) const RENEWALS_PER_TTL: u32 = 3;
/// Minimum timeout for a response. It doubles after each overdue response, up to the attempt
/// timeout of the client.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum sleep of the task. The clock of the keeper may jump after a suspension, and timers do
/// not notice that.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the time since a fixed start.
///
/// The default clock stops while the machine is suspended, but leases expire meanwhile. A holder
/// that must not trust an expired lease after a suspension needs a clock that counts it, such as
/// `CLOCK_BOOTTIME`.
pub type Clock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The state of a lease as its holder can rely on it. See the description of [`Keeper`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseStatus {
    /// The lease exists at least until this time of the keeper's clock ([`Keeper::now`]).
    Held { until: Duration },
    /// No renewal was acknowledged in time, or none was sent yet. The cluster may have ended the
    /// lease.
    Unproven,
    /// The lease has ended permanently, or belongs to another caller.
    Gone,
}

/// Keeps leases alive in the background.
///
/// Each lease is represented by a [`Holding`]. The keeper renews it until the holding is dropped.
/// Clones of a keeper share one task, which ends with the last clone and the last holding.
///
/// The status of a lease moves between [`LeaseStatus::Held`] and [`LeaseStatus::Unproven`], and
/// ends with [`LeaseStatus::Gone`]. Once it is no longer `Held`, the cluster may have ended the
/// lease. Allocations on workers without an agent are then free at once, so their instances should
/// stop.
#[derive(Clone)]
pub struct Keeper {
    client: Client,
    clock: Clock,
    commands: mpsc::UnboundedSender<Command>,
}

/// A lease that a [`Keeper`] renews until this value is dropped.
///
/// If the same lease is held several times through one keeper, renewals stop with the last drop.
/// The lease then expires after its TTL, unless [`Client::lease_revoke`] ends it earlier.
pub struct Holding {
    id: u64,
    ttl: Duration,
    status: watch::Receiver<LeaseStatus>,
    commands: mpsc::UnboundedSender<Command>,
    /// The keeper's task has ended, and [`Holding::changed`] has returned that once.
    keeper_ended: bool,
}

enum Command {
    Keep { id: u64, ttl: Duration, status: watch::Sender<LeaseStatus> },
    Stop { id: u64, status: watch::Receiver<LeaseStatus> },
}

impl Keeper {
    /// Starts a keeper with the clock of the tokio runtime. Must be called inside a runtime.
    pub fn start(client: Client) -> Self {
        let started = Instant::now();
        Self::start_with(client, Arc::new(move || started.elapsed()))
    }

    /// Starts a keeper with another [`Clock`].
    pub fn start_with(client: Client, clock: Clock) -> Self {
        let (commands, receiver) = mpsc::unbounded_channel();
        let task = KeeperTask {
            client: client.clone(),
            rotation: client.rotation(),
            in_flight: None,
            overdue: 0,
            refusal: RepeatedWarning::default(),
            lease_queue: LeaseQueue::new(clock.clone()),
        };
        tokio::spawn(task.run(receiver));
        Keeper { client, clock, commands }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// The current time of the keeper's clock. Compare it with the time in [`LeaseStatus::Held`].
    pub fn now(&self) -> Duration {
        (self.clock)()
    }

    /// Creates a lease with this TTL (1 s to 24 h) and keeps it alive.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::lease_grant`].
    pub async fn grant(&self, ttl: Duration) -> Result<Holding> {
        let sent = self.now();
        let lease = self.client.lease_grant(ttl).await?.lease.unwrap_or_default();
        let ttl = Duration::from_millis(lease.ttl_ms);
        Ok(self.hold(lease.id, ttl, LeaseStatus::Held { until: sent + ttl }))
    }

    /// Keeps an existing lease alive. Its status is [`LeaseStatus::Unproven`] until the first
    /// renewal.
    pub fn keep(&self, lease: &v1::Lease) -> Holding {
        self.hold(lease.id, Duration::from_millis(lease.ttl_ms), LeaseStatus::Unproven)
    }

    /// Waits until half of the lease's time is certainly left, and returns false if it has ended.
    ///
    /// Call this between a grant and the start of its instance. After an outage of the cluster or a
    /// suspension of this process, the grant can arrive before the next renewal.
    pub async fn wait_until_renewed(&self, lease: &mut Holding) -> bool {
        loop {
            match lease.status() {
                LeaseStatus::Held { until } if until >= self.now() + lease.ttl() / 2 => {
                    return true;
                }
                LeaseStatus::Gone => return false,
                _ => lease.changed().await,
            };
        }
    }

    fn hold(&self, id: u64, ttl: Duration, known: LeaseStatus) -> Holding {
        let (sender, status) = watch::channel(known);
        // If the task has ended, the send fails and the status never becomes `Held`.
        let _ = self.commands.send(Command::Keep { id, ttl, status: sender });
        Holding { id, ttl, status, commands: self.commands.clone(), keeper_ended: false }
    }
}

impl Holding {
    /// The id of the lease, for [`v1::Claim::lease`].
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The TTL at the time of the grant.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The current status.
    pub fn status(&self) -> LeaseStatus {
        *self.status.borrow()
    }

    /// Waits for the next status update and returns it. Each renewal is an update, because it
    /// extends the time.
    ///
    /// Returns [`LeaseStatus::Unproven`] once if the keeper's task has ended, and then waits
    /// forever.
    pub async fn changed(&mut self) -> LeaseStatus {
        match self.status.changed().await {
            Ok(()) => *self.status.borrow_and_update(),
            // The sender is dropped after `Gone`, or because the runtime shuts down.
            Err(_) if self.keeper_ended || self.status() == LeaseStatus::Gone => {
                std::future::pending().await
            }
            Err(_) => {
                self.keeper_ended = true;
                LeaseStatus::Unproven
            }
        }
    }

    /// Waits until the status is no longer [`LeaseStatus::Held`], and returns the new one.
    pub async fn lost(&mut self) -> LeaseStatus {
        let mut status = self.status();
        while let LeaseStatus::Held { .. } = status {
            status = self.changed().await;
        }
        status
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        let id = self.id;
        let status = self.status.clone();
        let _ = self.commands.send(Command::Stop { id, status });
    }
}

/// The renewal schedule of all leases. It contains no I/O, so tests drive it with their own clock.
///
/// `queue` orders the leases by the next time at which their state changes. `waiting` contains the
/// leases that are due for renewal but have no request in flight, ordered by when they became due.
struct LeaseQueue {
    clock: Clock,
    leases: BTreeMap<u64, LeaseEntry>,
    queue: BTreeSet<(Duration, u64)>,
    waiting: BTreeSet<(Duration, u64)>,
}

/// The state of a lease in the schedule.
struct LeaseEntry {
    ttl: Duration,
    status: LeaseStatus,
    /// The senders of all [`Holding`]s of this lease.
    senders: Vec<watch::Sender<LeaseStatus>>,
    next: NextRenewal,
    /// The time under which the lease is in `queue`.
    wake_at: Duration,
}

/// The next renewal of a lease.
#[derive(Clone, Copy)]
enum NextRenewal {
    /// Due at this time.
    At(Duration),
    /// Sent, and not answered yet.
    InFlight,
    /// Due since this time, and waiting for the next request.
    Queued(Duration),
}

impl LeaseEntry {
    /// Sets the status and sends it to every holding.
    fn set_status(&mut self, status: LeaseStatus) {
        self.status = status;
        for holding in &self.senders {
            holding.send_replace(status);
        }
    }

    /// The next time at which this lease becomes due or `Unproven`.
    fn next_wake(&self) -> Duration {
        let end = match self.status {
            LeaseStatus::Held { until } => until,
            _ => Duration::MAX,
        };
        match self.next {
            NextRenewal::At(due) => end.min(due),
            NextRenewal::InFlight | NextRenewal::Queued(_) => end,
        }
    }
}

impl LeaseQueue {
    fn new(clock: Clock) -> Self {
        let (queue, waiting) = Default::default();
        LeaseQueue { clock, leases: BTreeMap::new(), queue, waiting }
    }

    /// Inserts a lease into the map and both queues. Counterpart of [`LeaseQueue::take`].
    fn put(&mut self, id: u64, mut entry: LeaseEntry) {
        entry.wake_at = entry.next_wake();
        self.queue.insert((entry.wake_at, id));
        if let NextRenewal::Queued(since) = entry.next {
            self.waiting.insert((since, id));
        }
        self.leases.insert(id, entry);
    }

    /// Removes a lease from the map and both queues, so that the caller can change it and put it
    /// back.
    fn take(&mut self, id: u64) -> Option<LeaseEntry> {
        let entry = self.leases.remove(&id)?;
        self.queue.remove(&(entry.wake_at, id));
        if let NextRenewal::Queued(since) = entry.next {
            self.waiting.remove(&(since, id));
        }
        Some(entry)
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Keep { id, ttl, status } => {
                if let Some(mut entry) = self.take(id) {
                    status.send_replace(entry.status);
                    entry.senders.push(status);
                    return self.put(id, entry);
                }

                let known = *status.borrow();
                let due = match known {
                    LeaseStatus::Held { until } => {
                        until.saturating_sub(ttl) + ttl / RENEWALS_PER_TTL
                    }
                    _ => Duration::ZERO,
                };
                let next = NextRenewal::At(due);
                let wake_at = Duration::ZERO;
                self.put(
                    id,
                    LeaseEntry { ttl, status: known, senders: vec![status], next, wake_at },
                );
            }
            Command::Stop { id, status } => {
                let Some(mut entry) = self.take(id) else { return };
                entry.senders.retain(|holding| !holding.subscribe().same_channel(&status));
                if !entry.senders.is_empty() {
                    self.put(id, entry);
                }
            }
        }
    }

    /// Marks expired leases as `Unproven` and selects the renewals to send now.
    ///
    /// Returns at most `capacity` leases with their TTLs, the longest overdue first, and marks them
    /// as in flight.
    fn take_due(&mut self, capacity: usize) -> Vec<(u64, Duration)> {
        let now = (self.clock)();
        while let Some((at, id)) = self.queue.first().copied()
            && at <= now
            && let Some(mut entry) = self.take(id)
        {
            if matches!(entry.status, LeaseStatus::Held { until } if until <= now) {
                entry.set_status(LeaseStatus::Unproven);
            }
            if let NextRenewal::At(due) = entry.next
                && due <= now
            {
                entry.next = NextRenewal::Queued(due);
            }
            self.put(id, entry);
        }
        let asked: Vec<u64> = self.waiting.iter().take(capacity).map(|(_, id)| *id).collect();
        asked.into_iter().filter_map(|id| self.asked(id)).collect()
    }

    /// Marks a lease as in flight.
    fn asked(&mut self, id: u64) -> Option<(u64, Duration)> {
        let entry = self.take(id)?;
        let ttl = entry.ttl;
        self.put(id, LeaseEntry { next: NextRenewal::InFlight, ..entry });
        Some((id, ttl))
    }

    /// The next time at which [`LeaseQueue::take_due`] has something to do.
    fn next_wake(&self) -> Option<Duration> {
        self.queue.first().map(|(at, _)| *at)
    }

    /// Processes a response to a request sent at `sent`. A `ttl_ms` of 0 means that the lease is
    /// gone.
    fn answered(&mut self, id: u64, sent: Duration, ttl_ms: u64) {
        // The last holding may have been dropped meanwhile.
        let Some(mut entry) = self.take(id) else { return };
        if ttl_ms == 0 {
            return entry.set_status(LeaseStatus::Gone);
        }
        let ttl = Duration::from_millis(ttl_ms);
        let until = sent + ttl;
        let proven = until > (self.clock)();
        entry.set_status(if proven { LeaseStatus::Held { until } } else { LeaseStatus::Unproven });
        self.put(
            id,
            LeaseEntry { ttl, next: NextRenewal::At(sent + ttl / RENEWALS_PER_TTL), ..entry },
        );
    }

    /// Queues the leases of a failed request again, each with its send time.
    fn requeue(&mut self, in_flight: impl IntoIterator<Item = (u64, Duration)>) {
        for (id, sent) in in_flight {
            let Some(entry) = self.take(id) else { continue };
            self.put(id, LeaseEntry { next: NextRenewal::Queued(sent), ..entry });
        }
    }
}

/// A request that has ended.
struct Sent {
    /// Its current endpoint is the one of the request.
    rotation: EndpointRotation,
    ids: Vec<u64>,
    /// The time at which the request was sent, by the keeper's clock. The renewed TTLs count from
    /// it.
    sent: Duration,
    /// The request took more than half of its timeout. If it failed, the next one gets a longer
    /// timeout.
    is_overdue: bool,
    response: Result<v1::KeepAliveResponse, AttemptError>,
}

/// The background task of a [`Keeper`].
struct KeeperTask {
    client: Client,
    rotation: EndpointRotation,
    /// The request in flight. After a failure it is the pause before the next request, which
    /// returns `None`.
    in_flight: Option<BoxFuture<'static, Option<Sent>>>,
    /// Overdue responses since the last response.
    overdue: u32,
    /// A refusal needs a person, for example if the access token was revoked.
    refusal: RepeatedWarning,
    lease_queue: LeaseQueue,
}

impl KeeperTask {
    async fn run(mut self, mut commands: mpsc::UnboundedReceiver<Command>) {
        loop {
            let now = (self.lease_queue.clock)();
            let wake =
                self.lease_queue.next_wake().map_or(WAKE_INTERVAL, |at| at.saturating_sub(now));
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => self.lease_queue.handle_command(command),
                    None => return,
                },
                Some(ended) = OptionFuture::from(self.in_flight.as_mut()) => {
                    self.in_flight = None;
                    if let Some(sent) = ended {
                        self.on_response(sent);
                    }
                }
                () = sleep(wake.min(WAKE_INTERVAL)), if !self.lease_queue.leases.is_empty() => {}
            }

            self.renew();
        }
    }

    /// Updates the leases of a request. If it has failed, their renewal continues at the next
    /// endpoint.
    fn on_response(&mut self, Sent { rotation, ids, sent, is_overdue, response }: Sent) {
        self.rotation = rotation;
        let (why, requested_pause) = match response {
            Ok(v1::KeepAliveResponse { renewals })
                if renewals.iter().map(|renewal| renewal.id).eq(ids.iter().copied()) =>
            {
                self.rotation.answered();
                self.overdue = 0;
                self.refusal.resolve("the cluster renews leases again");
                for v1::LeaseRenewal { id, ttl_ms } in renewals {
                    self.lease_queue.answered(id, sent, ttl_ms);
                }
                return;
            }
            Ok(_) => ("the response does not match the request".into(), None),
            Err(AttemptError::NotDone { why, pause }) => (why, pause),
            Err(AttemptError::Uncertain { why }) => (why, None),
            Err(AttemptError::Refused(refused)) => {
                let why = refused.status.message();
                self.refusal.warn(&format!("the cluster refuses to renew a lease: {why}"));
                (why.into(), None)
            }
        };

        let why = with_endpoint(self.rotation.endpoint(), why);
        tracing::debug!(why, "a renewal of leases failed");
        self.overdue += u32::from(is_overdue);
        self.lease_queue.requeue(ids.into_iter().map(|id| (id, sent)));

        // The pause takes the place of a request in flight, so no renewal is sent during it.
        let pause = self.rotation.move_on(requested_pause);
        self.in_flight = Some(Box::pin(async move {
            sleep(pause).await;
            None
        }));
    }

    /// Sends the renewals that are due, unless a request is in flight.
    fn renew(&mut self) {
        let capacity = if self.in_flight.is_none() { KEEP_ALIVE_LEASES_MAX } else { 0 };
        let due = self.lease_queue.take_due(capacity);
        if due.is_empty() {
            return;
        }

        // The timeout leaves time to renew all leases over another node, also those that are due
        // later.
        let shortest = self.lease_queue.leases.values().map(|lease| lease.ttl).min();
        let shortest = shortest.unwrap_or_default();
        let time_limit = (shortest / RENEWALS_PER_TTL)
            .max(FIRST_RESPONSE_TIMEOUT)
            .saturating_mul(1 << self.overdue.min(8))
            .min(self.client.shared.attempt_timeout);

        let sent = (self.lease_queue.clock)();
        let request = v1::KeepAliveRequest { ids: due.into_iter().map(|(id, _)| id).collect() };
        let (client, mut rotation) = (self.client.clone(), self.rotation.clone());
        self.in_flight = Some(Box::pin(async move {
            let began = Instant::now();
            let response = match rotation.find(Effect::Read, began + time_limit).await {
                Ok(()) => {
                    let left = time_limit.saturating_sub(began.elapsed());
                    let method = methods::LEASE_KEEP_ALIVE;
                    let endpoint = rotation.endpoint();
                    client.call_once(method, endpoint, &request, left).await
                }
                Err(error) => Err(error),
            };

            // A node that cannot renew the leases returns an error shortly before the timeout, so
            // the threshold must be lower.
            let is_overdue = began.elapsed() > time_limit / 2;
            Some(Sent { rotation, ids: request.ids, sent, is_overdue, response })
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const TTL: Duration = Duration::from_secs(9);
    const ALL: usize = KEEP_ALIVE_LEASES_MAX;

    /// Returns a queue, and its clock in seconds.
    fn lease_queue() -> (LeaseQueue, Arc<AtomicU64>) {
        let seconds = Arc::new(AtomicU64::new(0));
        let shown = seconds.clone();
        let clock: Clock = Arc::new(move || Duration::from_secs(shown.load(Ordering::Relaxed)));
        (LeaseQueue::new(clock), seconds)
    }

    fn keep(
        lease_queue: &mut LeaseQueue,
        id: u64,
        known: LeaseStatus,
    ) -> watch::Receiver<LeaseStatus> {
        let (status, seen) = watch::channel(known);
        lease_queue.handle_command(Command::Keep { id, ttl: TTL, status });
        seen
    }

    fn held(until: u64) -> LeaseStatus {
        LeaseStatus::Held { until: Duration::from_secs(until) }
    }

    #[test]
    fn lease_is_renewed_after_a_third_of_its_ttl() {
        let (mut lease_queue, clock) = lease_queue();
        let seen = keep(&mut lease_queue, 7, held(9));
        assert!(lease_queue.take_due(ALL).is_empty());
        clock.store(3, Ordering::Relaxed);
        assert_eq!(lease_queue.take_due(ALL), [(7, TTL)]);
        assert!(lease_queue.take_due(ALL).is_empty(), "the request is in flight");
        clock.store(5, Ordering::Relaxed);
        lease_queue.answered(7, Duration::from_secs(3), 9_000);
        assert_eq!(*seen.borrow(), held(12), "the TTL counts from when the request was sent");
        assert_eq!(lease_queue.next_wake(), Some(Duration::from_secs(6)));
    }

    #[test]
    fn expired_lease_is_unproven_until_a_fresh_response() {
        let (mut lease_queue, clock) = lease_queue();
        let seen = keep(&mut lease_queue, 7, held(9));
        clock.store(3, Ordering::Relaxed);
        assert_eq!(lease_queue.take_due(ALL), [(7, TTL)]);
        clock.store(9, Ordering::Relaxed);
        lease_queue.take_due(ALL);
        assert_eq!(*seen.borrow(), LeaseStatus::Unproven);
        clock.store(12, Ordering::Relaxed);
        lease_queue.answered(7, Duration::from_secs(3), 9_000);
        assert_eq!(*seen.borrow(), LeaseStatus::Unproven, "the response is older than the TTL");
        assert_eq!(lease_queue.take_due(ALL), [(7, TTL)]);
        lease_queue.answered(7, Duration::from_secs(12), 9_000);
        assert_eq!(*seen.borrow(), held(21));
    }

    #[test]
    fn leases_of_a_failed_request_are_renewed_again() {
        let (mut lease_queue, clock) = lease_queue();
        for id in [7, 8] {
            keep(&mut lease_queue, id, LeaseStatus::Unproven);
        }
        assert!(lease_queue.take_due(0).is_empty(), "another request is in flight");
        assert_eq!(
            lease_queue.next_wake(),
            Some(Duration::MAX),
            "nothing changes until that request has ended"
        );
        assert_eq!(lease_queue.take_due(ALL), [(7, TTL), (8, TTL)]);
        lease_queue.answered(7, Duration::ZERO, 9_000);
        clock.store(1, Ordering::Relaxed);
        lease_queue.requeue([(8, Duration::ZERO)]);
        assert_eq!(lease_queue.take_due(ALL), [(8, TTL)], "lease 7 was answered and is not due");
    }

    /// Renewals beyond the capacity of a request are sent in order of their due time, not of their
    /// ids.
    #[test]
    fn longest_overdue_lease_is_renewed_first() {
        let (mut lease_queue, clock) = lease_queue();
        keep(&mut lease_queue, 9, held(9));
        clock.store(3, Ordering::Relaxed);
        for id in [5, 6, 7] {
            keep(&mut lease_queue, id, held(10));
        }
        assert_eq!(lease_queue.take_due(0), []);
        clock.store(4, Ordering::Relaxed);
        assert_eq!(lease_queue.take_due(2), [(9, TTL), (5, TTL)]);
        clock.store(5, Ordering::Relaxed);
        // The first lease is renewed, and the request of the other one fails. The other lease
        // queues behind those that were not sent yet.
        lease_queue.answered(9, Duration::from_secs(4), 9_000);
        lease_queue.requeue([(5, Duration::from_secs(5))]);
        assert_eq!(lease_queue.take_due(2), [(6, TTL), (7, TTL)]);
        assert_eq!(lease_queue.take_due(1), [(5, TTL)]);
        assert_eq!(lease_queue.take_due(ALL), []);
    }

    #[test]
    fn gone_and_dropped_leases_are_not_renewed() {
        let (mut lease_queue, _) = lease_queue();
        let seen = keep(&mut lease_queue, 7, LeaseStatus::Unproven);
        let other = keep(&mut lease_queue, 8, LeaseStatus::Unproven);
        assert_eq!(lease_queue.take_due(ALL), [(7, TTL), (8, TTL)]);
        lease_queue.answered(7, Duration::ZERO, 0);
        assert_eq!(*seen.borrow(), LeaseStatus::Gone);
        lease_queue.handle_command(Command::Stop { id: 8, status: other });
        lease_queue.answered(8, Duration::ZERO, 9_000);
        assert!(
            lease_queue.leases.is_empty()
                && lease_queue.queue.is_empty()
                && lease_queue.waiting.is_empty()
        );
    }

    #[test]
    fn lease_held_twice_is_renewed_until_both_holdings_are_dropped() {
        let (mut lease_queue, _) = lease_queue();
        let seen = [(); 2].map(|()| keep(&mut lease_queue, 7, LeaseStatus::Unproven));
        assert_eq!(lease_queue.take_due(ALL), [(7, TTL)]);
        lease_queue.answered(7, Duration::ZERO, 9_000);
        for seen in &seen {
            assert_eq!(*seen.borrow(), held(9));
        }
        let late = keep(&mut lease_queue, 7, LeaseStatus::Unproven);
        assert_eq!(*late.borrow(), held(9), "a new holding starts with the known status");
        for seen in seen {
            lease_queue.handle_command(Command::Stop { id: 7, status: seen });
            assert!(lease_queue.leases.contains_key(&7));
        }
        lease_queue.handle_command(Command::Stop { id: 7, status: late });
        assert!(
            lease_queue.leases.is_empty()
                && lease_queue.queue.is_empty()
                && lease_queue.waiting.is_empty()
        );
    }

    #[tokio::test]
    async fn ended_keeper_is_reported_once() {
        use futures::FutureExt as _;
        let (sender, status) = watch::channel(held(9));
        let (commands, _) = mpsc::unbounded_channel();
        let mut holding = Holding { id: 7, ttl: TTL, status, commands, keeper_ended: false };
        drop(sender);
        assert_eq!(holding.changed().await, LeaseStatus::Unproven);
        assert!(holding.changed().now_or_never().is_none());
    }
}
