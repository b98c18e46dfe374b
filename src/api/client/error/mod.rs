//! The errors of the client library, by what the caller can do about them, and the classification
//! of failed attempts.

pub(crate) mod endpoint_error;
pub(crate) mod kind;

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use portwarden_dialer::error::{ConnectionError, is_connect_error};
use portwarden_proto::{DOMAIN, Precondition, Reason, error_keys as keys};
use portwarden_util::secret::redact;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, ResourceInfo, StatusExt};

use self::endpoint_error::{Cause, EndpointErrors};

/// The result of a call.
pub type Result<T, E = ClientError> = std::result::Result<T, E>;

/// The reason why a call failed. Its message has no access token, even if the caller has passed one
/// as an endpoint or a name.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// An endpoint passed to the client is malformed, or there is none.
    #[error("endpoint {endpoint:?} {why}")]
    Endpoint { endpoint: String, why: String },
    /// The cluster rejected the request and changed nothing.
    #[error("{}", redact(.0.status.message()))]
    Refused(Box<Refused>),
    /// No endpoint served the request within the timeout. The cluster has changed nothing, so a
    /// retry is safe.
    ///
    /// `overloaded` is true if every endpoint that answered was overloaded. `why` has the last
    /// error of each endpoint.
    #[error("{}: {}", summarize(why), redact(&why.to_string()))]
    Unavailable { why: EndpointErrors, overloaded: bool },
    /// The change may or may not be done. Retry the call with the same uid or token to find out.
    ///
    /// If a request got no result, `why` has its id, for a search in the logs of the nodes.
    #[error("outcome unknown: {}", redact(.why))]
    OutcomeUnknown { why: String },
}

/// A rejection by the cluster: the gRPC status, and its decoded `google.rpc` details.
#[derive(Clone)]
pub struct Refused {
    pub status: Status,
    pub details: ErrorDetails,
}

/// `unwrap` prints this form, and a node repeats the names of the request.
impl fmt::Debug for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Refused { status, details } = self;
        let (code, message) = (status.code(), status.message());
        let fields = format!("code: {code:?}, message: {message:?}, details: {details:?}");
        write!(f, "Refused {{ {} }}", redact(&fields))
    }
}

impl Refused {
    /// Returns true if the cluster reported a violated precondition of this kind.
    pub fn is_for(&self, kind: Precondition) -> bool {
        let kind = kind.as_str_name();
        let failure = self.details.precondition_failure();
        failure.is_some_and(|failure| failure.violations.iter().any(|one| one.r#type == kind))
    }

    /// Returns the value of one of the [`error_keys`](crate::error_keys) in the error's metadata.
    pub fn fact(&self, key: &str) -> Option<&str> {
        self.details.error_info()?.metadata.get(key).map(String::as_str)
    }

    pub(crate) fn lacks_allocation(&self) -> bool {
        let is_allocation = |info: &ResourceInfo| info.resource_type == "allocation";
        self.status.code() == Code::NotFound
            && self.details.resource_info().is_some_and(is_allocation)
    }

    /// If the call was refused because a waiting request has the name, returns the uid and the
    /// ticket of that request.
    pub fn waiting_request(&self) -> Option<(&str, u64)> {
        Some((self.fact(keys::UID)?, self.fact(keys::TICKET)?.parse().ok()?))
    }

    /// The names of allocations that hold a missing port or GPU. The list can be incomplete.
    pub fn holders(&self) -> Vec<&str> {
        let names = self.fact(keys::HOLDERS);
        names.map_or_else(Vec::new, |names| names.split_terminator(',').collect())
    }

    /// If a specific GPU lacks the memory for a share, returns its index, and the bytes that all of
    /// its shares can have together.
    pub fn full_gpu(&self) -> Option<(u32, u64)> {
        Some((self.fact(keys::GPU)?.parse().ok()?, self.fact(keys::MEMORY_BYTES)?.parse().ok()?))
    }

    /// If the request was refused because its uids have expired, returns the current revision. A
    /// new uid must be chosen at this revision.
    pub fn uid_expired_at(&self) -> Option<u64> {
        if own_reason(&self.details) != Some(Reason::UidExpired) {
            return None;
        }
        self.fact(keys::REVISION)?.parse().ok()
    }

    /// If the guard of a setting was outdated, returns the number for the next attempt.
    pub(crate) fn newer_setting(&self) -> Option<u64> {
        if own_reason(&self.details) != Some(Reason::OutdatedSetting) {
            return None;
        }
        self.fact(keys::SEEN)?.parse().ok()
    }

    /// If the request only has to wait for closing ports, returns the delay before its retry. A
    /// port that is kept for another instance is not worth waiting for.
    pub(crate) fn closing_delay(&self) -> Option<Duration> {
        let is_closing = own_reason(&self.details) == Some(Reason::PortsClosing);
        let is_foreign = self.fact(keys::KEPT_FOR).is_some();
        if !is_closing || is_foreign {
            return None;
        }
        self.details.retry_info()?.retry_delay
    }
}

impl ClientError {
    /// Returns true if the quota of the owner has refused the request.
    pub fn is_over_quota(&self) -> bool {
        let ClientError::Refused(refused) = self else { return false };
        refused.fact(keys::QUOTA).is_some()
    }

    /// Whether the caller's role, scope or quota does not permit the request.
    pub fn is_denied(&self) -> bool {
        self.code() == Some(Code::PermissionDenied)
    }

    /// The machine-readable reason of a refusal. `None` for other errors, for refusals whose gRPC
    /// code says enough, and for reasons that only newer versions have.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            ClientError::Refused(refused) => own_reason(&refused.details),
            _ => None,
        }
    }

