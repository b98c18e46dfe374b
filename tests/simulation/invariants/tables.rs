//! State machine safety: all nodes have the same table after the same log entry (Raft §5.4.3).
//!
//! The simulation keeps its own reference table. It applies every committed entry exactly once, in
//! order, and never restarts. So the comparison detects a node that applies an entry twice after a
//! restart, loses data in a snapshot, or gets a result that depends on its process. The code also
//! checks the invariants of the table itself now and then.

use std::collections::BTreeMap;

use portwarden_harness::checker::inspect;
use portwarden_planner::stop_checker::StopChecker;
use portwarden_proto::v1;
use portwarden_server::NodeId;
use portwarden_storage::LogRecord;
use portwarden_storage::codec::{self, MembershipRecord, Payload, Position};
use portwarden_table::{self as table, Command, State, check_invariants};

use super::commits::Commits;
use super::ends::Ends;
use super::{NodeView, Violation, idleness, queue, ranks, slots, successors};
use crate::entropy::simulated_now;

/// Number of earlier reference tables. The check skips nodes that are further behind.
const TABLES_KEPT: usize = 4096;
/// Number of entries between two checks of the table invariants. A check takes time proportional to
/// the table.
const INVARIANTS_EVERY: u64 = 16;

/// The reference table: a replica that is never stopped or restored.
#[derive(Default)]
pub struct Reference {
    state: State,
    /// Index of the next entry to apply.
    next: u64,
    /// Watch messages that [`Tables::changes`] has not returned yet.
    unread: Vec<v1::WatchResponse>,
    ends: Ends,
    successors: StopChecker,
}

impl Reference {
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Applies an entry, and returns the membership in it.
    fn apply(&mut self, record: &LogRecord) -> Result<Option<MembershipRecord>, Violation> {
        let at = record.at;
        let mut found = None;
        let leader = table::Leader { term: at.term, node: at.node };
        match codec::decode_payload(&record.payload).expect("a valid log entry") {
            Payload::Blank => {}
            Payload::Membership(membership) => {
                for (id, member) in &membership.nodes {
                    self.state.remember_member(*id, &member.incarnation);
                }
                found = Some(membership);
            }
            Payload::Batch(batch) => {
                let mut budget = table::EntryBudget::default();
                for (command, caller) in batch.commands().iter().zip(batch.callers()) {
                    let caller = caller.cloned();
                    let origin = table::Origin { leader, at: batch.at(), caller };
                    self.step(&origin, command, |state| {
                        Some(budget.apply(state, &origin, command))
                    })?;
                    let origin = table::Origin { caller: None, ..origin };
                    while self.step(&origin, &Command::Dispatch, |state| {
                        budget.dispatch(state, &origin)
                    })? {}
                }
            }
        }
        self.next = at.index + 1;
        if at.index.is_multiple_of(INVARIANTS_EVERY) {
            check_table(&self.state, "the reference")?;
            queue::check_settled(&self.state)?;
        }
        Ok(found)
    }

    /// Checks and records the effect of one command. Returns false if `apply` has not applied it.
    fn step(
        &mut self,
        origin: &table::Origin,
        command: &Command,
        apply: impl FnOnce(&mut State) -> Option<(table::Applied, table::Events)>,
    ) -> Result<bool, Violation> {
        let before = self.state.clone();
        let Some((applied, events)) = apply(&mut self.state) else { return Ok(false) };
        idleness::check(command, &events)?;
        self.ends.check(command, &events, simulated_now())?;
        successors::check(&mut self.successors, command, &events, &self.state)?;
        queue::check_step(&before, command, &events, &self.state)?;
        slots::check(&before, command, &events, &self.state)?;
        ranks::check(&events, &self.state)?;
        if !events.is_empty() {
            let caller = origin.caller.as_ref().map_or("", |caller| &caller.name);
            let events = inspect::watch_events(&events, caller, &self.state);
            let revision = applied.revision.0;
            self.unread.push(v1::WatchResponse { revision, events, partial: false });
        }
        Ok(true)
    }
}

/// Compares the tables of all nodes with the reference.
#[derive(Default)]
pub struct Tables {
    reference: Reference,
    /// Recent reference tables, by the index of their last entry.
    states: BTreeMap<u64, State>,
    /// The last checked entry of each node.
    seen: BTreeMap<NodeId, u64>,
}

impl Tables {
    pub fn reference(&self) -> &Reference {
        &self.reference
    }

    /// All changes since the last call, as watch messages.
    pub fn changes(&mut self) -> Vec<v1::WatchResponse> {
        std::mem::take(&mut self.reference.unread)
    }

    pub fn ended(&mut self, id: NodeId) {
        self.seen.remove(&id);
    }

    /// Applies newly committed entries to the reference table. Returns the memberships among them.
    pub fn apply_committed(
        &mut self,
        commits: &Commits,
    ) -> Result<Vec<(Position, MembershipRecord)>, Violation> {
        let mut memberships = Vec::new();
        for record in commits.from(self.reference.next) {
            let membership = self.reference.apply(record)?;
            memberships.extend(membership.map(|membership| (record.at, membership)));
            self.states.insert(record.at.index, self.reference.state.clone());
            if self.states.len() > TABLES_KEPT {
                self.states.pop_first();
            }
        }
        Ok(memberships)
    }

    /// Compares the table of a node with the reference at the same log entry.
    pub fn check(&mut self, view: &NodeView) -> Result<(), Violation> {
        let Some(applied) = view.table.applied.as_ref().map(|id| id.index) else { return Ok(()) };
        if self.seen.insert(view.id, applied) == Some(applied) {
            return Ok(());
        }
        match self.states.get(&applied) {
            // The equality ignores the indexes of the table, so the invariants check those.
            Some(state) if *state == view.table.state => {
                if applied.is_multiple_of(INVARIANTS_EVERY) {
                    check_table(&view.table.state, &format!("node {}", view.id))
                } else {
                    Ok(())
                }
            }
            Some(state) => Err(Violation::new(format!(
                "state machine safety: node {} has a different table at entry {applied}: {}",
                view.id,
                difference(&view.table.state, state)
            ))),
            None if self.states.first_key_value().is_some_and(|(first, _)| applied < *first) => {
                Ok(())
            }
            None => Err(Violation::new(format!(
                "state machine safety: node {} applied entry {applied}, which is not committed",
                view.id
            ))),
        }
    }
}

pub fn check_table(state: &State, owner: &str) -> Result<(), Violation> {
    check_invariants(state)
        .map_err(|why| Violation::new(format!("table invariants of {owner}: {why}")))
}

/// Describes the first difference between two tables.
fn difference(found: &State, wanted: &State) -> String {
    if found.revision != wanted.revision {
        return format!("revision {} instead of {}", found.revision, wanted.revision);
    }
    let workers = found.workers_after(None).zip(wanted.workers_after(None));
    for (found, wanted) in workers {
        if found != wanted {
            return format!("{found:#?} instead of {wanted:#?}");
        }
    }
    let allocations = found.allocations_after(None).zip(wanted.allocations_after(None));
    for (found, wanted) in allocations {
        if found != wanted {
            return format!("{found:#?} instead of {wanted:#?}");
        }
    }
    format!(
        "{} workers, {} allocations, {} leases instead of {}, {}, {}; or another difference",
        found.worker_count(),
        found.allocation_count(),
        found.lease_count(),
        wanted.worker_count(),
        wanted.allocation_count(),
        wanted.lease_count()
    )
}
