//! Judges the servers of a service by the table and the memory: which ones need a replacement, how
//! many replacements the budget allows, and which servers may stop now.
//!
//! # Example
//!
//! The count is 4, `max_surge` is 2, and `max_unavailable` is 1. Only one GPU was free.
//!
//! ```text
//! a v1, b v1   available, but old
//! c v2         proven
//! d v2         starting, on the free GPU
//! e v2         waits as the successor of a server that is stopping
//! ```
//!
//! The size is 5, because a successor counts. Two replacements are in progress, which is the larger
//! of the two limits, so no further one begins. With 3 available servers, none may stop.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};
use portwarden_table::{AllocationStatus, WorkerName};

use crate::memory::Memory;
use crate::roster::Roster;
use crate::server::Server;
use crate::service::{Budget, Service, Template, has_same_version};

/// A server that counts towards the size of the service. The crate's documentation has the terms.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    pub server: Server,
    /// The server is outdated, or its worker is draining.
    must_go: bool,
    pub is_proven: bool,
    is_available: bool,
    /// The server is not past its start, so it has never been available.
    was_never_available: bool,
    /// The server starts, or has changed its status recently.
    is_changing: bool,
    /// The server has had its status for `min_ready`.
    is_settled: bool,
    /// The server starts, or was first active less than `min_ready` ago.
    is_new: bool,
    has_count_fallen: bool,
    /// The server starts in a place where starts keep failing.
    pub is_crash_looping: bool,
}

/// The order in which servers stop. The lowest value stops first, so `false` goes before `true`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Usefulness {
    CrashLooping,
    Starting,
    Failing { is_on_ready_worker: bool, may_work: bool },
    Active { stays: bool, is_available: bool, is_proven: bool, worker: WorkerRank },
}

/// The order of the workers whose active servers stop. It keeps the service spread.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WorkerRank {
    is_ready: bool,
    /// The number of servers on this worker that need no replacement. The next new server gets the
    /// place of an old one, so a rollout continues on the worker with the fewest.
    replaced: usize,
    servers: Reverse<usize>,
}

impl Member {
    /// `follows_other_version` means that a server of another version has started earlier.
    fn new(
        server: &Server,
        follows_other_version: bool,
        service: &Service,
        memory: &Memory,
    ) -> Member {
        let history = memory.history_of(server, service.min_ready);
        let is_starting = server.status == AllocationStatus::Starting;
        let must_go =
            server.is_on_draining_worker() || memory.calls.is_outdated(&server.held.claim);

        // Only a replacement has to prove itself. Another server whose health flaps would otherwise
        // block each drain.
        let is_replacement = follows_other_version || history.has_started_during_drain;
        let was_never_available = !history.was_proven && (is_replacement || !history.is_past_start);
        let is_available =
            server.is_active() && !history.has_failed_last_check && !was_never_available;
        let is_settled = history.settles_in.is_zero();

        Member {
            server: server.clone(),
            must_go,
            is_proven: server.is_active() && history.proven_in.is_zero(),
            is_available: is_available || is_starting && planted::is(Bug::StartingServerCounts),
            was_never_available,
            // A server that must go need not settle first. One whose health flaps would never do
            // so.
            is_changing: is_starting || !(is_settled || must_go),
            is_settled,
            is_new: is_starting || !history.is_past_start && !is_settled,
            has_count_fallen: history.has_count_fallen,
            is_crash_looping: false,
        }
    }

    pub fn is_failing(&self) -> bool {
        matches!(self.server.status, AllocationStatus::Unhealthy | AllocationStatus::Unknown)
    }

    fn needs_replacement(&self) -> bool {
        self.must_go || self.is_failing()
    }

    /// Whether the server works, but must go.
    fn is_old(&self) -> bool {
        self.must_go && self.server.is_active()
    }

    /// Whether the server is outdated, and still starts.
    fn is_outdated_start(&self) -> bool {
        self.must_go && self.server.may_finish_start()
    }

    /// The worker of rank 0.
    fn worker(&self) -> &WorkerName {
        &self.server.held.worker
    }
}

