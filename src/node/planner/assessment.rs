//! Judges the servers of a service by the table and the memory: which ones are old or proven, and
//! which ones the service can spare.

use std::cmp::Reverse;

use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};

use crate::memory::Memory;
use crate::servers::{Condition, Roster, Server};
use crate::service::Service;

/// A server that counts towards the size of the service. The crate's documentation has the terms.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    pub server: Server,
    pub is_old: bool,
    is_settled: bool,
    pub is_proven: bool,
}

impl Member {
    fn new(server: &Server, service: &Service, memory: &Memory) -> Member {
        let is_old = matches!(server.condition, Condition::Unhealthy | Condition::Unknown)
            || server.is_on_draining_worker
            || memory.is_outdated(&server.held.claim);
        let is_settled = memory.is_settled(server, service.min_ready);
        let is_proven = match server.condition {
            Condition::Working => is_settled,
            Condition::Starting => planted::is(Bug::StartingServerCounts),
            _ => false,
        };
        Member { server: server.clone(), is_old, is_settled, is_proven }
    }

    fn usefulness(&self) -> u8 {
        match self.server.condition {
            Condition::Starting => 0,
            Condition::Unhealthy => 1,
            Condition::Unknown => 2,
            _ if self.is_old => 3,
            _ if !self.is_proven => 4,
            _ => 5,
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
    pub old: usize,
    /// All servers are settled, and none is shutting down.
    is_calm: bool,
}

impl Assessment {
    pub fn new(roster: &Roster, service: &Service, memory: &Memory) -> Assessment {
        let members = roster.counted().map(|server| Member::new(server, service, memory));
        let members = members
            .sorted_by_key(|member| (member.usefulness(), Reverse(member.server.held.grant.gang)))
            .collect_vec();

        Assessment {
            count: memory.count(),
            proven: members.iter().filter(|member| member.is_proven).count(),
            old: members.iter().filter(|member| member.is_old).count(),
            is_calm: members.iter().all(|member| member.is_settled)
                && !roster.servers.iter().any(Server::is_shutting_down),
            members,
        }
    }

    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// The count, plus one for an extra server while another one is old.
    pub fn target(&self) -> usize {
        self.count + usize::from(self.count > 0 && self.old > 0)
    }

    /// Whether it is time to replace this server. It waits for all other changes, so a broken
    /// version or an overload costs only one server. If most servers are proven, there is no
    /// overload, and an unhealthy one need not wait.
    pub fn is_due(&self, member: &Member) -> bool {
        let hangs = member.server.condition == Condition::Unhealthy && 2 * self.proven > self.count;
        member.is_old && member.is_settled && (self.is_calm || hangs)
    }

    /// Whether the service can lose this server now, if it needs this many that work.
    pub fn can_spare(&self, member: &Member, needed: usize) -> bool {
        let others_suffice = self.proven - usize::from(member.is_proven) >= needed;
        match member.server.condition {
            Condition::Starting => true,
            Condition::Working => others_suffice,
            _ => others_suffice || self.is_due(member),
        }
    }

    /// Whether the service would request another server after the end of this one.
    pub fn needs_place_of(&self, server: &Server) -> bool {
        let others = self.members.iter().filter(|other| other.server.name() != server.name());
        let has_old = others.clone().any(|other| other.is_old);
        others.count() < self.count + usize::from(self.count > 0 && has_old)
    }
}
