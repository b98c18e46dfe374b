//! The background task that completes unfinished changes and the records of the members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::ChangeMembers;
use portwarden_raft::{Member, NodeId, PeerNetwork};
use tokio::time::Instant;
use tracing::{info, warn};

use super::Membership;
use super::admission::remove_shared_certificates;
use super::editor::{AUTOMATIC_CHANGE_TIMEOUT, LOG_INTERVAL};
use super::probe::{PROBE_TIMEOUT, Prober};
use super::view::MembershipView;
use crate::common::ticks::ticks;

/// How often the leader checks the membership for unfinished changes and incomplete records.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the leader requests the client addresses of all members.
const PROBE_ALL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs on every node. On the leader, it finishes joint configurations, and keeps the records of
/// the members up to date. On a learner, it retries a request to join that was lost.
pub(crate) async fn run(membership: Arc<Membership>) {
    let mut every = ticks(CHECK_INTERVAL);
    let mut last_logged = None;
    let mut last_asked_all: Option<Instant> = None;
    let mut shared_logged: Option<Instant> = None;

    while membership.replica.runs() {
        every.tick().await;
        let view = membership.view();
        if view.leads().is_err() {
            membership.join_again_if_lost(&view).await;
            continue;
        }

        let deadline = Instant::now() + AUTOMATIC_CHANGE_TIMEOUT;
        if view.is_joint() {
            membership.editor.finish_joint(&view, deadline, &mut last_logged).await;
            continue;
        }
        last_logged = None;

        let all = last_asked_all.is_none_or(|at| at.elapsed() >= PROBE_ALL_INTERVAL);
        if all {
            last_asked_all = Some(Instant::now());
        }
        let mut outdated =
            outdated_records(&membership.prober, &membership.replica.network, &view, all).await;
        let shared = remove_shared_certificates(&view.members(), &mut outdated);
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
            match membership.editor.commit(&view, ChangeMembers::SetNodes(outdated), deadline).await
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

/// Returns the members whose records in the membership are incomplete or outdated, with the new
/// records. A node reports its incarnation when it joins, and may report a new client address
/// after a restart. With `all`, every member is asked; otherwise only those with incomplete
/// records. A missing certificate is read from the member's address.
async fn outdated_records(
    prober: &Prober,
    network: &PeerNetwork,
    view: &MembershipView,
    all: bool,
) -> BTreeMap<NodeId, Member> {
    let is_complete = |member: &Member| !member.is_pending() && !member.client.is_empty();
    let asked = view.members().into_iter().filter(|(_, member)| all || !is_complete(member));

    let asked = asked.map(|(id, member)| async move {
        let answer = prober.ask(id, member, PROBE_TIMEOUT).await?.details;
        let certificate = if member.certificate.is_empty() {
            // If this fails, the next round retries.
            network.certificate_of(id, &member.peer).await.unwrap_or_default()
        } else {
            String::new()
        };
        let known = member.joined(&answer.incarnation, &answer.client_endpoint, &certificate);
        (known != *member).then_some((id, known))
    });
    join_all(asked).await.into_iter().flatten().collect()
}
