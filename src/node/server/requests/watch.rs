//! The watch hub of a node. It sends the changes that the node applies to all watchers, and keeps
//! recent changes.
//!
//! After each applied command, the hub receives the events. Once the table with these events is
//! visible to readers, the hub puts them into one [`Batch`] and queues it for every watcher. The
//! first batch after a quiet time is sent at once. After that there is at most one batch per
//! [`BATCH_INTERVAL`], because a message costs more than the events in it.
//!
//! A watcher [subscribes](Hub::subscribe) with a first revision. It receives the retained events
//! from that revision on, and then the live ones. A client whose connection was lost can therefore
//! resume where it stopped.
//!
//! - No event is lost or repeated between the kept and the live ones: both are handled in one step,
//!   under one lock.
//! - `apply` never waits for a watcher. It only appends the events to a list, and sends them itself
//!   only if the list holds more than [`DUE_MAX_EVENTS`].
//! - The retained events are in a persistent data structure, so a subscription costs O(1). The
//!   queues hold references to batches, not copies.
//! - A watcher that lags by [`LAG_MAX_EVENTS`] is disconnected with [`WatchEnd::Slow`], and its
//!   queue is dropped.
//! - All limits count a large event as several ones, so they also bound the memory.
//! - A watcher of one worker receives only the revisions that concern this worker. Changes of other
//!   workers cost it nothing.
//! - If the table is replaced by a snapshot from a peer, the changes in between are unknown. All
//!   watchers are disconnected with [`WatchEnd::Gap`], and the retained events are dropped.
//! - All events come from applied log entries, which are committed. An election never revokes them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use imbl::Vector;
use itertools::Either;
use parking_lot::{Mutex, MutexGuard};
use portwarden_raft::ApplyObserver;
use portwarden_table::{
    Applied, Command, Event, Millis, Origin, Revision, Specs, State, WorkerName,
};
use prost::bytes::Bytes;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::sleep;

use super::event_weight::Weigher;

/// Maximum number of events that are kept for watchers that resume.
pub const RETAINED_MAX_EVENTS: usize = 100_000;
/// Maximum number of events that wait for one watcher.
pub const LAG_MAX_EVENTS: usize = 50_000;
/// Retained events are sent to a watcher in batches of about this size.
const RETAINED_BATCH_EVENTS: usize = 2048;
/// Minimum time between two batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of published events that wait for the next batch. With more, `apply` sends them
/// itself.
const DUE_MAX_EVENTS: usize = 4096;
/// Maximum number of watchers of one node. Each agent is a watcher with a connection of its own, so
/// the limit on connections is lower.
pub const WATCHERS_MAX: usize = 65_536;

/// All events of one revision, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    pub revision: Revision,
    /// The leader's wall clock when it wrote the command.
    pub at: Millis,
    /// The caller that sent the command. `None` if it was the cluster itself.
    pub by: Option<Arc<str>>,
    /// Most revisions have one event, which needs no heap allocation. The clones of a group share a
    /// longer list.
    pub events: Either<[Event; 1], Arc<[Event]>>,
    /// The number of events, with each large one counted several times.
    pub weight: usize,
}

impl Group {
    pub fn events(&self) -> &[Event] {
        AsRef::as_ref(&self.events)
    }
}

/// Events of one or more revisions that are sent together, in rising order.
pub type Batch = Arc<Vec<Group>>;

/// A batch on its way to watchers: either a whole batch, or only the revisions that concern one
/// worker.
#[derive(Debug, Clone)]
pub struct EventBatch {
    pub batch: Batch,
    /// The specs of the workers that hold the allocations in the batch. The first watcher that
    /// needs them looks them up; all watchers of the batch share them.
    specs: Arc<OnceLock<Specs>>,
    /// The encodings of the events, if several watchers get this batch.
    encodings: Option<Arc<Mutex<BTreeMap<EventForm, Bytes>>>>,
}

