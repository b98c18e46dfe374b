//! Decides whether the sender of a call is the member that it claims to be, and what it can do.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use portwarden_identity::{CertificateId, Role};
use portwarden_proto::methods::{self, ISSUE_CERTIFICATES, NEWEST_REVISION};
use portwarden_proto::peer as proto;
use portwarden_proto::peer::forward_response::Result as ForwardResult;
use portwarden_proto::{DOMAIN, Reason};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use super::{sender, stopped};
use crate::convert::read_log_id;
use crate::identity::{self, RefusalKind, Strictness};
use crate::peer_client::{PeerNetwork, REFUSAL_KEY};
use crate::shutdown_requests::ShutdownRequest;
use crate::types::NodeId;

/// How long a member can take to confirm that a new process with its id is really its own.
const SESSION_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long this node waits before it records a shutdown request that can end its process. The
/// response must be sent first.
const SHUTDOWN_DELAY: Duration = Duration::from_millis(200);

pub(super) fn refused(refusal: identity::Refusal) -> Status {
    let identity::Refusal { kind, why } = refusal;
    match kind {
        // A node that has lost its disk receives the calls for its former member id, several times
        // a second. The other node logs the reason.
        RefusalKind::Receiver => tracing::debug!(%why, "refused a call for another member"),
        _ => tracing::warn!(%why, "refused a call from another member"),
    }
    let mut status = Status::failed_precondition(why);
    status.metadata_mut().insert(REFUSAL_KEY, MetadataValue::from_static(kind.on_wire()));
    status
}

/// Checks the header of a call, and the certificate of its caller. Returns whether the caller is
/// certainly the sender. If not, the call must have no effect yet: [`check_process`] decides.
pub(super) fn check_header(
    network: &PeerNetwork,
    certificate: Option<&CertificateId>,
    header: Option<&proto::Header>,
    strict: Strictness,
) -> Result<bool, Status> {
    let identities = &network.identities;
    let is_sender = match (certificate, header) {
        (Some(CertificateId { name, .. }), Some(proto::Header { from, from_session, .. })) => {
            identities
                .is_bound(*from, name)
                .map(|bound| bound || identities.is_verified(*from, from_session, name))
        }
        _ => Ok(true),
    };

    if let Err(refusal) = identities.check(header, strict) {
        if let (RefusalKind::ReceiverIncarnation, Ok(true), Some(header)) =
            (refusal.kind, &is_sender, header)
        {
            // The sender has another incarnation for this node's id. So this node may have the
            // wrong data directory.
            let network = network.clone();
            let by = header.from;
            let why = refusal.why.clone();
            tokio::spawn(async move {
                tokio::time::sleep(SHUTDOWN_DELAY).await;
                network.note_shutdown_request(ShutdownRequest::Replaced, by, &why);
            });
        }
        // A member without an incarnation has never run, so its address may be a typing error.
        if let (RefusalKind::Cluster, Some(header)) = (refusal.kind, header)
            && header.to == identities.local.node_id
            && !header.to_incarnation.is_empty()
        {
            network.note_foreign_call(&header.cluster);
        }
        return Err(refused(refusal));
    }
    is_sender.map_err(refused)
}

/// Checks the sender and the receiver of every call except probes and joins. In a stream, only the
/// first message has a header.
pub(super) async fn admit_member(
    network: &PeerNetwork,
    certificate: Option<&CertificateId>,
    header: Option<&proto::Header>,
) -> Result<(), Status> {
    check_header(network, certificate, header, Strictness::Member)?;
    let Some(header) = header else { return Ok(()) };
    tokio::select! {
        checked = check_process(network, certificate, header) => checked?,
        () = network.closed() => return Err(stopped("this node is stopping")),
    }
    network.identities.learn(header.from, &header.from_incarnation);
    Ok(())
}

/// Like [`admit_member`], for the calls of candidates and leaders. With TLS, the sender must be a
/// voter.
pub(super) async fn admit_voter(
    network: &PeerNetwork,
    certificate: Option<&CertificateId>,
    header: Option<&proto::Header>,
) -> Result<(), Status> {
    admit_member(network, certificate, header).await?;
    match (certificate, header) {
        (Some(certificate), Some(header)) if !network.identities.is_voter(header.from) => {
            confirm_voter(network, header.from, certificate).await
        }
        _ => Ok(()),
    }
}