#[derive(Debug)]
pub(crate) struct Assessment {
    /// The highest count of the recent calls.
    pub count: usize,
    pub budget: Budget,
    /// The least useful server is first, and among equals the newest. So if a replacement fails
    /// too, it is the next to be replaced, and the other failing servers keep running, unless
    /// their workers are draining.
    pub members: Vec<Member>,
    successors: usize,
    shutting_down: usize,
    /// The workers with a proven server of the caller's version.
    pub proven_on: BTreeSet<WorkerName>,
    /// A server is changing or shutting down.
    has_change: bool,
    /// Such a server has no rank on `broken_worker`.
    has_change_elsewhere: bool,
    /// A server is shutting down on a draining worker.
    is_leaving_drain: bool,
    /// A server on another worker is new, and not crash-looping. Unlike a change, this ends even if
    /// that server never settles.
    has_new_server: bool,
    /// The only worker on which starts of the caller's version have recently failed.
    broken_worker: Option<WorkerName>,
    /// A replacement may never serve, because its version has only failed, or the calls have
    /// paused.
    is_replacement_doubtful: bool,
}

impl Assessment {
    pub fn new(roster: &Roster, service: &Service, memory: &Memory) -> Assessment {
        let mut members = read_members(roster, service, memory);
        let proven = members.iter().filter(|member| member.is_proven);
        let proven = proven.filter(|member| service.has_version(&member.server.held.claim));
        let proven_on: BTreeSet<_> = proven.flat_map(|member| member.server.workers()).cloned().collect();

        for Member { server, is_crash_looping, .. } in &mut members {
            *is_crash_looping = server.status == AllocationStatus::Starting
                && server.ranks.iter().any(|held| {
                    memory.recent_failures(&held.claim).is_crash_looping(held, &proven_on)
                });
        }
        sort_by_usefulness(&mut members);

        let leaving =
            roster.servers.iter().filter(|server| server.is_shutting_down()).collect_vec();
        let changing = members.iter().filter(|member| member.is_changing).map(|m| &m.server);
        let changing = changing.chain(leaving.iter().copied()).collect_vec();
        let failures = service.template.as_ref().map(|own| memory.recent_failures(&own.claim));
        let broken_worker = failures.and_then(|failures| failures.only_worker());
        let is_on_broken = |server: &&Server| broken_worker.is_some_and(|on| server.is_on(on));
        let has_failed = |own: &Template| memory.failed_starts.has_version_of(&own.claim);
        let has_only_failed =
            proven_on.is_empty() && service.template.as_ref().is_some_and(has_failed);
        let has_arrived = |member: &Member| {
            member.is_new && !member.is_crash_looping && !member.server.is_on_draining_worker()
        };
        Assessment {
            is_leaving_drain: leaving.iter().any(|server| server.is_on_draining_worker()),
            has_new_server: members.iter().any(has_arrived),
            is_replacement_doubtful: has_only_failed || memory.calls.recent_pause().is_some(),
            count: memory.calls.count(),
            budget: memory.calls.budget(),
            successors: roster.successors.len(),
            shutting_down: leaving.len(),
            proven_on,
            has_change: !changing.is_empty(),
            has_change_elsewhere: !changing.iter().all(is_on_broken),
            broken_worker: broken_worker.cloned(),
            members,
        }
    }

    fn number_of(&self, is_meant: impl Fn(&Member) -> bool) -> usize {
        self.members.iter().filter(|member| is_meant(member)).count()
    }

    // The size.

    /// The members and the successors.
    pub fn size(&self) -> usize {
        self.members.len() + self.successors
    }

    pub fn missing(&self) -> usize {
        self.count.saturating_sub(self.size())
    }

    pub fn extras(&self) -> usize {
        self.size().saturating_sub(self.count)
    }

    pub fn crash_looping(&self) -> usize {
        self.number_of(|member| member.is_crash_looping)
    }

    /// The largest size that is useful: the count, and the extra servers that the budget allows.
    pub fn size_max(&self) -> usize {
        self.size_max_among(|_| true)
    }

    fn size_max_among(&self, includes: impl Fn(&Member) -> bool) -> usize {
        if self.count == 0 {
            return 0;
        }
        let to_replace = self.number_of(|member| includes(member) && member.needs_replacement());
        let failing = self.number_of(|member| includes(member) && member.is_failing());
        self.count + to_replace.min(self.budget.max_surge).max(failing)
    }

