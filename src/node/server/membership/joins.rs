//! Adds members: the leader's side of a request to join, and of `member add`.
//!
//! This file collects the evidence from the network. [`admission`] has the rules for the records,
//! and [`bootstrap`] the side of the joining node.

use std::time::Duration;

use openraft::ChangeMembers;
use portwarden_identity::CertificateId;
use portwarden_proto::peer;
use portwarden_raft::{Member, NodeId, RESTORED_INDEX};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::{info, warn};

use super::admission::{self, Readmission};
use super::member_change::{MEMBERS_MAX, MemberChange, NotChanged, Requester};
use super::probe::PROBE_TIMEOUT;
use super::view::{CONTACT_TIMEOUT, MembershipView, POLL_INTERVAL};
use super::{Membership, bootstrap, sizing};
use crate::common::outcome::Deadline;
use crate::requests::certificates::why_refused;

/// How long a request to join may take. The joining node then sends it again.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a node tries to join again through one member, before it tries the next one.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of an address in a request to join. A host name has at most 253 bytes.
const ADDRESS_MAX_BYTES: usize = 260;

impl Membership {
    /// Handles the request of a node that wants to join. A follower responds with the address of
    /// the leader. The caller has checked the header.
    pub(crate) async fn handle_join(
        &self,
        request: peer::JoinRequest,
        certificate: Option<&CertificateId>,
    ) -> Result<peer::JoinResponse, Status> {
        let peer::JoinRequest { header, peer, client, feature_level_max } = request;
        let header = header.unwrap_or_default();
        if header.from_incarnation.is_empty() || peer.is_empty() {
            return Err(Status::invalid_argument(
                "a request to join needs the node's incarnation and peer address",
            ));
        }
        check_join_addresses(&peer, &client)?;

        if let Some(id) = self.awaited_voter_at(&peer)
            && (header.from == 0 || header.from == id)
        {
            return Ok(peer::JoinResponse { id, leader_peer: String::new() });
        }

        let deadline = Instant::now() + JOIN_REQUEST_TIMEOUT;
        if let Some(leader) = self.replica.route(deadline).await.map_err(not_now)? {
            let view = self.view();
            let leader_peer = view.member(leader).map_err(not_now)?.peer.clone();
            return Ok(peer::JoinResponse { leader_peer, id: 0 });
        }

        if let Some(certificate) = certificate
            && !self.certificates.confirm(certificate, deadline).await.map_err(not_now)?
        {
            return Err(Status::failed_precondition(why_refused(certificate)));
        }

        let certificate = certificate.map(|certificate| certificate.name.to_string());
        let incarnation = header.from_incarnation;
        let table = self.replica.table();
        let id = match header.from {
            0 => {
                let ever_used = table.state.members().map(|(id, _)| id);
                admission::choose_id(&self.view().members(), ever_used, &incarnation, &peer)
            }
            id => id,
        };

        let level = table.state.feature_level;
        let known = feature_level_max;
        if known < level {
            let why = format!(
                "the cluster has feature level {level}, and node {id} supports only up to {known}: \
                 start the build that the other nodes run, or a newer one"
            );
            return Err(Status::failed_precondition(why));
        }

        if let Some(certificate) = &certificate {
            self.check_certificate_at(id, &peer, certificate).await?;
        }

        let held = self.view().member(id).ok().cloned();
        if let Some(held) = held.filter(|held| held.incarnation == incarnation && held.peer != peer)
        {
            self.check_move(id, &held.peer, &peer, &header.from_session).await?;
        }

        let by = Requester::Node { incarnation, certificate };
        let add = MemberChange::Add { id, peer, client, by };
        match self.change_members(add, deadline).await {
            Ok(()) => Ok(peer::JoinResponse { id, leader_peer: String::new() }),
            Err(
                why @ (NotChanged::Call(_) | NotChanged::UnderWay | NotChanged::NoQuorum { .. }),
            ) => Err(not_now(why)),
            // The old member at this address may not count as silent yet.
            Err(why @ NotChanged::AddressUsed { .. }) if self.keeps_size() => Err(not_now(why)),
            // Another node has got the chosen id in the meantime.
            Err(why @ (NotChanged::IdUsed(_) | NotChanged::OtherAddress { .. }))
                if header.from == 0 =>
            {
                Err(not_now(why))
            }
            Err(why) => Err(Status::failed_precondition(why.to_string())),
        }
    }

