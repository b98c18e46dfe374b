//! A digest of the table, by which replicas check that their tables are equal.
//!
//! The digest is a SHA-256 over every field that a snapshot contains, in the order of the names. Texts and
//! lists are preceded by their lengths. The code destructures every type completely, so it does not compile if a
//! new field is missing here.
//!
//! It takes O(table), so it is computed in the background, from a clone.

use std::fmt;
use std::sync::Arc;

use derive_more::Display;
use itertools::Itertools as _;
use portwarden_identity::{Principal, Scope};
use sha2::{Digest as _, Sha256};

use super::access::AccessToken;
use super::allocation::{
    Allocation, ChangeKind, Handle, HeldGpu, HeldPort, LastChange, Lease, Liveness, ReleaseReason,
    Replacement, Stop, Tombstone,
};
use super::certificates::CertificateRecord;
use super::claim::{Claim, GpuChoice, GpuRequest, Placement, PortRequest, Ports};
use super::demand::Demand;
use super::gpu_filter::GpuFilter;
use super::name::Labels;
use super::place::Place;
use super::ports::{PastPortState, Pool, Quarantine};
use super::queue::{
    QueueRecord, Quota, Rank, Request, Reservation, Scan, Shape, Standing, Status, Terms,
};
use super::sizing::Sizing;
use super::slots::Kept;
use super::state::State;
use super::time::{Clock, TimeLimit};
use super::worker::{GpuShare, GpuSpec, RangeSpec, Worker, WorkerIdentity, WorkerSpec};

/// A SHA-256 digest. Equal tables have equal digests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display("{:02x}", _0.iter().format(""))]
pub struct Digest(pub [u8; 32]);

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Computes the digest of a table.
pub fn digest(state: &State) -> Digest {
    let State {
        feature_level,
        revision,
        workers,
        allocations,
        leases,
        tombstones,
        fence,
        members,
        access_tokens,
        sizing,
        demand,
        certificates,
        operator_labels,
        queue: _,
        quotas: _,
        clock: Clock { now, short_until },
        indexes: _,
    } = state;
    let mut sink = Sink { hash: Sha256::new() };
    sink.number(u64::from(*feature_level));
    sink.number(revision.0);
    sink.each(workers.values(), |sink, w| sink.worker(w));
    sink.each(allocations.values(), |sink, a| sink.allocation(a));
    sink.each(leases.values(), |sink, lease| {
        // `allocations` is derived: each allocation was hashed with its lease.
        let Lease { id, ttl, owner, allocations: _ } = &**lease;
        sink.number(id.0);
        sink.number(ttl.0);
        sink.caller(owner);
    });
    sink.each(tombstones.iter(), |sink, (name, tombstone)| {
        let Tombstone { revision, at, worker, token, why, by } = tombstone;
        sink.text(name.as_str());
        sink.number(revision.0);
        sink.number(at.0);
        sink.text(worker.as_str());
        sink.number(token.0);
        sink.release_reason(why);
        sink.caller(by);
    });
    sink.number(fence.evicted().0);
    sink.each(fence.ended(), |sink, (revision, fingerprint)| {
        sink.number(revision.0);
        sink.number(fingerprint);
    });
    sink.number(u64::from(access_tokens.is_bootstrapped()));
    sink.number(access_tokens.len() as u64);
    access_tokens.iter().for_each(|token| sink.access_token(token));
    sink.optional(*sizing, |sink, Sizing { voters, replace_after }| {
        sink.number(u64::from(voters));
        sink.number(replace_after.0);
    });
    let Demand { by_model, granted } = demand;
    sink.number(*granted);
    sink.each(by_model.iter(), |sink, (model, amount)| {
        sink.text(model);
        sink.number(*amount);
    });
    for record in certificates.records_after("") {
        sink.text("certificates");
        sink.certificate_record(record);
    }
    for name in certificates.revoked_after("") {
        sink.text("revoked");
        sink.text(name);
    }
    for key in operator_labels {
        sink.text("operator label");
        sink.text(key.as_str());
    }
    state.queue_records().for_each(|record| sink.queue_record(&record));
    sink.unless_zero("clock", [now.0, short_until.0]);
    // A table without members has the same digest as before this field existed.
    if !members.is_empty() {
        sink.each(members.iter(), |sink, (id, incarnation)| {
            sink.number(*id);
            sink.text(incarnation);
        });
    }
    Digest(sink.hash.finalize().into())
}

