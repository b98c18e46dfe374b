//! Converts refusals and failures into gRPC statuses with `google.rpc` details.
//!
//! The code classifies the error, the message describes it for people, and the details contain what
//! a program needs to react. `ErrorInfo.reason` ([`Reason`]) tells whether the change was made, was
//! not made, or may have been made. The client library decides about retries by this reason alone.

use std::collections::HashMap;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_identity::is_user_name;
use portwarden_proto::v1::ErrorSummary;
use portwarden_proto::v1::name_taken::Difference as ApiDifference;
use portwarden_proto::{DOMAIN, Precondition, Reason, error_keys as keys, ms};
use portwarden_server::membership::NotChanged;
use portwarden_server::{CallError, Node, RETRY_AFTER};
use portwarden_table::{
    Allocation, Denial, Difference, InstanceName, Invalid, Lack, PortUnavailable, Refusal,
    ReleaseReason, Request, Revision, Shortage, Tombstone, WorkerName,
};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::telemetry::code_name;

/// The reason why a method returned no response.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The request was processed, and this error is its result.
    #[error(transparent)]
    Status(#[from] Status),
    /// The request was not processed completely. The dispatcher may retry it.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl From<NotChanged> for Failure {
    fn from(why: NotChanged) -> Self {
        match why {
            NotChanged::Call(error) => Failure::Call(error),
            NotChanged::Refused(why) => Failure::Status(refusal(*why)),
            why => Failure::Status(membership(&why)),
        }
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Status(status) => status,
            Failure::Call(error) => call(error),
        }
    }
}

/// `INVALID_ARGUMENT` for bytes that are not a request of the method.
pub fn undecodable(path: &str, error: &prost::DecodeError) -> Status {
    Status::invalid_argument(format!("cannot decode the request for {path}: {error}"))
}

/// `INVALID_ARGUMENT` with the field, its value and the limit.
pub fn invalid(error: Invalid) -> Status {
    let Invalid { field, value, limit } = &error;
    let details =
        ErrorDetails::with_bad_request_violation(field, format!("{value:?} must be {limit}"));
    Status::with_error_details(Code::InvalidArgument, error.to_string(), details)
}

/// `NOT_FOUND` with the kind and name of the missing object.
fn not_found(kind: &str, name: &str, text: &str) -> Status {
    let details = ErrorDetails::with_resource_info(kind, name, "", text);
    Status::with_error_details(Code::NotFound, text, details)
}

/// `PERMISSION_DENIED` for the caller with this name. A Unix user gets the reason `USER_DENIED`,
/// because it has no token or certificate that it could replace.
pub fn denied(caller: &str, text: String) -> Status {
    if is_user_name(caller) {
        reasoned(Code::PermissionDenied, text, Reason::UserDenied)
    } else {
        Status::permission_denied(text)
    }
}

