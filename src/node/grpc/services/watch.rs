//! The stream `Allocator.Watch`: the changes of the table.
//!
//! A node serves watches from its local view of the table. To prove that the view is current, the
//! node asks the leader for the newest revision when a watch starts, and every few seconds for all
//! watches. It waits until its view has reached this revision, and then sends it in a progress
//! message. If a node cannot do this for [`PROOF_TIMEOUT`], it ends its watches, and each client
//! continues at another node after the last revision that it received.

use std::sync::Arc;
use std::time::Duration;

use portwarden_listener::connections::Caller;
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::v1::watch_event::Kind;
use portwarden_proto::{methods, v1};
use portwarden_server::watch::{
    EventBatch, EventForm, Group, Hub, SubscribeError, Subscription, WatchEnd, WatchMessage,
};
use portwarden_server::{Deadline, RETRY_AFTER};
use portwarden_table::{
    self as table, Allocation, ChangeKind, Departure, Event, ReleaseReason, Request, Revision,
    WorkerName,
};
use prost::Message;
use prost::bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::convert::{Lookup, NodeLookup, sees_token};
use super::filter::Filter;
use super::{convert, queue};
use crate::account::Account;
use crate::api::Api;
use crate::authentication::Authenticated;
use crate::call::Call;
use crate::errors;
use crate::handler::{decode, encode};

/// Time between two progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// A node ends its watches if it cannot reach the leader for this long.
const PROOF_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed request for the newest revision.
const PROOF_RETRY_DELAY: Duration = Duration::from_millis(100);
/// A watch ends if its client reads nothing for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// A message ends once its encoded events have this size. An event has at most about 1.6 MiB, and a
/// response 4 MiB. The JSON of a message is up to eight times as large, and mimalloc puts blocks
/// above 84 KiB into pages of 4 MiB, which it returns much later.
const MESSAGE_SOFT_BYTES: usize = 8 << 10;
/// Batches with at least this many events are converted on the threads for large responses. A watch
/// that starts at an old revision receives such batches.
const LARGE_EVENTS: usize = 512;
/// Maximum number of encoded messages that wait to be sent to a client.
const MESSAGES_AHEAD: usize = 1;

/// A [`v1::WatchResponse`] whose events are encoded, so that watchers can share them.
#[derive(Message)]
pub(crate) struct EncodedEvents {
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub events: Vec<Bytes>,
    #[prost(bool, tag = "3")]
    pub partial: bool,
}

/// Returns true if the filter selects this event.
fn is_selected(filter: &Filter, event: &Event) -> bool {
    let of_worker = |name: &WorkerName| {
        !filter.is_allocations_only() && filter.worker.as_ref().is_none_or(|worker| worker == name)
    };
    match event {
        Event::Worker(worker) => of_worker(&worker.name),
        Event::WorkerRemoved(name) => of_worker(name),
        Event::Tick(_) => filter.ticks,
        other => match other.allocation() {
            Some(allocation) => filter.matches(allocation),
            None => filter.worker.is_none() && !filter.is_allocations_only(),
        },
    }
}