/// Computes the shape of a request.
pub(crate) fn shape(claims: &[Arc<Claim>], terms: Terms) -> Shape {
    let mut sink = Sink { hash: Sha256::new() };
    sink.number(terms.priority as u64);
    sink.number(u64::from(terms.preemptible));
    sink.unless_zero("time", [terms.time.unwrap_or_default().0]);
    sink.each(claims.iter(), |sink, claim| sink.resources(claim));
    let hash: [u8; 32] = sink.hash.finalize().into();
    Shape(u128::from_be_bytes(std::array::from_fn(|i| hash[i])))
}

/// Feeds the fields of the table into the hash. A field that a later feature level adds must be included only
/// from that level on, so that the digests of released levels do not change.
struct Sink {
    hash: Sha256,
}

impl Sink {
    fn number(&mut self, n: u64) {
        self.hash.update(n.to_be_bytes());
    }

    fn text(&mut self, text: &str) {
        self.number(text.len() as u64);
        self.hash.update(text);
    }

    /// Adds fields of a later feature level, which are all 0 below that level.
    fn unless_zero<const N: usize>(&mut self, name: &str, numbers: [u64; N]) {
        if numbers != [0; N] {
            self.text(name);
            numbers.into_iter().for_each(|number| self.number(number));
        }
    }

    fn standing(&mut self, standing: Standing) {
        let numbers = match standing {
            Standing::Reserved(since) => [0, since.0],
            Standing::PassedOver => [1, 0],
            Standing::Holds(gpus) => [2, gpus],
        };
        self.unless_zero("standing", numbers);
    }

    /// Adds the name of the caller that made a change.
    fn caller(&mut self, name: &Option<Arc<str>>) {
        self.optional(name.as_deref(), Sink::text);
    }

    fn access_token(&mut self, token: &AccessToken) {
        let AccessToken { principal, hash, expires_at, created_at, created_by } = token;
        let Principal { name, role, scope: Scope { names, worker } } = &**principal;
        self.text(name);
        self.text(role.name());
        self.text(names);
        self.text(worker);
        self.hash.update(hash);
        self.optional(*expires_at, |sink, at| sink.number(at.0));
        self.number(created_at.0);
        self.caller(created_by);
    }

    fn certificate_record(&mut self, record: &CertificateRecord) {
        let CertificateRecord {
            name,
            machine,
            node,
            client,
            host,
            join_token,
            member,
            recorded_at,
        } = record;
        self.text(name);
        self.optional(machine.as_ref(), |sink, machine| sink.text(machine.as_str()));
        for fingerprint in [node, client] {
            self.optional(*fingerprint, |sink, fingerprint| sink.hash.update(fingerprint));
        }
        self.text(host);
        self.caller(join_token);
        self.optional(*member, Sink::number);
        self.number(recorded_at.0);
    }

    fn each<T>(
        &mut self,
        items: impl ExactSizeIterator<Item = T>,
        mut one: impl FnMut(&mut Self, T),
    ) {
        self.number(items.len() as u64);
        items.for_each(|item| one(self, item));
    }

    fn optional<T>(&mut self, item: Option<T>, one: impl FnOnce(&mut Self, T)) {
        self.number(u64::from(item.is_some()));
        if let Some(item) = item {
            one(self, item);
        }
    }

    fn labels(&mut self, labels: &Labels) {
        self.each(labels.iter(), |sink, (key, value)| {
            sink.text(key.as_str());
            sink.text(value.as_str());
        });
    }

    fn worker(&mut self, worker: &Worker) {
        // The ignored fields are derived from the allocations, or hashed below.
        let Worker {
            name,
            spec,
            phase,
            phase_before,
            pools,
            gpus: _,
            held_memory_bytes: _,
            past,
            quarantined_gpus: _,
            foreign_use,
            allocations: _,
            created,
            version,
            booted,
        } = worker;
        self.text(name.as_str());
        self.spec(spec);
        self.text(phase.name());
        self.text(phase_before.name());
        self.each(pools.iter(), |sink, pool| sink.pool(pool));
        self.number(created.0);
        self.number(version.0);
        self.number(booted.0);
        self.each(past.iter(), |sink, (port, past)| {
            sink.number(u64::from(*port));
            match past {
                PastPortState::Freed => sink.text("freed"),
                PastPortState::Closing(since) => {
                    sink.text("closing");
                    sink.number(since.0);
                }
                PastPortState::Quarantined(quarantine) => {
                    sink.text("quarantined");
                    sink.quarantine(quarantine);
                }
            }
        });
        self.each(worker.gpu_quarantines(), |sink, (index, quarantine)| {
            sink.number(u64::from(index));
            sink.quarantine(quarantine);
        });
        // A worker without marks has the same digest as at level 4.
        for index in foreign_use {
            self.text("foreign use");
            self.number(u64::from(*index));
        }
    }