/// An event of a batch, in one of the two forms that watchers get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventForm {
    pub revision: Revision,
    /// The index of the event in its group.
    pub index: usize,
    pub shows_token: bool,
}

impl EventBatch {
    pub fn event_count(&self) -> usize {
        events_of(&self.batch)
    }

    pub fn new(batch: Batch, watchers: usize) -> EventBatch {
        EventBatch { batch, specs: Arc::default(), encodings: (watchers > 1).then(Arc::default) }
    }

    /// Returns the encoding of an event. Only the first watcher that needs it runs `encode`.
    pub fn encoded(&self, event: EventForm, encode: impl FnOnce() -> Bytes) -> Bytes {
        match &self.encodings {
            Some(encodings) => encodings.lock().entry(event).or_insert_with(encode).clone(),
            None => encode(),
        }
    }

    /// Returns the specs of the workers that hold the allocations in the batch. Only the first call
    /// runs `look`.
    pub fn specs(&self, look: impl FnOnce(&BTreeSet<&WorkerName>) -> Specs) -> &Specs {
        self.specs.get_or_init(|| {
            let allocations = events(&self.batch).filter_map(Event::allocation);
            look(&allocations.map(|allocation| &allocation.worker).collect())
        })
    }
}

/// A message to a watcher.
#[derive(Debug, Clone)]
pub enum WatchMessage {
    EventBatch(EventBatch),
    /// The watcher has received every event up to this revision, and the leader's table was at this
    /// revision at the last check.
    Proven(Revision),
}

/// Why a watch ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchEnd {
    /// The watcher was too far behind.
    Slow,
    /// The table was replaced by a snapshot.
    Gap,
    /// The leader's revision cannot be confirmed, so events may be missing.
    Unproven,
}

/// Why a subscription is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubscribeError {
    /// The requested revision is no longer kept. `oldest` is the first one that is.
    TooOld { oldest: Revision },
    /// The node already serves [`WATCHERS_MAX`] watchers.
    TooMany,
}

/// The watch hub of one node. Clones share it.
#[derive(Clone)]
pub struct Hub(Arc<Shared>);

struct Shared {
    /// If both locks are needed, this one is taken first, then `unsent`.
    state: Mutex<WatchState>,
    unsent: Mutex<UnsentEvents>,
    /// Every event up to this revision is in the queues of the watchers.
    reached: watch::Sender<Revision>,
    /// Notified when published events wait to be sent.
    due: Notify,
    weigher: Weigher,
}

/// Events that have not been sent to the watchers yet.
#[derive(Default)]
struct UnsentEvents {
    /// Applied, but not visible to readers yet.
    pending: Vec<Group>,
    /// Visible to readers, and waiting for the next batch.
    due: Vec<Group>,
    due_events: usize,
    /// The revision that readers see.
    published: Revision,
}

/// The retained events and the watchers.
#[derive(Default)]
struct WatchState {
    /// The retained batches, oldest first.
    retained: Vector<Batch>,
    retained_events: usize,
    /// Every event after this revision is kept.
    kept_after: Revision,
    watchers: BTreeMap<u64, Watcher>,
    /// The ids of `watchers`: of those that watch one worker, and of all others.
    by_worker: BTreeMap<WorkerName, BTreeSet<u64>>,
    of_all_workers: BTreeSet<u64>,
    next_id: u64,
}

struct Watcher {
    worker: Option<WorkerName>,
    queue: mpsc::UnboundedSender<Result<WatchMessage, WatchEnd>>,
    waiting: Arc<Waiting>,
}

/// The state that a watcher shares with its subscription.
#[derive(Default)]
struct Waiting {
    /// The number of events in the queue.
    events: AtomicUsize,
    /// The watcher is disconnected because it was too far behind.
    cut_off: watch::Sender<bool>,
}

/// The receiving end of a watcher. It returns the retained events first, then the live ones.
/// Dropping it ends the watch.
pub struct Subscription {
    hub: Hub,
    id: u64,
    retained: Vector<Batch>,
    queue: mpsc::UnboundedReceiver<Result<WatchMessage, WatchEnd>>,
    waiting: Arc<Waiting>,
}