/// Checks the first call of a new process: it must be the process that responds at the member's
/// address. Otherwise a second process runs on a copy of the data directory. If no certificate is
/// bound to the member yet, the address must also show the certificate of the caller.
///
/// If this node's log does not have the sender as a member, this check is not possible. Without
/// TLS, the call is then accepted. With TLS, another voter must confirm the sender.
async fn check_process(
    network: &PeerNetwork,
    certificate: Option<&CertificateId>,
    header: &proto::Header,
) -> Result<(), Status> {
    let identities = &network.identities;
    let proto::Header { from, from_session: calling, .. } = header;
    let name = certificate.map_or("", |certificate| &certificate.name);
    if identities.is_verified(*from, calling, name) {
        return Ok(());
    }
    let Some(recorded) = identities.address(*from) else {
        return match certificate {
            Some(certificate) => confirm_voter(network, *from, certificate).await,
            None => Ok(()),
        };
    };

    let unverified = |why: String| {
        unverified(format!("cannot verify the sender, node {from}, at its own address: {why}"))
    };
    let turn = identities.wait_for_turn(*from, name).await;
    if turn.others_probed {
        if identities.is_verified(*from, calling, name) {
            return Ok(());
        }
        return Err(unverified("the last attempt has just failed".into()));
    }

    let is_sender = certificate.is_none() || identities.is_bound(*from, name) == Ok(true);
    let address = if has_moved(network, header, &recorded, is_sender).await {
        header.peer.clone()
    } else {
        recorded
    };

    let ask = || network.probe(*from, &address, Default::default(), SESSION_PROBE_TIMEOUT);
    let answer = match ask().await {
        // The first attempt may have used a connection to the previous process.
        Err(_) => ask().await,
        answer => answer,
    };
    let answer = answer.map_err(unverified)?;
    if answer.session != *calling {
        let found = answer.session.as_str();
        return Err(refused(identities.second_process(*from, &address, found, calling)));
    }

    if certificate.is_some() && identities.is_bound(*from, name) != Ok(true) {
        let shown = network.certificate_of(*from, &address).await.map_err(unverified)?;
        if shown != name {
            let why = format!(
                "node {from} has the certificate {shown} at {address}, and calls with the \
                 certificate {name}"
            );
            return Err(refused(identity::Refusal { kind: RefusalKind::SenderCertificate, why }));
        }
    }

    identities.set_verified(*from, calling, name);
    Ok(())
}

/// Whether the sender has moved to the address that it names, and the log of this node does not
/// have the move yet.
///
/// This is true if one voter has applied a later membership with this address. An applied
/// membership is committed, so the report of the sender counts too, if the caller is certainly the
/// sender (`is_sender`). A node that is far behind, or that replays the log after it has joined,
/// may have the current address of no other voter.
///
/// If the sender is the only voter, it is enough that the old address does not respond.
async fn has_moved(
    network: &PeerNetwork,
    header: &proto::Header,
    recorded: &str,
    is_sender: bool,
) -> bool {
    let proto::Header { from, peer, .. } = header;
    if peer.is_empty() || peer == recorded {
        return false;
    }
    if network.identities.is_only_voter(*from) {
        let asked = network.probe(*from, recorded, Default::default(), SESSION_PROBE_TIMEOUT);
        return asked.await.is_err();
    }

    let own = network.identities.last_membership_at();
    does_voter_confirm(network, *from, is_sender.then_some(peer), |answer| {
        let is_later = read_log_id(answer.voter_peer_at).is_ok_and(|at| at > own);
        is_later && answer.voter_peer == *peer
    })
    .await
}

/// Asks the other voters about a node, until one of them confirms what `confirms` looks for. With
/// `own_address`, this function also asks the node itself there.
async fn does_voter_confirm(
    network: &PeerNetwork,
    about: NodeId,
    own_address: Option<&String>,
    confirms: impl Fn(&proto::ProbeResponse) -> bool,
) -> bool {
    let mut voters = network.identities.trusted_voters();
    voters.retain(|(id, _)| *id != about);
    voters.extend(own_address.map(|address| (about, address.clone())));

    let asked = voters.iter().map(|(id, address)| {
        let request = proto::ProbeRequest { voter: about, ..Default::default() };
        network.probe(*id, address, request, SESSION_PROBE_TIMEOUT)
    });
    let mut answers: FuturesUnordered<_> = asked.collect();
    while let Some(answer) = answers.next().await {
        if answer.is_ok_and(|answer| confirms(&answer)) {
            return true;
        }
    }
    false
}

