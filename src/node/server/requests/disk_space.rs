//! Disk space: the behaviour of a node and of the cluster when disks fill up.
//!
//! Every node checks the file system of its own data directory. If less space is free than the
//! limit (`--low-space`), the node is *low*. It reports that in its status and to its peers. When
//! the disk is full, it deletes its reserve file to get some space back.
//!
//! The leader probes the other members. It refuses every command that makes the table grow while
//! both of these hold:
//!
//! - at least one voter is low, and
//! - the other voters that may have space are no majority, so that a low one would be needed to
//!   commit.
//!
//! Releases, confirmations and renewals still work then.
//!
//! A new leader has not probed the other voters yet. It must not refuse allocations for that
//! reason. So a voter without a response counts as having space for [`RESPONSE_TTL`], from the
//! first probe or from its last response.
//!
//! A low minority does not stop the cluster. These nodes continue while their disks accept the log,
//! and exit when they do not. The other nodes are a majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use portwarden_raft::NodeId;
use portwarden_storage::{DataDir, Reserve};
use portwarden_table::{Command, Growth, Properties, State, Target};
use tokio::time::Instant;

/// Time without a response after which a member no longer counts as having space.
const RESPONSE_TTL: Duration = Duration::from_secs(10);
/// How long a refused client is asked to wait. An operator has to free space first.
pub const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The reserve file has the size of the limit divided by this number.
const RESERVE_DIVISOR: u64 = 4;

/// The disk space of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    pub free_bytes: u64,
    pub low: bool,
}

/// The disk space of this node and, on the leader, of the others. Clones share it.
#[derive(Clone)]
pub(crate) struct Space(Arc<Shared>);

struct Shared {
    low_bytes: u64,
    reserve: Reserve,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    own: Option<DiskSpace>,
    /// Why the last check of the own disk failed. Each reason is logged once.
    last_error: Option<String>,
    /// The last response of each other member, and when it arrived. Only on the leader.
    others: BTreeMap<NodeId, (DiskSpace, Instant)>,
    /// When this node began to probe the others as their leader.
    probing_since: Option<Instant>,
}

impl Space {
    /// With `low_bytes` 0, the node is never low and has no reserve file.
    pub fn new(data: &DataDir, low_bytes: u64) -> Space {
        let reserve = data.reserve(low_bytes / RESERVE_DIVISOR);
        Space(Arc::new(Shared { low_bytes, reserve, known: Mutex::default() }))
    }

    pub fn own(&self) -> Option<DiskSpace> {
        self.known().own
    }

    /// Checks the file system. Blocks on the disk.
    pub fn check(&self) {
        let free_bytes = match self.0.reserve.tend(self.0.low_bytes) {
            Ok(free_bytes) => free_bytes,
            Err(error) => {
                let why = error.to_string();
                if self.known().last_error.replace(why.clone()).as_ref() != Some(&why) {
                    tracing::warn!(why, "cannot check the disk space");
                }
                return;
            }
        };

        let room = DiskSpace { free_bytes, low: free_bytes < self.0.low_bytes };
        let mut known = self.known();
        known.last_error = None;
        let before = known.own.replace(room);
        drop(known);

        if before.is_some_and(|before| before.low) != room.low {
            let low_bytes = self.0.low_bytes;
            if room.low {
                tracing::error!(free_bytes, low_bytes, "the disk is low on space");
            } else {
                tracing::info!(free_bytes, "the disk has enough space again");
            }
        }
    }

    /// Records when this node, as the leader, began to probe the others. Later calls change
    /// nothing.
    pub fn start_probing(&self, now: Instant) {
        self.known().probing_since.get_or_insert(now);
    }

    /// Records the response of another member.
    pub fn record(&self, id: NodeId, space: DiskSpace) {
        self.known().others.insert(id, (space, Instant::now()));
    }

    /// Discards the responses of the other members, because this node does not lead.
    pub fn stop_probing(&self) {
        let mut known = self.known();
        known.others.clear();
        known.probing_since = None;
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.known.lock()
    }

    /// Returns whether the disk of any known node is low, including learners.
    pub fn any_low(&self) -> bool {
        let known = self.known();
        known.own.iter().chain(known.others.values().map(|(room, _)| room)).any(|room| room.low)
    }

    /// Returns why the table must not grow now, or `None` if it may. Used on the leader.
    pub fn refusal(&self, id: NodeId, voters: &[NodeId]) -> Option<String> {
        let known = self.known();
        let now = Instant::now();
        let latest = |id: &NodeId| known.others.get(id).map(|(room, at)| (Some(*room), *at));
        let voters: Vec<_> = voters
            .iter()
            .map(|voter| {
                if *voter == id {
                    (id, (known.own, now))
                } else {
                    (*voter, latest(voter).unwrap_or((None, known.probing_since.unwrap_or(now))))
                }
            })
            .collect();
        refusal(&voters, now, self.0.low_bytes)
    }
}

