//! The table of all gRPC methods in `portwarden.v1`.
//!
//! Nodes use it to authorize, route and admit requests, and clients use it to decide about retries.
//! A new method needs a row here and a handler in `grpc`.
//!
//! Each method has exactly one row. If a field of the request changes the [`Effect`], the row has
//! the effect of a request without that field. A variant below the table has the other effect, and
//! shares everything else with its row. Only clients use variants.

use std::marker::PhantomData;

use portwarden_identity::Role;

use super::v1::batch_command::Command;
use super::v1::*;

/// The effect of a retry, which decides how clients and nodes treat an attempt with an
/// uncertain outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The method changes nothing, or a retry has no second effect.
    Read,
    /// A change guarded by a token or id that is never reused, so a retry is safe. If the cluster
    /// refuses the retry because of the token or the name, nothing can still happen. Other
    /// refusals prove nothing.
    Fenced,
    /// A change that expires if its caller never receives the response, as a lease does. The client
    /// retries it, and a refusal is final: the caller then holds nothing.
    Expiring,
    /// An idempotent change. A refused retry does not show whether an earlier attempt
    /// succeeded.
    Idempotent,
    /// A change that is not idempotent, and so is never retried.
    Once,
}

/// The priority of a request on an overloaded node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    Normal,
    /// Nodes have additional capacity for urgent requests, because their callers may lose ports,
    /// GPUs or leases if they are refused.
    Urgent,
}

/// The properties of a gRPC method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MethodInfo {
    /// The gRPC path, `/package.Service/Method`.
    pub path: &'static str,
    pub effect: Effect,
    pub priority: Priority,
    /// The role that a caller needs.
    pub role: Role,
}

impl MethodInfo {
    /// Returns true if an attempt can change the table. Nodes never retry such an attempt after an
    /// uncertain outcome.
    pub const fn writes(self) -> bool {
        !matches!(self.effect, Effect::Read)
    }

    /// Returns false if no request of this method needs the header
    /// [`SEEN_HEADER`](crate::SEEN_HEADER). The frequent writes are left out, because they have a
    /// uid or a token instead.
    pub fn takes_guard(self) -> bool {
        let frequent = [ALLOCATE.info.path, ENSURE.info.path, RELEASE.info.path, BATCH.info.path];
        self.writes() && !frequent.contains(&self.path)
    }

    pub const fn is_urgent(self) -> bool {
        matches!(self.priority, Priority::Urgent)
    }
}

/// A gRPC method with the types of its request and response.
pub struct Method<Req, Res> {
    pub info: MethodInfo,
    types: PhantomData<fn(Req) -> Res>,
}

impl<Req, Res> Method<Req, Res> {
    /// Returns the same method for requests with another effect.
    const fn variant(&self, effect: Effect) -> Self {
        Method { info: MethodInfo { effect, ..self.info }, types: PhantomData }
    }
}

macro_rules! methods {
    ($($name:ident: $effect:ident, $priority:ident, $role:ident, $path:literal,
        $request:ty => $response:ty;)*) => {
        $(pub const $name: Method<$request, $response> = Method {
            info: MethodInfo {
                path: concat!("/portwarden.v1.", $path),
                effect: Effect::$effect,
                priority: Priority::$priority,
                role: Role::$role,
            },
            types: PhantomData,
        };)*

        /// All rows of the table.
        pub const ALL: &[MethodInfo] = &[$($name.info),*];
    };
}