    /// Returns the id that a restore has listed for this address, until the first election.
    ///
    /// A node with `--expect` can vote only once it has its id, so it cannot wait for a leader to
    /// provide that. With the id, it continues like a node with `--id` and `--initial-cluster`.
    fn awaited_voter_at(&self, peer: &str) -> Option<NodeId> {
        let view = self.view();
        if view.metrics.last_log_index != Some(RESTORED_INDEX) {
            return None;
        }

        let mut members = view.members().into_iter();
        members.find(|(_, member)| member.is_pending() && member.peer == peer).map(|(id, _)| id)
    }

    /// A member is bound to the certificate at the address that it names. That must be the
    /// certificate of its request, or a node could join as another one.
    async fn check_certificate_at(
        &self,
        id: NodeId,
        peer: &str,
        certificate: &str,
    ) -> Result<(), Status> {
        let shown = self.replica.network.certificate_of(id, peer).await.map_err(not_now)?;
        if shown != certificate {
            let why = format!(
                "{peer} shows the certificate {shown}, and node {id} joins with the certificate \
                 {certificate}: start the node with its own address (--advertise-peer)"
            );
            return Err(Status::failed_precondition(why));
        }
        Ok(())
    }

    pub(super) fn new_record(&self, peer: String, client: String, by: &Requester) -> Member {
        // The stored record has empty strings for the values that are not bound yet.
        let (incarnation, certificate) = match by.clone() {
            Requester::Operator => (String::new(), String::new()),
            Requester::Node { incarnation, certificate } => {
                (incarnation, certificate.unwrap_or_default())
            }
        };
        Member {
            cluster_id: self.replica.cluster_id().unwrap_or_default().into(),
            peer,
            client,
            incarnation,
            begins_at_level: 0,
            fingerprint: self.certificates().record(&certificate).and_then(|held| held.node),
            certificate,
        }
    }

    /// Adds a learner. If the member exists, this updates its record where that is allowed.
    pub(super) async fn add(
        &self,
        view: &MembershipView,
        id: NodeId,
        member: Member,
        by: &Requester,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        admission::check_certificate(&view.members(), id, &member)?;

        if let Ok(held) = view.member(id) {
            return match admission::readmit(id, held, &member, by)? {
                Readmission::Unchanged => Ok(()),
                Readmission::Updated(member) => {
                    let change = ChangeMembers::SetNodes([(id, member)].into());
                    self.editor.commit(view, change, deadline).await
                }
                Readmission::Moved(member) => {
                    self.check_addresses(view, id, &member).await?;
                    self.record_move(view, id, member, deadline).await
                }
            };
        }

        if self.replica.table().state.member_incarnation(id).is_some() {
            return Err(NotChanged::IdUsed(id));
        }
        self.check_addresses(view, id, &member).await?;
        self.assessor.roster(view).check_learner_change()?;
        if self.remove_learners_at(view, &member.peer, deadline).await? {
            // The addition is decided again, on the new membership.
            return Err(NotChanged::UnderWay);
        }
        if view.members().len() >= MEMBERS_MAX {
            return Err(NotChanged::TooMany);
        }

        info!(id, peer = member.peer, "adding a member");
        self.editor.commit(view, ChangeMembers::AddNodes([(id, member)].into()), deadline).await
    }