fn events(groups: &[Group]) -> impl Iterator<Item = &Event> {
    groups.iter().flat_map(Group::events)
}

fn events_of(groups: &[Group]) -> usize {
    groups.iter().map(|group| group.weight).sum()
}

impl Default for Hub {
    /// The hub of an empty table.
    fn default() -> Hub {
        let (state, unsent, weigher) = Default::default();
        let reached = watch::Sender::new(Revision(0));
        let due = Notify::new();
        Hub(Arc::new(Shared { state, unsent, reached, due, weigher }))
    }
}

impl Hub {
    fn state(&self) -> MutexGuard<'_, WatchState> {
        self.0.state.lock()
    }

    fn unsent(&self) -> MutexGuard<'_, UnsentEvents> {
        self.0.unsent.lock()
    }

    /// Starts a watch at revision `from`. With a worker, batches that do not concern it may be left
    /// out. The batches may still contain other events and earlier revisions; the caller must
    /// filter them.
    pub fn subscribe(
        &self,
        from: Revision,
        worker: Option<WorkerName>,
    ) -> Result<Subscription, SubscribeError> {
        let mut state = self.state();
        if from <= state.kept_after {
            return Err(SubscribeError::TooOld { oldest: Revision(state.kept_after.0 + 1) });
        }
        if state.watchers.len() >= WATCHERS_MAX {
            return Err(SubscribeError::TooMany);
        }

        let (queue, arriving) = mpsc::unbounded_channel();
        let waiting = Arc::<Waiting>::default();
        let id = state.next_id;
        state.next_id += 1;
        match &worker {
            Some(worker) => {
                state.by_worker.entry(worker.clone()).or_default().insert(id);
            }
            None => {
                state.of_all_workers.insert(id);
            }
        }
        state.watchers.insert(id, Watcher { worker, queue, waiting: waiting.clone() });

        // The watcher first receives the retained batches that reach revision `from`.
        let first = state.retained.binary_search_by(|batch| match batch.last() {
            Some(last) if last.revision >= from => Ordering::Greater,
            _ => Ordering::Less,
        });
        let retained = state.retained.skip(first.unwrap_or_else(|first| first));
        Ok(Subscription { hub: self.clone(), id, retained, queue: arriving, waiting })
    }

    /// Returns the first revision at which a watch can start.
    pub fn oldest(&self) -> Revision {
        Revision(self.state().kept_after.0 + 1)
    }

    /// Returns once every event up to `revision` is in the queues of the watchers.
    pub async fn reached(&self, revision: Revision) {
        let mut reached = self.0.reached.subscribe();
        // This cannot fail, because this hub owns the sender.
        let _ = reached.wait_for(|at| *at >= revision).await;
    }

    pub fn watchers(&self) -> usize {
        self.state().watchers.len()
    }

    /// Sends [`WatchMessage::Proven`] to all watchers. Call it only after [`Hub::reached`] has
    /// returned for this revision.
    pub fn prove(&self, revision: Revision) {
        for watcher in self.state().watchers.values() {
            // This fails if the watcher has left.
            let _ = watcher.queue.send(Ok(WatchMessage::Proven(revision)));
        }
    }

    /// Ends all watches.
    pub fn end_all(&self, why: WatchEnd) {
        self.state().end_all(why);
    }

    /// Sends batches to the watchers. Runs until it is dropped.
    pub async fn run(&self) {
        loop {
            self.0.due.notified().await;
            self.send_events(&mut self.state());
            sleep(BATCH_INTERVAL).await;
        }
    }

    /// Sends all published events to the watchers.
    fn send_events(&self, state: &mut WatchState) {
        let (due, published) = self.unsent().take();
        state.send_events(due);
        self.0.reached.send_replace(published);
    }
}

impl UnsentEvents {
    fn take(&mut self) -> (Vec<Group>, Revision) {
        self.due_events = 0;
        (std::mem::take(&mut self.due), self.published)
    }
}