/// Converts a refusal by the table into a status. Its message is the text of the refusal.
pub fn refusal(refusal: Refusal) -> Status {
    let text = refusal.to_string();
    let precondition = |kind: Precondition, subject: &str| {
        let details =
            ErrorDetails::with_precondition_failure_violation(kind, subject, text.as_str());
        Status::with_error_details(Code::FailedPrecondition, text.as_str(), details)
    };
    let not_found = |kind: &str, name: &str| not_found(kind, name, &text);
    let already_exists = |kind: &str, name: &str| {
        let details = ErrorDetails::with_resource_info(kind, name, "", text.as_str());
        Status::with_error_details(Code::AlreadyExists, text.as_str(), details)
    };

    match &refusal {
        Refusal::Invalid(error) => invalid(error.clone()),
        Refusal::NoWorker(name) => not_found("worker", name.as_str()),
        Refusal::NoAllocation { name, departed: None } => not_found("allocation", name.as_str()),
        Refusal::NoAllocation { name, departed: Some(departed) } => {
            let mut details =
                ErrorDetails::with_resource_info("allocation", name.as_str(), "", text.as_str());
            details.set_error_info(Reason::Departed, DOMAIN, departure_facts(departed));
            Status::with_error_details(Code::NotFound, text.as_str(), details)
        }
        Refusal::NoLease(id) => not_found("lease", &id.to_string()),
        Refusal::NameTaken { holder, difference, .. } => {
            name_taken(&text, holder, api_difference(*difference))
        }
        Refusal::SlotFilled { occupant, .. } => {
            name_taken(&text, occupant, ApiDifference::Occupant)
        }
        Refusal::IdentityTaken { what, value, owner } => {
            let mut details = ErrorDetails::with_resource_info(*what, value, owner.as_str(), &text);
            details.set_error_info(
                Reason::IdentityTaken,
                DOMAIN,
                metadata([(keys::OWNER, owner.to_string())]),
            );
            Status::with_error_details(Code::AlreadyExists, text, details)
        }
        Refusal::UidExpired { name, uid, revision } => {
            let kind = Precondition::Uid;
            let subject = name.as_str();
            let mut details =
                ErrorDetails::with_precondition_failure_violation(kind, subject, &text);
            let facts = [(keys::UID, uid.to_string()), (keys::REVISION, revision.to_string())];
            details.set_error_info(Reason::UidExpired, DOMAIN, metadata(facts));
            Status::with_error_details(Code::FailedPrecondition, text, details)
        }
        Refusal::AddressTaken { address, rival, .. } => {
            let owner = rival.worker.as_str();
            let mut details = ErrorDetails::with_resource_info("address", address, owner, &text);
            let facts = [
                (keys::OWNER, owner.to_string()),
                (keys::PORTS, format!("{}-{}", rival.first, rival.last)),
            ];
            details.set_error_info(Reason::AddressTaken, DOMAIN, metadata(facts));
            Status::with_error_details(Code::AlreadyExists, text, details)
        }
        Refusal::WrongToken { name, .. } => precondition(Precondition::Token, name.as_str()),
        Refusal::TakenOver { name, .. } => {
            let mut details = ErrorDetails::with_precondition_failure_violation(
                Precondition::Token,
                name.as_str(),
                &text,
            );
            details.set_error_info(Reason::TakenOver, DOMAIN, HashMap::new());
            Status::with_error_details(Code::FailedPrecondition, text, details)
        }
        Refusal::Leased { name, .. } => precondition(Precondition::Leased, name.as_str()),
        Refusal::WrongVersion { name, .. } => precondition(Precondition::Version, name.as_str()),
        Refusal::PortNotHeld { name, .. } => precondition(Precondition::PortNotHeld, name.as_str()),
        Refusal::WorkerNotReady { worker, .. } => {
            precondition(Precondition::WorkerNotReady, worker.as_str())
        }
        Refusal::Lingers { name, .. } => precondition(Precondition::Lingering, name.as_str()),
        Refusal::Collected { name } => precondition(Precondition::Collected, name.as_str()),
        Refusal::JobStopped { name } => {
            let facts = metadata([(keys::NAME, name.to_string())]);
            let details = ErrorDetails::with_error_info(Reason::JobStopped, DOMAIN, facts);
            Status::with_error_details(Code::FailedPrecondition, text, details)
        }
        Refusal::NotProven { name, .. } => precondition(Precondition::NotProven, name.as_str()),
        Refusal::Deposed { leader, .. } => precondition(Precondition::Leader, &leader.to_string()),
        Refusal::FeatureLevelPassed { .. } | Refusal::FeatureLevelUnknown { .. } => {
            precondition(Precondition::FeatureLevel, "cluster")
        }
        Refusal::WorkerInUse { worker, .. } => {
            precondition(Precondition::WorkerInUse, worker.as_str())
        }
        Refusal::AgentReports { worker, .. } => {
            precondition(Precondition::AgentReports, worker.as_str())
        }
        Refusal::WouldLose { worker, .. } => precondition(Precondition::WouldLose, worker.as_str()),
        Refusal::PortNotFree { worker, .. } => {
            precondition(Precondition::PortNotFree, worker.as_str())
        }
        Refusal::NothingFits { name, shortage } => nothing_fits(text, name, shortage),
        Refusal::NeverFits { name, shortage } => {
            let mut facts = shortage_facts(shortage);
            facts.extend(metadata([
                (keys::CLAIM, name.to_string()),
                (keys::NEVER_FITS, "true".into()),
            ]));
            capacity(text, facts)
        }
        Refusal::Reserved { name, request } => {
            let reserved_for = (keys::RESERVED_FOR, request.name().to_string());
            capacity(text, metadata([(keys::CLAIM, name.to_string()), reserved_for]))
        }
        Refusal::ReservedForRestart { name, vacancy } => {
            let reserved_for = (keys::RESERVED_FOR_SLOT, vacancy.slot().to_string());
            capacity(text, metadata([(keys::CLAIM, name.to_string()), reserved_for]))
        }
        Refusal::PortsShared { name, rival, .. } => {
            let shared_with = (keys::SHARED_WITH, rival.worker.to_string());
            capacity(text, metadata([(keys::CLAIM, name.to_string()), shared_with]))
        }
        Refusal::NoPlaceForSuccessor { .. } => capacity(text, metadata([])),
        Refusal::OverQuota(excess) => {
            capacity(text, metadata([(keys::QUOTA, excess.owner.to_string())]))
        }
        Refusal::OwnerAtLimit { owner, what, limit } => {
            let facts = [
                (keys::QUOTA, owner.to_string()),
                (keys::WHAT, what.to_string()),
                (keys::LIMIT, limit.to_string()),
            ];
            capacity(text, metadata(facts))
        }
        Refusal::NameWaits { name, request, difference } => {
            let mut facts = request_facts(name, request);
            facts.insert(keys::DIFFERENCE.into(), difference_fact(api_difference(*difference)));
            with_facts(Code::AlreadyExists, text, Reason::NameTaken, facts)
        }
        Refusal::SlotAwaited { request, .. } => {
            let mut facts = request_facts(request.name(), request);
            facts.insert(keys::NAME.into(), request.name().to_string());
            facts.insert(keys::DIFFERENCE.into(), difference_fact(ApiDifference::Occupant));
            with_facts(Code::AlreadyExists, text, Reason::NameTaken, facts)
        }
        Refusal::Overloaded => overloaded(RETRY_AFTER),
        Refusal::Denied { caller, why } => match why {
            Denial::Access(_) => denied(caller, text),
            Denial::Priority { .. } => {
                reasoned(Code::PermissionDenied, text, Reason::PriorityTooHigh)
            }
            Denial::Time { .. } => reasoned(Code::PermissionDenied, text, Reason::TimeTooLong),
        },
        Refusal::AccessTokenTaken { name } => already_exists("token", name),
        Refusal::MachineTaken(name) => already_exists("machine", name.as_str()),
        Refusal::Bootstrapped => precondition(Precondition::Bootstrapped, "cluster"),
        Refusal::NeedsFeatureLevel { .. } => precondition(Precondition::FeatureLevel, "cluster"),
        Refusal::OutdatedSetting { last } => {
            let facts = metadata([(keys::SEEN, last.to_string())]);
            with_facts(Code::Aborted, text, Reason::OutdatedSetting, facts)
        }
        Refusal::ReplacedSetting => precondition(Precondition::Version, "setting"),
        Refusal::NoAccessToken(name) => not_found("token", name),
        Refusal::LeaseFull { lease, limit } => capacity(
            text,
            metadata([(keys::LEASE, lease.to_string()), (keys::LIMIT, limit.to_string())]),
        ),
        Refusal::TableFull { what, limit } => capacity(
            text,
            metadata([(keys::WHAT, what.to_string()), (keys::LIMIT, limit.to_string())]),
        ),
    }
}