methods! {
    RECONCILE: Idempotent, Normal, Scheduler, "Allocator/Reconcile",
        ReconcileRequest => ReconcileResponse;
    ALLOCATE: Idempotent, Normal, Scheduler, "Allocator/Allocate",
        AllocateRequest => AllocateResponse;
    ENSURE: Idempotent, Normal, Scheduler, "Allocator/Ensure", AllocateRequest => EnsureResponse;
    CONFIRM: Fenced, Urgent, Scheduler, "Allocator/Confirm", ConfirmRequest => ConfirmResponse;
    ATTACH: Fenced, Urgent, Scheduler, "Allocator/Attach", AttachRequest => AttachResponse;
    // A refused retry proves nothing: the first attempt may itself have replaced the token.
    TAKE_OVER: Idempotent, Urgent, Scheduler, "Allocator/TakeOver",
        TakeOverRequest => TakeOverResponse;
    COLLECT: Fenced, Urgent, Scheduler, "Allocator/Collect", CollectRequest => AttachResponse;
    RELEASE: Fenced, Urgent, Scheduler, "Allocator/Release", ReleaseRequest => ReleaseResponse;
    STOP: Fenced, Urgent, Scheduler, "Allocator/Stop", StopRequest => StopResponse;
    // A refused retry proves nothing: the first attempt may have let a request start, which
    // replaces its ticket.
    UPDATE: Idempotent, Urgent, Scheduler, "Allocator/Update",
        UpdateAllocationRequest => UpdateAllocationResponse;
    UNLIST: Fenced, Urgent, Scheduler, "Allocator/Unlist", StopRequest => StopResponse;
    SET_HEALTH: Fenced, Urgent, Scheduler, "Allocator/SetHealth",
        SetHealthRequest => SetHealthResponse;
    REPORT_CHECKS: Read, Normal, Scheduler, "Allocator/ReportChecks",
        ReportChecksRequest => ReportChecksResponse;
    SET_LOOPBACK_PORTS: Fenced, Urgent, Scheduler, "Allocator/SetLoopbackPorts",
        SetLoopbackPortsRequest => SetLoopbackPortsResponse;
    // The first attempt may have reclaimed the allocation, so that the retry finds none.
    REPORT_CONFLICT: Idempotent, Urgent, Scheduler, "Allocator/ReportConflict",
        ReportConflictRequest => ReportConflictResponse;
    GET: Read, Normal, Reader, "Allocator/Get", GetRequest => GetResponse;
    LIST: Read, Normal, Reader, "Allocator/List", ListRequest => ListResponse;
    LIST_SERVICES: Read, Normal, Reader, "Allocator/ListServices",
        ListServicesRequest => ListServicesResponse;
    WATCH: Read, Normal, Reader, "Allocator/Watch", WatchRequest => WatchResponse;
    EXPLAIN: Read, Normal, Reader, "Allocator/Explain", ExplainRequest => ExplainResponse;
    // A batch is urgent if one of its commands is. The client retries commands, not batches.
    BATCH: Once, Normal, Scheduler, "Allocator/Batch", BatchRequest => BatchResponse;

    AWAIT: Read, Normal, Reader, "Queue/Await", AwaitRequest => AwaitResponse;
    CANCEL: Fenced, Urgent, Scheduler, "Queue/Cancel", CancelRequest => CancelResponse;
    QUEUE_LIST: Read, Normal, Reader, "Queue/List", ListQueueRequest => ListQueueResponse;
    QUOTA_SET: Idempotent, Normal, Operator, "Queue/SetQuota", SetQuotaRequest => SetQuotaResponse;
    TEAM_SET: Idempotent, Normal, Operator, "Queue/SetTeam", SetTeamRequest => SetQuotaResponse;
    QUOTA_LIST: Read, Normal, Reader, "Queue/ListQuotas", ListQuotasRequest => ListQuotasResponse;

    HISTORY_LIST: Read, Normal, Reader, "History/List", ListHistoryRequest => ListHistoryResponse;
    HISTORY_SUM: Read, Normal, Reader, "History/Sum", SumHistoryRequest => SumHistoryResponse;

    WORKER_REGISTER: Idempotent, Normal, Agent, "Workers/Register",
        RegisterRequest => WorkerResponse;
    WORKER_UPDATE: Idempotent, Normal, Agent, "Workers/Update", UpdateRequest => WorkerResponse;
    WORKER_SET_PHASE: Idempotent, Normal, Operator, "Workers/SetPhase",
        SetPhaseRequest => WorkerResponse;
    WORKER_VERIFY: Idempotent, Normal, Operator, "Workers/Verify", VerifyRequest => WorkerResponse;
    WORKER_REMOVE: Idempotent, Normal, Operator, "Workers/Remove", RemoveRequest => RemoveResponse;
    WORKER_GET: Read, Normal, Reader, "Workers/Get", GetWorkerRequest => WorkerResponse;
    WORKER_LIST: Read, Normal, Reader, "Workers/List", ListWorkersRequest => ListWorkersResponse;
    WORKER_LIST_USAGE: Read, Normal, Reader, "Workers/ListUsage",
        ListUsageRequest => ListUsageResponse;
    WORKER_QUARANTINE: Idempotent, Normal, Operator, "Workers/Quarantine",
        QuarantineRequest => WorkerResponse;
    WORKER_LIFT_QUARANTINE: Idempotent, Normal, Operator, "Workers/LiftQuarantine",
        LiftQuarantineRequest => WorkerResponse;
    // Samples are not stored in the table, and the leader counts each one once. A worker whose
    // agent does not report in time becomes `LOST`.
    WORKER_REPORT: Read, Urgent, Agent, "Workers/Report", ReportRequest => ReportResponse;

    LEASE_GRANT: Expiring, Normal, Scheduler, "Leases/Grant", GrantRequest => GrantResponse;
    // A renewal changes only the timers of the leader.
    LEASE_KEEP_ALIVE: Read, Urgent, Scheduler, "Leases/KeepAlive",
        KeepAliveRequest => KeepAliveResponse;
    LEASE_REVOKE: Fenced, Urgent, Scheduler, "Leases/Revoke", RevokeRequest => RevokeResponse;
    LEASE_GET: Read, Normal, Reader, "Leases/Get", GetLeaseRequest => GetLeaseResponse;
    LEASE_LIST: Read, Normal, Reader, "Leases/List", ListLeasesRequest => ListLeasesResponse;

    STATUS: Read, Normal, Reader, "Cluster/Status", StatusRequest => StatusResponse;
    MEMBERS: Read, Normal, Reader, "Cluster/ListMembers", ListMembersRequest => ListMembersResponse;
    MEMBER_ADD: Idempotent, Normal, Admin, "Cluster/AddMember",
        AddMemberRequest => ListMembersResponse;
    MEMBER_PROMOTE: Idempotent, Normal, Admin, "Cluster/PromoteMember",
        MemberRequest => ListMembersResponse;
    MEMBER_REMOVE: Idempotent, Normal, Admin, "Cluster/RemoveMember",
        RemoveMemberRequest => ListMembersResponse;
    TRANSFER_LEADER: Idempotent, Normal, Admin, "Cluster/TransferLeader",
        MemberRequest => ListMembersResponse;
    SET_FEATURE_LEVEL: Idempotent, Normal, Admin, "Cluster/SetFeatureLevel",
        SetFeatureLevelRequest => SetFeatureLevelResponse;
    SET_SIZING: Idempotent, Normal, Admin, "Cluster/SetSizing", SetSizingRequest => Sizing;
    SNAPSHOT: Read, Normal, Admin, "Cluster/Snapshot", SnapshotRequest => SnapshotChunk;
    ISSUE_CERTIFICATES: Idempotent, Normal, Join, "Cluster/IssueCertificates",
        IssueCertificatesRequest => IssueCertificatesResponse;
    // The record of a machine does not change when its certificates are renewed.
    RENEW_CERTIFICATES: Read, Normal, Agent, "Cluster/RenewCertificates",
        IssueCertificatesRequest => IssueCertificatesResponse;
    LIST_CERTIFICATES: Read, Normal, Admin, "Cluster/ListCertificates",
        ListCertificatesRequest => ListCertificatesResponse;
    REVOKE_CERTIFICATES: Idempotent, Urgent, Admin, "Cluster/RevokeCertificates",
        RevokeCertificatesRequest => RevokeCertificatesResponse;

    TOKEN_CREATE: Idempotent, Normal, Admin, "Tokens/Create",
        CreateTokenRequest => CreateTokenResponse;
    TOKEN_BOOTSTRAP: Idempotent, Normal, Bootstrap, "Tokens/Bootstrap",
        BootstrapTokenRequest => CreateTokenResponse;
    TOKEN_REVOKE: Idempotent, Urgent, Admin, "Tokens/Revoke",
        RevokeTokenRequest => RevokeTokenResponse;
    CREDENTIALS_CONFIRM: Idempotent, Normal, Bootstrap, "Tokens/Confirm",
        ConfirmCredentialsRequest => ConfirmCredentialsResponse;
    TOKEN_LIST: Read, Normal, Admin, "Tokens/List", ListTokensRequest => ListTokensResponse;
}