/// Asks other voters whether the sender is a voter with this certificate.
///
/// This is necessary if the log of this node does not have the sender as a voter. A member that was
/// just promoted can become the leader before this node has received its promotion, and must then
/// be able to send it.
async fn confirm_voter(
    network: &PeerNetwork,
    from: NodeId,
    certificate: &CertificateId,
) -> Result<(), Status> {
    let identities = &network.identities;
    let CertificateId { name, fingerprint } = certificate;
    if identities.is_confirmed_voter(from, certificate) {
        return Ok(());
    }

    // All callers with this certificate share one turn, whatever ids they forge.
    let turn = identities.wait_for_turn(0, name).await;
    if identities.is_confirmed_voter(from, certificate) {
        return Ok(());
    }

    let is_voter = |answer: &proto::ProbeResponse| {
        let recorded = &answer.voter_fingerprint;
        answer.voter_certificate == **name
            && (recorded.is_empty() || recorded[..] == fingerprint[..])
    };
    if !turn.others_probed && does_voter_confirm(network, from, None, is_voter).await {
        identities.set_confirmed_voter(from, certificate);
        return Ok(());
    }
    Err(unverified(format!(
        "no other voter confirms that node {from} is a voter with the certificate {name}; if all \
         members that this node knows were replaced, start it with --join and the address of a \
         present member"
    )))
}

/// The response if the sender could not be checked. The metadata shows the sender that the call was
/// certainly not executed.
fn unverified(why: String) -> Status {
    let mut status = Status::unavailable(why);
    status.metadata_mut().insert(REFUSAL_KEY, MetadataValue::from_static("unverified"));
    status
}

/// Returns the name in the certificate of a member that asks for another certificate. The
/// membership in the log of this node must bind the name to the sender.
///
/// There is no probe to the member's address. If the member has moved, it needs the new certificate
/// before others can connect to it.
pub(super) fn bound_certificate(
    network: &PeerNetwork,
    certificate: Option<CertificateId>,
    header: Option<&proto::Header>,
) -> Result<Arc<str>, Status> {
    check_header(network, certificate.as_ref(), header, Strictness::Member)?;
    let name =
        certificate.ok_or_else(|| Status::unavailable("this cluster does not use TLS"))?.name;

    let from = sender(header);
    if !network.identities.is_bound(from, &name).map_err(refused)? {
        return Err(unverified(format!(
            "the membership does not have the certificate {name} of node {from} yet"
        )));
    }
    Ok(name)
}

/// Returns the response for a call that a learner has forwarded, if it can change anything.
///
/// Every node with a certificate of the cluster can join as a learner. It vouches for the callers
/// that it forwards, so an operator must promote it first. The leader itself checks the join token
/// in a request for certificates.
pub(super) fn refuse_learner(from: NodeId, method: &str) -> Option<proto::ForwardResponse> {
    let reads = methods::ALL.iter().filter(|info| info.role == Role::Reader);
    let others = [&NEWEST_REVISION.info, &ISSUE_CERTIFICATES.info];
    if reads.chain(others).any(|info| info.path == method) {
        return None;
    }
    let why = format!(
        "node {from} is a learner, and forwards only reads: call another node, or promote it first \
         (portwarden member promote {from}); nothing was changed"
    );
    let details = ErrorDetails::with_error_info(Reason::NotReady, DOMAIN, HashMap::new());
    let status = Status::with_error_details(Code::Unavailable, why, details);
    let status = proto::Status {
        code: status.code().into(),
        message: status.message().into(),
        details: status.details().to_vec().into(),
    };
    Some(proto::ForwardResponse { result: Some(ForwardResult::Status(status)) })
}

/// Reduces the response to a probe to the fields that a node needs before it is a member.
pub(super) fn for_non_members(answer: proto::ProbeResponse) -> proto::ProbeResponse {
    proto::ProbeResponse {
        pristine: answer.pristine,
        members: answer.members,
        cluster: answer.cluster,
        replaced_clusters: answer.replaced_clusters,
        incarnation: answer.incarnation,
        client_endpoint: answer.client_endpoint,
        session: answer.session,
        feature_level_max: answer.feature_level_max,
        voter_certificate: answer.voter_certificate,
        voter_fingerprint: answer.voter_fingerprint,
        voter_peer: answer.voter_peer,
        voter_peer_at: answer.voter_peer_at,
        formation: answer.formation,
        ..Default::default()
    }
}