/// The rule for [`Space::refusal`]. Each voter comes with its last response and the time of that
/// response. A voter without a response comes with the time of the first probe.
fn refusal(
    voters: &[(NodeId, (Option<DiskSpace>, Instant))],
    now: Instant,
    low_bytes: u64,
) -> Option<String> {
    let low: Vec<_> = voters
        .iter()
        .filter_map(|(id, (room, _))| Some((id, (*room).filter(|room| room.low)?)))
        .map(|(id, room)| format!("node {id} has {} bytes free", room.free_bytes))
        .collect();
    let may_have_space = |(_, (room, at)): &&(NodeId, (Option<DiskSpace>, Instant))| {
        !room.is_some_and(|room| room.low) && now.saturating_duration_since(*at) < RESPONSE_TTL
    };
    let with_space = voters.iter().filter(may_have_space).count();
    if (VoterCounts { all: voters.len(), low: low.len(), with_space }).allow_growth() {
        return None;
    }
    Some(format!("{}; a node needs {low_bytes}", low.join(", ")))
}

/// The numbers that decide whether the table may grow. A silent voter has no space to offer.
pub(crate) struct VoterCounts {
    pub all: usize,
    pub low: usize,
    pub with_space: usize,
}

impl VoterCounts {
    pub fn allow_growth(&self) -> bool {
        self.low == 0 || self.with_space > self.all / 2
    }
}

/// Returns whether a command makes the table grow. Claims whose names are all taken are a retry,
/// which adds nothing. A conflict report always passes, because its holder needs a port to keep its
/// allocation.
pub fn grows(command: &Command, state: &State) -> bool {
    let Properties { growth, target, .. } = command.properties();
    let exists = |name| state.allocation(name).is_some() || state.request(name).is_some();
    let is_retry = matches!(target, Target::Claims(claims, _)
        if claims.iter().all(|claim| exists(&claim.name)));
    growth == Growth::Grows && !is_retry && !matches!(command, Command::ReportConflict { .. })
}

#[cfg(test)]
mod tests {
    use portwarden_table::{Token, WorkerIdentity, WorkerPatch, make};

    use super::*;

    #[test]
    fn conflict_report_is_allowed_with_low_disk() {
        let report = make::report_many("a", Token(1), 0, 1, false, &[2]);
        assert!(!grows(&report, &State::default()));
    }

    #[test]
    fn boot_report_is_allowed_with_low_disk() {
        let patches = |patch| {
            let name = "w".parse().unwrap();
            grows(&Command::UpdateWorker { name, patch }, &State::default())
        };
        let identity =
            WorkerIdentity { machine_id: "m".into(), boot_id: "b".into(), namespace: 1, cookie: 0 };
        let booted = WorkerPatch { identity: Some(identity), ..WorkerPatch::default() };
        assert!(!patches(booted.clone()));
        assert!(patches(WorkerPatch { address: Some("h".into()), ..booted }));
    }

    #[tokio::test]
    async fn growth_needs_majority_with_space_once_a_disk_is_low() {
        let now = Instant::now();
        let long_ago = now.checked_sub(RESPONSE_TTL).unwrap();
        let enough = Some(DiskSpace { free_bytes: 100, low: false });
        let low = Some(DiskSpace { free_bytes: 7, low: true });
        let refused = |known: [(Option<DiskSpace>, Instant); 3]| {
            let voters: Vec<_> = (1..).zip(known).collect();
            refusal(&voters, now, 50)
        };
        assert_eq!(refused([(enough, now), (None, now), (None, now)]), None, "no disk is low");
        assert_eq!(refused([(enough, now), (low, now), (enough, now)]), None);
        assert_eq!(refused([(low, now), (enough, now), (enough, now)]), None);
        assert_eq!(
            refused([(enough, now), (low, now), (low, now)]).as_deref(),
            Some("node 2 has 7 bytes free, node 3 has 7 bytes free; a node needs 50")
        );
        // The third voter does not respond. So the low one is needed for a majority, and must not
        // fill up.
        assert!(refused([(enough, now), (low, now), (None, long_ago)]).is_some());
        assert!(refused([(enough, now), (low, now), (enough, long_ago)]).is_some());
        assert_eq!(refused([(enough, now), (enough, now), (low, long_ago)]), None);
    }

    /// A disk is full, and the leader changes. The new leader must not refuse allocations before it
    /// has probed the others.
    #[tokio::test(start_paused = true)]
    async fn new_leader_does_not_refuse_before_probing() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), 1).unwrap();
        let (space, voters) = (Space::new(&data, 50), [1, 2, 3]);
        let (enough, low) =
            (DiskSpace { free_bytes: 100, low: false }, DiskSpace { free_bytes: 7, low: true });
        // Either the leader's own disk is full, or that of the first member that responds.
        for (own, latest) in [(low, None), (enough, Some((2, low)))] {
            let now = Instant::now();
            *space.known() = Known { own: Some(own), ..Known::default() };
            assert_eq!(space.refusal(1, &voters), None, "this node has just become the leader");
            space.known().probing_since = Some(now);
            space.known().others.extend(latest.map(|(id, room)| (id, (room, now))));
            assert_eq!(space.refusal(1, &voters), None, "not all have responded yet");
            tokio::time::advance(RESPONSE_TTL).await;
            assert!(space.refusal(1, &voters).is_some(), "the others had time to respond");
        }
        // A learner's disk does not count.
        *space.known() = Known { own: Some(enough), ..Known::default() };
        space.known().others.insert(4, (low, Instant::now()));
        assert_eq!(space.refusal(1, &voters), None);
    }
}
