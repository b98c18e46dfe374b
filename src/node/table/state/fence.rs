//! The fence, which prevents a late copy of a request from creating a second allocation.
//!
//! # Example
//!
//! A client that gets no response retries its request with the same uid. Meanwhile the network
//! delays the first copy:
//!
//! ```text
//! allocate job, uid u1 (the retry)       granted
//! release job                            freed; the fence stores the pair (job, u1)
//! allocate job, uid u1 (the first copy)  refused: no client waits for this grant, so nobody would
//!                                        release it
//! allocate job, uid u2 (a new start)     granted
//! ```
//!
//! `tests/scripts/examples` runs this example.
//!
//! # Rules
//!
//! - The fence stores the newest [`ENDED_UIDS_MAX`] pairs of name and uid whose allocations have
//!   ended. The table does not grant these pairs again.
//! - It also stores the revision at which the newest evicted pair ended. Each request contains a
//!   revision that its client had seen when it chose the uid. If `(job, u1)` ended at revision 900
//!   and has been evicted, every request with a revision below 900 is refused, because it may be
//!   that late copy.
//!
//! The second rule also refuses a uid that was chosen long ago and never used. The client then
//! chooses another uid.
//!
//! The stops of submitted jobs are stored among the pairs, and evicted like them (decision 38).

use imbl::{OrdSet, Vector};
use sha2::{Digest as _, Sha256};

use crate::limits::ENDED_UIDS_MAX;
use crate::values::holder::SubmittedJob;
use crate::values::names::{InstanceName, Revision, Uid};

/// The first 64 bits of the SHA-256 of a name and a uid. If two pairs have the same fingerprint,
/// the second one is refused, and its client chooses another uid.
pub type Fingerprint = u64;

/// The pairs of name and uid whose allocations have ended. A clone is O(1) and does not change with
/// the original.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Fence {
    /// The fingerprints with the revisions at which their allocations ended, oldest first.
    ended: Vector<(Revision, Fingerprint)>,
    /// The same fingerprints, for lookups.
    fingerprints: OrdSet<Fingerprint>,
    /// See [`Fence::evicted`].
    evicted: Revision,
}

impl Fence {
    /// Rebuilds a fence from the records of a snapshot. `ended` must start with the oldest pair.
    ///
    /// # Errors
    ///
    /// Fails if the pairs are out of order, if one occurs twice, or if there are more than
    /// [`ENDED_UIDS_MAX`].
    pub fn restore(
        evicted: Revision,
        ended: impl IntoIterator<Item = (Revision, Fingerprint)>,
    ) -> Result<Fence, String> {
        let mut fence = Fence { evicted, ..Fence::default() };
        for (revision, fingerprint) in ended {
            if fence.ended.last().is_some_and(|(last, _)| revision < *last) {
                return Err("the ended uids are out of order".into());
            }
            if fence.ended.len() == ENDED_UIDS_MAX {
                return Err(format!("more than {ENDED_UIDS_MAX} ended uids are recorded"));
            }
            if fence.fingerprints.insert(fingerprint).is_some() {
                return Err("an ended uid is recorded twice".into());
            }
            fence.ended.push_back((revision, fingerprint));
        }
        Ok(fence)
    }

    /// Records that the allocation of a name and uid has ended. Evicts the oldest pair if there are
    /// too many.
    pub(crate) fn record(&mut self, name: &InstanceName, uid: &Uid, revision: Revision) {
        self.insert(fingerprint(name, uid), revision);
    }

    /// Records that a job of this user was stopped. `name` is that of the job, or that of its
    /// array.
    pub(crate) fn record_stop(
        &mut self,
        name: &InstanceName,
        job: &SubmittedJob,
        user: Option<&str>,
        revision: Revision,
    ) {
        self.insert(stop_fingerprint(name, job, user), revision);
    }

    pub(crate) fn is_stopped(
        &self,
        name: &InstanceName,
        job: &SubmittedJob,
        user: Option<&str>,
    ) -> bool {
        self.fingerprints.contains(&stop_fingerprint(name, job, user))
    }

    fn insert(&mut self, fingerprint: Fingerprint, revision: Revision) {
        if self.fingerprints.insert(fingerprint).is_some() {
            return;
        }
        self.ended.push_back((revision, fingerprint));
        if self.ended.len() > ENDED_UIDS_MAX
            && let Some((ended, oldest)) = self.ended.pop_front()
        {
            self.fingerprints.remove(&oldest);
            self.refuse_before(ended);
        }
    }