    fn spec(&mut self, spec: &WorkerSpec) {
        let WorkerSpec {
            address,
            advertise_address,
            labels,
            ranges,
            reserved,
            gpus,
            gpu_links,
            gpu_overcommit_percent,
            memory_bytes,
            identity,
        } = spec;
        self.text(address);
        self.labels(labels);
        self.each(ranges.iter(), |sink, RangeSpec { name, first, last }| {
            sink.text(name.as_str());
            sink.number(u64::from(first.get()));
            sink.number(u64::from(last.get()));
        });
        self.each(reserved.iter(), |sink, port| sink.number(u64::from(port.get())));
        self.each(gpus.iter(), |sink, GpuSpec { index, uuid, model, memory_bytes, vendor }| {
            sink.number(u64::from(*index));
            sink.text(uuid);
            sink.text(model);
            sink.number(*memory_bytes);
            sink.text(vendor);
        });
        self.each(gpu_links.iter(), |sink, (a, b, link)| {
            sink.number(u64::from(a));
            sink.number(u64::from(b));
            sink.text(&link.to_string());
        });
        self.text(advertise_address);
        self.number(u64::from(*gpu_overcommit_percent));
        self.number(*memory_bytes);
        self.optional(identity.as_ref(), |sink, identity| {
            let WorkerIdentity { machine_id, boot_id, namespace, cookie } = identity;
            sink.text(machine_id);
            sink.text(boot_id);
            sink.number(*namespace);
            sink.number(*cookie);
        });
    }

    fn pool(&mut self, pool: &Pool) {
        let (cursor, next_freed) = pool.cursors();
        self.number(u64::from(cursor));
        self.number(next_freed);
        self.each(pool.freed_order(), |sink, (at, port)| {
            sink.number(at);
            sink.number(u64::from(port));
        });
        self.each(pool.quarantines(), |sink, (port, quarantine)| {
            sink.number(u64::from(port));
            sink.quarantine(quarantine);
        });
        let closing: Vec<_> = pool.closing().collect();
        self.each(closing.into_iter(), |sink, (port, since)| {
            sink.number(u64::from(port));
            sink.number(since.0);
            // This adds nothing to the digests of level 4, which has no kept ports.
            if let Some(Kept { name, owner, seen_closed }) = pool.kept_for(port) {
                sink.text("kept");
                sink.text(name.as_str());
                sink.text(owner.as_str());
                sink.number(u64::from(*seen_closed));
            }
        });
    }

    fn quarantine(&mut self, quarantine: &Quarantine) {
        let Quarantine { reason, source, since } = quarantine;
        self.text(reason);
        self.text(source.name());
        self.number(since.0);
    }

