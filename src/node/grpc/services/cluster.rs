//! The service `portwarden.v1.Cluster`: status, membership and backups.
//!
//! Every node answers status requests itself. The leader makes membership changes.

use std::future::ready;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use portwarden_proto::{methods, v1};
use portwarden_server::Deadline;
use portwarden_server::membership::{MemberChange, Requester};
use portwarden_table::{Invalid, Millis, WorkerName};
use tokio_stream::wrappers::ReceiverStream;

use super::method::{Encoded, Method, Reply};
use super::state::Services;
use crate::address::check_host_port;
use crate::api::{Api, Context};
use crate::authentication::Authenticated;
use crate::call::Call;
use crate::errors;
use crate::handler::Route;

/// Returns the state of the cluster as this node sees it.
pub(crate) struct Status;

impl Method for Status {
    type Request = v1::StatusRequest;
    type Response = v1::StatusResponse;
    type Parsed = ();
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::STATUS;

    fn parse(_: &v1::StatusRequest) -> Result<(), tonic::Status> {
        Ok(())
    }

    fn route((): &()) -> Route {
        Route::Local
    }

    async fn run(services: &Services, (): &(), context: &Context) -> Reply<Self> {
        let mut status = services.node().status(context.deadline).await;
        if let Some(caller) = context.caller.principal() {
            status.caller = caller.name.to_string();
            status.caller_role = caller.role.name().into();
        }
        Ok(Encoded::new(&status))
    }
}

pub(crate) struct ListMembers;

impl Method for ListMembers {
    type Request = v1::ListMembersRequest;
    type Response = v1::ListMembersResponse;
    /// Whether the caller needs only the endpoints.
    type Parsed = bool;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::MEMBERS;

    fn parse(request: &v1::ListMembersRequest) -> Result<bool, tonic::Status> {
        Ok(request.endpoints_only)
    }

    fn route(endpoints_only: &bool) -> Route {
        if *endpoints_only { Route::Local } else { Route::Leader }
    }

    async fn run(services: &Services, endpoints_only: &bool, context: &Context) -> Reply<Self> {
        if *endpoints_only {
            let mut members = services.node().membership();
            if let Some(caller) = context.caller.principal() {
                members.caller = caller.name.to_string();
            }
            return Ok(Encoded::new(&members));
        }

        // The read confirms that this node still leads. A node that was removed or partitioned
        // would return outdated members.
        services.node().read(context.deadline).await?;
        Ok(Encoded::new(&services.node().probe_members(context.deadline).await))
    }
}

/// Defines a method that changes the membership and returns the members after the change.
macro_rules! member_change {
    ($name:ident, $request:ty, $method:expr, $change:expr) => {
        pub(crate) struct $name;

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
                services: &Services,
                change: &MemberChange,
                context: &Context,
            ) -> Reply<Self> {
                services.node().change_members(change.clone(), context.deadline).await?;
                Ok(Encoded::new(&services.node().probe_members(context.deadline).await))
            }
        }
    };
}

member_change!(AddMember, v1::AddMemberRequest, methods::MEMBER_ADD, |request| {
    Ok(MemberChange::Add {
        id: request.id,
        peer: address("peer", &request.peer)?,
        client: address("client", &request.client)?,
        by: Requester::Operator,
    })
});
member_change!(PromoteMember, v1::MemberRequest, methods::MEMBER_PROMOTE, |request| {
    Ok(MemberChange::Promote { id: request.id })
});
member_change!(TransferLeader, v1::MemberRequest, methods::TRANSFER_LEADER, |request| {
    Ok(MemberChange::Transfer { id: request.id })
});

pub(crate) struct RemoveMember;

pub(crate) enum Removed {
    Member(u64),
    Machine(WorkerName),
}

impl Method for RemoveMember {
    type Request = v1::RemoveMemberRequest;
    type Response = v1::ListMembersResponse;
    /// The second part is `force`.
    type Parsed = (Removed, bool);
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::MEMBER_REMOVE;

