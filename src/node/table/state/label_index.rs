//! Finds allocations by their labels, so that a listing with a selector need not read the whole
//! table. No rule reads this index.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use imbl::OrdSet;
use itertools::Itertools as _;

use crate::values::allocation::Allocation;
use crate::values::names::{InstanceName, LabelKey, LabelValue};
use crate::values::selector::{Selector, Term};

/// A search ignores further terms once it has this many labels, because each costs a lookup for
/// each candidate. The terms with the fewest values come first.
const SEARCHED_LABELS_MAX: usize = 4;

/// The hash of each label of an allocation, with the name of the allocation. A hash needs a sixth
/// of the memory of a key and a value. A collision only adds a candidate.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct LabelIndex(OrdSet<(u64, InstanceName)>);

impl LabelIndex {
    pub fn replace(&mut self, old: Option<&Allocation>, new: Option<&Allocation>) {
        if old.map(|held| &held.claim.labels) == new.map(|held| &held.claim.labels) {
            return;
        }
        for entry in old.into_iter().flat_map(entries) {
            self.0.remove(&entry);
        }
        self.0.extend(new.into_iter().flat_map(entries));
    }

    /// Returns names from `start` on, in order, among which are all that the selector matches.
    /// `None`: the selector requires no value of a label, so the index cannot help.
    pub fn candidates(
        &self,
        selector: &Selector,
        start: &InstanceName,
    ) -> Option<impl Iterator<Item = &InstanceName> + use<'_>> {
        let terms = searched_terms(selector);
        if terms.is_empty() {
            return None;
        }

        // A match has a label of each term, so it cannot come before the next name of any term.
        let next = move |start: Bound<&InstanceName>| {
            let of_term = |labels: &Vec<u64>| {
                labels.iter().filter_map(|label| self.first_with(*label, start)).min()
            };
            terms.iter().map(of_term).try_fold(None, |last, name| Some(last.max(Some(name?))))?
        };
        Some(std::iter::successors(next(Included(start)), move |last| next(Excluded(last))))
    }

    fn first_with(&self, label: u64, start: Bound<&InstanceName>) -> Option<&InstanceName> {
        let start = start.map(|name| (label, name.clone()));
        let (found, name) = self.0.range((start, Unbounded)).next()?;
        (*found == label).then_some(name)
    }
}

/// The hashes of the labels that satisfy each of the terms `k=v` and `k in (…)`.
fn searched_terms(selector: &Selector) -> Vec<Vec<u64>> {
    let terms = selector.terms().iter().filter_map(|term| match term {
        Term::In(key, values) => Some(values.iter().map(|value| hash(key, value)).collect_vec()),
        Term::NotIn(..) | Term::Exists(_) | Term::Absent(_) | Term::NotWorker(_) => None,
    });
    let mut labels = 0;
    let terms = terms.sorted_by_key(Vec::len).take_while_inclusive(|term| {
        labels += term.len();
        labels < SEARCHED_LABELS_MAX
    });
    terms.collect()
}

fn entries(held: &Allocation) -> impl Iterator<Item = (u64, InstanceName)> {
    held.claim.labels.iter().map(|(key, value)| (hash(key, value), held.name().clone()))
}

fn hash(key: &LabelKey, value: &LabelValue) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((key, value))
}
