//! The part of a [consistency check](super::consistency_check) that every replica runs: it computes
//! digests of its table, and exits if one differs from that of the cluster.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use metrics::{counter, gauge, histogram};
use parking_lot::{Mutex, MutexGuard};
use portwarden_proto::peer;
use portwarden_raft::{ApplyObserver, CommandAt, NodeId};
use portwarden_storage::exit_at_once;
use portwarden_table::{
    Applied, Checkpoint, Command, Digest, Event, Origin, Revision, State, digest,
};
use portwarden_util::{BackgroundDrop, spawn_blocking};
use tokio::sync::watch;
use tokio::time::Instant;

/// Exit status of a replica whose table differs (`EX_SOFTWARE` of sysexits.h).
pub const DISAGREES_EXIT: i32 = 70;

/// Longest wait for the marker file before the process exits. The disk may not respond.
const MARKER_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum time after a restart for which a node reports that its table differed. It first replays
/// old comparisons, whose agreement proves little and must not clear the alert.
const MARKER_TTL: Duration = Duration::from_secs(600);
/// Name of the marker file in the data directory. It contains the reason why the last process
/// exited.
const MARKER_FILE: &str = "differed";
/// Number of digests that are kept for later comparisons.
const TAKEN_KEPT: usize = 16;

/// A digest of the table, and the point in the log at which it was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Taken {
    pub at: CommandAt,
    pub revision: Revision,
    pub digest: Digest,
}

/// The result of a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Agrees(Revision),
    Differs {
        own: Taken,
        theirs: Taken,
    },
    /// This replica has no digest for that point.
    Unknown,
    /// The digest is still being computed.
    Later,
}

/// The digests of a replica: finished ones, the one that is being computed, and the next one.
#[derive(Default)]
struct DigestQueue {
    hashing: Option<CommandAt>,
    next: Option<(CommandAt, State)>,
    /// The finished digests, newest last.
    taken: VecDeque<Taken>,
    /// Comparisons that wait for a digest.
    waiting: Vec<Taken>,
}

impl DigestQueue {
    /// Handles a `Take`. Returns the table to compute a digest of, unless another digest is being
    /// computed.
    fn take(&mut self, at: CommandAt, state: &State) -> Option<(CommandAt, State)> {
        if self.hashing.is_none() {
            self.hashing = Some(at);
            return Some((at, state.clone()));
        }
        drop(BackgroundDrop::from(self.next.replace((at, state.clone()))));
        None
    }

    /// Stores a finished digest. Returns the results of comparisons that waited for it, and the
    /// next table.
    fn hashed(&mut self, taken: Taken) -> (Vec<Verdict>, Option<(CommandAt, State)>) {
        self.taken.push_back(taken);
        if self.taken.len() > TAKEN_KEPT {
            self.taken.pop_front();
        }
        let next = self.next.take();
        self.hashing = next.as_ref().map(|(at, _)| *at);
        let waiting = std::mem::take(&mut self.waiting);
        let verdicts = waiting.into_iter().map(|theirs| self.compare(theirs)).collect();
        (verdicts, next)
    }

    /// Compares a digest of the cluster with this replica's own.
    fn compare(&mut self, theirs: Taken) -> Verdict {
        let next = self.next.as_ref().map(|(at, _)| *at);
        match self.taken.iter().rfind(|own| own.at == theirs.at) {
            Some(own) if *own == theirs => Verdict::Agrees(own.revision),
            Some(own) => Verdict::Differs { own: *own, theirs },
            None if self.hashing == Some(theirs.at) || next == Some(theirs.at) => {
                self.waiting.push(theirs);
                Verdict::Later
            }
            None => Verdict::Unknown,
        }
    }
}

/// The consistency check of one replica. It observes all applied commands. Clones share it.
#[derive(Clone)]
pub(crate) struct Digests(Arc<Shared>);

struct Shared {
    node: NodeId,
    digests: Mutex<DigestQueue>,
    latest: watch::Sender<Option<Taken>>,
    marker: PathBuf,
    has_marker: AtomicBool,
    began: Instant,
}