    /// Refuses an argument before it is sent, as a node would.
    pub(crate) fn invalid(why: String) -> Self {
        let status = Status::invalid_argument(why);
        ClientError::Refused(Box::new(Refused { status, details: ErrorDetails::new() }))
    }

    /// The gRPC code of a refusal; `None` for other errors.
    pub fn code(&self) -> Option<Code> {
        match self {
            ClientError::Refused(refused) => Some(refused.status.code()),
            _ => None,
        }
    }

    /// Returns the status that a node would send for this error. A refusal keeps its own message.
    ///
    /// `repeat_with` tells the caller how to retry safely. It becomes a field of an unknown
    /// outcome.
    pub fn to_status(&self, message: String, repeat_with: Option<&str>) -> Status {
        let (code, reason) = match self {
            ClientError::Refused(refused) => return refused.status.clone(),
            ClientError::Endpoint { .. } => return Status::invalid_argument(message),
            ClientError::OutcomeUnknown { .. } => (Code::Unknown, Reason::OutcomeUnknown),
            ClientError::Unavailable { overloaded: true, .. } => {
                (Code::ResourceExhausted, Reason::Overloaded)
            }
            ClientError::Unavailable { .. } => (Code::Unavailable, Reason::NotReady),
        };

        let mut fields = HashMap::new();
        if reason == Reason::OutcomeUnknown
            && let Some(how) = repeat_with
        {
            fields.insert(keys::REPEAT_WITH.into(), how.into());
        }
        let details = ErrorDetails::with_error_info(reason, DOMAIN, fields);
        Status::with_error_details(code, message, details)
    }

    /// Returns true if no endpoint has served the call, and the TLS settings of one do not match
    /// those of this client. The same call then fails again until somebody corrects the settings.
    pub fn is_tls_mismatch(&self) -> bool {
        self.has_cause(|cause| matches!(cause, Cause::Connection(ConnectionError::TlsMismatch(_))))
    }

    /// Returns true if no endpoint has served the call, and one belongs to a cluster whose
    /// successor this client has used.
    pub fn is_replaced(&self) -> bool {
        self.has_cause(|cause| matches!(cause, Cause::ReplacedCluster(_)))
    }

    /// Returns true if no endpoint has served the call, and one belongs to an unrelated cluster.
    pub fn is_other_cluster(&self) -> bool {
        self.has_cause(|cause| matches!(cause, Cause::OtherCluster(_)))
    }

    /// Returns true if every endpoint refused the connection, or has a name that cannot be
    /// resolved.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, ClientError::Unavailable { why, .. } if why.are_unreachable())
    }

    /// Returns true if no endpoint has served the call, and one of them lacks its method.
    pub fn is_unimplemented(&self) -> bool {
        self.has_cause(|cause| *cause == Cause::Unimplemented)
    }

    fn has_cause(&self, is_wanted: impl FnMut(&Cause) -> bool) -> bool {
        let ClientError::Unavailable { why, .. } = self else { return false };
        why.causes().any(is_wanted)
    }
}

fn summarize(errors: &EndpointErrors) -> &'static str {
    if errors.are_unreachable() { "cannot reach any node" } else { "no node accepted the request" }
}

/// The reason in the `ErrorInfo`, if portwarden itself sent it and not a proxy.
fn own_reason(details: &ErrorDetails) -> Option<Reason> {
    let info = details.error_info().filter(|info| info.domain == DOMAIN)?;
    Reason::from_str_name(&info.reason)
}

/// The result of a failed attempt, by what is known about the requested change.
#[derive(Debug, Clone)]
pub(crate) enum AttemptError {
    /// The cluster rejected the request, so another attempt is pointless.
    Refused(Box<Refused>),
    /// The change was certainly not made. If the node requested a `pause`, the client waits that
    /// long.
    NotDone { why: Cause, pause: Option<Duration> },
    /// The change may or may not have been made.
    Uncertain { why: Cause },
}