/// The status for a claim that cannot be placed at present.
fn nothing_fits(text: String, name: &InstanceName, shortage: &Shortage) -> Status {
    let mut facts = shortage_facts(shortage);
    facts.insert(keys::CLAIM.into(), name.to_string());
    if let Shortage::OnWorker { lack: Lack::Port { taken, .. }, .. } = shortage
        && let PortUnavailable::Kept(holder) = taken
        && holder != name
    {
        facts.insert(keys::KEPT_FOR.into(), holder.to_string());
    }

    if shortage.is_temporary() { ports_closing(text, facts) } else { capacity(text, facts) }
}

/// Like [`refusal`], and adds the facts that the leader has outside the table: the time after which
/// another agent can take a worker over, and the reason why a worker lacks a GPU.
pub fn refusal_on_leader(refused: Refusal, node: &Node) -> Status {
    let retry_delay =
        matches!(refused, Refusal::AgentReports { .. }).then(|| node.worker_lost_after());
    let cause = match &refused {
        Refusal::NothingFits { shortage, .. } | Refusal::NeverFits { shortage, .. } => {
            shortage.worker_short_of_gpus().and_then(|worker| node.why_gpus_are_missing(worker))
        }
        _ => None,
    };

    let status = refusal(refused);
    if let Some(cause) = cause {
        let text = format!("{}; {cause}", status.message());
        return Status::with_error_details(status.code(), text, status.get_error_details());
    }
    if retry_delay.is_some() {
        let mut details = status.get_error_details();
        details.set_retry_info(retry_delay);
        return Status::with_error_details(status.code(), status.message(), details);
    }
    status
}