/// The request for the newest revision, which nodes send to the leader for reads and watches.
/// Clients cannot call it.
pub const NEWEST_REVISION: Method<super::peer::RevisionRequest, super::peer::RevisionResponse> =
    Method {
        info: MethodInfo {
            path: "/portwarden.peer.v1.Peer/Revision",
            effect: Effect::Read,
            priority: Priority::Normal,
            role: Role::Node,
        },
        types: PhantomData,
    };

/// The request for the vote of a node, with which a leader confirms a read. Clients cannot call it.
pub const WITNESS: Method<(), super::peer::Witness> = Method {
    info: MethodInfo { path: "/portwarden.peer.v1.Peer/Witness", ..NEWEST_REVISION.info },
    types: PhantomData,
};

/// [`ALLOCATE`] with `dry_run`.
pub const DRY_RUN: Method<AllocateRequest, AllocateResponse> = ALLOCATE.variant(Effect::Read);

/// [`RELEASE`] with `force`. By the time of a retry, the name may have a new holder.
pub const FORCE_RELEASE: Method<ReleaseRequest, ReleaseResponse> = RELEASE.variant(Effect::Once);

/// [`STOP`] without a token. By the time of a retry, a later server may have left the place.
pub const END_PLACE: Method<StopRequest, StopResponse> = STOP.variant(Effect::Once);

