//! Returns every change of the table once and in order, also across failures of nodes.
//!
//! A [`Watch`] reads a stream of one node. If the stream breaks, it opens another one at the next
//! endpoint, starting after the last revision that it returned. All changes of one revision come in
//! one [`WatchUpdate`].
//!
//! Each node keeps only its newest changes:
//!
//! - If a node no longer has the requested revisions, the watch tries the other endpoints.
//! - If no endpoint has them, [`Watch::next`] returns the refusal with the reason `COMPACTED`. The
//!   changes in between are then lost to this watch. The caller must list the table again and start
//!   a new watch from there, as [`Follow`](crate::Follow) does.
//!
//! A node sends a progress message every 5 s at least. The watch leaves a node that has been silent
//! for [`IDLE_TIMEOUT`].

use std::time::Duration;

use portwarden_proto::methods::{self, Effect};
use portwarden_proto::{Reason, v1};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Streaming};
use uuid::Uuid;

use crate::error::endpoint_error::EndpointErrors;
use crate::error::{AttemptError, classify};
use crate::members::rotation::EndpointRotation;
use crate::{Client, ClientError, Refused, Result};

/// Maximum time without a message from the node, which is three progress intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum pause before the next stream, with 50 % jitter. A node that shuts down disconnects all
/// its watchers at once, and they must not all reconnect together.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Changes of the table up to a revision.
#[derive(Debug, Clone, PartialEq)]
pub struct WatchUpdate {
    /// The watch has returned all changes up to this revision.
    pub revision: u64,
    /// The changes in the order in which the cluster made them. All changes of one revision are in
    /// the same update, unless the watch was created with [`Watch::in_parts`].
    ///
    /// An empty list means that nothing that matches the filters has changed up to `revision`.
    pub events: Vec<v1::WatchEvent>,
}

/// A watch on the table. Create it with [`Client::watch`], then call [`Watch::next`] in a loop.
///
/// ```no_run
/// use portwarden_client::{Client, ClientError};
/// use portwarden_client::v1;
///
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// let request = v1::WatchRequest { worker: "gpu1".into(), ..Default::default() };
/// let mut watch = client.watch(request);
/// loop {
///     let update = match watch.next().await {
///         Err(ClientError::Unavailable { .. }) => continue, // no change is lost
///         update => update?,
///     };
///     for event in update.events {
///         println!("revision {}: {:?}", event.revision, event.kind());
///     }
/// }
/// # }
/// ```
pub struct Watch {
    client: Client,
    /// The request of the caller. Later streams start after `seen` instead of at its
    /// `from_revision`.
    request: v1::WatchRequest,
    seen: Option<u64>,
    rotation: EndpointRotation,
    stream: Option<Streaming<v1::WatchResponse>>,
    /// The clusters that the client refused when it opened the stream.
    replaced: Vec<Uuid>,
    /// Events of a revision that the node splits over several messages.
    partial: Vec<v1::WatchEvent>,
    /// Set by [`Watch::in_parts`].
    returns_parts: bool,
    /// The first `COMPACTED` refusal, and the number of failed attempts from that one on.
    compacted: Option<(Box<Refused>, usize)>,
}

impl Client {
    /// Starts a watch with the changes of `from_revision`. A `from_revision` of 0 starts with the
    /// next change.
    ///
    /// The filters of the request must all match; empty filters match everything. The watch
    /// connects with the first call of [`Watch::next`].
    pub fn watch(&self, request: v1::WatchRequest) -> Watch {
        Watch {
            client: self.clone(),
            seen: request.from_revision.checked_sub(1),
            request,
            rotation: self.rotation(),
            stream: None,
            replaced: Vec::new(),
            partial: Vec::new(),
            returns_parts: false,
            compacted: None,
        }
    }
}

impl Watch {
    /// Returns the events of a large revision as they arrive, so that the watch needs little
    /// memory. An update can then have events beyond its revision, and these are repeated after an
    /// interruption.
    pub fn in_parts(self) -> Watch {
        Watch { returns_parts: true, ..self }
    }

    /// The last revision up to which the watch has returned all changes. `None` before the first
    /// message of a watch that started with `from_revision` 0.
    pub fn seen(&self) -> Option<u64> {
        self.seen
    }