/// `ALREADY_EXISTS` with the current holder of the name, and the first field in which the requests
/// differ.
fn name_taken(text: &str, holder: &Allocation, difference: ApiDifference) -> Status {
    let mut details = ErrorDetails::with_resource_info(
        "allocation",
        holder.name().as_str(),
        holder.worker.as_str(),
        text,
    );
    let facts = metadata([
        (keys::NAME, holder.name().to_string()),
        (keys::WORKER, holder.worker.to_string()),
        (keys::UID, holder.claim.uid.to_string()),
        (keys::TOKEN, holder.token.to_string()),
        (keys::VERSION, holder.version.to_string()),
        (keys::PHASE, holder.phase().name().to_string()),
        (keys::DIFFERENCE, difference_fact(difference)),
    ]);
    details.set_error_info(Reason::NameTaken, DOMAIN, facts);
    Status::with_error_details(Code::AlreadyExists, text, details)
}

fn api_difference(difference: Difference) -> ApiDifference {
    match difference {
        Difference::Uid => ApiDifference::Uid,
        Difference::Owner => ApiDifference::Owner,
        Difference::Slot => ApiDifference::Slot,
        Difference::Placement => ApiDifference::Placement,
        Difference::Ports => ApiDifference::Ports,
        Difference::Gpus => ApiDifference::Gpus,
        Difference::Cpus => ApiDifference::Cpus,
        Difference::Memory => ApiDifference::Memory,
        Difference::Lease => ApiDifference::Lease,
        Difference::ConfirmWithin => ApiDifference::ConfirmWithin,
        Difference::Bound => ApiDifference::Bound,
        Difference::Labels => ApiDifference::Labels,
        Difference::Adopt => ApiDifference::Adopt,
        Difference::Gang => ApiDifference::Gang,
        Difference::Preemptible => ApiDifference::Preemptible,
        Difference::Wait => ApiDifference::Wait,
    }
}

fn difference_fact(difference: ApiDifference) -> String {
    difference.as_str_name().to_lowercase()
}

/// `NOT_FOUND` with reason `WAITING`: the name has no allocation yet.
pub fn still_waiting(name: &InstanceName, request: &Request) -> Status {
    let text = format!("{name} has no allocation yet: it waits in the queue");
    let mut details = ErrorDetails::with_resource_info("allocation", name.as_str(), "", &text);
    details.set_error_info(Reason::Waiting, DOMAIN, request_facts(name, request));
    Status::with_error_details(Code::NotFound, text, details)
}