    fn allocation(&mut self, allocation: &Allocation) {
        let Allocation {
            claim,
            worker,
            ports,
            gpus,
            token,
            version,
            phase,
            confirmed,
            reason,
            lease,
            liveness,
            confirm_within,
            granted_at,
            changed_at,
            granted_by,
            changed_by,
            swaps,
            last_change,
            stop,
            owner,
            preemptible,
            overdue,
            seen_open,
            waited,
            replaced,
            loopback_ports,
            granted_clock,
            limit,
            priority,
            backfilled,
            notice,
        } = allocation;
        self.claim(claim);
        self.text(worker.as_str());
        self.each(ports.iter(), |sink, port| {
            let HeldPort { request, range, number } = port;
            sink.number(u64::from(*request));
            sink.optional(allocation.port_name(port), |sink, name| sink.text(name.as_str()));
            sink.text(range.as_str());
            sink.number(u64::from(*number));
        });
        self.held_gpus(gpus);
        self.number(token.0);
        self.number(version.0);
        self.text(phase.name());
        self.number(u64::from(*confirmed));
        self.optional(reason.as_ref(), |sink, reason| sink.text(reason));
        self.optional(lease.as_ref(), |sink, lease| sink.number(lease.0));
        self.optional(liveness.as_deref(), Sink::liveness);
        self.number(confirm_within.0);
        self.number(granted_at.0);
        self.number(changed_at.0);
        self.caller(granted_by);
        self.caller(changed_by);
        self.number(u64::from(*swaps));
        self.optional(last_change.as_ref(), |sink, LastChange { from, kind }| {
            sink.number(from.0);
            match kind {
                ChangeKind::Confirmed => sink.text("confirmed"),
                ChangeKind::Attached => sink.text("attached"),
                ChangeKind::Lingered { cause } => {
                    sink.text("lingered");
                    sink.text(cause.name());
                }
                ChangeKind::Swapped { port } => {
                    sink.text("swapped");
                    sink.number(u64::from(*port));
                }
            }
        });
        self.optional(stop.as_deref(), |sink, Stop { cause, reason, by, at, grace }| {
            sink.unless_zero("grace", [grace.unwrap_or_default().0]);
            sink.text(cause.name());
            sink.text(reason);
            sink.caller(by);
            sink.number(at.0);
        });
        self.text(owner.as_str());
        self.optional(*preemptible, |sink, gang| sink.number(gang.0));
        self.number(u64::from(*overdue));
        // This adds nothing to the digests of level 4, where it is never set.
        if *seen_open {
            self.text("seen open");
        }
        self.number(waited.0);
        self.each(replaced.iter(), |sink, Replacement { position, number, at }| {
            sink.number(u64::from(*position));
            sink.number(u64::from(*number));
            sink.number(at.0);
        });
        let [time, starts] = limit.map_or([0; 2], |TimeLimit { time, starts }| [time.0, starts.0]);
        let flag = u64::from(*backfilled);
        self.unless_zero("time", [granted_clock.0, time, starts, *priority as u64, flag]);
        if let Some(notice) = notice {
            self.text("notice");
            self.text(notice);
        }
        // An empty list adds nothing, so that the digests of level 4 stay the same.
        if !loopback_ports.is_empty() {
            self.each(loopback_ports.iter(), |sink, port| sink.number(u64::from(*port)));
        }
    }

    fn held_gpus(&mut self, gpus: &[HeldGpu]) {
        self.each(gpus.iter(), |sink, HeldGpu { index, uuid, memory_bytes, exclusive }| {
            sink.number(u64::from(*index));
            sink.text(uuid);
            sink.number(*memory_bytes);
            sink.number(u64::from(*exclusive));
        });
    }

    fn queue_record(&mut self, record: &QueueRecord) {
        match record {
            QueueRecord::Quota(owner, quota) => {
                let Quota {
                    gpus,
                    gpu_memory_bytes,
                    ports,
                    max_priority,
                    max_waiting,
                    max_time,
                    max_idle,
                    max_grace,
                } = *quota;
                self.text("quota");
                self.optional(owner.as_ref(), |sink, owner| sink.text(owner.as_str()));
                let max_priority = max_priority.map(|priority| priority as u64);
                for limit in [gpus, gpu_memory_bytes, ports, max_priority, max_waiting] {
                    self.optional(limit, Sink::number);
                }
                let times = [max_time, max_idle, max_grace].map(|time| time.map_or(0, |t| t.0 + 1));
                self.unless_zero("times", times);
            }
            QueueRecord::Member { member, team } => {
                ["member", member.as_str(), team.as_str()].iter().for_each(|text| self.text(text));
            }
            QueueRecord::Request(request) => self.request(request),
            QueueRecord::Scan(
                scan,
                Rank { preemptible, priority_gap, standing, turn, arrived },
            ) => {
                let (kind, subject) = match scan {
                    Scan::WorkerChanged(worker) => ("offer", worker.to_string()),
                    Scan::ReservationEnded(worker) => ("unreserved", worker.to_string()),
                    Scan::Head(arrived) => ("head", arrived.to_string()),
                    Scan::Owner(owner) => ("owner", owner.to_string()),
                    Scan::All => ("all", String::new()),
                };
                self.text(kind);
                self.text(&subject);
                self.standing(*standing);
                for number in [u64::from(*preemptible), u64::from(*priority_gap), turn.0, arrived.0]
                {
                    self.number(number);
                }
            }
        }
    }