/// Converts an event into its message.
#[expect(clippy::disallowed_methods, reason = "the API shows the marks")]
pub(crate) fn watch_event(
    event: &Event,
    revision: Revision,
    lookup: &dyn Lookup,
) -> v1::WatchEvent {
    let shown =
        |kind: Kind| v1::WatchEvent { revision: revision.0, ..v1::WatchEvent::of_kind(kind) };
    let of = |kind: Kind, allocation: &Allocation, reason: String| v1::WatchEvent {
        allocation: Some(convert::allocation(allocation, lookup)),
        reason,
        ..shown(kind)
    };
    let of_request = |kind: Kind, request: &Request, reason: &str| v1::WatchEvent {
        waiting: Some(queue::message(request)),
        reason: reason.into(),
        ..shown(kind)
    };

    match event {
        Event::Allocated(allocation) => of(Kind::Allocated, allocation, String::new()),
        Event::Changed(allocation) => {
            let kind = match allocation.last_change.as_ref().map(|last| &last.kind) {
                Some(ChangeKind::Attached) => Kind::Attached,
                Some(ChangeKind::TakenOver) => Kind::TakenOver,
                Some(ChangeKind::Lingered { .. }) => Kind::Lingering,
                Some(ChangeKind::Swapped { .. }) => Kind::Swapped,
                Some(ChangeKind::Confirmed) | None => Kind::Confirmed,
            };
            of(kind, allocation, allocation.lingering_reason().unwrap_or_default().into())
        }
        Event::Draining(allocation) => {
            let reason = allocation.marks().draining.map(|draining| draining.reason.clone());
            of(Kind::Stopping, allocation, reason.unwrap_or_default())
        }
        Event::Stopping(allocation) => {
            let reason = allocation.marks().stop.map(|stop| stop.reason.clone());
            of(Kind::Stopping, allocation, reason.unwrap_or_default())
        }
        Event::Released { allocation, why } => {
            let kind = match why {
                ReleaseReason::Reclaimed { .. } => Kind::Reclaimed,
                ReleaseReason::ByHolder | ReleaseReason::Forced { .. } => Kind::Released,
            };
            let allocation = Some(convert::ended_allocation(allocation, lookup));
            v1::WatchEvent { allocation, reason: why.to_string(), ..shown(kind) }
        }
        Event::Loopback(allocation) => of(Kind::Loopback, allocation, String::new()),
        Event::Overdue(allocation) => of(Kind::Overdue, allocation, String::new()),
        Event::SeenOpen(allocation) => of(Kind::SeenOpen, allocation, String::new()),
        Event::Updated(allocation) => of(Kind::Updated, allocation, String::new()),
        Event::Tick(now) => v1::WatchEvent { clock_ms: now.0, ..shown(Kind::Tick) },
        Event::Queued(request) => of_request(Kind::Queued, request, ""),
        Event::RequestChanged(request) => {
            let status = match request.status {
                table::Status::Waiting => "waiting",
                table::Status::OverQuota(_) | table::Status::BlockedByServers => "over quota",
                table::Status::AwaitsOutgoing | table::Status::Guaranteed(_) => {
                    "awaits its predecessor"
                }
                table::Status::Reserved(_) => "reserved",
            };
            of_request(Kind::QueueChanged, request, status)
        }
        Event::Dequeued { request, why: Departure::Stopped { reason } } if !reason.is_empty() => {
            of_request(Kind::Dequeued, request, &format!("stopped: {reason}"))
        }
        Event::Dequeued { request, why } => of_request(Kind::Dequeued, request, why.name()),
        Event::VacancyEnded(vacancy) => {
            v1::WatchEvent { reason: vacancy.slot().to_string(), ..shown(Kind::PlaceEnded) }
        }
        Event::UidFenced(name) => {
            v1::WatchEvent { reason: name.to_string(), ..shown(Kind::Cancelled) }
        }
        Event::Quota(owner) => {
            let reason = owner.as_ref().map_or("default".into(), ToString::to_string);
            v1::WatchEvent { reason, ..shown(Kind::Quota) }
        }
        Event::Worker(worker) => {
            v1::WatchEvent { worker: Some(convert::worker(worker)), ..shown(Kind::Worker) }
        }
        Event::WorkerRemoved(name) => {
            let worker = v1::Worker { name: name.to_string(), ..Default::default() };
            v1::WatchEvent { worker: Some(worker), ..shown(Kind::WorkerRemoved) }
        }
        Event::LeaseGranted(lease) => v1::WatchEvent {
            lease: Some(convert::lease_message(lease)),
            ..shown(Kind::LeaseGranted)
        },
        Event::AccessToken { name, revoked } => {
            let kind = if *revoked { Kind::TokenRevoked } else { Kind::TokenCreated };
            v1::WatchEvent { reason: name.to_string(), ..shown(kind) }
        }
        Event::CertificatesRecorded(record) => {
            let v1::Certificate { name, role, host, .. } = super::certificates::message(record);
            v1::WatchEvent {
                reason: format!("{name}, a {role} at {host}"),
                ..shown(Kind::CertificatesRecorded)
            }
        }
        Event::CertificatesRevoked(name) => {
            v1::WatchEvent { reason: name.to_string(), ..shown(Kind::CertificatesRevoked) }
        }
        Event::CredentialsConfirmed => shown(Kind::CredentialsConfirmed),
        Event::ServiceDeleted(id) => {
            v1::WatchEvent { reason: id.to_string(), ..shown(Kind::ServiceDeleted) }
        }
        Event::FeatureLevel(level) => {
            v1::WatchEvent { reason: format!("level {level}"), ..shown(Kind::FeatureLevel) }
        }
        Event::Sizing(sizing) => {
            v1::WatchEvent { reason: sizing.to_string(), ..shown(Kind::Sizing) }
        }
        Event::LeaseEnded { lease, expired } => v1::WatchEvent {
            lease: Some(convert::lease_message(lease)),
            reason: if *expired { "expired" } else { "revoked" }.into(),
            ..shown(Kind::LeaseEnded)
        },
    }
}

