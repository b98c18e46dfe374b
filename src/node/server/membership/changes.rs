//! Changes of the cluster membership. The leader makes them, one at a time.
//!
//! A new node joins as a learner, which receives the log but has no vote. Once it has caught up, an
//! operator or the leader ([`sizing`](super::sizing)) promotes it to a voter. Removal is permanent:
//! its id is never used again.
//!
//! - Every change names the membership on which it is based. If two operators make changes at the
//!   same time, the second change is decided again on the result of the first.
//! - Adding or removing a voter takes two log entries, with a joint configuration in between (Raft
//!   dissertation, section 4.3). If a leader fails between the two, the next leader finishes the
//!   change.
//! - A member that an operator has added is *pending* until its node has contacted the leader. Then
//!   the incarnation of the node is written into the membership. It binds the id to that data
//!   directory permanently.
//! - With TLS, the membership also binds the id to the name in the certificate that the member's
//!   address shows. If a cluster begins to use TLS, its first leader reads these names.
//! - Leadership is transferred only to a live voter that has the whole log. From the start of the
//!   transfer until another node leads, openraft's leader refuses writes.
//! - If a change may or may not be in the log, the result is [`CallError::Unknown`], as for every
//!   write. Each change is idempotent: a change that is already done succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, ServerState};
use portwarden_identity::CertificateId;
use portwarden_proto::peer;
use portwarden_raft::{Member, NodeId, PeerNetwork};
use portwarden_table::{Command, Invalid, Millis, Refusal, Sizing};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;
use tracing::{info, warn};

use super::Membership;
use super::bootstrap;
use super::member_change::{MEMBERS_MAX, MemberChange, NotChanged, PROMOTE_LAG_MAX_ENTRIES};
use super::probe::PROBE_TIMEOUT;
use super::view::{CONTACT_TIMEOUT, MembershipView};
use crate::common::outcome::{CallError, write_error};
use crate::common::ticks::ticks;
use crate::{Deadline, why_refused};

/// How often the leader checks the membership for unfinished changes and incomplete records.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node tries to join again through one member, before it tries the next one.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the leader requests the client addresses of all members.
const PROBE_ALL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between two checks of a learner's progress.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a change waits for other changes to finish.
const CONCURRENT_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a removal waits for an unreachable voter that may have the last copy of some records of
/// the history.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that is kept free before the caller's deadline, so that an error with details still
/// arrives.
const RESPONSE_MARGIN: Duration = Duration::from_millis(300);
/// Timeout of an automatic membership change.
pub(super) const AUTOMATIC_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the leader waits before it logs the same problem again.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum length of an address in a request to join. A host name has at most 253 bytes.
const ADDRESS_MAX_BYTES: usize = 260;
/// How long a request to join may take. The joining node then sends it again.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a stopping leader waits for another node to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Number and interval of attempts to notify a node that it was removed.
const NOTIFY_ATTEMPTS: u32 = 10;
const NOTIFY_INTERVAL: Duration = Duration::from_millis(300);
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

impl Membership {
    /// Changes the membership. Works only on the leader. A change that is already done succeeds. If
    /// another change is in progress, this one waits for up to [`CONCURRENT_CHANGE_TIMEOUT`], and
    /// is then decided on the new membership.
    pub async fn change_members(
        &self,
        change: MemberChange,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let until = (Instant::now() + CONCURRENT_CHANGE_TIMEOUT).min(deadline - RESPONSE_MARGIN);
        loop {
            match self.try_change(&change, deadline).await {
                Err(NotChanged::UnderWay) if Instant::now() < until => sleep(CHECK_INTERVAL).await,
                decided => return decided,
            }
        }
    }

    /// Makes one attempt at a change, based on the newest membership.
    async fn try_change(
        &self,
        change: &MemberChange,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        // A linearizable read proves that this node leads and has the newest membership.
        self.reader.read(deadline).await?;

        match change.clone() {
            MemberChange::Add { id, peer, client, incarnation, certificate } => {
                let cluster_id = self.replica.cluster_id().unwrap_or_default().into();
                let begins_at_level = 0;
                let fingerprint =
                    self.certificates().record(&certificate).and_then(|held| held.node);
                let member = Member {
                    cluster_id,
                    peer,
                    client,
                    incarnation,
                    begins_at_level,
                    certificate,
                    fingerprint,
                };
                self.add(id, member, deadline).await
            }
            MemberChange::Promote { id } => self.promote(id, deadline).await,
            MemberChange::Remove { id, force } => self.remove(id, force, deadline).await,
            MemberChange::Transfer { id } => self.transfer(id, deadline).await,
            MemberChange::FeatureLevel { level } => self.raise_level(level, deadline).await,
            MemberChange::Size { voters, replace_after } => {
                self.set_size(voters, replace_after, deadline).await
            }
        }
    }