    /// Whether the service would request another server after the end of this one.
    pub fn needs_place_of(&self, server: &Server) -> bool {
        let is_other = |member: &Member| member.server.name() != server.name();
        self.number_of(is_other) + self.successors < self.size_max_among(is_other)
    }

    // Stops.

    /// Whether this many servers are available.
    pub fn has_available(&self, needed: usize) -> bool {
        self.number_of(|member| member.is_available) >= needed
    }

    /// The next server to stop because the service has more than its count.
    pub fn next_surplus(&self) -> Option<&Server> {
        if self.extras() == 0 {
            return None;
        }

        // Within `size_max`, the servers above the count are replacements, so only a server that
        // needs a replacement stops. Beyond it, the count has fallen, and any server can stop.
        let has_too_many = self.size() > self.size_max();
        let is_surplus = |member: &&Member| {
            let awaits_place = member.is_outdated_start() && !member.has_count_fallen;
            has_too_many || member.needs_replacement() && !awaits_place
        };
        let member = self.members.iter().find(is_surplus)?;

        let others_suffice = self.has_available(self.count + usize::from(member.is_available));
        let may_stop = match member.server.status {
            AllocationStatus::Starting => true,
            // The extra server already holds the place to which this one moves.
            AllocationStatus::Unhealthy if member.server.is_on_draining_worker() => {
                others_suffice
                    || self.is_due(member)
                    || self.is_given_up(member) && !self.is_leaving_drain
            }
            AllocationStatus::Unhealthy => others_suffice || self.is_due(member),
            // The server may still work.
            AllocationStatus::Unknown => {
                others_suffice || self.is_due(member) && !self.has_change
            }
            // A member never has the last three.
            AllocationStatus::Active
            | AllocationStatus::Unreachable
            | AllocationStatus::Draining
            | AllocationStatus::Stopping => others_suffice,
        };
        may_stop.then_some(&member.server)
    }

    // The replacement of old servers.

    /// The old servers, in the order in which they should stop.
    pub fn old_servers(&self) -> impl Iterator<Item = &Server> {
        self.members.iter().filter(|member| member.is_old()).map(|member| &member.server)
    }

    /// The servers that are old or failing, or must go for another reason.
    pub fn servers_to_replace(&self) -> impl Iterator<Item = &Server> {
        self.members.iter().filter(|member| member.needs_replacement()).map(|member| &member.server)
    }

    /// The outdated servers that still start.
    pub fn outdated_starts(&self) -> impl Iterator<Item = &Server> {
        self.members.iter().filter(|member| member.is_outdated_start()).map(|member| &member.server)
    }

    /// The old servers whose early stop would stay within `max_unavailable`.
    pub fn early_stop_candidates(&self) -> Vec<Server> {
        let available = self.number_of(|member| member.is_available);
        let needed = self.count.saturating_sub(self.budget.max_unavailable);
        let old = self.members.iter().filter(|member| member.is_old());
        let allowed = old.filter(|member| {
            self.budget.max_unavailable > 0
                && available - usize::from(member.is_available) >= needed
        });
        allowed.map(|member| member.server.clone()).collect()
    }

    /// The number of further extra servers that `max_surge` allows. A server counts until it has
    /// ended.
    pub fn surge_left(&self) -> usize {
        (self.count + self.budget.max_surge).saturating_sub(self.members.len() + self.shutting_down)
    }

    /// The servers that have started, or will do so soon, and are not available yet.
    pub fn in_progress(&self) -> usize {
        self.successors + self.number_of(|member| member.was_never_available && !member.is_old())
    }

    /// The number of old servers whose replacements may begin now. The two limits of the budget do
    /// not add up, so 1 and 1 replace one server at a time.
    pub fn old_to_replace(&self) -> usize {
        let Budget { max_surge, max_unavailable } = self.budget;
        let most = if self.proven_on.is_empty() { 1 } else { max_surge.max(max_unavailable) };

        // A failing server stops first, and so gets the first extra server.
        let covered = self.extras().saturating_sub(self.number_of(Member::is_failing));
        let uncovered = self.number_of(Member::is_old).saturating_sub(covered);
        uncovered.min(most.saturating_sub(self.in_progress() + self.missing()))
    }

    // The replacement of failing servers. No budget applies to them.

    /// The failing servers that may be replaced now.
    pub fn failing_servers(&self) -> impl Iterator<Item = &Server> {
        self.members.iter().filter(|member| self.is_due(member)).map(|member| &member.server)
    }