/// The metadata about the waiting request that has this name.
fn request_facts(name: &InstanceName, request: &Request) -> HashMap<String, String> {
    let claim = request.claims.iter().find(|claim| claim.name == *name);
    let uid = claim.map(|claim| claim.uid.to_string()).unwrap_or_default();
    metadata([(keys::UID, uid), (keys::TICKET, request.arrived.to_string())])
}

/// The metadata about an ended allocation: cause, worker, token, revision and time.
fn departure_facts(departed: &Tombstone) -> HashMap<String, String> {
    let cause = match &departed.why {
        ReleaseReason::ByHolder => "released",
        ReleaseReason::Forced { .. } => "forced",
        ReleaseReason::Reclaimed { cause, .. } => cause.name(),
    };
    let mut facts = metadata([
        (keys::CAUSE, cause.to_string()),
        (keys::WORKER, departed.worker.to_string()),
        (keys::TOKEN, departed.token.to_string()),
        (keys::REVISION, departed.revision.to_string()),
        (keys::AT_MS, departed.at.0.to_string()),
    ]);
    if let Some(by) = &departed.by {
        facts.insert(keys::BY.into(), by.to_string());
    }
    facts
}

/// `RESOURCE_EXHAUSTED` with reason `CAPACITY`: a retry succeeds only after something is released.
fn capacity(text: String, facts: HashMap<String, String>) -> Status {
    with_facts(Code::ResourceExhausted, text, Reason::Capacity, facts)
}

/// Retry delay while ports close. An agent reports every few seconds, so a caller gets a port soon
/// after the report.
const PORTS_CLOSING_RETRY_DELAY: Duration = Duration::from_secs(1);

/// `UNAVAILABLE` with reason `PORTS_CLOSING`: the request fits once an agent has reported released
/// ports as closed.
fn ports_closing(text: String, facts: HashMap<String, String>) -> Status {
    let mut details = ErrorDetails::with_error_info(Reason::PortsClosing, DOMAIN, facts);
    details.set_retry_info(Some(PORTS_CLOSING_RETRY_DELAY));
    Status::with_error_details(Code::Unavailable, text, details)
}

/// The metadata about a shortage: the exhausted resource with its numbers.
fn shortage_facts(shortage: &Shortage) -> HashMap<String, String> {
    match shortage {
        Shortage::OnWorker { worker, lack } => lack_facts(worker, lack),
        Shortage::Unfinished { limit, found } => {
            let mut facts = shortage_facts(found);
            facts.insert(keys::SEARCH_LIMIT.into(), limit.to_string());
            facts
        }
        Shortage::OnSelection { looked_at, candidates, not_ready, reasons, .. } => {
            let mut facts = metadata([
                (keys::LOOKED_AT, looked_at.to_string()),
                (keys::CANDIDATES, candidates.to_string()),
                (keys::NOT_READY, not_ready.to_string()),
            ]);
            for (kind, count) in reasons.iter() {
                facts.insert(keys::lacking(kind.name()), count.to_string());
            }
            facts
        }
    }
}

