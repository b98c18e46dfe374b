//! The service `portwarden.v1.Cluster`: status, membership and backups.
//!
//! Every node answers status requests itself. The leader makes membership changes.

use std::future::ready;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use portwarden_identity::Role;
use portwarden_net::tls::{MachineCertificates, MachineRequest, unique_name};
use portwarden_proto::{methods, v1};
use portwarden_server::leader::membership::{MEMBERS_MAX, MemberChange, NotChanged};
use portwarden_server::{CertifyError, Deadline, MemberReport, StatusReport};
use portwarden_table::{Invalid, Millis, Sizing, TokenHash};
use sha2::{Digest as _, Sha256};
use tokio_stream::wrappers::ReceiverStream;

use super::address::check_host_port;
use super::api::{Api, Context};
use super::authentication::Identity;
use super::call::Call;
use super::errors;
use super::method::{Encoded, Failure, Method};

fn member(report: MemberReport) -> v1::Member {
    let MemberReport { id, role, state, endpoint, peer_endpoint, applied, lag, version, .. } =
        report;
    v1::Member {
        id,
        role: role.to_string(),
        state: state.to_string(),
        endpoint,
        peer_endpoint,
        applied,
        lag,
        version,
        pending: report.pending,
        spare: report.spare,
        replaced_in_ms: report.replaced_in.map(|Millis(ms)| ms),
    }
}

fn sizing(Sizing { voters, replace_after }: Sizing) -> v1::Sizing {
    v1::Sizing { voters, replace_after_ms: replace_after.0 }
}

fn status_response(report: StatusReport) -> v1::StatusResponse {
    v1::StatusResponse {
        cluster_id: report.cluster_id,
        leader: report.leader.unwrap_or(0),
        revision: report.revision,
        members: report.members.into_iter().map(member).collect(),
        problems: report.problems,
        table_problems: report.table_problems,
        notes: report.notes,
        node: report.node,
        term: report.term,
        workers: report.workers,
        allocations: report.allocations,
        feature_level: report.feature_level,
        sizing: report.sizing.map(sizing),
        version: env!("CARGO_PKG_VERSION").to_string(),
    }
}

/// Returns the state of the cluster as this node sees it.
pub(super) struct Status;

impl Method for Status {
    type Request = v1::StatusRequest;
    type Response = v1::StatusResponse;
    type Parsed = ();
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::STATUS;

    fn parse(_: &v1::StatusRequest) -> Result<(), tonic::Status> {
        Ok(())
    }

    fn runs_anywhere((): &()) -> bool {
        true
    }

    async fn run(
        api: &Api,
        (): &(),
        context: &Context,
    ) -> Result<Encoded<v1::StatusResponse>, Failure> {
        Ok(Encoded::new(&status_response(api.inner.node.status(context.deadline).await)))
    }
}

pub(super) struct ListMembers;

impl Method for ListMembers {
    type Request = v1::ListMembersRequest;
    type Response = v1::ListMembersResponse;
    /// Whether the caller needs only the endpoints.
    type Parsed = bool;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::MEMBERS;

    fn parse(request: &v1::ListMembersRequest) -> Result<bool, tonic::Status> {
        Ok(request.endpoints_only)
    }

    fn runs_anywhere(endpoints_only: &bool) -> bool {
        *endpoints_only
    }

    async fn run(
        api: &Api,
        endpoints_only: &bool,
        context: &Context,
    ) -> Result<Encoded<v1::ListMembersResponse>, Failure> {
        let report = match endpoints_only {
            true => api.inner.node.membership(),
            // A node that was removed, or cut off, still has the old members.
            false => {
                api.inner.node.read(context.deadline).await.map_err(Failure::Call)?;
                api.inner.node.status(context.deadline).await
            }
        };
        Ok(members(report))
    }
}

