//! The rules for the record of a new or returning member, as pure functions.
//!
//! - The first contact with a node binds the member's id to its data directory, permanently.
//! - With TLS, the id is also bound to the name in one certificate.
//! - Two members share a certificate only if they have the same peer address. The node has then
//!   lost its data directory, and its new member replaces the former one.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use portwarden_raft::{Member, NodeId};

use super::member_change::{NotChanged, Requester};

/// The effect of a request to add a member that exists already.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Readmission {
    Unchanged,
    /// The node has joined for the first time, or has another client address.
    Updated(Member),
    /// The node has another peer address, see [`super::moves`].
    Moved(Member),
}

/// Compares the requested record of a member with the one that the cluster holds.
pub(super) fn readmit(
    id: NodeId,
    held: &Member,
    given: &Member,
    by: &Requester,
) -> Result<Readmission, NotChanged> {
    // Only the node itself can report a new address, and a move needs the same data directory.
    let is_node = matches!(by, Requester::Node { .. });
    let may_move = is_node && given.incarnation == held.incarnation;
    let is_unbound = held.certificate.is_empty() || given.certificate.is_empty();
    for (what, held, given, may_change) in [
        ("peer address", &held.peer, &given.peer, may_move),
        ("client address", &held.client, &given.client, is_node),
        ("certificate", &held.certificate, &given.certificate, is_unbound),
    ] {
        if held != given && !may_change {
            let (held, given) = (held.clone(), given.clone());
            return Err(NotChanged::OtherAddress { id, what, held, given });
        }
    }

    let updated = held.joined(&given.incarnation, &given.client, &given.certificate);
    Ok(if held.peer != given.peer {
        Readmission::Moved(Member { peer: given.peer.clone(), ..updated })
    } else if updated == *held {
        Readmission::Unchanged
    } else {
        Readmission::Updated(updated)
    })
}

/// Fails if another member uses the certificate of `new` at another address.
pub(super) fn check_certificate(
    members: &BTreeMap<NodeId, &Member>,
    id: NodeId,
    new: &Member,
) -> Result<(), NotChanged> {
    let certificate = &new.certificate;
    if certificate.is_empty() {
        return Ok(());
    }

    for (&other, held) in members {
        if other != id && held.certificate == *certificate && held.peer != new.peer {
            return Err(NotChanged::CertificateUsed {
                id: other,
                certificate: certificate.clone(),
            });
        }
    }
    Ok(())
}

/// Chooses the id of a node that joins without one. A node that retries its request gets the same
/// id. So does the node at an address that an operator has added.
pub(super) fn choose_id(
    members: &BTreeMap<NodeId, &Member>,
    ever_used: impl Iterator<Item = NodeId>,
    incarnation: &str,
    peer: &str,
) -> NodeId {
    let is_own = |member: &Member| {
        member.incarnation == incarnation || member.is_pending() && member.peer == peer
    };
    if let Some((id, _)) = members.iter().find(|(_, member)| is_own(member)) {
        return *id;
    }

    let used: BTreeSet<_> = ever_used.chain(members.keys().copied()).collect();
    let next = used.last().map_or(1, |last| last.saturating_add(1));
    // The search wraps around, because an operator may have given a member the id `NodeId::MAX`.
    (next..=NodeId::MAX).chain(1..next).find(|id| !used.contains(id)).unwrap_or(next)
}

/// Removes new certificates from the records if several members show the same one, because a
/// certificate can speak for only one member. Returns their names.
pub(super) fn remove_shared_certificates(
    members: &BTreeMap<NodeId, &Member>,
    outdated: &mut BTreeMap<NodeId, Member>,
) -> BTreeSet<String> {
    let newest = members.iter().map(|(id, member)| outdated.get(id).unwrap_or(member));
    let named = newest.filter(|member| !member.certificate.is_empty());
    // Members with the same address do not count as sharing: one has lost its data directory, and
    // replaces the other.
    let places = named.map(|member| (&member.certificate, &member.peer)).unique();
    let shared: BTreeSet<_> = places.map(|(name, _)| name.clone()).duplicates().collect();
    outdated.retain(|id, member| {
        let Some(before) = members.get(id) else { return false };
        if shared.contains(&member.certificate) {
            member.certificate = before.certificate.clone();
        }
        *member != **before
    });
    shared
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_itself_changes_its_addresses() {
        let held = Member { peer: "a".into(), incarnation: "disk".into(), ..Member::default() };
        let node = Requester::Node { incarnation: "disk".into(), certificate: None };
        let moved = Member { peer: "b".into(), ..held.clone() };
        let updated = Member { client: "c".into(), ..held.clone() };

        assert_eq!(readmit(1, &held, &held, &node), Ok(Readmission::Unchanged));
        assert_eq!(readmit(1, &held, &moved, &node), Ok(Readmission::Moved(moved.clone())));
        assert_eq!(readmit(1, &held, &updated, &node), Ok(Readmission::Updated(updated.clone())));
        for given in [moved, updated] {
            let refused = readmit(1, &held, &given, &Requester::Operator);
            assert!(matches!(refused, Err(NotChanged::OtherAddress { .. })), "{refused:?}");
        }
    }

    #[test]
    fn certificate_of_several_members_is_not_bound() {
        let member = |id: NodeId, client: &str, certificate: &str| Member {
            peer: format!("node{id}"),
            client: client.into(),
            certificate: certificate.into(),
            ..Member::default()
        };
        let all = |records: [(&str, &str); 4]| {
            let records = (1..).zip(records);
            records.map(|(id, (client, name))| (id, member(id, client, name))).collect()
        };
        let held: BTreeMap<_, _> = all([("a", "one"), ("b", ""), ("c", ""), ("d", "")]);
        let members = held.iter().map(|(id, member)| (*id, member)).collect();
        let mut outdated = all([("new", "one"), ("b", "one"), ("new", "one"), ("d", "four")]);
        let shared = remove_shared_certificates(&members, &mut outdated);
        assert_eq!(shared, BTreeSet::from(["one".to_string()]));
        let expected = [(1, "new", "one"), (3, "new", ""), (4, "d", "four")];
        let expected = expected.map(|(id, client, name)| (id, member(id, client, name)));
        assert_eq!(outdated, BTreeMap::from(expected));
        // The new self of a node that has lost its data directory.
        let new = (5, Member { incarnation: "new".into(), ..member(1, "a", "one") });
        let members = [(1, &held[&1]), (5, &new.1)].into();
        assert_eq!(remove_shared_certificates(&members, &mut BTreeMap::new()), BTreeSet::new());
    }
}