impl Digests {
    /// Reads the marker file, so it blocks on the disk.
    pub fn new(node: NodeId, data_dir: &Path) -> Digests {
        let (latest, _) = watch::channel(None);
        let marker = data_dir.join(MARKER_FILE);
        let why = std::fs::read_to_string(&marker).ok();
        if let Some(why) = &why {
            tracing::warn!(
                why,
                "before its last exit, this node's table differed from the other replicas"
            );
        }
        let has_marker = AtomicBool::new(why.is_some());
        show_differed(node, why.is_some());
        let digests = Mutex::default();
        let began = Instant::now();
        Digests(Arc::new(Shared { node, digests, latest, marker, has_marker, began }))
    }

    /// The last digest that this node has computed.
    pub fn latest(&self) -> Option<Taken> {
        *self.0.latest.borrow()
    }

    /// Returns a receiver for each digest that this node computes.
    pub fn subscribe(&self) -> watch::Receiver<Option<Taken>> {
        self.0.latest.subscribe()
    }

    fn digests(&self) -> MutexGuard<'_, DigestQueue> {
        self.0.digests.lock()
    }

    /// Computes a digest in the background, and then the next one if there is one.
    fn hash(&self, at: CommandAt, state: State) {
        let consistency = self.clone();
        spawn_blocking(move || {
            let began = Instant::now();
            let taken = Taken { at, revision: state.revision, digest: digest(&state) };
            histogram!("portwarden_digest_seconds").record(began.elapsed().as_secs_f64());
            drop(state);
            let (verdicts, next) = consistency.digests().hashed(taken);
            consistency.0.latest.send_replace(Some(taken));
            for verdict in verdicts {
                consistency.on_verdict(verdict);
            }
            if let Some((at, state)) = next {
                consistency.hash(at, state);
            }
        });
    }

    fn on_verdict(&self, verdict: Verdict) {
        let count = |result| {
            counter!("portwarden_checkpoints_total", "result" => result).increment(1);
        };
        match verdict {
            Verdict::Agrees(revision) => {
                count("agrees");
                let node = self.0.node.to_string();
                gauge!("portwarden_checkpoint_revision", "node" => node).set(revision.0 as f64);
                self.remove_marker();
            }
            Verdict::Unknown => count("unknown"),
            Verdict::Later => {}
            Verdict::Differs { own, theirs } => self.exit_on_difference(&own, &theirs),
        }
    }

    /// Exits the process. The damage to this table is unknown, so no more responses may be based on
    /// it.
    fn exit_on_difference(&self, own: &Taken, theirs: &Taken) -> ! {
        let text = format!(
            "node {} does not agree with the cluster: at log entry {} its table has revision {} \
             and digest {}, but the cluster has revision {} and digest {}; the process exits. \
             Remove this node, and let it join with another data directory under a new id. Please \
             report this: the cause is a bug or faulty memory",
            self.0.node, own.at.0, own.revision, own.digest, theirs.revision, theirs.digest
        );
        tracing::error!("{text}");
        write_marker(&self.0.marker, &text);
        exit_at_once(DISAGREES_EXIT, &text)
    }

    /// Removes the marker once the table has agreed for long enough.
    fn remove_marker(&self) {
        let shown = self.0.began.elapsed() >= MARKER_TTL;
        if shown && self.0.has_marker.swap(false, Ordering::Relaxed) {
            show_differed(self.0.node, false);
            let marker = self.0.marker.clone();
            // If this fails, the node reports the difference once more after its next start.
            spawn_blocking(move || drop(std::fs::remove_file(marker)));
        }
    }
}

fn show_differed(node: NodeId, differed: bool) {
    gauge!("portwarden_replica_differed", "node" => node.to_string()).set(f64::from(differed));
}

/// Writes the marker file in another thread, so that the process exits in time even if the disk
/// does not respond.
fn write_marker(marker: &Path, why: &str) {
    let marker = marker.to_path_buf();
    let why = why.to_string();
    let (done, written) = mpsc::channel();
    spawn_blocking(move || {
        let _ = std::fs::write(marker, why);
        let _ = done.send(());
    });
    let _ = written.recv_timeout(MARKER_TIMEOUT);
}

impl ApplyObserver for Digests {
    fn applied(&self, _: &Origin, _: &Command, _: &Applied, _: &[Event]) {}

    fn checkpoint(&self, at: CommandAt, checkpoint: &Checkpoint, state: &State) {
        match *checkpoint {
            Checkpoint::Take => {
                let now = self.digests().take(at, state);
                if let Some((at, state)) = now {
                    self.hash(at, state);
                }
            }
            Checkpoint::Compare { entry, command, revision, digest } => {
                let verdict =
                    self.digests().compare(Taken { at: (entry, command), revision, digest });
                self.on_verdict(verdict);
            }
        }
    }
}