    /// From now on, refuses all uids that were chosen before this revision.
    pub(crate) fn refuse_before(&mut self, revision: Revision) {
        self.evicted = self.evicted.max(revision);
    }

    /// Whether an allocation of this name and uid has ended, as far as the fence stores it.
    pub fn has_ended(&self, name: &InstanceName, uid: &Uid) -> bool {
        !self.ended.is_empty() && self.fingerprints.contains(&fingerprint(name, uid))
    }

    /// The revision at which the newest evicted pair ended; 0 if no pair was evicted.
    pub fn evicted(&self) -> Revision {
        self.evicted
    }

    /// The stored pairs, oldest first.
    pub fn ended(&self) -> impl ExactSizeIterator<Item = (Revision, Fingerprint)> + '_ {
        self.ended.iter().copied()
    }

    /// The newest revision that the fence contains.
    pub(crate) fn newest(&self) -> Revision {
        self.ended.last().map_or(self.evicted, |(last, _)| self.evicted.max(*last))
    }
}

fn fingerprint(name: &InstanceName, uid: &Uid) -> Fingerprint {
    hash(name, &[uid.as_str().as_bytes()])
}

/// The user is a part of it, because anybody can copy the other parts into a claim, and stop that.
fn stop_fingerprint(name: &InstanceName, job: &SubmittedJob, user: Option<&str>) -> Fingerprint {
    let user = user.unwrap_or_default().as_bytes();
    hash(name, &[job.submission.as_str().as_bytes(), user, &job.generation.to_be_bytes()])
}

fn hash(name: &InstanceName, parts: &[&[u8]]) -> Fingerprint {
    let mut hash = Sha256::new().chain_update(name.as_str());
    for part in parts {
        // A zero byte separates the parts. Names and uids cannot contain it.
        hash.update([0]);
        hash.update(part);
    }
    let [a, b, c, d, e, f, g, h, ..]: [u8; 32] = hash.finalize().into();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(i: usize) -> InstanceName {
        InstanceName::parse(&format!("i{i}")).unwrap()
    }

    #[test]
    fn oldest_uid_is_evicted_at_the_limit() {
        let (mut fence, uid) = (Fence::default(), Uid::parse("u").unwrap());
        let end =
            |fence: &mut Fence, i: usize| fence.record(&name(i), &uid, Revision(10 + i as u64));
        (0..ENDED_UIDS_MAX).for_each(|i| end(&mut fence, i));
        assert_eq!((fence.ended().len(), fence.evicted()), (ENDED_UIDS_MAX, Revision(0)));
        assert!(fence.has_ended(&name(0), &uid));
        for more in 0..3 {
            end(&mut fence, ENDED_UIDS_MAX + more);
            assert_eq!(fence.ended().len(), ENDED_UIDS_MAX);
            assert_eq!(fence.fingerprints.len(), ENDED_UIDS_MAX);
            assert_eq!(fence.evicted(), Revision(10 + more as u64));
            assert!(!fence.has_ended(&name(more), &uid) && fence.has_ended(&name(more + 1), &uid));
        }
        let restored = Fence::restore(fence.evicted(), fence.ended()).unwrap();
        assert_eq!(restored, fence);
        let one_more = fence.ended().chain([(Revision(u64::MAX), 7)]);
        assert!(Fence::restore(fence.evicted(), one_more).is_err());
    }

    #[test]
    fn damaged_fence_is_rejected() {
        let restore = |ended: &[(u64, u64)]| {
            Fence::restore(Revision(0), ended.iter().map(|(at, print)| (Revision(*at), *print)))
        };
        assert!(restore(&[(1, 5), (1, 6)]).is_ok());
        assert!(restore(&[(2, 5), (1, 6)]).is_err());
        assert!(restore(&[(1, 5), (2, 5)]).is_err());
    }

    #[test]
    fn fingerprint_depends_on_name_and_uid() {
        let print = |name: &str, uid: &str| {
            fingerprint(&InstanceName::parse(name).unwrap(), &Uid::parse(uid).unwrap())
        };
        // Snapshots and digests contain fingerprints, so the function must never change.
        assert_eq!(print("a", "u"), 0x5bdd_9aa4_4587_4270);
        assert!(print("ab", "c") != print("a", "bc"));
    }
}
