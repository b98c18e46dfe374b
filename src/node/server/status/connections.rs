//! Explains the outcomes of the new connections that the members have tried to each other.
//!
//! One cause fails many attempts. If member 3 lacks the new CA, four of the six attempts among
//! three members fail. So all refused certificates are one problem, and so are all blocked links.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_proto::peer::connection_attempt::Outcome;
use portwarden_proto::peer::{ConnectionAttempt, ConnectionCheck};
use portwarden_raft::NodeId;

use crate::common::problem::{BlockedLink, Problem, RefusedCertificate};

/// The check of each member that has completed one.
pub(super) struct Connections(pub BTreeMap<NodeId, ConnectionCheck>);

/// The member `by` refuses the certificate of the member `holder`.
struct Refusal<'a> {
    by: NodeId,
    holder: NodeId,
    why: &'a str,
}

impl Connections {
    /// All attempts, each with its caller.
    fn attempts(&self) -> impl Iterator<Item = (NodeId, &ConnectionAttempt)> {
        self.0.iter().flat_map(|(caller, check)| {
            check.attempts.iter().map(move |attempt| (*caller, attempt))
        })
    }

    fn attempts_to(&self, target: NodeId) -> impl Iterator<Item = &ConnectionAttempt> {
        self.attempts().map(|(_, attempt)| attempt).filter(move |attempt| attempt.target == target)
    }

    pub fn have_all_succeeded(&self) -> bool {
        self.attempts().all(|(_, attempt)| attempt.outcome() == Outcome::Connected)
    }

    /// Whether any member has a sign that this one runs.
    pub fn is_running(&self, id: NodeId) -> bool {
        let shows_life = |attempt: &ConnectionAttempt| {
            attempt.is_calling
                || matches!(attempt.outcome(), Outcome::Connected | Outcome::LargeMessageLost)
        };
        self.0.contains_key(&id) || self.attempts_to(id).any(shows_life)
    }

    /// The reason of an attempt to this member that had this outcome.
    pub fn reason(&self, id: NodeId, outcome: Outcome) -> Option<&str> {
        let attempt = self.attempts_to(id).find(|attempt| attempt.outcome() == outcome)?;
        Some(&attempt.why)
    }

    /// Members that have restarted meanwhile have measured less, so the longest time counts.
    pub fn silent_for(&self, id: NodeId) -> Duration {
        let longest_ms = self.attempts_to(id).map(|attempt| attempt.silent_for_ms).max();
        Duration::from_millis(longest_ms.unwrap_or(0))
    }

    /// Both sides may report a refusal. The refusing side has the more precise reason.
    fn refusals(&self) -> impl Iterator<Item = Refusal<'_>> {
        let with = |outcome| self.attempts().filter(move |(_, tried)| tried.outcome() == outcome);
        let made = with(Outcome::TargetCertificateRefused).map(|(by, attempt)| Refusal {
            by,
            holder: attempt.target,
            why: &attempt.why,
        });
        let received = with(Outcome::CallerCertificateRefused).map(|(holder, attempt)| Refusal {
            by: attempt.target,
            holder,
            why: &attempt.why,
        });
        made.chain(received).unique_by(|refusal| (refusal.by, refusal.holder))
    }

    /// Whether this member refuses a certificate, or has one that is refused.
    pub fn has_certificate_conflict(&self, id: NodeId) -> bool {
        self.refusals().any(|refusal| refusal.by == id || refusal.holder == id)
    }

    pub fn certificate_problem(&self) -> Option<Problem> {
        let mut refusers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for Refusal { by, holder, why } in self.refusals() {
            refusers.entry((holder, why)).or_default().insert(by);
        }
        if refusers.is_empty() {
            return None;
        }

        let refused = refusers.into_iter().map(|((holder, why), by)| {
            let name = self.0.get(&holder).map(|check| check.certificate.clone());
            RefusedCertificate { by, holder, name, why: why.into() }
        });
        let holders = self.refusals().map(|refusal| refusal.holder).unique();
        let silent_holder = holders.filter(|id| !self.0.contains_key(id)).exactly_one().ok();
        Some(Problem::CertificatesRefused { refused: refused.collect(), silent_holder })
    }

    /// The pairs of members between which a large message was lost, each with the lower id first.
    fn links_without_large_messages(&self) -> BTreeSet<[NodeId; 2]> {
        let lost =
            self.attempts().filter(|(_, tried)| tried.outcome() == Outcome::LargeMessageLost);
        lost.map(|(caller, tried)| [caller.min(tried.target), caller.max(tried.target)]).collect()
    }

    pub fn loses_large_messages(&self, id: NodeId) -> bool {
        self.links_without_large_messages().iter().any(|link| link.contains(&id))
    }

    pub fn large_message_problem(&self) -> Option<Problem> {
        let links = self.links_without_large_messages();
        let is_on_all = |id: &NodeId| links.iter().all(|link| link.contains(id));
        let common = links.first()?.iter().copied().filter(is_on_all).exactly_one().ok();
        Some(Problem::LargeMessagesLost { links, common })
    }

    /// Describes the failed attempts to running members that neither a certificate nor a `starved`
    /// member explains.
    ///
    /// While a member is down, the attempts have little time. A failure then counts only if the
    /// open connection fails too.
    pub fn link_problem(&self, is_any_down: bool, starved: &BTreeSet<NodeId>) -> Option<Problem> {
        let refused = self.refusals().map(|refusal| BTreeSet::from([refusal.by, refusal.holder]));
        let refused: BTreeSet<_> = refused.collect();
        let blocked = self.attempts().filter(|(caller, attempt)| {
            let link = BTreeSet::from([*caller, attempt.target]);
            attempt.outcome() == Outcome::Unreachable
                && (!is_any_down || attempt.silent_for_ms > 0)
                && self.is_running(attempt.target)
                && !refused.contains(&link)
                && starved.is_disjoint(&link)
        });

        let links = blocked.map(|(caller, ConnectionAttempt { target, peer, why, .. })| {
            BlockedLink { caller, target: *target, peer: peer.clone(), why: why.clone() }
        });
        let links = links.collect_vec();
        (!links.is_empty()).then_some(Problem::LinksBlocked(links))
    }
}
