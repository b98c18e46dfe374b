//! Runs the library's search on the operations of one worker.
//!
//! The memory of a search is quadratic in its operations, so they are cut into segments wherever
//! none is in flight. No order is lost by that: every order has all earlier operations before the
//! cut, and the state after them does not depend on their order.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::rc::Rc;
use std::time::Instant;

use todc_utils::{Action as Event, Specification, WGLChecker};

use super::model::{Action, Capacity, Contradiction, Holding, Worker};
use super::operations::{Lifetimes, Operation};
use super::{Anomaly, Verdict};

/// The memory for the visited states of one search.
const SEARCH_BYTES_MAX: usize = 1 << 30;
/// An estimate for the memory of one state of the model.
const STATE_BYTES: usize = 2048;

pub fn check_worker<'a>(
    operations: &[Operation<'a>],
    lifetimes: &Lifetimes<'a>,
    capacity: &Capacity,
    deadline: Instant,
) -> (Verdict, Option<Anomaly<'a>>) {
    let mut busy_until = 0;
    let segments = operations.chunk_by(|previous, next| {
        busy_until = previous.returned.max(busy_until);
        next.invoked <= busy_until
    });
    let mut order = Order::default();
    for segment in segments {
        let new_search = || Search::new(order.clone(), segment, lifetimes, capacity, deadline);
        let mut search = Search { predecessors: predecessors(segment, lifetimes), ..new_search() };
        if !search.finds_order() {
            // The predecessors are only a shortcut. The verdict `Invalid` does not rely on them.
            search = new_search();
            if !search.finds_order() {
                return if search.is_exhausted() {
                    (Verdict::Unknown, None)
                } else {
                    (Verdict::Invalid, search.into_anomaly())
                };
            }
        }
        order = Order { next: 0, ..search.latest.into_inner() };
    }
    (Verdict::Valid, None)
}

/// For each write, the concurrent operations that must precede it, because they show the state
/// before it. The library would find that out too, but only after it has tried all subsets of the
/// other operations in flight.
fn predecessors<'a>(
    operations: &[Operation<'a>],
    lifetimes: &Lifetimes<'a>,
) -> BTreeMap<usize, Vec<usize>> {
    let precedes = |other: &Operation<'a>, write: &Operation<'a>| match &write.action {
        Action::Grant(new, token) => {
            let is_older = matches!(&other.action, Action::Grant(_, older) if older < token);
            is_older || (other.action.excludes(new) && other.returned < lifetimes[new].certain.end)
        }
        Action::Free(old, _) => other.action.contains(old),
        Action::TakeOver { holding, from, .. } => {
            other.action.holdings().contains(&(holding, *from))
        }
        _ => false,
    };
    let mut predecessors: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (a, first) in operations.iter().enumerate() {
        let concurrent =
            (a + 1..operations.len()).take_while(|b| operations[*b].invoked <= first.returned);
        for (other, write) in concurrent.flat_map(|b| [(a, b), (b, a)]) {
            if precedes(&operations[other], &operations[write]) {
                predecessors.entry(write).or_default().push(other);
            }
        }
    }
    predecessors
}

/// The search in one segment. The library only returns a `bool`, so this type adds the limits and
/// the diagnosis.
struct Search<'s, 'a> {
    /// The order of the earlier segments.
    initial: Order<'a>,
    operations: &'s [Operation<'a>],
    predecessors: BTreeMap<usize, Vec<usize>>,
    lifetimes: &'s Lifetimes<'a>,
    capacity: &'s Capacity,
    deadline: Instant,
    states_left: Cell<usize>,
    /// The order up to the last accepted operation.
    latest: RefCell<Order<'a>>,
    /// The rejections of each operation, by its index.
    rejections: RefCell<BTreeMap<usize, Rejections<'a>>>,
}

#[derive(Default)]
struct Rejections<'a> {
    longest_order: usize,
    counts: BTreeMap<Contradiction<'a>, usize>,
}