/// The task that serves one watch.
struct Watcher {
    api: Api,
    filter: Arc<Filter>,
    identity: Authenticated,
    subscription: Subscription,
    /// First requested revision.
    from: Revision,
    /// The messages created so far contain all changes up to this revision.
    sent: Revision,
    out: mpsc::Sender<Result<Bytes, Status>>,
}

impl Watcher {
    async fn run(mut self) {
        let (api, out, identity) = (self.api.clone(), self.out.clone(), self.identity.clone());
        metrics::gauge!("portwarden_watchers").increment(1);
        let cut_off = self.subscription.wait_for_cut_off();
        let end = tokio::select! {
            end = self.follow() => end.err(),
            () = cut_off => Some(slow()),
            why = api.wait_for_stream_end(identity) => Some(why),
            () = out.closed() => None,
        };
        // The subscription must not keep its events while the last message waits.
        drop(self);
        if let Some(status) = end {
            // The client may have disconnected.
            let _ = timeout(SEND_TIMEOUT, out.send(Err(status))).await;
        }
        metrics::gauge!("portwarden_watchers").decrement(1);
    }

    /// Sends events and progress messages until the watch must end, and returns the reason.
    async fn follow(&mut self) -> Result<!, Status> {
        self.send(self.progress()).await?;
        loop {
            match self.subscription.next().await {
                Ok(WatchMessage::EventBatch(batch)) => self.send_batch(batch).await?,
                Ok(WatchMessage::Proven(revision)) => {
                    self.sent = self.sent.max(revision);
                    self.send(self.progress()).await?;
                }
                Err(WatchEnd::Slow) => return Err(slow()),
                Err(WatchEnd::Gap) => {
                    return Err(errors::compacted(self.api.node().hub().oldest()));
                }
                Err(WatchEnd::Unproven) => {
                    return Err(errors::not_ready(
                        "this node cannot check that its data is current",
                    ));
                }
            }
        }
    }

    /// A progress message.
    fn progress(&self) -> Bytes {
        encode(&v1::WatchResponse { revision: self.sent.0, ..Default::default() })
    }

