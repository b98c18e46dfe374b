//! Leader completeness: the log of every new leader contains all entries that earlier leaders have
//! committed (Raft §5.4).
//!
//! The leader ids define "earlier", and the time does not. For example, a candidate of term 2 is
//! paused while its votes are in flight, and a leader of term 3 commits entries. The candidate then
//! resumes, and leads without these entries. That is safe, because a majority rejects its requests.
//!
//! The check runs once when a node becomes leader. It skips purged entries, because they are in the
//! snapshot of the leader. [`super::tables`] checks the snapshot.

use super::commits::Commits;
use super::{NodeView, Violation};

pub fn check(view: &NodeView, commits: &Commits) -> Result<(), Violation> {
    let begins = view.purged.map_or(0, |purged| purged.index + 1);
    let end = commits.last_until(view.voted_for()).map_or(0, |last| last + 1);
    let mut own = view.entries(begins, end).into_iter();
    for committed in commits.from(begins).take_while(|record| record.at.index < end) {
        let found = own.next().map(|record| record.at);
        if found != Some(committed.at) {
            return Err(Violation::new(format!(
                "leader completeness: node {} leads as {:?} without the committed entry {}; it has \
                 {found:?}",
                view.id,
                view.leads(),
                committed.at
            )));
        }
    }
    Ok(())
}