/// Defines a method that changes the membership and returns the members after the change.
macro_rules! member_change {
    ($name:ident, $request:ty, $method:expr, $change:expr) => {
        pub(super) struct $name;

        impl Method for $name {
            type Request = $request;
            type Response = v1::ListMembersResponse;
            type Parsed = MemberChange;
            const METHOD: methods::Method<Self::Request, Self::Response> = $method;

            fn parse(request: &$request) -> Result<MemberChange, tonic::Status> {
                if request.id == 0 {
                    return Err(errors::invalid(Invalid::new("id", 0, "1 or more")));
                }
                let change: fn(&$request) -> Result<MemberChange, tonic::Status> = $change;
                change(request)
            }

            async fn run(
                api: &Api,
                change: &MemberChange,
                context: &Context,
            ) -> Result<Encoded<v1::ListMembersResponse>, Failure> {
                self::change(api, change.clone(), context.deadline).await?;
                Ok(members(api.inner.node.status(context.deadline).await))
            }
        }
    };
}

member_change!(AddMember, v1::AddMemberRequest, methods::MEMBER_ADD, |request| {
    Ok(MemberChange::Add {
        id: request.id,
        peer: address("peer", &request.peer)?,
        client: address("client", &request.client)?,
        incarnation: String::new(),
        certificate: String::new(),
    })
});
member_change!(PromoteMember, v1::MemberRequest, methods::MEMBER_PROMOTE, |request| {
    Ok(MemberChange::Promote { id: request.id })
});
member_change!(RemoveMember, v1::RemoveMemberRequest, methods::MEMBER_REMOVE, |request| {
    Ok(MemberChange::Remove { id: request.id, force: request.force })
});
member_change!(TransferLeader, v1::MemberRequest, methods::TRANSFER_LEADER, |request| {
    Ok(MemberChange::Transfer { id: request.id })
});

pub(super) struct SetFeatureLevel;

impl Method for SetFeatureLevel {
    type Request = v1::SetFeatureLevelRequest;
    type Response = v1::SetFeatureLevelResponse;
    type Parsed = u32;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::SET_FEATURE_LEVEL;

    fn parse(request: &v1::SetFeatureLevelRequest) -> Result<u32, tonic::Status> {
        match request.level {
            0 => Err(errors::invalid(Invalid::new("level", 0, "1 or more"))),
            level => Ok(level),
        }
    }

    async fn run(
        api: &Api,
        level: &u32,
        context: &Context,
    ) -> Result<Encoded<v1::SetFeatureLevelResponse>, Failure> {
        change(api, MemberChange::FeatureLevel { level: *level }, context.deadline).await?;
        Ok(Encoded::new(&v1::SetFeatureLevelResponse { feature_level: *level }))
    }
}

pub(super) struct SetSizing;

impl Method for SetSizing {
    type Request = v1::SetSizingRequest;
    type Response = v1::Sizing;
    type Parsed = MemberChange;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::SET_SIZING;

    fn parse(request: &v1::SetSizingRequest) -> Result<MemberChange, tonic::Status> {
        let v1::SetSizingRequest { voters, replace_after_ms } = *request;
        Ok(MemberChange::Size { voters, replace_after: replace_after_ms.map(Millis) })
    }

    async fn run(
        api: &Api,
        asked: &MemberChange,
        context: &Context,
    ) -> Result<Encoded<v1::Sizing>, Failure> {
        change(api, asked.clone(), context.deadline).await?;
        let held = api.inner.node.membership().sizing.map(sizing);
        Ok(Encoded::new(&held.unwrap_or_default()))
    }
}

/// Signs the certificates of a machine that joins. The leader does this, because it is a voter and has all join tokens.
pub(super) struct IssueCertificates;

/// A machine with a join token.
pub(super) struct JoiningMachine {
    token: TokenHash,
    name: String,
    request: MachineRequest,
}

impl Method for IssueCertificates {
    type Request = v1::IssueCertificatesRequest;
    type Response = v1::IssueCertificatesResponse;
    /// `None`: the caller only needs the certificate of the CA.
    type Parsed = Option<JoiningMachine>;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::ISSUE_CERTIFICATES;

    fn parse(request: &v1::IssueCertificatesRequest) -> Result<Self::Parsed, tonic::Status> {
        if *request == v1::IssueCertificatesRequest::default() {
            return Ok(None);
        }
        let v1::IssueCertificatesRequest { join_token, name, host, node_request, admin_request } =
            request.clone();
        let request = MachineRequest { node: node_request, admin: admin_request, host };
        Ok(Some(JoiningMachine { token: Sha256::digest(join_token).into(), name, request }))
    }