    fn parse(
        v1::RemoveMemberRequest { id, force, name }: &Self::Request,
    ) -> Result<Self::Parsed, tonic::Status> {
        let removed = match (*id, name.as_str()) {
            (0, "") => Err(Invalid::new("id", 0, "1 or more")),
            (id, "") => Ok(Removed::Member(id)),
            (0, name) => WorkerName::parse(name).map(Removed::Machine),
            (id, _) => Err(Invalid::new("id", id, "0 if the request has a name")),
        };
        Ok((removed.map_err(errors::invalid)?, *force))
    }

    async fn run(
        services: &Services,
        (removed, force): &Self::Parsed,
        context: &Context,
    ) -> Reply<Self> {
        let node = services.node();
        let caller = context.caller.principal();
        let deadline = context.deadline;
        match removed {
            Removed::Member(id) => node.remove_member(*id, *force, caller, deadline).await?,
            Removed::Machine(name) => {
                node.remove_machine(name, *force, caller, context.guard, deadline).await?;
            }
        }
        Ok(Encoded::new(&node.probe_members(deadline).await))
    }
}

pub(crate) struct SetFeatureLevel;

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

    async fn run(services: &Services, level: &u32, context: &Context) -> Reply<Self> {
        let change = MemberChange::FeatureLevel { level: *level };
        services.node().change_members(change, context.deadline).await?;
        Ok(Encoded::new(&v1::SetFeatureLevelResponse { feature_level: *level }))
    }
}

pub(crate) struct SetSizing;

impl Method for SetSizing {
    type Request = v1::SetSizingRequest;
    type Response = v1::Sizing;
    type Parsed = v1::SetSizingRequest;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::SET_SIZING;

    fn parse(request: &Self::Request) -> Result<Self::Parsed, tonic::Status> {
        Ok(*request)
    }

    async fn run(services: &Services, request: &Self::Parsed, context: &Context) -> Reply<Self> {
        let replace_after = request.replace_after_ms.map(Millis);
        let change =
            MemberChange::Size { voters: request.voters, replace_after, guard: context.guard };
        services.node().change_members(change, context.deadline).await?;
        Ok(Encoded::new(&services.node().membership().sizing.unwrap_or_default()))
    }
}

fn address(field: &str, text: &str) -> Result<String, tonic::Status> {
    check_host_port(field, text).map_err(errors::invalid)?;
    Ok(text.into())
}

/// The messages of a backup.
type Chunks = BoxStream<'static, Result<v1::SnapshotChunk, tonic::Status>>;

/// Serves the stream `Snapshot`.
pub(crate) async fn serve_backup(
    api: &Api,
    call: &Call,
    with_history: bool,
) -> Result<Chunks, tonic::Status> {
    let start = start_backup(api, call.identity.clone(), with_history, call.deadline);
    api.start_stream(methods::SNAPSHOT.info, call, start).await
}

/// Starts a backup that contains every change that was acknowledged before the call.
pub(crate) async fn start_backup(
    api: &Api,
    identity: Authenticated,
    with_history: bool,
    deadline: Deadline,
) -> Result<Chunks, tonic::Status> {
    let node = api.node();
    let revision = api.latest_revision(deadline).await?;
    let history = with_history.then_some(revision);
    if history.is_some() {
        node.history().flush(revision, deadline).await.map_err(errors::call)?;
    }

    let (table, pieces) = node.backup(history).map_err(errors::call)?;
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

    // `None` marks the end of the backup, so that the stream ends without waiting for `cut_off`.
    let all_chunks = chunks.map(Some).chain(stream::once(ready(None)));
    // Without this error, the client would take a backup that was cut off for a complete one.
    let cut_off = stream::once(api.clone().wait_for_stream_end(identity)).map(|why| Some(Err(why)));
    let chunks = stream::select(all_chunks, cut_off);
    let chunks = chunks.take_while(|chunk| ready(chunk.is_some())).filter_map(ready);
    Ok(Box::pin(chunks))
}