    /// Removes the learners whose address a new node has taken, and returns whether there were any.
    /// Otherwise a node that loses its disk in a crash loop would fill the membership.
    async fn remove_learners_at(
        &self,
        view: &MembershipView,
        peer: &str,
        deadline: Deadline,
    ) -> Result<bool, NotChanged> {
        let at_address = self.assessor.roster(view).select(|held| held.peer == peer);
        let learners = &at_address - &view.voters();
        if learners.is_empty() {
            return Ok(false);
        }

        self.editor.commit(view, ChangeMembers::RemoveNodes(learners.clone()), deadline).await?;
        learners.into_iter().for_each(sizing::report_removal);
        Ok(true)
    }

    /// Fails if another member has one of the addresses of this one.
    async fn check_addresses(
        &self,
        view: &MembershipView,
        id: NodeId,
        member: &Member,
    ) -> Result<(), NotChanged> {
        let addresses = [&member.peer, &member.client];
        for (other, held) in view.members().into_iter().filter(|(other, _)| *other != id) {
            let used = addresses.into_iter().find(|a| [&held.peer, &held.client].contains(a));
            if let Some(address) = used
                && !self.has_taken_place_of(other, held, member).await
            {
                return Err(NotChanged::AddressUsed { id: other, address: address.clone() });
            }
        }
        Ok(())
    }

    /// Returns whether the cluster maintains its number of voters automatically.
    fn keeps_size(&self) -> bool {
        self.replica.view.with_table(|table| table.state.sizing().is_some())
    }

    /// Returns whether a new node runs at the address of this member, which is unreachable: it has
    /// lost its data directory. Only a cluster that keeps its size accepts the new node, because
    /// only there the leader removes the old member.
    async fn has_taken_place_of(&self, old: NodeId, held: &Member, new: &Member) -> bool {
        if !self.keeps_size() || new.is_pending() || held.peer != new.peer {
            return false;
        }
        let answer = self.replica.network.probe_address(&new.peer, PROBE_TIMEOUT).await;
        let is_gone = async {
            while !self.assessor.verdict(old).is_absent() {
                sleep(POLL_INTERVAL).await;
            }
        };
        answer.is_ok_and(|answer| answer.incarnation == new.incarnation)
            && timeout(CONTACT_TIMEOUT * 2, is_gone).await.is_ok()
    }

    /// Joins the cluster again if the first attempt was lost.
    ///
    /// A joining node is a learner as soon as its log has the entry that adds it. If the leader
    /// stops before this entry is committed, the next leader does not have the entry, and never
    /// contacts the node.
    pub(super) async fn join_again_if_lost(&self, view: &MembershipView) {
        let id = self.replica.id();
        let Ok(own) = view.member(id) else { return };
        if view.voters().contains(&id) || view.has_leader() {
            return;
        }
        // The table has every member whose addition was committed.
        if self.replica.view.with_table(|table| table.state.member_incarnation(id).is_some()) {
            return;
        }

        let members = view.members();
        for (_, member) in members.into_iter().filter(|(other, _)| *other != id) {
            let (config, network) = (&self.config, &self.replica.network);
            let join = bootstrap::join(config, &own.peer, &member.peer, network);
            match timeout(REJOIN_TIMEOUT, join).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => {
                    warn!(%error, "cannot join the cluster again");
                    sleep(REJOIN_TIMEOUT).await;
                }
                Err(_) => {}
            }
        }
    }
}

fn check_join_addresses(peer: &str, client: &str) -> Result<(), Status> {
    if peer.len().max(client.len()) > ADDRESS_MAX_BYTES {
        let limit = format!("an address has more than {ADDRESS_MAX_BYTES} bytes");
        return Err(Status::invalid_argument(limit));
    }

    // The addresses are printed in terminals and written to configuration files, so control
    // characters are refused.
    for address in [peer, client] {
        if !address.bytes().all(|byte| byte.is_ascii_graphic()) {
            let why = format!("the address {address:?} must have only printable ASCII characters");
            return Err(Status::invalid_argument(why));
        }
    }
    Ok(())
}

/// A transient failure of a request to join.
fn not_now(why: impl ToString) -> Status {
    Status::unavailable(why.to_string())
}