    /// Sends the events of a batch that match the filter.
    ///
    /// Each message is built after the client has taken earlier ones. So an unread watch holds only
    /// four messages, however many events wait: one here, one in the channel, and two in the HTTP
    /// library.
    async fn send_batch(&mut self, batch: EventBatch) -> Result<(), Status> {
        let is_large = batch.event_count() >= LARGE_EVENTS;
        let mut position = Position { sent: self.sent, group: 0, event: 0, is_split: false };
        while position.group < batch.batch.len() {
            let node = self.api.node().clone();
            let filter = self.filter.clone();
            let caller = self.identity.caller.clone();
            let from = self.from;
            let batch = batch.clone();
            let make = move || {
                let specs = batch.specs(|workers| node.specs_of(workers));
                let lookup = NodeLookup { specs, node: &node };
                let next = next_message(&filter, &caller, from, &batch, &lookup, position);
                (next.0.as_ref().map(encode), next.1)
            };
            let (message, next) = if is_large {
                let deadline = Instant::now() + SEND_TIMEOUT;
                self.api.inner.builders.run(deadline, make).await.map_err(errors::call)?
            } else {
                make()
            };

            self.sent = next.sent;
            position = next;
            if let Some(message) = message {
                self.send(message).await?;
            }
        }
        Ok(())
    }

    async fn send(&self, message: Bytes) -> Result<(), Status> {
        let message = Account::current().count(message);
        match timeout(SEND_TIMEOUT, self.out.send(Ok(message))).await {
            Ok(_) => Ok(()), // `run` notices a disconnected client
            Err(_) => Err(slow()),
        }
    }
}

/// How far the events of a batch were converted into messages.
#[derive(Debug, Clone, Copy)]
struct Position {
    /// The messages contain all changes up to this revision.
    sent: Revision,
    /// The index of the next group, and of the next event in it.
    group: usize,
    event: usize,
    /// True if the last message contains only a part of this group.
    is_split: bool,
}

/// Converts the next events of a batch into one message for a client, and returns the position
/// after them. There is no message if the client needs none of these events.
///
/// A revision is split over several messages only if it is too large for one.
fn next_message(
    filter: &Filter,
    caller: &Caller,
    from: Revision,
    batch: &EventBatch,
    lookup: &dyn Lookup,
    mut at: Position,
) -> (Option<EncodedEvents>, Position) {
    let mut events = Vec::new();
    let mut bytes = 0;
    let message =
        |events, sent: Revision, partial| Some(EncodedEvents { revision: sent.0, events, partial });

    while let Some(group) = batch.batch.get(at.group) {
        let is_needed = group.revision >= from;
        let unsent = if is_needed { &group.events()[at.event..] } else { &[] };
        for event in unsent {
            if is_selected(filter, event) {
                if bytes >= MESSAGE_SOFT_BYTES {
                    at.is_split = true;
                    return (message(events, at.sent, true), at);
                }
                // Only callers that can change an allocation see its fencing token.
                let shows_token = event.allocation().is_none_or(|of| sees_token(caller, of));
                let form = EventForm { revision: group.revision, index: at.event, shows_token };
                let event = batch.encoded(form, || encode_event(group, form, lookup));
                bytes += event.len();
                events.push(event);
            }
            at.event += 1;
        }

        if is_needed {
            at.sent = at.sent.max(group.revision);
        }
        at.group += 1;
        at.event = 0;
        if std::mem::take(&mut at.is_split) || bytes >= MESSAGE_SOFT_BYTES {
            return (message(events, at.sent, false), at);
        }
    }

    if events.is_empty() { (None, at) } else { (message(events, at.sent, false), at) }
}

fn encode_event(group: &Group, form: EventForm, lookup: &dyn Lookup) -> Bytes {
    let mut event = watch_event(&group.events()[form.index], group.revision, lookup);
    event.at_ms = group.at.0;
    event.by = group.by.as_deref().unwrap_or_default().into();
    if let (Some(allocation), false) = (&mut event.allocation, form.shows_token) {
        allocation.hide_tokens();
    }
    encode(&event)
}

/// Counts a client that is cut off, and returns its status.
fn slow() -> Status {
    metrics::counter!("portwarden_watchers_cut_off_total").increment(1);
    errors::slow_watcher()
}