    /// Waits for the next update.
    ///
    /// Cancel safe: the caller may drop the future and call again.
    ///
    /// # Errors
    ///
    /// - [`ClientError::Unavailable`] if no node accepted the watch within the timeout of the
    ///   client. The caller may call again without losing changes.
    /// - [`ClientError::Refused`] is final. After `COMPACTED` or `AHEAD`, list again and start a
    ///   new watch.
    pub async fn next(&mut self) -> Result<WatchUpdate> {
        let mut failing_since = None;
        loop {
            let error = match self.receive().await {
                Ok(Some(update)) => return Ok(update),
                Ok(None) => {
                    failing_since = None;
                    continue;
                }
                Err(error) => error,
            };

            self.close_stream();
            let deadline = *failing_since.get_or_insert_with(Instant::now) + self.client.timeout;
            let (why, pause) = match error {
                AttemptError::NotDone { why, pause } => (why, pause),
                AttemptError::Uncertain { why } => (why, None),
                AttemptError::Refused(refused) => (self.handle_refusal(refused)?.into(), None),
            };
            self.check_compacted(deadline)?;

            let gives_up = self.rotation.failed(&why);
            let why = EndpointErrors::at(&self.rotation.endpoint().name, why);
            let overloaded = pause.is_some();
            tracing::debug!(%why, seen = self.seen, "the watch moves to the next endpoint");

            let pause = self.rotation.move_on(pause).max(self.client.jitter(RECONNECT_DELAY));
            let left = deadline.saturating_duration_since(Instant::now());
            if gives_up || left.is_zero() {
                return Err(ClientError::Unavailable { why, overloaded });
            }
            sleep(pause.min(left)).await;
        }
    }

    /// Closes the stream. The next stream sends a partly received revision again.
    fn close_stream(&mut self) {
        self.stream = None;
        self.partial.clear();
    }

    /// Handles a refusal. Returns its text if another endpoint may serve the watch, otherwise the
    /// final error.
    fn handle_refusal(&mut self, refused: Box<Refused>) -> Result<String> {
        let why = refused.status.message().to_string();
        let error = ClientError::Refused(refused.clone());
        match error.reason() {
            Some(Reason::Compacted) => {
                self.compacted.get_or_insert((refused, 0));
                Ok(why)
            }
            Some(Reason::SlowWatcher) => Ok(why),
            _ => Err(error),
        }
    }

    /// Returns the `COMPACTED` refusal after as many failed attempts as there are endpoints, or if
    /// the deadline has passed.
    ///
    /// The rotation can skip an unreachable node, which may still have the revisions. The watch
    /// does not wait for it, because the caller can list the table again.
    fn check_compacted(&mut self, deadline: Instant) -> Result<()> {
        let Some((refusal, attempts)) = &mut self.compacted else { return Ok(()) };
        *attempts += 1;
        if *attempts >= self.rotation.len() || Instant::now() >= deadline {
            return Err(ClientError::Refused(refusal.clone()));
        }
        Ok(())
    }

    /// Reads one message, and opens a stream first if there is none. Returns `None` if the revision
    /// is incomplete.
    async fn receive(&mut self) -> Result<Option<WatchUpdate>, AttemptError> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let deadline = Instant::now() + self.client.timeout;
                self.rotation.find(Effect::Read, deadline).await?;
                let from_revision = self.seen.map_or(0, |seen| seen + 1);
                let request = v1::WatchRequest { from_revision, ..self.request.clone() };
                let endpoint = self.rotation.endpoint();
                self.replaced = endpoint.affinity.replaced.ids();
                let stream = self.client.open(methods::WATCH, endpoint, request).await?;
                self.stream.insert(stream)
            }
        };

        let message = timeout(IDLE_TIMEOUT, stream.message()).await;
        let ended = |why: String| AttemptError::Uncertain { why: why.into() };
        if self.replaced != self.client.endpoint_list().affinity.replaced.ids() {
            return Err(ended("the stream may come from a replaced cluster".into()));
        }

        match message {
            Err(_) => Err(ended(format!("no message for {} s", IDLE_TIMEOUT.as_secs()))),
            // The access token of the stream was revoked or has expired. The client may have a new
            // one, and otherwise the next stream is refused.
            Ok(Err(status)) if status.code() == Code::Unauthenticated => {
                Err(ended(status.message().into()))
            }
            Ok(Err(status)) => Err(classify(status)),
            Ok(Ok(None)) => Err(ended("the node closed the stream".into())),
            Ok(Ok(Some(message))) => Ok(self.take(message)),
        }
    }

    fn take(&mut self, message: v1::WatchResponse) -> Option<WatchUpdate> {
        self.rotation.streamed();
        self.compacted = None;
        let v1::WatchResponse { revision, events, partial } = message;
        // Nodes send no event twice, but the watch also filters duplicates itself.
        let seen = self.seen.unwrap_or(0);
        self.partial.extend(events.into_iter().filter(|event| event.revision > seen));
        if partial && !self.returns_parts {
            return None;
        }
        let revision = revision.max(seen);
        self.seen = Some(revision);
        Some(WatchUpdate { revision, events: std::mem::take(&mut self.partial) })
    }
}