/// [`WORKER_REMOVE`] with `force`. By the time of a retry, a new worker with this name may have
/// allocations.
pub const FORCE_WORKER_REMOVE: Method<RemoveRequest, RemoveResponse> =
    WORKER_REMOVE.variant(Effect::Once);

/// [`MEMBER_REMOVE`] with a name and `force`, which also removes a worker.
pub const FORCE_MACHINE_REMOVE: Method<RemoveMemberRequest, ListMembersResponse> =
    MEMBER_REMOVE.variant(Effect::Once);

impl Command {
    /// Returns the unary method for this command of a batch.
    pub fn method(&self) -> MethodInfo {
        match self {
            Command::Allocate(_) => ALLOCATE.info,
            Command::Confirm(_) => CONFIRM.info,
            Command::Attach(_) => ATTACH.info,
            Command::Release(_) => RELEASE.info,
            Command::ReportConflict(_) => REPORT_CONFLICT.info,
            Command::Get(_) => GET.info,
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::ALL;
    use crate::DESCRIPTORS;

    /// The part of `google.protobuf.FileDescriptorSet` that lists the methods.
    #[derive(Clone, PartialEq, prost::Message)]
    struct Descriptors {
        #[prost(message, repeated, tag = "1")]
        files: Vec<File>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct File {
        #[prost(string, tag = "2")]
        package: String,
        #[prost(message, repeated, tag = "6")]
        services: Vec<Service>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct Service {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(message, repeated, tag = "2")]
        methods: Vec<Rpc>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct Rpc {
        #[prost(string, tag = "1")]
        name: String,
    }

    #[test]
    fn each_method_has_exactly_one_row() {
        let mut described = Vec::new();
        for file in Descriptors::decode(DESCRIPTORS).unwrap().files {
            for service in file.services {
                let prefix = format!("/{}.{}/", file.package, service.name);
                described.extend(service.methods.iter().map(|rpc| format!("{prefix}{}", rpc.name)));
            }
        }
        described.retain(|path| path.starts_with("/portwarden.v1."));
        described.sort();
        let mut rows: Vec<_> = ALL.iter().map(|row| row.path).collect();
        rows.sort();
        assert_eq!(rows, described);
    }
}