impl<'s, 'a> Search<'s, 'a> {
    fn new(
        initial: Order<'a>,
        operations: &'s [Operation<'a>],
        lifetimes: &'s Lifetimes<'a>,
        capacity: &'s Capacity,
        deadline: Instant,
    ) -> Self {
        // With each state, the library stores one byte for each call and each response.
        let states_left = Cell::new(SEARCH_BYTES_MAX / (STATE_BYTES + 2 * operations.len()));
        let (predecessors, latest, rejections) = Default::default();
        Search {
            initial,
            operations,
            predecessors,
            lifetimes,
            capacity,
            deadline,
            states_left,
            latest,
            rejections,
        }
    }

    fn is_exhausted(&self) -> bool {
        self.states_left.get() == 0 || Instant::now() >= self.deadline
    }

    fn finds_order(&self) -> bool {
        let mut events = Vec::new();
        for (index, operation) in self.operations.iter().enumerate() {
            let step = Step { search: self, index };
            events.push((operation.invoked, index, Event::Call(step)));
            events.push((operation.returned, index, Event::Response(step)));
        }
        events.sort_by_key(|(at, _, event)| (*at, matches!(event, Event::Response(_))));
        let events = events.into_iter().map(|(_, process, event)| (process, event)).collect();
        WGLChecker::<Adapter>::is_linearizable(todc_utils::History::from_actions(events))
    }

    /// Appends an operation to an order. An exhausted search rejects all operations, so that the
    /// library returns.
    fn append(&self, order: &Order<'a>, index: usize) -> Option<Order<'a>> {
        let mut predecessors = self.predecessors.get(&index).into_iter().flatten();
        if self.is_exhausted() || predecessors.any(|other| !order.contains(*other)) {
            return None;
        }
        let order = if order.next == 0 { &self.initial } else { order };
        let action = &self.operations[index].action;
        match order.followed_by(index, action, self.lifetimes, self.capacity) {
            Ok(longer) => {
                self.states_left.update(|left| left - 1);
                self.latest.replace(longer.clone());
                Some(longer)
            }
            Err(contradictions) => {
                let mut all = self.rejections.borrow_mut();
                let rejections = all.entry(index).or_default();
                rejections.longest_order = order.length().max(rejections.longest_order);
                for contradiction in contradictions {
                    *rejections.counts.entry(contradiction).or_default() += 1;
                }
                None
            }
        }
    }

    /// Finds the operation that is due first after the longest order, with its most frequent
    /// contradiction. Rarer contradictions only result from a wrong order of concurrent operations.
    fn into_anomaly(self) -> Option<Anomaly<'a>> {
        let rejected = self.rejections.into_inner().into_iter();
        let (operation, rejections) =
            rejected.map(|(index, rejections)| (&self.operations[index], rejections)).max_by_key(
                |(operation, rejections)| (rejections.longest_order, Reverse(operation.returned)),
            )?;
        let (contradiction, _) = rejections.counts.into_iter().max_by_key(|(_, count)| *count)?;
        Some(Anomaly { operation: operation.clone(), contradiction })
    }
}

/// The operations in an order, and the state after them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Order<'a> {
    /// The order has all operations with an index below `next`, except those in `skipped`.
    next: usize,
    skipped: BTreeSet<usize>,
    worker: Worker<'a>,
    /// For each holding that has begun, the number of its operations that are not in the order yet.
    remaining: BTreeMap<Rc<Holding<'a>>, usize>,
}

impl<'a> Order<'a> {
    fn length(&self) -> usize {
        self.next - self.skipped.len()
    }

    fn contains(&self, index: usize) -> bool {
        index < self.next && !self.skipped.contains(&index)
    }

    /// Applies an action, with inferred grants and takeovers before it, and inferred ends after it.
    fn followed_by(
        &self,
        index: usize,
        action: &Action<'a>,
        lifetimes: &Lifetimes<'a>,
        capacity: &Capacity,
    ) -> Result<Order<'a>, Vec<Contradiction<'a>>> {
        let Order { next, mut skipped, mut worker, mut remaining } = self.clone();
        let mut ends = Vec::new();
        for (holding, token) in action.holdings() {
            let lifetime = &lifetimes[holding];
            let left = remaining.remove(holding);
            if left.is_none()
                && let Some(first) = lifetime.inferred_grant
            {
                worker.apply(&Action::Grant(holding.clone(), first), capacity)?;
            }
            if lifetime.inferred_tokens.contains(&token) {
                worker.raise_token(holding, token);
            }

            let left = left.unwrap_or(lifetime.operations) - 1;
            if left > 0 {
                remaining.insert(holding.clone(), left);
            } else if lifetime.infers_end {
                ends.push(holding);
            }
        }

        worker.apply(action, capacity)?;
        ends.into_iter().for_each(|holding| worker.end(holding));
        skipped.remove(&index);
        skipped.extend(next..index);
        Ok(Order { next: next.max(index + 1), skipped, worker, remaining })
    }
}

/// An operation with its search, because the library passes no other context to the model.
#[derive(Clone, Copy)]
struct Step<'s, 'a> {
    search: &'s Search<'s, 'a>,
    index: usize,
}

impl std::fmt::Debug for Step<'_, '_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.search.operations[self.index].fmt(f)
    }
}

struct Adapter<'s, 'a>(PhantomData<Step<'s, 'a>>);

impl<'s, 'a> Specification for Adapter<'s, 'a> {
    type State = Order<'a>;
    type Operation = Step<'s, 'a>;

    fn init() -> Order<'a> {
        Order::default()
    }

    fn apply(step: &Step<'s, 'a>, order: &Order<'a>) -> (bool, Order<'a>) {
        let longer = step.search.append(order, step.index);
        (longer.is_some(), longer.unwrap_or_default())
    }
}