    async fn add(&self, id: NodeId, member: Member, deadline: Deadline) -> Result<(), NotChanged> {
        let membership_view = self.view();
        let certificate = &member.certificate;
        let has_same = |(other, held): &(NodeId, &Member)| {
            // The same certificate at the same address is allowed: the node has lost its data
            // directory, and replaces its former member.
            let is_elsewhere = held.peer != member.peer;
            let has_same = !certificate.is_empty() && held.certificate == *certificate;
            *other != id && has_same && is_elsewhere
        };
        if let Some((id, _)) = membership_view.members().into_iter().find(has_same) {
            return Err(NotChanged::CertificateUsed { id, certificate: certificate.clone() });
        }

        if let Ok(held) = membership_view.member(id) {
            return self.add_again(&membership_view, id, held, &member, deadline).await;
        }

        if self.replica.table().state.member_incarnation(id).is_some() {
            return Err(NotChanged::IdUsed(id));
        }
        if membership_view.members().len() >= MEMBERS_MAX {
            return Err(NotChanged::TooMany);
        }
        self.check_addresses(&membership_view, id, &member).await?;

        info!(id, peer = member.peer, "adding a member");
        self.change(&membership_view, ChangeMembers::AddNodes([(id, member)].into()), deadline)
            .await
    }

    /// Handles the addition of an existing member, and updates its record `held` where allowed.
    async fn add_again(
        &self,
        membership_view: &MembershipView,
        id: NodeId,
        held: &Member,
        member: &Member,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let certificate = &member.certificate;
        // The node itself may report a new client address after a restart. An operator may not
        // change it.
        let by_operator = member.incarnation.is_empty();
        let is_unbound = held.certificate.is_empty() || certificate.is_empty();
        // A member can change its peer address only itself, with the same data directory.
        // `handle_join` has checked that.
        let may_move = !by_operator && member.incarnation == held.incarnation;
        for (what, held, given, may_change) in [
            ("peer address", &held.peer, &member.peer, may_move),
            ("client address", &held.client, &member.client, !by_operator),
            ("certificate", &held.certificate, certificate, is_unbound),
        ] {
            if held != given && !may_change {
                let (held, given) = (held.clone(), given.clone());
                return Err(NotChanged::OtherAddress { id, what, held, given });
            }
        }

        let known = held.joined(&member.incarnation, &member.client, certificate);
        if held.peer != member.peer {
            let moved = Member { peer: member.peer.clone(), ..known };
            self.check_addresses(membership_view, id, &moved).await?;
            return self.record_move(membership_view, id, moved, deadline).await;
        }
        if known == *held {
            return self.wait_until_committed(membership_view, deadline).await;
        }

        let change = ChangeMembers::SetNodes([(id, known)].into());
        self.change(membership_view, change, deadline).await
    }

    /// Waits until the membership is committed. An earlier request may have written it into the
    /// log.
    async fn wait_until_committed(
        &self,
        membership_view: &MembershipView,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let at = membership_view.at();
        match timeout_at(deadline, self.replica.wait_for_raft(|now| now.last_applied >= at)).await {
            Ok(true) => Ok(()),
            _ => Err(CallError::Unknown("the membership is not committed yet".into()).into()),
        }
    }