impl WatchState {
    /// Queues the events for all watchers that they concern, and keeps them. Removes the oldest
    /// retained batches if there are more than [`RETAINED_MAX_EVENTS`].
    fn send_events(&mut self, groups: Vec<Group>) {
        if groups.is_empty() {
            return;
        }

        let mut by_worker = BTreeMap::<&WorkerName, Vec<Group>>::new();
        if !self.by_worker.is_empty() {
            for group in &groups {
                let workers: BTreeSet<_> = group.events().iter().filter_map(worker_of).collect();
                for worker in workers.into_iter().filter(|name| self.by_worker.contains_key(*name))
                {
                    by_worker.entry(worker).or_default().push(group.clone());
                }
            }
        }

        let mut slow = Vec::new();
        for (worker, groups) in by_worker {
            slow.extend(self.queue_batch(&self.by_worker[worker], Arc::new(groups)));
        }
        let batch = Arc::new(groups);
        slow.extend(self.queue_batch(&self.of_all_workers, batch.clone()));
        for id in slow {
            self.end(id, WatchEnd::Slow);
        }

        self.retained_events += events_of(&batch);
        self.retained.push_back(batch);
        while self.retained_events > RETAINED_MAX_EVENTS
            && let Some(oldest) = self.retained.pop_front()
        {
            self.retained_events -= events_of(&oldest);
            self.kept_after = oldest.last().map_or(self.kept_after, |group| group.revision);
        }
    }

    /// Queues a batch for these watchers. Returns the ids of those that are too far behind. The
    /// batch itself does not count as lag, because one large command would otherwise end the
    /// watches of all users.
    fn queue_batch(&self, to: &BTreeSet<u64>, batch: Batch) -> Vec<u64> {
        let events = events_of(&batch);
        let sent = EventBatch::new(batch, to.len());
        let mut slow = Vec::new();
        for id in to {
            let Some(watcher) = self.watchers.get(id) else { continue };
            if watcher.waiting.events.fetch_add(events, Relaxed) >= LAG_MAX_EVENTS {
                watcher.waiting.cut_off.send_replace(true);
                slow.push(*id);
            } else {
                // This fails if the watcher has left.
                let _ = watcher.queue.send(Ok(WatchMessage::EventBatch(sent.clone())));
            }
        }
        slow
    }

    fn end_all(&mut self, why: WatchEnd) {
        let everybody: Vec<_> = self.watchers.keys().copied().collect();
        for id in everybody {
            self.end(id, why);
        }
    }

    fn end(&mut self, id: u64, why: WatchEnd) {
        if let Some(watcher) = self.leave(id) {
            let _ = watcher.queue.send(Err(why)); // fails if the watcher has left
        }
    }

    fn leave(&mut self, id: u64) -> Option<Watcher> {
        let watcher = self.watchers.remove(&id)?;
        self.of_all_workers.remove(&id);
        if let Some(worker) = &watcher.worker
            && let Some(others) = self.by_worker.get_mut(worker)
        {
            others.remove(&id);
            if others.is_empty() {
                self.by_worker.remove(worker);
            }
        }
        Some(watcher)
    }
}

/// Returns the worker that an event concerns.
fn worker_of(event: &Event) -> Option<&WorkerName> {
    match event {
        Event::Worker(worker) => Some(&worker.name),
        Event::WorkerRemoved(name) => Some(name),
        other => other.allocation().map(|allocation| &allocation.worker),
    }
}

impl ApplyObserver for Hub {
    fn applied(&self, origin: &Origin, _: &Command, applied: &Applied, events: &[Event]) {
        let weight = self.0.weigher.weigh(events);
        let events = match events {
            [] => return,
            [event] => Either::Left([event.clone()]),
            several => Either::Right(several.into()),
        };
        let by = origin.caller.as_ref().map(|caller| caller.name.clone());
        let group = Group { revision: applied.revision, at: origin.at, by, events, weight };
        self.unsent().pending.push(group);
    }

