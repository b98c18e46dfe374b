//! Judges the servers of a service by the table and the memory: which ones need a replacement, and
//! which ones may stop now.

use std::cmp::Reverse;

use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};
use portwarden_table::WorkerName;

use crate::memory::Memory;
use crate::servers::{Condition, Roster, Server};
use crate::service::Service;

/// A server that counts towards the size of the service. The crate's documentation has the terms.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    pub server: Server,
    pub needs_replacement: bool,
    /// The server is outdated, or its worker is draining.
    must_go: bool,
    /// The planner waits for this server, because it starts or has changed its state recently.
    is_changing: bool,
    pub is_proven: bool,
}

/// The order in which servers stop.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Usefulness {
    Starting,
    Unhealthy,
    Unknown,
    Working { stays: bool, is_proven: bool },
}

impl Member {
    fn new(server: &Server, service: &Service, memory: &Memory) -> Member {
        let must_go = server.is_on_draining_worker || memory.is_outdated(&server.held.claim);
        let is_settled = memory.settles_in(server, service.min_ready).is_zero();
        let (is_failing, is_proven) = match server.condition {
            Condition::Starting => (false, planted::is(Bug::StartingServerCounts)),
            Condition::Working => (false, is_settled),
            _ => (true, false),
        };

        // A server that must go need not settle first. One whose health flaps would never do so.
        let is_changing = server.condition == Condition::Starting || !(is_settled || must_go);
        let needs_replacement = must_go || is_failing;
        Member { server: server.clone(), needs_replacement, must_go, is_changing, is_proven }
    }

    fn usefulness(&self) -> Usefulness {
        match self.server.condition {
            Condition::Starting => Usefulness::Starting,
            Condition::Unhealthy => Usefulness::Unhealthy,
            Condition::Unknown => Usefulness::Unknown,
            _ => Usefulness::Working { stays: !self.needs_replacement, is_proven: self.is_proven },
        }
    }
}

#[derive(Debug)]
pub(crate) struct Assessment {
    /// The highest count of the recent calls.
    pub count: usize,
    /// The least useful server is first, and among equals the newest. So if each replacement fails
    /// too, only one slot restarts.
    pub members: Vec<Member>,
    pub proven: usize,
    /// A server is proven, and stays.
    has_good_server: bool,
    /// The workers of the servers that are changing or shutting down.
    changing_on: Vec<WorkerName>,
    broken_worker: Option<WorkerName>,
}

impl Assessment {
    pub fn new(roster: &Roster, service: &Service, memory: &Memory) -> Assessment {
        let members = roster.counted().map(|server| Member::new(server, service, memory));
        let members = members
            .sorted_by_key(|member| (member.usefulness(), Reverse(member.server.held.grant.gang)))
            .collect_vec();

        let changing = members.iter().filter(|member| member.is_changing);
        let leaving = roster.servers.iter().filter(|server| server.is_shutting_down());
        let changing = changing.map(|member| &member.server).chain(leaving);
        Assessment {
            count: memory.count(),
            proven: members.iter().filter(|member| member.is_proven).count(),
            has_good_server: members.iter().any(|member| member.is_proven && !member.must_go),
            changing_on: changing
                .map(|server| server.held.worker.clone())
                .sorted()
                .dedup()
                .collect(),
            broken_worker: memory.broken_worker(service).cloned(),
            members,
        }
    }

    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// The count, plus one for an extra server while another one needs a replacement.
    pub fn target(&self) -> usize {
        self.target_with(self.members.iter())
    }

    fn target_with<'a>(&self, mut members: impl Iterator<Item = &'a Member>) -> usize {
        let wants_extra = self.count > 0 && members.any(|member| member.needs_replacement);
        self.count + usize::from(wants_extra)
    }

    /// Whether the service would request another server after the end of this one.
    pub fn needs_place_of(&self, server: &Server) -> bool {
        let others = self.members.iter().filter(|other| other.server.name() != server.name());
        others.clone().count() < self.target_with(others)
    }

    /// Whether it is time to replace this server. It waits for all other changes, so a broken
    /// version or an overload costs only one server.
    pub fn is_due(&self, member: &Member) -> bool {
        let may_begin = self.changing_on.is_empty() || self.hangs(member);
        member.needs_replacement && !member.is_changing && may_begin
    }

    /// Whether an unhealthy server need not wait for the other changes. That is so if:
    ///
    /// - most servers are proven, so there is no overload, or
    /// - it must go anyway, and a server that stays is proven, or
    /// - the only changes are the failing starts on another worker, which may never end.
    fn hangs(&self, member: &Member) -> bool {
        let Server { condition, held, .. } = &member.server;
        if *condition != Condition::Unhealthy {
            return false;
        }

        let broken_worker = self.broken_worker.as_ref().filter(|worker| **worker != held.worker);
        2 * self.proven > self.count
            || (member.must_go && self.has_good_server)
            || self.changing_on.iter().all(|worker| Some(worker) == broken_worker)
    }

    /// Whether the failed starts of the caller's version are probably the fault of their workers,
    /// because the version has worked elsewhere.
    pub fn has_version_worked(&self, service: &Service) -> bool {
        self.members.iter().any(|member| {
            let Server { condition, held, .. } = &member.server;
            let has_hung = *condition == Condition::Unhealthy && self.broken_worker.is_some();
            (member.is_proven || has_hung) && service.has_version(&held.claim)
        })
    }

    /// Whether the service can lose this server now, if it needs this many that work.
    pub fn may_stop(&self, member: &Member, needed: usize) -> bool {
        let others_suffice = self.proven - usize::from(member.is_proven) >= needed;
        match member.server.condition {
            Condition::Starting => true,
            Condition::Working => others_suffice,
            _ => others_suffice || self.is_due(member),
        }
    }
}