    async fn promote(&self, id: NodeId, deadline: Deadline) -> Result<(), NotChanged> {
        loop {
            let membership_view = self.view();
            let member = membership_view.member(id)?;
            if membership_view.voters().contains(&id) && !membership_view.is_joint() {
                return Ok(());
            }
            membership_view.leads()?;

            let (lag, live) = (membership_view.lag(id), membership_view.is_live(id));
            let pending = member.incarnation.is_empty();
            if lag <= PROMOTE_LAG_MAX_ENTRIES && live && !pending {
                info!(id, lag, "promoting a member");
                // A node that has lost its data directory replaces its former member: both have one
                // certificate, and must not have two votes.
                let is_replaced = |other: &NodeId| {
                    membership_view.member(*other).is_ok_and(|held| held.peer == member.peer)
                };
                let mut voters = membership_view.voters();
                voters.retain(|other| !is_replaced(other));
                voters.insert(id);
                let change = ChangeMembers::ReplaceAllVoters(voters);
                return self.change(&membership_view, change, deadline).await;
            }

            if Instant::now() + RESPONSE_MARGIN >= deadline {
                return Err(if pending {
                    NotChanged::Pending(id)
                } else {
                    NotChanged::Lagging { id, lag }
                });
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    }

    async fn remove(&self, id: NodeId, force: bool, deadline: Deadline) -> Result<(), NotChanged> {
        let membership_view = self.view();
        let Ok(member) = membership_view.member(id) else {
            return match self.replica.table().state.member_incarnation(id) {
                Some(_) => Ok(()),
                None => Err(NotChanged::NoMember(id)),
            };
        };
        let member = member.clone();

        let mut left = membership_view.voters();
        let is_voter = left.remove(&id);
        if left.is_empty() {
            return Err(NotChanged::LastVoter(id));
        }
        if is_voter && !force {
            self.keeps_majority(id, &left, deadline).await?;
        }

        if id == self.replica.id() {
            // This leader cannot remove itself. It transfers the leadership, and the client retries
            // at the next leader.
            let to = self.successor(deadline).await?;
            self.hand_over_to(to).await;
            return Err(CallError::NotLeader { leader: Some(to) }.into());
        }

        info!(id, peer = member.peer, "removing a member");
        let change = if is_voter {
            ChangeMembers::RemoveVoters([id].into())
        } else {
            ChangeMembers::RemoveNodes([id].into())
        };
        self.change(&membership_view, change, deadline).await?;
        tokio::spawn(notify_removed(self.replica.network.clone(), id, member));
        Ok(())
    }

    async fn transfer(&self, id: NodeId, deadline: Deadline) -> Result<(), NotChanged> {
        let membership_view = self.view();
        membership_view.member(id)?;
        if id == self.replica.id() {
            return Ok(());
        }
        if !membership_view.voters().contains(&id) {
            return Err(NotChanged::Learner(id));
        }
        if !membership_view.is_live(id) || !self.answers(id).await {
            return Err(NotChanged::Dead(id));
        }

        // The successor takes over only once it has every entry. A small lag is caught up during
        // the transfer.
        let lag = membership_view.lag(id);
        if lag > PROMOTE_LAG_MAX_ENTRIES {
            return Err(NotChanged::Lagging { id, lag });
        }

        info!(to = id, "transferring leadership at an operator's request");
        self.hand_over_to(id).await;
        let led = self.replica.wait_for_raft(|now| now.current_leader == Some(id));
        match timeout_at(deadline, led).await {
            Ok(_) => Ok(()),
            Err(_) => Err(CallError::Unknown("the member did not take over in time".into()).into()),
        }
    }

    /// Transfers the leadership to a live follower that has the whole log, if this node leads. Call
    /// it before the node stops serving: clients then need not wait for an election.
    pub async fn hand_over(&self) {
        let Ok(successor) = self.successor(Instant::now()).await else { return };
        info!(successor, "transferring leadership");
        self.hand_over_to(successor).await;
    }

    pub(crate) async fn hand_over_to(&self, successor: NodeId) {
        if let Err(e) = self.replica.raft.trigger().transfer_leader(successor).await {
            warn!(successor, error = %e, "cannot transfer leadership");
            return;
        }
        let handed_over = self.replica.wait_for_raft(|now| now.state != ServerState::Leader);
        if timeout(TRANSFER_TIMEOUT, handed_over).await.is_err() {
            warn!(successor, "the successor did not take over in time; an election follows");
        }
    }

    /// Returns whether a member responds now. A member that has just died may still count as live.
    pub(super) async fn answers(&self, id: NodeId) -> bool {
        let membership_view = self.view();
        let Ok(member) = membership_view.member(id) else { return false };
        let answer = self.prober.ask(id, member, PROBE_TIMEOUT).await;
        // A node that is still starting responds without an incarnation.
        answer.is_some_and(|answer| !answer.incarnation.is_empty())
    }

    /// Returns the voter that should lead after this node. Waits until one has caught up.
    async fn successor(&self, deadline: Deadline) -> Result<NodeId, NotChanged> {
        successor(|| self.view(), |id| self.answers(id), deadline).await
    }

    async fn raise_level(&self, level: u32, deadline: Deadline) -> Result<(), NotChanged> {
        let held = self.replica.table().state.feature_level;
        // If the level is already reached, no entry may be written: members of an older build could
        // not read it.
        if level == held {
            return Ok(());
        }
        if level < held {
            return Err(Refusal::FeatureLevelPassed { asked: level, held }.into());
        }

        let Ok(_lock) = self.change_lock.try_lock() else {
            return Err(NotChanged::UnderWay);
        };
        let membership_view = self.view();
        let levels = membership_view.members().into_iter().map(|(id, member)| async move {
            let answer = self.prober.ask(id, member, PROBE_TIMEOUT).await;
            (id, answer.map(|answer| answer.feature_level_max))
        });
        all_support(level, join_all(levels).await)?;

        let raised = self.writer.propose(Command::SetFeatureLevel { level }, deadline).await?;
        raised.applied.outcome.map(drop).map_err(NotChanged::from)
    }

    /// Sets the number of voters. A value that is `None` stays.
    async fn set_size(
        &self,
        voters: Option<u32>,
        replace_after: Option<Millis>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let held = self.replica.table().state.sizing();
        let Some(voters) = voters.or(held.map(|held| held.voters)) else {
            let why = "set, because the cluster does not keep its size yet";
            return Err(Refusal::Invalid(Invalid::new("voters", "", why)).into());
        };
        let replace_after = replace_after.or(held.map(|held| held.replace_after));
        let replace_after = replace_after.unwrap_or(Sizing::REPLACE_AFTER);
        let sizing = Sizing { voters, replace_after };
        sizing.validate().map_err(Refusal::Invalid)?;
        let set =
            self.writer.propose(Command::SetSizing { sizing, initial: false }, deadline).await?;
        set.applied.outcome.map(drop).map_err(NotChanged::from)
    }

    /// Fails if another member has one of the addresses of this one.
    async fn check_addresses(
        &self,
        membership_view: &MembershipView,
        id: NodeId,
        member: &Member,
    ) -> Result<(), NotChanged> {
        let addresses = [&member.peer, &member.client];
        for (other, held) in membership_view.members().into_iter().filter(|(other, _)| *other != id)
        {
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
        if !self.keeps_size() || new.incarnation.is_empty() || held.peer != new.peer {
            return false;
        }
        let answer = self.replica.network.probe_address(&new.peer, PROBE_TIMEOUT).await;
        let is_gone = async {
            while self.view().is_live(old) {
                sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        answer.is_ok_and(|answer| answer.incarnation == new.incarnation)
            && timeout(CONTACT_TIMEOUT * 2, is_gone).await.is_ok()
    }

    /// Fails unless a majority of the remaining voters responds now. A member that has just died
    /// may still count as live, and a change that has started without a majority cannot be undone.
    async fn keeps_majority(
        &self,
        without: NodeId,
        left: &BTreeSet<NodeId>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        keeps_majority(|| self.view(), without, left, deadline).await?;
        let answers = join_all(left.iter().map(|id| self.answers(*id))).await;
        let live = answers.into_iter().filter(|answers| *answers).count();
        if live * 2 > left.len() {
            Ok(())
        } else {
            Err(NotChanged::NoQuorum { id: without, live, voters: left.len() })
        }
    }

    /// Copies the records that this leader lacks from a voter that an operator removes, unless the
    /// voter is unreachable.
    ///
    /// A leader never removes itself, so this keeps one copy of each record in the cluster.
    pub(super) async fn keep_history_of(
        &self,
        id: NodeId,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let state = &self.reader.read(deadline).await?.state;
        let membership_view = self.view();
        let is_other_voter = id != self.replica.id() && membership_view.voters().contains(&id);
        if !is_other_voter {
            return Ok(());
        }

        let member = membership_view.member(id)?;
        self.history.flush(state.revision, deadline).await?;
        // A leader without a usable store lacks everything.
        let missing = self.history.missing(state.revision).await;
        let missing = missing.unwrap_or_else(|_| vec![1..=state.revision.0]);
        if missing.is_empty() || self.stays_unreachable(id, deadline).await {
            return Ok(());
        }

        let copy = self.history.copy_from(&self.replica, id, &member.peer, missing);
        let copied = timeout_at(deadline - RESPONSE_MARGIN, copy).await;
        let copied = copied.unwrap_or_else(|_| Err("the copy is still in progress".into()));
        copied.map_err(|why| NotChanged::HistoryNotCopied { id, why })
    }

    /// Returns whether a member does not respond for [`SILENCE_TIMEOUT`], or for half of the
    /// remaining time.
    async fn stays_unreachable(&self, id: NodeId, deadline: Deadline) -> bool {
        let responds = async {
            while !self.answers(id).await {
                sleep(CHECK_INTERVAL).await;
            }
        };
        let limit = SILENCE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        timeout(limit, responds).await.is_err() && !self.view().is_live(id)
    }

    /// Makes one change, provided that the membership is still the one in `membership_view`. A
    /// voter that another member replaces becomes a learner.
    pub(crate) async fn change(
        &self,
        membership_view: &MembershipView,
        change: ChangeMembers<NodeId, Member>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let Ok(_lock) = self.change_lock.try_lock() else {
            return Err(NotChanged::UnderWay);
        };
        if membership_view.is_joint() {
            return Err(NotChanged::UnderWay);
        }

        let retain = matches!(change, ChangeMembers::ReplaceAllVoters(_));
        let asked =
            self.replica.raft.change_membership_if(change, retain, membership_view.preconditions());
        let Ok(answer) = timeout_at(deadline, asked).await else {
            let why = "the deadline passed while the membership was being changed";
            return Err(CallError::Unknown(why.into()).into());
        };
        let Err(error) = answer else { return Ok(()) };

        // A change of the voters takes two log entries. If the membership has changed, the first
        // one may have been written.
        if self.view().at() != membership_view.at() {
            return Err(CallError::Unknown(format!("the change has started: {error}")).into());
        }
        match error {
            RaftError::APIError(
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))
                | ClientWriteError::PreconditionFailed(_),
            ) => Err(NotChanged::UnderWay),
            error => Err(write_error(error).into()),
        }
    }

    /// Finishes a joint configuration that an earlier leader has left incomplete.
    async fn finish_change(
        &self,
        membership_view: &MembershipView,
        deadline: Deadline,
        last_logged: &mut Option<Instant>,
    ) {
        let Ok(_lock) = self.change_lock.try_lock() else { return };
        let log_now = last_logged.is_none_or(|last_logged| last_logged.elapsed() > LOG_INTERVAL);
        if log_now {
            info!("finishing a membership change of an earlier leader");
            *last_logged = Some(Instant::now());
        }

        let nothing_more = ChangeMembers::AddVoterIds(BTreeSet::new());
        let asked = self.replica.raft.change_membership_if(
            nothing_more,
            membership_view.is_replacing(),
            membership_view.preconditions(),
        );
        match timeout_at(deadline, asked).await {
            Ok(Err(error)) if log_now => warn!(%error, "cannot finish the membership change yet"),
            Err(_) if log_now => warn!("cannot finish the membership change yet: no quorum"),
            _ => {}
        }
    }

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

        let deadline = Instant::now() + JOIN_REQUEST_TIMEOUT;
        if let Some(leader) = self.replica.route(deadline).await.map_err(not_now)? {
            let membership_view = self.view();
            let leader_peer = membership_view.member(leader).map_err(not_now)?.peer.clone();
            return Ok(peer::JoinResponse { leader_peer, id: 0 });
        }

        if let Some(certificate) = certificate
            && !self.certificates.confirm(certificate, deadline).await.map_err(not_now)?
        {
            return Err(Status::failed_precondition(why_refused(certificate)));
        }

        let certificate = certificate.map_or("", |certificate| &certificate.name);
        let incarnation = header.from_incarnation;
        let id = match header.from {
            0 => self.id_for(&incarnation, &peer),
            id => id,
        };

        let level = self.replica.table().state.feature_level;
        let known = feature_level_max;
        if known < level {
            let why = format!(
                "the cluster has feature level {level}, and node {id} supports only up to {known}: \
                 start the build that the other nodes run, or a newer one"
            );
            return Err(Status::failed_precondition(why));
        }

        if !certificate.is_empty() {
            self.check_certificate_at(id, &peer, certificate).await?;
        }

        let held = self.view().member(id).ok().cloned();
        if let Some(held) = held.filter(|held| held.incarnation == incarnation && held.peer != peer)
        {
            self.check_move(id, &held.peer, &peer, &header.from_session).await?;
        }

        let certificate = certificate.into();
        let add = MemberChange::Add { id, peer, client, incarnation, certificate };
        match self.change_members(add, deadline).await {
            Ok(()) => Ok(peer::JoinResponse { id, leader_peer: String::new() }),
            Err(why @ (NotChanged::Call(_) | NotChanged::UnderWay)) => Err(not_now(why)),
            // The old member at this address may still count as live.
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

    /// Chooses the id of a node that joins without one. A node that retries its request gets the
    /// same id. So does the node at an address that an operator has added.
    fn id_for(&self, incarnation: &str, peer: &str) -> NodeId {
        let membership_view = self.view();
        let members = membership_view.members();
        let is_own = |member: &Member| {
            member.incarnation == incarnation
                || member.incarnation.is_empty() && member.peer == peer
        };
        if let Some((id, _)) = members.iter().find(|(_, member)| is_own(member)) {
            return *id;
        }
        let table = self.replica.table();
        let used = table.state.members().map(|(id, _)| id).chain(members.keys().copied());
        let used: BTreeSet<_> = used.collect();
        let next = used.last().map_or(1, |last| last.saturating_add(1));
        // The search wraps around, because an operator may have given a member the id
        // `NodeId::MAX`.
        (next..=NodeId::MAX).chain(1..next).find(|id| !used.contains(id)).unwrap_or(next)
    }

    /// Joins the cluster again if the first attempt was lost.
    ///
    /// A joining node is a learner as soon as its log has the entry that adds it. If the leader
    /// stops before this entry is committed, the next leader does not have the entry, and never
    /// contacts the node.
    async fn join_again_if_lost(&self, membership_view: &MembershipView) {
        let id = self.replica.id();
        let Ok(own) = membership_view.member(id) else { return };
        if membership_view.voters().contains(&id) || membership_view.has_leader() {
            return;
        }
        // The table has every member whose addition was committed.
        if self.replica.view.with_table(|table| table.state.member_incarnation(id).is_some()) {
            return;
        }

        let members = membership_view.members();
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

    /// Returns the members whose records in the membership are incomplete or outdated, with the new
    /// records. A node reports its incarnation when it joins, and may report a new client address
    /// after a restart. With `all`, every member is asked; otherwise only those with incomplete
    /// records. A missing certificate is read from the member's address.
    async fn outdated(
        &self,
        membership_view: &MembershipView,
        all: bool,
    ) -> BTreeMap<NodeId, Member> {
        let is_complete =
            |member: &Member| !member.incarnation.is_empty() && !member.client.is_empty();
        let asked =
            membership_view.members().into_iter().filter(|(_, member)| all || !is_complete(member));

        let asked = asked.map(|(id, member)| async move {
            let answer = self.prober.ask(id, member, PROBE_TIMEOUT).await?;
            let certificate = if member.certificate.is_empty() {
                // If this fails, the next round retries.
                self.replica.network.certificate_of(id, &member.peer).await.unwrap_or_default()
            } else {
                String::new()
            };
            let known = member.joined(&answer.incarnation, &answer.client_endpoint, &certificate);
            (known != *member).then_some((id, known))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }
}

/// Removes new certificates from the records if several members show the same one, because a
/// certificate can speak for only one member. Returns their names.
fn remove_shared_certificates(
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

/// Fails unless every member supports the feature level. Each member comes with the highest level
/// that it supports.
fn all_support(asked: u32, members: Vec<(NodeId, Option<u32>)>) -> Result<(), NotChanged> {
    for (id, known) in members {
        let known = known.ok_or(NotChanged::LevelUntold(id))?;
        if known < asked {
            return Err(NotChanged::LevelUnknown { id, asked, known });
        }
    }
    Ok(())
}

/// Fails unless a majority of the remaining voters is live. A new leader has not received responses
/// from all members yet, so this waits up to [`CONTACT_TIMEOUT`].
async fn keeps_majority(
    look: impl Fn() -> MembershipView,
    without: NodeId,
    left: &BTreeSet<NodeId>,
    deadline: Deadline,
) -> Result<(), NotChanged> {
    let until = (Instant::now() + CONTACT_TIMEOUT).min(deadline - RESPONSE_MARGIN);
    loop {
        let membership_view = look();
        membership_view.leads()?;
        let live = membership_view.live(left);
        if live * 2 > left.len() {
            return Ok(());
        }
        if Instant::now() >= until {
            return Err(NotChanged::NoQuorum { id: without, live, voters: left.len() });
        }
        sleep(CATCH_UP_POLL_INTERVAL).await;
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

/// Returns the voter that should lead next: the one with the smallest lag that has caught up and
/// responds. Waits until there is one; if the deadline has passed, it checks once. A transfer to a
/// dead node would block all writes for an election timeout.
async fn successor<Answer: Future<Output = bool>>(
    look: impl Fn() -> MembershipView,
    answers: impl Fn(NodeId) -> Answer,
    deadline: Deadline,
) -> Result<NodeId, NotChanged> {
    loop {
        let membership_view = look();
        membership_view.leads()?;

        // The successor takes over once it has every entry. A small lag is caught up during the
        // transfer.
        let (caught_up, behind): (Vec<_>, Vec<_>) =
            membership_view.successors().partition(|(lag, _)| *lag <= PROMOTE_LAG_MAX_ENTRIES);
        for (_, id) in &caught_up {
            if answers(*id).await {
                return Ok(*id);
            }
        }

        if Instant::now() + RESPONSE_MARGIN >= deadline {
            return Err(match behind.first() {
                Some((lag, id)) if caught_up.is_empty() => {
                    NotChanged::Lagging { id: *id, lag: *lag }
                }
                _ => NotChanged::NoSuccessor(membership_view.metrics.id),
            });
        }
        sleep(CATCH_UP_POLL_INTERVAL).await;
    }
}

/// Runs on every node. On the leader, it finishes joint configurations, and keeps the records of
/// the members up to date. On a learner, it retries a request to join that was lost.
pub(crate) async fn maintain(membership: Arc<Membership>) {
    let mut every = ticks(CHECK_INTERVAL);
    let mut last_logged = None;
    let mut last_asked_all: Option<Instant> = None;
    let mut shared_logged: Option<Instant> = None;

    while membership.replica.runs() {
        every.tick().await;
        let membership_view = membership.view();
        if membership_view.leads().is_err() {
            membership.join_again_if_lost(&membership_view).await;
            continue;
        }

        let deadline = Instant::now() + AUTOMATIC_CHANGE_TIMEOUT;
        if membership_view.is_joint() {
            membership.finish_change(&membership_view, deadline, &mut last_logged).await;
            continue;
        }
        last_logged = None;

        let all = last_asked_all.is_none_or(|at| at.elapsed() >= PROBE_ALL_INTERVAL);
        if all {
            last_asked_all = Some(Instant::now());
        }
        let mut outdated = membership.outdated(&membership_view, all).await;
        let shared = remove_shared_certificates(&membership_view.members(), &mut outdated);
        if !shared.is_empty() && shared_logged.is_none_or(|at| at.elapsed() > LOG_INTERVAL) {
            shared_logged = Some(Instant::now());
            warn!(
                ?shared,
                "several members use the same certificate, so a node can act as another one: \
                 create one for each node (portwarden certs node NAME HOST)"
            );
        }

        if !outdated.is_empty() {
            let ids: Vec<_> = outdated.keys().copied().collect();
            match membership
                .change(&membership_view, ChangeMembers::SetNodes(outdated), deadline)
                .await
            {
                Ok(()) => info!(?ids, "members have joined or have new client addresses"),
                Err(error) => warn!(?ids, %error, "cannot update the records of members yet"),
            }
        }

        if let Err(error) = membership.maintain_machines(deadline).await {
            tracing::debug!(%error, "cannot update the certificates of machines yet");
        }
    }
}

/// Notifies a node that it was removed, so that it stops at once.
async fn notify_removed(network: PeerNetwork, id: NodeId, member: Member) {
    for _ in 0..NOTIFY_ATTEMPTS {
        let request = peer::ProbeRequest { removed: true, ..Default::default() };
        match network.probe(id, &member.peer, request, NOTIFY_TIMEOUT).await {
            Ok(_) => return,
            Err(why) => tracing::debug!(id, why, "cannot notify a removed member yet"),
        }
        sleep(NOTIFY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use openraft::{Membership, StoredMembership};
    use portwarden_raft::{LeaderId, LogId, Metrics, TypeConfig};

    use super::*;

    /// The view of leader 1 with voters 1 to 3 and 1000 log entries. For each follower: its lag,
    /// and whether it is live.
    fn membership_view(followers: [(u64, bool); 2]) -> MembershipView {
        use openraft::async_runtime::Instant as _;
        let mut metrics = Metrics::new_initial(1);
        metrics.state = ServerState::Leader;
        metrics.last_log_index = Some(999);
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, Member::default())).collect();
        let membership = Membership::new(vec![[1, 2, 3].into()], nodes).unwrap();
        metrics.membership_config = StoredMembership::new(None, membership).into();
        let with_id = || followers.into_iter().zip(2..);
        let leader = LeaderId { term: 1, node_id: 1 };
        let at = |lag| LogId::new(leader, 999 - lag);
        metrics.replication = Some(with_id().map(|((lag, _), id)| (id, Some(at(lag)))).collect());
        let now = openraft::type_config::alias::InstantOf::<TypeConfig>::now();
        let heard = with_id().map(|((_, live), id)| (id, live.then(|| now.into())));
        metrics.heartbeat = Some(heard.collect());
        MembershipView { metrics, last_led: None }
    }

    fn soon() -> Deadline {
        Instant::now() + Duration::from_secs(2)
    }

    async fn answers(_: NodeId) -> bool {
        true
    }

    #[tokio::test(start_paused = true)]
    async fn successor_is_live_voter_with_smallest_lag() {
        assert_eq!(
            successor(|| membership_view([(7, true), (3, true)]), answers, soon()).await,
            Ok(3)
        );
        assert_eq!(
            successor(|| membership_view([(7, true), (0, false)]), answers, soon()).await,
            Ok(2)
        );
        let none = successor(|| membership_view([(0, false), (0, false)]), answers, soon()).await;
        assert_eq!(none, Err(NotChanged::NoSuccessor(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn successor_must_respond_now() {
        let look = || membership_view([(7, true), (3, true)]);
        let but_the_third = async |id| id != 3;
        assert_eq!(successor(look, but_the_third, Instant::now()).await, Ok(2), "checks once");
        let none = successor(look, async |_| false, Instant::now()).await;
        assert_eq!(none, Err(NotChanged::NoSuccessor(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn successor_waits_until_a_voter_has_caught_up() {
        let lag = Cell::new(PROMOTE_LAG_MAX_ENTRIES + 10);
        let looked = || {
            lag.set(lag.get() - 1);
            membership_view([(lag.get(), true), (900, true)])
        };
        let began = Instant::now();
        assert_eq!(successor(looked, answers, soon()).await, Ok(2));
        assert_eq!(began.elapsed(), CATCH_UP_POLL_INTERVAL * 9);
    }

    #[tokio::test(start_paused = true)]
    async fn successor_reports_lag_before_the_deadline() {
        let deadline = soon();
        let lag = PROMOTE_LAG_MAX_ENTRIES + 1;
        let look = || membership_view([(lag, true), (900, true)]);
        let refused = successor(look, answers, deadline).await.unwrap_err();
        assert_eq!(refused, NotChanged::Lagging { id: 2, lag });
        assert!(refused.to_string().contains("member 2 is 257 log entries behind"), "{refused}");
        assert!(Instant::now() < deadline, "there is time left to return the error");
    }

    #[test]
    fn interrupted_replacement_keeps_the_old_voter() {
        for (voters, is_replacing) in
            [(&[1, 2][..], false), (&[1, 2, 3, 4], true), (&[1, 2, 4], true)]
        {
            let nodes: BTreeMap<_, _> = (1..=4).map(|id| (id, Member::default())).collect();
            let configs = vec![[1, 2, 3].into(), voters.iter().copied().collect()];
            let membership = Membership::new(configs, nodes).unwrap();
            let mut view = membership_view([(0, true); 2]);
            view.metrics.membership_config = StoredMembership::new(None, membership).into();
            assert_eq!(view.is_replacing(), is_replacing, "{voters:?}");
        }
    }

    #[test]
    fn feature_level_requires_support_of_all_members() {
        assert_eq!(all_support(2, vec![(1, Some(2)), (2, Some(3))]), Ok(()));
        let unknown = Err(NotChanged::LevelUnknown { id: 2, asked: 2, known: 1 });
        assert_eq!(all_support(2, vec![(1, Some(2)), (2, Some(1))]), unknown);
        let untold = Err(NotChanged::LevelUntold(3));
        assert_eq!(all_support(2, vec![(1, Some(2)), (3, None), (2, Some(1))]), untold);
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

    #[tokio::test(start_paused = true)]
    async fn new_leader_waits_for_responses_before_it_refuses_a_removal() {
        let left = BTreeSet::from([2, 3]);
        let looks = Cell::new(0);
        let hears_late = || {
            looks.set(looks.get() + 1);
            membership_view([(0, looks.get() > 9), (0, looks.get() > 3)])
        };
        assert_eq!(keeps_majority(hears_late, 1, &left, soon()).await, Ok(()));
        assert_eq!(looks.get(), 10, "both of the two remaining voters are needed");
        let began = Instant::now();
        let refused =
            keeps_majority(|| membership_view([(0, true), (0, false)]), 1, &left, soon()).await;
        assert_eq!(refused, Err(NotChanged::NoQuorum { id: 1, live: 1, voters: 2 }));
        assert_eq!(began.elapsed(), CONTACT_TIMEOUT);
    }

    #[tokio::test]
    async fn leader_without_live_majority_does_not_count() {
        assert!(membership_view([(0, true), (0, false)]).has_leader());
        assert!(!membership_view([(0, false), (0, false)]).has_leader());
    }

    #[tokio::test(start_paused = true)]
    async fn follower_has_leader_while_it_receives_messages() {
        let mut follower = membership_view([(0, false), (0, false)]);
        follower.metrics.state = ServerState::Follower;
        assert!(!follower.has_leader());
        follower.metrics.current_leader = Some(2);
        assert!(!follower.has_leader(), "its leader has not contacted it");
        follower.last_led = Some((3, Instant::now()));
        assert!(!follower.has_leader(), "another leader has contacted it");
        follower.last_led = Some((2, Instant::now()));
        assert!(follower.has_leader());
        tokio::time::advance(CONTACT_TIMEOUT).await;
        assert!(!follower.has_leader(), "its leader is silent");
    }

    #[tokio::test(start_paused = true)]
    async fn deposed_leader_returns_not_leader() {
        let mut deposed = membership_view([(0, false), (0, false)]);
        deposed.metrics.state = ServerState::Follower;
        let (metrics, not_leader) = (deposed.metrics, CallError::NotLeader { leader: None });
        let look = || MembershipView { metrics: metrics.clone(), last_led: None };
        let began = Instant::now();
        assert_eq!(successor(look, answers, soon()).await, Err(not_leader.clone().into()));
        let left = BTreeSet::from([2, 3]);
        assert_eq!(keeps_majority(look, 1, &left, soon()).await, Err(not_leader.into()));
        assert_eq!(began.elapsed(), Duration::ZERO, "at once");
    }
}