    fn published(&self, state: &State) {
        let mut unsent = self.unsent();
        let UnsentEvents { pending, due, due_events, published } = &mut *unsent;
        *published = state.revision;
        *due_events += events_of(pending);
        due.append(pending);
        let too_many = *due_events > DUE_MAX_EVENTS;
        drop(unsent);

        if too_many {
            self.send_events(&mut self.state());
        } else {
            self.0.due.notify_one();
        }
    }

    fn installed(&self, table: &State) {
        let mut state = self.state();
        self.send_events(&mut state);
        state.end_all(WatchEnd::Gap);
        state.retained.clear();
        state.retained_events = 0;
        state.kept_after = table.revision;
        self.unsent().published = table.revision;
        self.send_events(&mut state);
    }
}

impl Subscription {
    /// Returns once the watcher is too far behind. A watcher that waits for its client must then
    /// drop the subscription, which keeps old events in memory.
    pub fn wait_for_cut_off(&self) -> impl Future<Output = ()> + use<> {
        let mut cut_off = self.waiting.cut_off.subscribe();
        async move { drop(cut_off.wait_for(|is_cut_off| *is_cut_off).await) }
    }

    /// Waits for the next message. An error ends the watch.
    pub async fn next(&mut self) -> Result<WatchMessage, WatchEnd> {
        if *self.waiting.cut_off.borrow() {
            return Err(WatchEnd::Slow);
        }
        if let Some(batch) = self.next_kept() {
            return Ok(WatchMessage::EventBatch(EventBatch::new(batch, 1)));
        }
        // The queue closes only after the reason was sent.
        let next = self.queue.recv().await.unwrap_or(Err(WatchEnd::Gap));
        if let Ok(WatchMessage::EventBatch(sent)) = &next {
            self.waiting.events.fetch_sub(events_of(&sent.batch), Relaxed);
        }
        next
    }