    /// The number of them that have no extra server yet.
    pub fn failing_to_replace(&self) -> usize {
        let uncovered = self.failing_servers().count().saturating_sub(self.extras());
        if self.may_be_overloaded() { uncovered.min(1) } else { uncovered }
    }

    /// Whether at most half of the servers are proven. The others may then fail their checks only
    /// because of the load, and each restart would make that worse.
    fn may_be_overloaded(&self) -> bool {
        2 * self.number_of(|member| member.is_proven) <= self.count
    }

    /// Whether it is time to replace a failing server. It first gets `min_ready` to recover. In an
    /// overload, it then also waits until no other server changes, so that only one restarts at a
    /// time. It skips that second wait if:
    ///
    /// - it must go anyway, and a server that stays is proven, or
    /// - the only changes are the failing starts on another worker, which may never end, or
    /// - its worker is draining, and the previous move has had its chance.
    fn is_due(&self, member: &Member) -> bool {
        if !member.is_failing() || !self.is_given_up(member) {
            return false;
        }

        let has_good_server = || self.members.iter().any(|other| other.is_proven && !other.must_go);
        let is_on_broken = self.broken_worker.as_ref().is_some_and(|on| member.server.is_on(on));
        let has_turn = if member.server.is_on_draining_worker() {
            !self.is_leaving_drain && !self.has_new_server
        } else {
            !self.has_change || !self.has_change_elsewhere && !is_on_broken
        };
        has_turn || !self.may_be_overloaded() || member.must_go && has_good_server()
    }

    /// A server that must go needs no time to recover, unless its replacement may never serve.
    fn is_given_up(&self, member: &Member) -> bool {
        member.is_settled || member.must_go && !self.is_replacement_doubtful
    }

    /// Whether the failed starts of the caller's version are probably the fault of their places,
    /// because the version has worked elsewhere.
    pub fn has_version_worked(&self, service: &Service) -> bool {
        let has_hung = |Member { server, .. }: &Member| {
            server.status == AllocationStatus::Unhealthy && service.has_version(&server.held.claim)
        };
        !self.proven_on.is_empty()
            || self.broken_worker.is_some() && self.members.iter().any(has_hung)
    }
}

fn read_members(roster: &Roster, service: &Service, memory: &Memory) -> Vec<Member> {
    let servers = roster.counted().sorted_by_key(|server| server.held.grant.gang).collect_vec();
    let is_like_oldest =
        |server: &Server| has_same_version(&server.held.claim, &servers[0].held.claim);
    let first_other = servers.iter().position(|server| !is_like_oldest(server));

    let member = |(at, server): (usize, &&Server)| {
        Member::new(server, first_other.is_some_and(|first| first <= at), service, memory)
    };
    servers.iter().enumerate().map(member).collect()
}

fn sort_by_usefulness(members: &mut [Member]) {
    let mut on_worker = BTreeMap::<WorkerName, (usize, usize)>::new();
    for member in members.iter() {
        let (all, staying) = on_worker.entry(member.worker().clone()).or_default();
        *all += 1;
        *staying += usize::from(!member.needs_replacement());
    }

    members.sort_by_cached_key(|member| {
        let (all, staying) = on_worker[member.worker()];
        let worker = WorkerRank {
            is_ready: !member.server.is_on_draining_worker(),
            replaced: if member.must_go { staying } else { 0 },
            servers: Reverse(all),
        };
        let Member { must_go, is_available, is_proven, is_crash_looping, .. } = *member;
        let usefulness = match member.server.status {
            AllocationStatus::Starting if is_crash_looping => Usefulness::CrashLooping,
            AllocationStatus::Starting => Usefulness::Starting,
            status @ (AllocationStatus::Unhealthy | AllocationStatus::Unknown) => {
                let may_work = status == AllocationStatus::Unknown;
                Usefulness::Failing { is_on_ready_worker: worker.is_ready, may_work }
            }
            // A member never has the last three.
            AllocationStatus::Active
            | AllocationStatus::Unreachable
            | AllocationStatus::Draining
            | AllocationStatus::Stopping => {
                Usefulness::Active { stays: !must_go, is_available, is_proven, worker }
            }
        };
        (usefulness, Reverse(member.server.held.grant.gang))
    });
}