pub fn from_proto(answer: &peer::ProbeResponse) -> Option<Taken> {
    let peer::TakenDigest { entry, command, revision, digest } = answer.digest.as_ref()?;
    let digest = Digest(digest.as_ref().try_into().ok()?);
    Some(Taken { at: (*entry, *command), revision: Revision(*revision), digest })
}

/// Converts a digest for the response to a probe.
pub(crate) fn to_proto(taken: Taken) -> peer::TakenDigest {
    let Taken { at: (entry, command), revision, digest } = taken;
    peer::TakenDigest { entry, command, revision: revision.0, digest: digest.0.to_vec().into() }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    fn state(revision: u64) -> State {
        portwarden_table::make::empty_at(revision)
    }

    fn taken(entry: u64, revision: u64) -> Taken {
        Taken { at: (entry, 0), revision: Revision(revision), digest: digest(&state(revision)) }
    }

    #[test]
    fn replica_compares_digests_of_the_same_point() {
        let mut digests = DigestQueue::default();
        assert!(digests.take((10, 0), &state(5)).is_some());
        assert_eq!(digests.compare(taken(10, 5)), Verdict::Later, "it is still being computed");
        assert_eq!(digests.compare(taken(9, 5)), Verdict::Unknown, "it has no such digest");
        let (verdicts, next) = digests.hashed(taken(10, 5));
        assert_eq!((verdicts, next), (vec![Verdict::Agrees(Revision(5))], None));
        // A different revision with the same digest counts as a difference too.
        let theirs = taken(10, 6);
        assert_eq!(digests.compare(theirs), Verdict::Differs { own: taken(10, 5), theirs });
        let theirs = Taken { digest: Digest([1; 32]), ..taken(10, 5) };
        assert_eq!(digests.compare(theirs), Verdict::Differs { own: taken(10, 5), theirs });
    }

    #[test]
    fn skipped_digest_makes_comparison_unknown() {
        let mut digests = DigestQueue::default();
        assert!(digests.take((10, 0), &state(5)).is_some());
        assert!(digests.take((20, 0), &state(6)).is_none());
        assert_eq!(digests.compare(taken(20, 6)), Verdict::Later);
        assert!(digests.take((30, 0), &state(7)).is_none(), "replaces 20");
        assert_eq!(digests.compare(taken(30, 8)), Verdict::Later);
        let (verdicts, next) = digests.hashed(taken(10, 5));
        assert_eq!(verdicts, [Verdict::Unknown, Verdict::Later]);
        assert_eq!(next.map(|(at, _)| at), Some((30, 0)));
        let (verdicts, next) = digests.hashed(taken(30, 7));
        let (own, theirs) = (taken(30, 7), taken(30, 8));
        assert_eq!((verdicts, next), (vec![Verdict::Differs { own, theirs }], None));
        assert!(digests.take((40, 0), &state(9)).is_some(), "idle again");
    }

    #[tokio::test(start_paused = true)]
    async fn differing_node_reports_it_until_it_agrees_again() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        // The test runs in one thread, so this recorder receives all metrics.
        let _shown = metrics::set_default_local_recorder(&recorder);
        let differed = |shown: u32| {
            let line = format!("portwarden_replica_differed{{node=\"1\"}} {shown}");
            let all = recorder.handle().render();
            assert!(all.lines().any(|shown| shown == line), "{line} is not in {all}");
        };
        let dir = tempfile::tempdir().unwrap();
        let consistency = Digests::new(1, dir.path());
        differed(0);
        write_marker(&consistency.0.marker, "it ends");
        let consistency = Digests::new(1, dir.path());
        differed(1);
        consistency.on_verdict(Verdict::Agrees(Revision(5)));
        differed(1);
        tokio::time::advance(MARKER_TTL).await;
        consistency.on_verdict(Verdict::Unknown);
        differed(1);
        consistency.on_verdict(Verdict::Agrees(Revision(6)));
        differed(0);
        while consistency.0.marker.exists() {
            sleep(Duration::from_millis(1)).await;
        }
        drop(Digests::new(1, dir.path()));
        differed(0);
    }
}
