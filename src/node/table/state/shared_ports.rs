//! Workers whose ranges overlap at one address, such as two machines behind a router (decision 57).
//!
//! The table refuses such an overlap. But versions before 0.8.0 have accepted it for advertised
//! addresses, so a table can still contain one. These workers are *rivals*. Each of them stays in
//! use, and gets only those ports that no rival has.
//!
//! # Example
//!
//! The workers `a` and `b` advertise 203.0.113.5, and both manage the ports from 20000 on:
//!
//! ```text
//! allocate web on a               granted: port 20000
//! allocate api on b               granted: port 20001
//! allocate db on b, port 20000    refused, until web has ended and its port is closed
//! adopt db on b, port 20000       granted, because that server already runs
//! ```
//!
//! The pools do not store the ports of rivals. Searches mark them as held on a copy of the worker,
//! like the reservations of the queue.

use super::State;
use super::addresses::Site;
use super::indexes::{advertised_sites, sites};
use super::worker::Worker;
use crate::values::names::WorkerName;
use crate::values::worker_spec::{RangeSpec, WorkerSpec};

impl State {
    /// Finds a range of `spec` with a port that another worker manages at an address of `spec`,
    /// unless this worker already manages it there too. So an existing overlap can stay or shrink.
    ///
    /// Takes O(ranges at the addresses).
    pub(crate) fn first_new_overlap<'a>(
        &'a self,
        name: &WorkerName,
        spec: &'a WorkerSpec,
    ) -> Option<(&'a str, &'a RangeSpec, &'a Site)> {
        let old = self.worker(name);
        let had: Vec<_> = old.iter().flat_map(|old| own_sites(old)).collect();
        for address in [&spec.address, &spec.advertise_address] {
            for rival in self.sites_at(address).filter(|site| site.worker != *name) {
                let is_new = |range: &&RangeSpec| {
                    let first = range.first.get().max(rival.first);
                    let last = range.last.get().min(rival.last);
                    first <= last && !covers(&had, &rival.address, first, last)
                };
                if let Some(range) = spec.ranges.iter().find(is_new) {
                    return Some((address.as_str(), range, rival));
                }
            }
        }
        None
    }

    /// The ranges of other workers that overlap with those of this one.
    pub fn overlaps_of<'a>(&'a self, worker: &'a Worker) -> impl Iterator<Item = &'a Site> {
        let contested = &self.indexes.contested_addresses;
        let own = if contested.is_empty() { Vec::new() } else { own_sites(worker) };

        own.into_iter().filter(|own| contested.contains(&own.address)).flat_map(move |own| {
            self.sites_at(&own.address).filter(move |other| {
                other.worker != own.worker && other.first <= own.last && own.first <= other.last
            })
        })
    }

    /// The overlaps that restrict the grants on a worker.
    pub(crate) fn rivals_of<'a>(&'a self, name: &WorkerName) -> Vec<&'a Site> {
        if self.indexes.contested_addresses.is_empty() {
            return Vec::new();
        }
        self.worker(name).into_iter().flat_map(|worker| self.overlaps_of(worker)).collect()
    }

    pub(crate) fn are_rivals(&self, one: &WorkerName, other: &WorkerName) -> bool {
        self.rivals_of(one).iter().any(|rival| rival.worker == *other)
    }

    /// The ports of the worker's rivals on which a server may listen: the held and the closing
    /// ones. A port can appear several times.
    pub(crate) fn ports_of_rivals(&self, name: &WorkerName) -> Vec<u16> {
        let mut ports = Vec::new();
        for rival in self.rivals_of(name) {
            if let Some(pool) = self.worker(&rival.worker).and_then(|on| on.pool_of(rival.first)) {
                ports.extend(pool.holders().map(|(number, _)| number));
                ports.extend(pool.closing().map(|(number, _)| number));
            }
        }
        ports
    }

    /// Schedules the heads that may wait for a port of this worker on one of its rivals.
    pub(crate) fn schedule_rivals(&mut self, name: &WorkerName) {
        let rivals: Vec<_> = self.rivals_of(name).iter().map(|site| site.worker.clone()).collect();
        for rival in rivals {
            self.schedule_worker_scan(&rival);
        }
    }
}

/// The ranges of a worker at both of its addresses, in order, and each of them once.
fn own_sites(worker: &Worker) -> Vec<Site> {
    let mut all: Vec<_> = sites(worker).chain(advertised_sites(worker)).collect();
    all.sort();
    all.dedup();
    all
}

/// Whether these disjoint sites contain all ports from `first` to `last` at the address.
fn covers(sites: &[Site], address: &str, first: u16, last: u16) -> bool {
    let here = sites.iter().filter(|site| site.address == address);
    let contained: usize =
        here.map(|site| (site.first.max(first)..=site.last.min(last)).len()).sum();
    contained == (first..=last).len()
}