/// Sends a progress message to all watches at an interval, with the revision that `newest` returns.
/// Ends the watches if it keeps failing.
async fn send_progress<F: Future<Output = Result<Revision, Status>>>(
    hub: &Hub,
    mut newest: impl FnMut(Deadline) -> F,
) {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        if hub.watchers() == 0 {
            continue;
        }

        let deadline = Instant::now() + PROOF_TIMEOUT;
        let proven = loop {
            match newest(deadline).await {
                Err(_) if Instant::now() < deadline => sleep(PROOF_RETRY_DELAY).await,
                proven => break proven,
            }
        };

        match proven {
            Ok(revision) => hub.prove(revision),
            Err(error) => {
                tracing::warn!(%error, "all watches end: the newest revision is unknown");
                hub.end_all(WatchEnd::Unproven);
            }
        }
    }
}

/// Sends progress messages to all watches until this node stops.
pub(crate) async fn send_progress_until_stop(api: Api) {
    let prove = send_progress(api.node().hub(), |deadline| api.latest_revision(deadline));
    tokio::select! {
        () = prove => {}
        () = api.stopping() => {}
    }
}

/// Checks the request and starts the task of a watch.
async fn start_watch(
    api: &Api,
    request: v1::WatchRequest,
    identity: Authenticated,
    deadline: Deadline,
) -> Result<mpsc::Receiver<Result<Bytes, Status>>, Status> {
    let mut filter = Filter::parse(&request.worker, &request.selector, &request.name_prefix)?;
    filter.ticks = request.ticks;

    let now = api.latest_revision(deadline).await?;
    let from = match request.from_revision {
        0 => Revision(now.0 + 1),
        from if planted::is(Bug::WatchSkips) => Revision(from + 1),
        from if from > now.0 + 1 => return Err(errors::ahead(Revision(from), now)),
        from => Revision(from),
    };

    let subscription = api.node().hub().subscribe(from, filter.worker.clone());
    let subscription = subscription.map_err(|why| match why {
        SubscribeError::TooOld { oldest } => errors::compacted(oldest),
        SubscribeError::TooMany => errors::overloaded(RETRY_AFTER),
    })?;

    let (out, messages) = mpsc::channel(MESSAGES_AHEAD);
    let sent = Revision(from.0 - 1);
    let api = api.clone();
    let watcher =
        Watcher { api, filter: Arc::new(filter), identity, subscription, from, sent, out };
    tokio::spawn(Account::current().run(Box::pin(watcher.run())));
    Ok(messages)
}