    /// Returns the next retained events. Small batches are merged up to [`RETAINED_BATCH_EVENTS`],
    /// so that their messages are built in one piece of work.
    fn next_kept(&mut self) -> Option<Batch> {
        let first = self.retained.pop_front()?;
        let mut events = events_of(&first);
        if events >= RETAINED_BATCH_EVENTS || self.retained.is_empty() {
            return Some(first);
        }
        let mut groups = first.to_vec();
        while events < RETAINED_BATCH_EVENTS
            && let Some(batch) = self.retained.pop_front()
        {
            events += events_of(&batch);
            groups.extend(batch.iter().cloned());
        }
        Some(Arc::new(groups))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.hub.state().leave(self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use portwarden_table::make::{self, Ask as _};
    use portwarden_table::{HeldPort, Outcome, WorkerSpec};

    use super::*;
    use crate::requests::event_weight::EVENT_BYTES;

    fn worker(name: &str) -> WorkerName {
        name.parse().unwrap()
    }

    /// Applies a change of a worker at this revision.
    fn change(hub: &Hub, name: &str, revision: u64) {
        changes(hub, &[name], revision);
    }

    fn changes(hub: &Hub, names: &[&str], revision: u64) {
        let command = Command::RegisterWorker { name: worker(names[0]), spec: spec() };
        let revision = Revision(revision);
        let outcome = Ok(Outcome::WorkerRemoved { removed: true });
        let events: Vec<_> = names.iter().map(|name| Event::WorkerRemoved(worker(name))).collect();
        hub.applied(&Origin::default(), &command, &Applied { revision, outcome }, &events);
    }

    fn spec() -> WorkerSpec {
        WorkerSpec {
            address: "h".into(),
            labels: Default::default(),
            ranges: Vec::new(),
            reserved: Default::default(),
            gpus: Vec::new(),
            identity: None,
            ..WorkerSpec::default()
        }
    }

    fn at(revision: u64) -> State {
        portwarden_table::make::empty_at(revision)
    }

    /// Publishes a revision, and sends the events at once.
    fn publish(hub: &Hub, revision: u64) {
        hub.published(&at(revision));
        hub.send_events(&mut hub.state());
    }

    fn at_revision(revision: u64) -> Hub {
        let hub = Hub::default();
        hub.installed(&at(revision));
        hub
    }

    fn revisions(sent: &EventBatch) -> Vec<u64> {
        sent.batch.iter().map(|group| group.revision.0).collect()
    }

    /// Returns all messages that wait, and the reason if the watch has ended.
    fn all(subscription: &mut Subscription) -> (Vec<EventBatch>, Option<WatchEnd>) {
        let mut all = Vec::new();
        loop {
            match subscription.next().now_or_never() {
                Some(Ok(WatchMessage::EventBatch(sent))) => all.push(sent),
                Some(Ok(WatchMessage::Proven(revision))) => panic!("{revision} is proven"),
                Some(Err(end)) => return (all, Some(end)),
                None => return (all, None),
            }
        }
    }

    fn received(subscription: &mut Subscription) -> Vec<Vec<u64>> {
        let (sent, end) = all(subscription);
        assert_eq!(end, None);
        sent.iter().map(revisions).collect()
    }

    #[test]
    fn watcher_receives_kept_and_live_events_once_in_order() {
        let hub = at_revision(4);
        change(&hub, "a", 5);
        change(&hub, "b", 6);
        publish(&hub, 6);
        let mut early = hub.subscribe(Revision(5), None).unwrap();
        let mut late = hub.subscribe(Revision(7), None).unwrap();
        change(&hub, "a", 7);
        assert_eq!(received(&mut early), [[5, 6]], "unpublished events are not sent");
        publish(&hub, 7);
        assert_eq!(received(&mut early), [[7]]);
        assert_eq!(received(&mut late), [[7]]);
        // The merged batch contains an earlier revision too. The caller must filter it.
        let mut between = hub.subscribe(Revision(6), None).unwrap();
        assert_eq!(received(&mut between), [[5, 6, 7]], "kept batches are merged");
    }

    #[test]
    fn kept_events_are_sent_in_bounded_batches() {
        let hub = at_revision(0);
        let last = 2 * RETAINED_BATCH_EVENTS as u64 + 1;
        for revision in 1..=last {
            change(&hub, "a", revision);
            publish(&hub, revision);
        }
        let sent = received(&mut hub.subscribe(Revision(1), None).unwrap());
        assert_eq!(sent.iter().map(Vec::len).collect::<Vec<_>>(), [2048, 2048, 1]);
        assert_eq!(sent.concat(), (1..=last).collect::<Vec<_>>());
    }

    #[test]
    fn watchers_of_one_batch_share_worker_specs() {
        let hub = at_revision(4);
        let mut live = [0; 2].map(|_| hub.subscribe(Revision(5), None).unwrap());
        change(&hub, "a", 5);
        publish(&hub, 5);
        let mut late = hub.subscribe(Revision(5), None).unwrap();
        let looks = std::cell::Cell::new(0);
        let mut looked = |watcher: &mut Subscription| {
            all(watcher).0[0].specs(|_| {
                looks.set(looks.get() + 1);
                Specs::new()
            });
            looks.get()
        };
        assert_eq!(live.each_mut().map(&mut looked), [1, 1]);
        assert_eq!(looked(&mut late), 2);
    }

    #[test]
    fn subscription_below_oldest_kept_revision_is_refused() {
        let hub = at_revision(4);
        let refused = hub.subscribe(Revision(4), None).err();
        assert_eq!(refused, Some(SubscribeError::TooOld { oldest: Revision(5) }));
        for revision in 5..5 + RETAINED_MAX_EVENTS as u64 + 10 {
            change(&hub, "a", revision);
            publish(&hub, revision);
        }
        let refused = hub.subscribe(Revision(14), None).err();
        assert_eq!(refused, Some(SubscribeError::TooOld { oldest: Revision(15) }));
        assert!(hub.subscribe(Revision(15), None).is_ok());
    }

    #[test]
    fn large_events_are_evicted_sooner() {
        let (hub, mut state) = (Hub::default(), State::default());
        let mut apply = |command: Command| {
            let (applied, events) = portwarden_table::apply(&mut state, &make::ORIGIN, &command);
            hub.applied(&make::ORIGIN, &command, &applied, &events);
            publish(&hub, applied.revision.0);
            applied.outcome.map(|_| applied.revision).unwrap()
        };
        apply(make::register("w", make::spec(&[("service", 40000, 41023)], &[])));
        let mut newest = Revision(0);
        for start in 0..600 {
            let claim = make::claim("a", "w").count(1024).uid(&start.to_string());
            apply(make::allocate(&[claim]));
            newest = apply(make::force("a", "over"));
        }
        let kept = (newest.0 + 1 - hub.oldest().0) as usize;
        let kept_bytes = kept * 1024 * size_of::<HeldPort>();
        let limit = RETAINED_MAX_EVENTS * EVENT_BYTES;
        assert!((limit / 2..=limit).contains(&kept_bytes), "{kept} events are kept");
    }

    #[test]
    fn worker_watcher_receives_only_its_revisions() {
        let hub = Hub::default();
        let mut of_a = hub.subscribe(Revision(1), Some(worker("a"))).unwrap();
        for (name, revision) in [("a", 1), ("b", 2), ("a", 3)] {
            change(&hub, name, revision);
            publish(&hub, revision);
        }
        assert_eq!(received(&mut of_a), [[1], [3]]);
        // It does not receive other revisions of a batch, and a revision with two matching events
        // comes once.
        let mut of_b = hub.subscribe(Revision(4), Some(worker("b"))).unwrap();
        let mut of_all_workers = hub.subscribe(Revision(4), None).unwrap();
        change(&hub, "b", 4);
        changes(&hub, &["a", "b", "a"], 5);
        change(&hub, "a", 6);
        publish(&hub, 6);
        assert_eq!(received(&mut of_a), [[5, 6]]);
        assert_eq!(received(&mut of_b), [[4, 5]]);
        assert_eq!(received(&mut of_all_workers), [[4, 5, 6]]);
    }

    #[test]
    fn one_large_batch_ends_no_watch() {
        let hub = Hub::default();
        let mut watcher = hub.subscribe(Revision(1), None).unwrap();
        let last = LAG_MAX_EVENTS as u64 + 1;
        (1..=last).for_each(|revision| change(&hub, "a", revision));
        publish(&hub, last);
        assert_eq!(received(&mut watcher), [Vec::from_iter(1..=last)]);
        assert_eq!(hub.watchers(), 1);
    }

    #[test]
    fn only_the_slow_watcher_is_cut_off() {
        let hub = Hub::default();
        let mut slow = hub.subscribe(Revision(1), None).unwrap();
        let mut fast = hub.subscribe(Revision(1), None).unwrap();
        for revision in 1..=LAG_MAX_EVENTS as u64 + 1 {
            change(&hub, "a", revision);
            publish(&hub, revision);
            assert_eq!(received(&mut fast), [[revision]]);
        }
        let (sent, end) = all(&mut slow);
        assert_eq!((sent.len(), end), (0, Some(WatchEnd::Slow)), "its queue is dropped");
        let is_cut_off = |of: &Subscription| of.wait_for_cut_off().now_or_never().is_some();
        assert!(is_cut_off(&slow) && !is_cut_off(&fast));
        assert_eq!(hub.watchers(), 1);
    }

    #[test]
    fn snapshot_install_ends_all_watches_and_clears_kept_events() {
        let hub = Hub::default();
        let mut watcher = hub.subscribe(Revision(1), None).unwrap();
        change(&hub, "a", 1);
        publish(&hub, 1);
        hub.installed(&at(90));
        let (sent, end) = all(&mut watcher);
        assert_eq!((revisions(&sent[0]), end), (vec![1], Some(WatchEnd::Gap)));
        let refused = hub.subscribe(Revision(2), None).err();
        assert_eq!(refused, Some(SubscribeError::TooOld { oldest: Revision(91) }));
    }

    #[test]
    fn proven_revision_comes_after_its_events() {
        let hub = Hub::default();
        let mut watchers =
            [None, Some(worker("b"))].map(|worker| hub.subscribe(Revision(1), worker).unwrap());
        change(&hub, "a", 1);
        publish(&hub, 1);
        hub.prove(Revision(1));
        let mut next = |i: usize| watchers[i].next().now_or_never().unwrap();
        assert!(matches!(next(0), Ok(WatchMessage::EventBatch(_))));
        assert!(matches!(next(0), Ok(WatchMessage::Proven(Revision(1)))));
        assert!(matches!(next(1), Ok(WatchMessage::Proven(Revision(1)))));
        // Retained events come before it too.
        let mut again = hub.subscribe(Revision(1), None).unwrap();
        hub.prove(Revision(1));
        let mut next = || again.next().now_or_never().unwrap();
        assert!(matches!(next(), Ok(WatchMessage::EventBatch(_))));
        assert!(matches!(next(), Ok(WatchMessage::Proven(Revision(1)))));
        for watcher in &mut watchers {
            assert!(matches!(watcher.next().now_or_never(), Some(Ok(WatchMessage::Proven(_)))));
        }
        hub.end_all(WatchEnd::Unproven);
        assert_eq!(watchers.each_mut().map(|w| all(w).1), [Some(WatchEnd::Unproven); 2]);
        assert_eq!(hub.watchers(), 0);
    }

    #[test]
    fn watcher_limit_is_enforced() {
        let hub = Hub::default();
        let mut all: Vec<_> =
            (0..WATCHERS_MAX).map(|_| hub.subscribe(Revision(1), None).unwrap()).collect();
        assert_eq!(hub.subscribe(Revision(1), None).err(), Some(SubscribeError::TooMany));
        all.pop();
        assert!(hub.subscribe(Revision(1), None).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn first_event_is_sent_at_once_and_later_ones_in_batches() {
        let hub = Hub::default();
        let mut watcher = hub.subscribe(Revision(1), None).unwrap();
        let running = hub.clone();
        tokio::spawn(async move { running.run().await });
        let mut received = async |revision: u64| {
            change(&hub, "a", revision);
            hub.published(&at(revision));
            tokio::task::yield_now().await;
            received(&mut watcher)
        };
        assert_eq!(received(1).await, [[1]]);
        assert!(received(2).await.is_empty());
        assert!(received(3).await.is_empty());
        sleep(BATCH_INTERVAL * 3 / 2).await;
        assert_eq!(received(4).await, [[2, 3]], "4 is in the next batch");
        sleep(BATCH_INTERVAL * 10).await;
        assert_eq!(received(5).await, [[4], [5]]);
    }

    #[test]
    fn too_many_waiting_events_are_sent_at_once() {
        let hub = Hub::default();
        let mut watcher = hub.subscribe(Revision(1), None).unwrap();
        let more = DUE_MAX_EVENTS as u64 + 1;
        for revision in 1..=more {
            assert!(received(&mut watcher).is_empty());
            change(&hub, "a", revision);
            hub.published(&at(revision));
        }
        assert_eq!(received(&mut watcher), [(1..=more).collect::<Vec<_>>()]);
    }

    #[tokio::test]
    async fn reached_returns_after_events_are_queued() {
        let hub = Hub::default();
        let mut watcher = hub.subscribe(Revision(1), None).unwrap();
        change(&hub, "a", 1);
        let waiting = hub.clone();
        let mut reached = std::pin::pin!(waiting.reached(Revision(1)));
        hub.published(&at(1));
        assert!(reached.as_mut().now_or_never().is_none(), "it is published, but not sent yet");
        hub.send_events(&mut hub.state());
        assert!(reached.now_or_never().is_some());
        assert_eq!(received(&mut watcher), [[1]]);
    }
}