/// The metadata about the resource that one worker lacks.
fn lack_facts(worker: &WorkerName, lack: &Lack) -> HashMap<String, String> {
    let mut facts = metadata([(keys::WORKER, worker.to_string())]);
    if let holders @ [_, ..] = lack.holders() {
        facts.insert(keys::HOLDERS.into(), holders.iter().join(","));
    }
    let mut add = |key: &str, value: String| facts.insert(key.into(), value);
    if lack.is_permanent() {
        add(keys::NEVER_FITS, "true".into());
    }

    match lack {
        Lack::NoRanges | Lack::SameWorker | Lack::Excluded => {}
        Lack::NoRange(range) => {
            add(keys::RANGE, range.to_string());
        }
        Lack::Port { port, .. } => {
            add(keys::PORT, port.to_string());
        }
        Lack::Ports { range, wanted, free, held, quarantined, reserved, closing, .. } => {
            add(keys::RANGE, range.to_string());
            add(keys::WANTED, wanted.to_string());
            add(keys::FREE, free.to_string());
            add(keys::MANAGED, (free + held + quarantined + reserved + closing).to_string());
            add(keys::HELD, held.to_string());
            add(keys::QUARANTINED, quarantined.to_string());
            add(keys::RESERVED, reserved.to_string());
            add(keys::CLOSING, closing.to_string());
        }
        Lack::Contiguous { range, wanted, longest, longest_once_closed: _, free } => {
            add(keys::RANGE, range.to_string());
            add(keys::WANTED, wanted.to_string());
            add(keys::FREE, free.to_string());
            add(keys::LONGEST, longest.to_string());
        }
        Lack::NoGpu(index)
        | Lack::GpuExcluded(index)
        | Lack::GpuBusy { index, .. }
        | Lack::GpuQuarantined { index, .. }
        | Lack::GpuUnsuitable { index, .. }
        | Lack::GpuUnshareable { index }
        | Lack::GpuSizeUnknown { index } => {
            add(keys::GPU, index.to_string());
        }
        Lack::GpuMemory { index, wanted_bytes, free_bytes, memory_bytes, .. } => {
            add(keys::GPU, index.to_string());
            add(keys::WANTED_BYTES, wanted_bytes.to_string());
            add(keys::FREE_BYTES, free_bytes.to_string());
            add(keys::MEMORY_BYTES, memory_bytes.to_string());
        }
        Lack::Counted { kind, wanted, free, total } => {
            let names = match kind {
                portwarden_table::Counted::Cpus => [keys::WANTED, keys::FREE, keys::TOTAL],
                portwarden_table::Counted::Memory => {
                    [keys::WANTED_BYTES, keys::FREE_BYTES, keys::MEMORY_BYTES]
                }
            };
            for (key, amount) in names.into_iter().zip([wanted, free, total]) {
                add(key, amount.to_string());
            }
        }
        Lack::GpuModel { wanted, suitable: fitting, .. } | Lack::GpuLinks { wanted, fitting } => {
            add(keys::WANTED, wanted.to_string());
            add(keys::FITTING, fitting.to_string());
        }
        Lack::Gpus { wanted, fitting, total, quarantined, most_free_bytes, .. } => {
            add(keys::WANTED, wanted.to_string());
            add(keys::FITTING, fitting.to_string());
            add(keys::TOTAL, total.to_string());
            add(keys::QUARANTINED, quarantined.to_string());
            add(keys::MOST_FREE_BYTES, most_free_bytes.to_string());
        }
    }
    facts
}

/// Converts a call without a result into a status.
pub fn call(error: CallError) -> Status {
    match error {
        CallError::NotReady(why) => not_ready(&why),
        CallError::Overloaded { retry_after } => overloaded(retry_after),
        CallError::Throttled { why, remaining } => {
            let seconds = remaining.as_secs() + 1;
            retry_later(
                format!("{why}; nothing was changed, try again in {seconds} s"),
                RETRY_AFTER,
            )
        }
        CallError::LowSpace { why, retry_after } => low_space(&why, retry_after),
        CallError::Expired => {
            let text = "the deadline passed before the call was proposed; nothing was changed";
            reasoned(Code::DeadlineExceeded, text, Reason::NotExecuted)
        }
        CallError::Unknown(why) => outcome_unknown(&why),
        CallError::NotLeader { leader } => {
            let who = leader.map_or("no leader is known".into(), |id| format!("node {id} leads"));
            let facts = leader.map(|id| (keys::LEADER.to_string(), id.to_string()));
            let facts: HashMap<_, _> = facts.into_iter().collect();
            let text = format!("this node is not the leader; {who}");
            with_facts(Code::Unavailable, text, Reason::NotLeader, facts)
        }
    }
}