    async fn run(
        api: &Api,
        machine: &Self::Parsed,
        context: &Context,
    ) -> Result<Encoded<v1::IssueCertificatesResponse>, Failure> {
        let node = &api.inner.node;
        node.read(context.deadline).await.map_err(Failure::Call)?;
        let machine = match machine {
            None => None,
            Some(JoiningMachine { token, name, request }) => {
                let caller = node.token_caller(token);
                if caller.is_none_or(|caller| caller.role != Role::Join) {
                    let why = "the certificates of a machine need a valid join token";
                    return Err(Failure::Status(tonic::Status::permission_denied(why)));
                }
                if node.membership().members.len() >= MEMBERS_MAX {
                    return Err(Failure::Status(errors::membership(&NotChanged::TooMany)));
                }
                Some((unique_name(name), request.clone()))
            }
        };
        let signed = node.certify(machine).await;
        let MachineCertificates { ca, node, admin } = signed.map_err(|error| {
            let why = error.to_string();
            Failure::Status(match error {
                CertifyError::NoKey(_) => errors::not_ready(&why),
                CertifyError::Refused(_) => tonic::Status::invalid_argument(why),
                CertifyError::NoCa | CertifyError::Unusable(_) => {
                    tonic::Status::failed_precondition(why)
                }
            })
        })?;
        Ok(Encoded::new(&v1::IssueCertificatesResponse { ca, node, admin }))
    }
}

fn address(field: &str, text: &str) -> Result<String, tonic::Status> {
    check_host_port(field, text).map_err(errors::invalid)?;
    Ok(text.into())
}

async fn change(api: &Api, requested: MemberChange, deadline: Deadline) -> Result<(), Failure> {
    match api.inner.node.change_members(requested, deadline).await {
        Ok(()) => Ok(()),
        Err(NotChanged::Call(error)) => Err(Failure::Call(error)),
        Err(NotChanged::Refused(why)) => Err(Failure::Status(errors::refusal(*why))),
        Err(why) => Err(Failure::Status(errors::membership(&why))),
    }
}

fn members(report: StatusReport) -> Encoded<v1::ListMembersResponse> {
    let members = report.members.into_iter().map(member).collect();
    let StatusReport { cluster_id, sizing: held, .. } = report;
    Encoded::new(&v1::ListMembersResponse { members, sizing: held.map(sizing), cluster_id })
}

/// The messages of a backup.
type Chunks = BoxStream<'static, Result<v1::SnapshotChunk, tonic::Status>>;

impl Api {
    /// Serves the stream `Snapshot`.
    pub(super) async fn serve_backup(&self, call: &Call) -> Result<Chunks, tonic::Status> {
        let start = self.start_backup(call.identity.clone(), call.deadline);
        self.start_stream(methods::SNAPSHOT.info, call, start).await
    }

    /// Starts a backup that contains every change that was acknowledged before the call.
    pub(super) async fn start_backup(
        &self,
        identity: Identity,
        deadline: Deadline,
    ) -> Result<Chunks, tonic::Status> {
        self.latest_revision(deadline).await?;
        let (table, pieces) = self.inner.node.backup().map_err(errors::call)?;
        let head = v1::SnapshotChunk {
            data: Vec::new(),
            revision: table.state.revision.0,
            allocations: table.state.allocation_count() as u64,
            workers: table.state.worker_count() as u64,
        };
        let pieces = ReceiverStream::new(pieces).map(|piece| match piece {
            Ok(data) => Ok(v1::SnapshotChunk { data, ..Default::default() }),
            Err(error) => Err(errors::not_ready(&format!("the backup failed: {error}"))),
        });
        let chunks = stream::once(ready(Ok(head))).chain(pieces);
        let all_chunks = chunks.map(Some).chain(stream::once(ready(None)));
        // Without this error, the client would take a backup that was cut off for a complete one.
        let cut_off =
            stream::once(self.clone().wait_for_stream_end(identity)).map(|why| Some(Err(why)));
        let chunks = stream::select(all_chunks, cut_off);
        let chunks = chunks.take_while(|chunk| ready(chunk.is_some())).filter_map(ready);
        Ok(Box::pin(chunks))
    }
}