/// Classifies a status that a node returned, or that tonic created for a failed connection.
///
/// The result is [`AttemptError::NotDone`] only if the connection was never established or if
/// portwarden's own `ErrorInfo` excludes a change. A proxy may return `UNAVAILABLE` after it has
/// forwarded the request, so an `UNAVAILABLE` without that detail is uncertain.
pub(crate) fn classify(status: Status) -> AttemptError {
    if let Some(error) = ConnectionError::of(&status) {
        let why = Cause::Connection(error);
        return if is_connect_error(&status) {
            AttemptError::NotDone { why, pause: None }
        } else {
            AttemptError::Uncertain { why }
        };
    }

    let details = status.get_error_details();
    let why = Cause::from(status.message());
    match own_reason(&details) {
        Some(Reason::NotReady | Reason::NotExecuted | Reason::NotLeader) => {
            return AttemptError::NotDone { why, pause: None };
        }
        Some(Reason::Overloaded) => {
            let pause = details.retry_info().and_then(|info| info.retry_delay);
            return AttemptError::NotDone { why, pause };
        }
        Some(Reason::OutcomeUnknown) => {
            let stated = details.error_info().and_then(|info| info.metadata.get(keys::WHY));
            return AttemptError::Uncertain { why: stated.map_or(why, |why| why.as_str().into()) };
        }
        // The cluster changed nothing, although the code is `UNAVAILABLE`.
        Some(Reason::PortsClosing) => {
            return AttemptError::Refused(Box::new(Refused { status, details }));
        }
        _ => {}
    }

    match status.code() {
        Code::Unknown
        | Code::Internal
        | Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Unavailable
        | Code::DataLoss => {
            AttemptError::Uncertain { why: format!("{:?}: {why}", status.code()).into() }
        }
        // A node sends these codes only with a reason.
        Code::Aborted | Code::ResourceExhausted if own_reason(&details).is_none() => {
            AttemptError::Uncertain { why: format!("{:?}: {why}", status.code()).into() }
        }
        // A node names the object. A gateway that has no route does not.
        Code::NotFound | Code::AlreadyExists
            if details.resource_info().is_none() && own_reason(&details).is_none() =>
        {
            AttemptError::Uncertain { why: format!("{:?}: {why}", status.code()).into() }
        }
        // The endpoint may be another listener of a node, or not a portwarden node at all.
        Code::Unimplemented => AttemptError::NotDone { why: Cause::Unimplemented, pause: None },
        _ => AttemptError::Refused(Box::new(Refused { status, details })),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    fn sent(code: Code, reason: Reason, domain: &str) -> Status {
        let details = ErrorDetails::with_error_info(reason, domain, HashMap::new());
        Status::with_error_details(code, "text", details)
    }

    #[test]
    fn token_in_place_of_a_name_or_an_endpoint_is_not_shown() {
        let token = format!("pwt_{}", "5e".repeat(32));
        let details = ErrorDetails::with_resource_info("allocation", &token, "", "");
        let message = format!("there is no allocation {token}");
        let status = Status::with_error_details(Code::NotFound, message, details.clone());
        let refused = ClientError::Refused(Box::new(Refused { status, details }));
        for error in [refused, crate::Client::endpoint(&token).unwrap_err()] {
            let shown = format!("{error} {error:?}");
            assert!(shown.contains("pwt_…") && !shown.contains("5e5e"), "{shown}");
        }
    }

    #[test]
    fn only_portwarden_error_info_proves_that_nothing_was_done() {
        let not_done = |status| matches!(classify(status), AttemptError::NotDone { .. });
        let uncertain = |status| matches!(classify(status), AttemptError::Uncertain { .. });
        let refused = |status| matches!(classify(status), AttemptError::Refused(_));
        assert!(not_done(sent(Code::Unavailable, Reason::NotReady, DOMAIN)));
        assert!(not_done(sent(Code::DeadlineExceeded, Reason::NotExecuted, DOMAIN)));
        assert!(not_done(sent(Code::ResourceExhausted, Reason::Overloaded, DOMAIN)));
        assert!(not_done(Status::unimplemented("")), "the endpoint is another listener");
        assert!(uncertain(sent(Code::Unavailable, Reason::NotReady, "a proxy")));
        assert!(uncertain(Status::unavailable("a proxy's")));
        assert!(uncertain(Status::aborted("a proxy's")));
        assert!(uncertain(Status::resource_exhausted("a proxy's")));
        assert!(uncertain(Status::deadline_exceeded("")));
        assert!(uncertain(Status::cancelled("Timeout expired")));
        assert!(uncertain(Status::internal("Missing response message.")));
        assert!(uncertain(sent(Code::Unknown, Reason::OutcomeUnknown, DOMAIN)));
        assert!(refused(sent(Code::ResourceExhausted, Reason::Capacity, DOMAIN)));
        assert!(refused(sent(Code::Unavailable, Reason::PortsClosing, DOMAIN)));
        assert!(refused(sent(Code::NotFound, Reason::Departed, DOMAIN)));
        assert!(uncertain(Status::not_found("a proxy's")));
    }

    #[test]
    fn outcome_unknown_prefix_is_not_repeated() {
        let facts = HashMap::from([("why".to_string(), "it broke".to_string())]);
        let details = ErrorDetails::with_error_info(Reason::OutcomeUnknown, DOMAIN, facts);
        let status =
            Status::with_error_details(Code::Unknown, "outcome unknown: it broke", details);

        let AttemptError::Uncertain { why } = classify(status) else {
            panic!("the outcome is unknown")
        };
        assert_eq!(why.to_string(), "it broke");
    }
}