#[cfg(test)]
mod tests {
    use portwarden_proto::DOMAIN;
    use tonic::Status;
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;
    use crate::Options;

    fn watch(from_revision: u64) -> Watch {
        let endpoints = ["127.0.0.1:1", "127.0.0.1:2"].map(String::from).to_vec();
        let client = Client::connect(endpoints, Options::default()).unwrap();
        client.watch(v1::WatchRequest { from_revision, ..Default::default() })
    }

    fn message(revision: u64, of: &[u64], partial: bool) -> v1::WatchResponse {
        let event = |revision: &u64| v1::WatchEvent { revision: *revision, ..Default::default() };
        v1::WatchResponse { revision, events: of.iter().map(event).collect(), partial }
    }

    fn update(update: Option<WatchUpdate>) -> Option<(u64, Vec<u64>)> {
        update.map(|h| (h.revision, h.events.iter().map(|event| event.revision).collect()))
    }

    #[tokio::test]
    async fn watch_in_parts_resumes_at_the_start_of_an_unfinished_revision() {
        let mut watch = watch(5).in_parts();
        assert_eq!(update(watch.take(message(5, &[5, 6], true))), Some((5, vec![5, 6])));
        watch.close_stream();
        assert_eq!(watch.seen(), Some(5));
        assert_eq!(update(watch.take(message(6, &[6, 6], false))), Some((6, vec![6, 6])));
    }

    #[tokio::test]
    async fn watch_returns_each_event_once() {
        let mut watch = watch(5);
        assert_eq!(watch.seen(), Some(4));
        assert_eq!(update(watch.take(message(4, &[], false))), Some((4, vec![])));
        assert_eq!(update(watch.take(message(6, &[5, 6, 6], false))), Some((6, vec![5, 6, 6])));
        // Another node might send events from before the requested revision.
        assert_eq!(update(watch.take(message(7, &[6, 7], false))), Some((7, vec![7])));
        assert_eq!(update(watch.take(message(3, &[3], false))), Some((7, vec![])));
        assert_eq!(watch.seen(), Some(7));
    }

    #[tokio::test]
    async fn watch_does_not_move_other_calls_to_its_node() {
        let mut watch = watch(5);
        watch.rotation.move_on(None);
        watch.take(message(5, &[5], false));
        assert_eq!(watch.client.last_endpoint(), "127.0.0.1:1");
    }

    #[tokio::test]
    async fn watch_without_start_revision_takes_it_from_the_first_message() {
        let mut watch = watch(0);
        assert_eq!(watch.seen(), None);
        watch.take(message(41, &[], false));
        assert_eq!(watch.seen(), Some(41));
    }

    #[tokio::test]
    async fn incomplete_revision_is_received_again() {
        let mut watch = watch(5);
        assert_eq!(watch.take(message(5, &[5, 6], true)), None);
        watch.close_stream();
        assert_eq!(watch.seen(), Some(4));
        assert_eq!(watch.take(message(5, &[5, 6], true)), None);
        assert_eq!(update(watch.take(message(6, &[6], false))), Some((6, vec![5, 6, 6])));
    }

    #[tokio::test]
    async fn compacted_becomes_final_although_an_endpoint_is_skipped() {
        let refused = || {
            let facts: [(String, String); 0] = [];
            let details = ErrorDetails::with_error_info(Reason::Compacted, DOMAIN, facts);
            let status = Status::with_error_details(Code::OutOfRange, "gone", details.clone());
            Box::new(Refused { status, details })
        };
        let mut watch = watch(5);
        let later = Instant::now() + Duration::from_secs(9);
        assert!(watch.check_compacted(later).is_ok(), "no node has refused the revision yet");

        watch.handle_refusal(refused()).unwrap();
        assert!(watch.check_compacted(later).is_ok(), "only one of two nodes has refused it");

        // The other node is down, so the next attempt reaches the same one.
        watch.handle_refusal(refused()).unwrap();
        let error = watch.check_compacted(later).unwrap_err();
        assert_eq!(error.reason(), Some(Reason::Compacted));
    }
}