/// Serves the stream `Watch`. The request and the responses are encoded.
pub(crate) async fn serve(
    api: &Api,
    call: &Call,
    message: Bytes,
) -> Result<ReceiverStream<Result<Bytes, Status>>, Status> {
    let request = decode(methods::WATCH.info, message)?;
    let start = start_watch(api, request, call.identity.clone(), call.deadline);
    api.start_stream(methods::WATCH.info, call, start).await.map(ReceiverStream::new)
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use portwarden_identity::{Principal, Role, Scope};
    use portwarden_server::CallError;
    use portwarden_table::Millis;
    use portwarden_table::make::{self, Ask as _};

    use super::*;
    use crate::testing::TestNode;

    #[test]
    fn filter_on_allocations_excludes_the_events_of_their_worker() {
        let event = Event::WorkerRemoved("w".parse().unwrap());
        let filters = [("", ""), ("w", ""), ("v", ""), ("", "job"), ("w", "job")];
        let filters = filters.map(|(worker, prefix)| Filter::parse(worker, "", prefix).unwrap());
        let selected = filters.map(|filter| is_selected(&filter, &event));
        assert_eq!(selected, [true, true, false, false, false]);
    }

    #[test]
    fn only_large_revisions_are_split_over_several_messages() {
        let name: WorkerName = "w".repeat(200).parse().unwrap();
        let group = |revision, weight| {
            let events =
                itertools::Either::Right(vec![Event::WorkerRemoved(name.clone()); weight].into());
            Group { revision: Revision(revision), at: Millis(0), by: None, events, weight }
        };
        let per_message = MESSAGE_SOFT_BYTES / 230;
        let large = per_message * 5 / 2;
        let groups = vec![group(4, 1), group(5, large), group(6, 1), group(7, 1)];
        let batch = EventBatch::new(Arc::new(groups), 2);
        let (filter, from) = (Filter::parse("", "", "").unwrap(), Revision(5));
        let mut at = Position { sent: Revision(4), group: 0, event: 0, is_split: false };
        let (mut messages, mut events) = (Vec::new(), 0);
        while at.group < batch.batch.len() {
            let state = table::State::default();
            let (message, next) =
                next_message(&filter, &Caller::Unchecked, from, &batch, &state, at);
            let message = v1::WatchResponse::decode(encode(&message.unwrap())).unwrap();
            assert!(message.encoded_len() < MESSAGE_SOFT_BYTES + 1024);
            messages.push((message.revision, message.partial));
            events += message.events.len();
            at = next;
        }
        assert_eq!(messages, [(4, true), (4, true), (5, false), (7, false)]);
        assert_eq!((events, at.sent), (large + 2, Revision(7)));
    }

    #[test]
    fn watchers_of_one_batch_see_a_token_only_with_their_own_rights() {
        let mut state = table::State::default();
        table::apply(&mut state, &make::ORIGIN, &make::register("w", make::spec(&[], &[24])));
        let allocate = make::allocate(&[make::claim("a", "w").gpus_alone(1)]);
        let (applied, events) = table::apply(&mut state, &make::ORIGIN, &allocate);
        let events = itertools::Either::Right(events.into_iter().collect());
        let revision = applied.revision;
        let group = Group { revision, at: Millis(0), by: None, events, weight: 1 };
        let batch = EventBatch::new(Arc::new(vec![group]), 3);

        let token_for = |role| {
            let caller = Principal::new("watcher", role, Scope::default()).unwrap();
            let (caller, filter) =
                (Caller::Known(caller.into()), Filter::parse("", "", "").unwrap());
            let at = Position { sent: Revision(0), group: 0, event: 0, is_split: false };
            let (message, _) = next_message(&filter, &caller, revision, &batch, &state, at);
            let message = v1::WatchResponse::decode(encode(&message.unwrap())).unwrap();
            message.events[0].allocation.as_ref().unwrap().token
        };
        let tokens = [Role::Scheduler, Role::Reader, Role::Scheduler].map(token_for);
        assert_eq!(tokens, [revision.0, 0, revision.0]);
    }

    #[tokio::test(start_paused = true)]
    async fn watches_get_progress_and_end_without_a_leader() {
        let node = TestNode::start().await;
        let table = node.state();
        node.node.hub().reached(table.revision).await;
        let mut watcher = node.node.hub().subscribe(Revision(table.revision.0 + 1), None).unwrap();
        let failures = Arc::new(Mutex::new(0..0));
        let fail = |times| *failures.lock() = 0..times;
        let (api, failures) = (node.services.api, failures.clone());
        let proving = tokio::spawn(async move {
            let newest = |deadline| {
                let (api, fails) = (api.clone(), failures.lock().next().is_some());
                async move {
                    if fails {
                        Err(errors::call(CallError::NotReady("no leader".into())))
                    } else {
                        api.latest_revision(deadline).await
                    }
                }
            };
            send_progress(api.node().hub(), newest).await;
        });
        for failed in [0, 0, 2] {
            fail(failed);
            let word = watcher.next().await;
            assert!(
                matches!(word, Ok(WatchMessage::Proven(at)) if at == table.revision),
                "{word:?}"
            );
        }
        let before = Instant::now();
        fail(100_000);
        assert_eq!(watcher.next().await.map(drop), Err(WatchEnd::Unproven));
        let after = before.elapsed();
        assert!(
            (PROOF_TIMEOUT..PROOF_TIMEOUT + 2 * PROGRESS_INTERVAL).contains(&after),
            "{after:?}"
        );
        proving.abort();
    }
}