    fn request(&mut self, request: &Request) {
        let Request {
            claims,
            confirm_within,
            priority,
            preemptible,
            lease,
            owner,
            requested_by,
            arrived,
            requested_at,
            turn,
            status,
            time,
            arrived_clock,
            turn_clock,
            standing,
        } = request;
        self.text("request");
        self.each(claims.iter(), |sink, claim| sink.claim(claim));
        self.number(*priority as u64);
        self.number(u64::from(*preemptible));
        self.text(owner.as_str());
        self.caller(requested_by);
        for number in [confirm_within.0, lease.0, arrived.0, requested_at.0, turn.0] {
            self.number(number);
        }
        self.unless_zero("time", [time.unwrap_or_default().0, arrived_clock.0, turn_clock.0]);
        self.standing(*standing);
        match status {
            Status::Waiting => self.text("waiting"),
            Status::OverQuota(limit) => self.text(limit.map_or("parked", |limit| limit.name())),
            Status::Reserved(reservation) => {
                let Reservation { places, has_victims } = &**reservation;
                self.text(if *has_victims { "preempting" } else { "reserved" });
                self.each(places.iter(), |sink, Place { worker, ports, gpus }| {
                    sink.text(worker.as_str());
                    sink.each(ports.iter(), |sink, HeldPort { request, range, number }| {
                        sink.number(u64::from(*request));
                        sink.text(range.as_str());
                        sink.number(u64::from(*number));
                    });
                    sink.held_gpus(gpus);
                });
            }
        }
    }

    fn liveness(&mut self, Liveness { boot_id, handle }: &Liveness) {
        self.text(boot_id);
        match handle {
            Handle::Process { pid, start_ticks } => {
                self.text("process");
                self.number(u64::from(*pid));
                self.number(*start_ticks);
            }
            Handle::Cgroup(path) => {
                self.text("cgroup");
                self.text(path);
            }
            Handle::Container(id) => {
                self.text("container");
                self.text(id);
            }
        }
    }

    fn release_reason(&mut self, why: &ReleaseReason) {
        match why {
            ReleaseReason::ByHolder => self.text("holder"),
            ReleaseReason::Forced { reason } => {
                self.text("forced");
                self.text(reason);
            }
            ReleaseReason::Reclaimed { cause, reason } => {
                self.text(cause.name());
                self.text(reason);
            }
        }
    }

    fn claim(&mut self, claim: &Claim) {
        let Claim {
            name,
            uid,
            placement: _,
            ports: _,
            gpus: _,
            memory_bytes: _,
            lease,
            confirm_within,
            bound,
            labels,
            program,
            adopt,
        } = claim;
        self.text(name.as_str());
        self.text(uid.as_str());
        self.resources(claim);
        self.optional(lease.as_ref(), |sink, lease| sink.number(lease.0));
        self.optional(confirm_within.as_ref(), |sink, span| sink.number(span.0));
        self.number(u64::from(*bound));
        self.labels(labels);
        self.optional(program.as_deref(), Sink::text);
        self.optional(adopt.as_deref(), Sink::liveness);
    }

    /// Adds the workers and resources that a claim asks for.
    fn resources(&mut self, Claim { placement, ports, gpus, memory_bytes, .. }: &Claim) {
        match placement {
            Placement::Worker(worker) => {
                self.text("worker");
                self.text(worker.as_str());
            }
            Placement::Select { selector, policy } => {
                self.text("select");
                self.text(&selector.to_string());
                self.number(*policy as u64);
            }
        }
        self.each(ports.iter(), |sink, PortRequest { name, range, ports }| {
            sink.optional(name.as_ref(), |sink, name| sink.text(name.as_str()));
            sink.optional(range.as_ref(), |sink, range| sink.text(range.as_str()));
            let (kind, number) = match ports {
                Ports::Count(n) => ("count", u64::from(*n)),
                Ports::Specific(first, count) => {
                    if *count > 1 {
                        sink.number(u64::from(*count));
                    }
                    ("specific", u64::from(first.get()))
                }
                Ports::Contiguous(n) => ("contiguous", u64::from(*n)),
            };
            sink.text(kind);
            sink.number(number);
        });
        self.optional(gpus.as_deref(), |sink, GpuRequest { which, policy, filter }| {
            match which {
                GpuChoice::Count(n, _) => {
                    sink.text("count");
                    sink.number(u64::from(*n));
                }
                GpuChoice::Indexes(shares) => {
                    sink.text("indexes");
                    sink.each(shares.keys(), |sink, index| sink.number(u64::from(*index)));
                }
            }
            for share in which.shares() {
                match share {
                    GpuShare::Exclusive => sink.text("exclusive"),
                    GpuShare::MemoryBytes(bytes) => {
                        sink.text("memory");
                        sink.number(bytes);
                    }
                }
            }
            sink.optional(*policy, |sink, policy| sink.number(policy as u64));
            let GpuFilter { models, min_memory_bytes, linked } = filter;
            sink.each(models.iter(), |sink, model| sink.text(model));
            sink.number(*min_memory_bytes);
            sink.number(u64::from(*linked));
        });
        self.number(*memory_bytes);
    }
}
