//! The ranks of a server start and end together (decision 61). `values/ranks.rs` has their names.
//!
//! # Example
//!
//! The server `llm.a` has two ranks, on w1 and w2. All other GPUs are busy.
//!
//! ```text
//! release llm.rank1.a, which has crashed   llm.a is asked to end, and leaves discovery
//! release llm.a                            both slots have a vacancy
//! w2 is lost; allocate llm.b, wait         queued; the vacancy on w1 stays
//! 30 s pass                                a preemptible job borrows it
//! a GPU of w3 becomes free                 the job is preempted, and llm.b gets w1 and w3
//! ```
//!
//! # Rules
//!
//! - Only a runner that states that it starts a rank can collect one. It then marks its ports as
//!   final, and no program starts before all ranks have that mark. So they agree on `master`.
//! - If a rank ends or begins to end, all ranks are asked to end, and uncollected ones are freed.
//!   So only the rank that has failed first ends without a stop mark.
//! - The other ranks keep their places, unless the stop is for good or comes from somebody else.
//! - The vacancy of a rank lends its resources to preemptible jobs after its first 30 s.
//! - If the next version has fewer ranks, the vacancies of the others last like a fallback. They
//!   are open only to the first start of another version in the same slot.
//!
//! `tests/scripts/ranks` runs these cases.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools as _;

use super::change::Change;
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::values::allocation::{Allocation, ReleaseReason};
use crate::values::holder::Runner;
use crate::values::invalid::Invalid;
use crate::values::lifecycle::StopCause;
use crate::values::names::{InstanceName, LeaseId, Token};

impl Change<'_> {
    /// Like [`Change::collect`], for a rank. The mark of the final ports keeps the version.
    pub(crate) fn collect_rank(
        &mut self,
        name: &InstanceName,
        token: Token,
        lease: LeaseId,
        runner: &Arc<Runner>,
        has_final_ports: bool,
    ) -> Result<Outcome, Refusal> {
        let held = self.changeable_allocation(name, token)?;
        if self.state.rank_of(&held.claim).is_none() {
            let limit = "the name of a rank, because `as_rank` is set";
            return Err(Invalid::new("name", name, limit).into());
        }

        let mut held = self.give_to_runner(held, lease, runner)?;
        if has_final_ports && held.extensions.has_final_ports.is_none() {
            let mut settled = Allocation::clone(&held);
            settled.extensions.has_final_ports = Some(true);
            held = self.state.put_allocation(settled);
            self.events.push(Event::Updated(held.clone()));
        }
        Ok(Outcome::Attached(held))
    }

    /// Asks all ranks of a server to end, if the command has ended one or has begun to end it.
    pub(super) fn end_ranks_together(&mut self) {
        let mut first_by_server = BTreeMap::new();
        for event in &self.events {
            let has_ended = matches!(event, Event::Released { .. });
            if let Some(held) = event.allocation()
                && (has_ended || held.status().is_ending())
                && let Some(rank) = self.state.rank_of(&held.claim)
            {
                let predicate = if has_ended { "has ended" } else { "is ending" };
                let first = || (held.clone(), format!("rank {} {predicate}", rank.number));
                first_by_server.entry((rank.server, held.grant.by.clone())).or_insert_with(first);
            }
        }

        for (first, reason) in first_by_server.values() {
            let keeps_places = first.stop_cause() != Some(StopCause::Requested)
                || first.extensions.is_own_stop != Some(false);
            for held in self.state.ranks_of(first).into_iter().cloned().collect_vec() {
                self.work += 1;
                if held.stop.is_none() {
                    self.stop_rank(&held, reason, keeps_places);
                }
            }
        }
    }

    /// The caller of the command may be the `run` of another rank, or the leader. So its identity
    /// does not decide whether the slot keeps its place.
    fn stop_rank(&mut self, held: &Allocation, reason: &str, keeps_place: bool) {
        let mut marked = self.marked(held, StopCause::Requested, reason).expect("it has no mark");
        if held.is_restartable() {
            marked.extensions.is_own_stop = Some(keeps_place);
        }
        let marked = self.state.put_allocation(marked);
        self.events.push(Event::Stopping(marked.clone()));

        if marked.is_uncollected() {
            self.free(&marked, ReleaseReason::ByHolder, false);
        }
    }
}