/// `UNAVAILABLE` with reason `NOT_READY`. Another node may serve the call.
pub fn not_ready(why: &str) -> Status {
    reasoned(Code::Unavailable, format!("{why}; nothing was changed"), Reason::NotReady)
}

/// Like [`not_ready`], so that every client tries its next endpoint, which may belong to the
/// successor.
pub(super) fn cluster_replaced(cluster_id: &str) -> Status {
    let text = format!(
        "the request lists cluster {cluster_id} of this node as replaced; nothing was changed"
    );
    with_facts(
        Code::Unavailable,
        text,
        Reason::NotReady,
        metadata([(keys::REPLACED_CLUSTER, cluster_id.into())]),
    )
}

/// Like [`not_ready`], because the next endpoint of the client may belong to the expected cluster.
pub(super) fn other_cluster(own: &str, endpoint: &str) -> Status {
    let text = format!(
        "this node belongs to cluster {own}, but the request expects another one; nothing was \
         changed"
    );
    let facts = metadata([(keys::OTHER_CLUSTER, own.into()), (keys::ENDPOINT, endpoint.into())]);
    with_facts(Code::Unavailable, text, Reason::NotReady, facts)
}

/// Like [`other_cluster`], with an empty id: the node may still turn out to belong to the expected
/// cluster, or to its successor.
pub(super) fn unknown_cluster() -> Status {
    let text = "this node waits for the first quorum of its cluster, or has not joined one yet; \
                nothing was changed";
    let facts = metadata([(keys::OTHER_CLUSTER, String::new())]);
    with_facts(Code::Unavailable, text.to_string(), Reason::NotReady, facts)
}

/// `UNKNOWN` with reason `OUTCOME_UNKNOWN`.
pub fn outcome_unknown(why: &str) -> Status {
    let why = format!(
        "{why}; the change may or may not have been made. Retry the call with the same uid or \
         token to find out. If it has neither, check the present state first"
    );
    let text = format!("outcome unknown: {why}");
    with_facts(Code::Unknown, text, Reason::OutcomeUnknown, metadata([(keys::WHY, why)]))
}

/// Counts refusals because of overload: of calls, commands, reads, backups and watches.
pub const OVERLOADED_TOTAL: &str = "portwarden_overloaded_total";

/// `RESOURCE_EXHAUSTED` with reason `OVERLOADED`.
pub fn overloaded(retry_after: Duration) -> Status {
    let ms = retry_after.as_millis();
    retry_later(
        format!("too many calls at once; nothing was changed, try again in {ms} ms"),
        retry_after,
    )
}

fn retry_later(text: String, retry_after: Duration) -> Status {
    metrics::counter!(OVERLOADED_TOTAL).increment(1);
    let mut details = ErrorDetails::with_error_info(Reason::Overloaded, DOMAIN, HashMap::new());
    details.set_retry_info(Some(retry_after));
    Status::with_error_details(Code::ResourceExhausted, text, details)
}

/// `RESOURCE_EXHAUSTED` with reason `LOW_SPACE`.
pub fn low_space(why: &str, retry_after: Duration) -> Status {
    let mut details = ErrorDetails::with_error_info(Reason::LowSpace, DOMAIN, HashMap::new());
    details.set_retry_info(Some(retry_after));
    let text = format!(
        "disk nearly full: new allocations are refused; releases, confirmations and renewals still \
         work ({why}); nothing was changed"
    );
    Status::with_error_details(Code::ResourceExhausted, text, details)
}

/// `ABORTED` with reason `PAGE_EXPIRED`.
pub fn page_expired() -> Status {
    let text = "no reachable node has the revision of this listing; start the listing again";
    reasoned(Code::Aborted, text, Reason::PageExpired)
}

/// Converts the refusal of a membership change into a status.
pub fn membership(why: &NotChanged) -> Status {
    let text = why.to_string();
    match why {
        NotChanged::NoMember(id) => return not_found("member", &id.to_string(), &text),
        NotChanged::NoMachine(name) => return not_found("machine", name.as_str(), &text),
        _ => {}
    }
    let mut details = ErrorDetails::with_precondition_failure_violation(
        Precondition::Membership,
        "members",
        text.as_str(),
    );
    if why.is_transient() {
        details.set_error_info(Reason::Lagging, DOMAIN, HashMap::new());
    }
    Status::with_error_details(Code::FailedPrecondition, text, details)
}

/// `FAILED_PRECONDITION` with reason `OTHER_IDENTITY`: the worker is registered for another boot or
/// network namespace than that of the reporting agent.
pub fn other_identity(worker: &WorkerName, text: &str) -> Status {
    let text = format!("{text}; after a reboot, the agent must register its worker again");
    let mut details = ErrorDetails::with_precondition_failure_violation(
        Precondition::Identity,
        worker.as_str(),
        text.as_str(),
    );
    details.set_error_info(Reason::OtherIdentity, DOMAIN, HashMap::new());
    Status::with_error_details(Code::FailedPrecondition, text, details)
}

/// `OUT_OF_RANGE` with reason `COMPACTED`.
pub fn compacted(oldest: Revision) -> Status {
    let text = format!(
        "changes before revision {oldest} are no longer kept; list the table again, and watch from \
         there"
    );
    let facts = metadata([(keys::OLDEST_REVISION, oldest.to_string())]);
    with_facts(Code::OutOfRange, text, Reason::Compacted, facts)
}

/// `OUT_OF_RANGE` with reason `AHEAD`.
pub fn ahead(from: Revision, now: Revision) -> Status {
    let text = format!(
        "from_revision: {from} must be at most {}: the table is at revision {now}. A later \
         revision belongs to another cluster or to a table before a restore; list the table again",
        now.0 + 1
    );
    let facts = metadata([(keys::REVISION, now.to_string())]);
    with_facts(Code::OutOfRange, text, Reason::Ahead, facts)
}

/// `ABORTED` with reason `SLOW_WATCHER`.
pub fn slow_watcher() -> Status {
    let text =
        "the watcher was too slow and was cut off; watch again from the last received revision";
    reasoned(Code::Aborted, text, Reason::SlowWatcher)
}

/// Returns the code and the details of a status in a form that JSON shows as text.
pub fn summary(status: &Status) -> ErrorSummary {
    let details = status.get_error_details();
    let (info, resource) = (details.error_info(), details.resource_info());
    let violations = details.precondition_failure().into_iter().flat_map(|all| &all.violations);
    ErrorSummary {
        code: code_name(status.code()).to_lowercase(),
        reason: info.map(|info| info.reason.clone()).unwrap_or_default(),
        metadata: info.into_iter().flat_map(|info| info.metadata.clone()).collect(),
        preconditions: violations.map(|violation| violation.r#type.clone()).collect(),
        resource_type: resource.map(|info| info.resource_type.clone()).unwrap_or_default(),
        resource_name: resource.map(|info| info.resource_name.clone()).unwrap_or_default(),
        retry_delay_ms: details.retry_info().and_then(|info| info.retry_delay).map_or(0, ms),
    }
}

/// Returns true if a node has sent this status with this reason.
pub fn has_reason(status: &Status, reason: Reason) -> bool {
    status
        .get_details_error_info()
        .is_some_and(|info| info.domain == DOMAIN && info.reason == reason.as_str_name())
}

/// A status whose only detail is an `ErrorInfo` with this reason.
fn reasoned(code: Code, text: impl Into<String>, reason: Reason) -> Status {
    with_facts(code, text.into(), reason, HashMap::new())
}

/// Like [`reasoned`], with metadata in the `ErrorInfo`.
fn with_facts(code: Code, text: String, reason: Reason, facts: HashMap<String, String>) -> Status {
    Status::with_error_details(code, text, ErrorDetails::with_error_info(reason, DOMAIN, facts))
}

fn metadata<const N: usize>(pairs: [(&str, String); N]) -> HashMap<String, String> {
    pairs.into_iter().map(|(key, value)| (key.to_string(), value)).collect()
}
