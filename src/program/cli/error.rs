//! Maps errors to exit codes, and prints them on stderr.
//!
//! An error is a sentence, and a hint for the next step:
//!
//! ```text
//! error: there is no worker gpu9
//! hint: `portwarden worker list` shows all workers
//! ```
//!
//! A node also sends raw fields for programs, such as `most_free_bytes`. Only `--verbose` prints
//! them, between the two.
//!
//! With `-o json`, an error is one line of JSON instead, in the form that nodes use over HTTP
//! (`docs/guides/http.md`).
//!
//! Errors of the cluster arrive as [`ClientError`]. Their exit code follows from the gRPC status
//! code and the reason in its details ([`Reason`]). All other errors that need a specific exit code
//! are a [`Failure`], a [`JobError`], a [`NameError`] or a [`MachineError`].

use std::io::{self, ErrorKind, Write as _};

use itertools::Itertools as _;
use portwarden_client::error_keys as keys;
use portwarden_client::{Bypass, ClientError, Refused};
use portwarden_daemon::terminal::Escaping;
use portwarden_daemon::{FATAL_EXIT, MachineError};
pub use portwarden_daemon::{conflict, not_found, timed_out, usage};
use portwarden_grpc::error_json;
use portwarden_jobs::JobError;
use portwarden_proto::{Precondition, Reason};
use portwarden_user::names::NameError;
use portwarden_util::stderr::Stderr;
use serde_json::Value;
use tonic::{Code, Status};

use crate::output::Format;

/// An error with an exit code of its own.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
struct Failure {
    code: u8,
    text: String,
}

/// A failed request, and the flags with which its command can be retried safely.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Repeatable(ClientError, String);

/// The next step after a [`Failure`]. It is the source of that error, so the message in JSON ends
/// with it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Hint(String);

/// The exit code of a command that has nothing more to print, such as that of the program of `run`.
#[derive(Debug, thiserror::Error)]
#[error("exit code {0}")]
struct Exit(u8);

/// Ends a command with this exit code, and without a message.
pub fn exit_with(code: u8) -> anyhow::Result<()> {
    if code == 0 { Ok(()) } else { Err(Exit(code).into()) }
}

pub fn failure(code: u8, text: String) -> anyhow::Error {
    Failure { code, text }.into()
}

pub fn with_hint(code: u8, text: String, hint: &str) -> anyhow::Error {
    anyhow::Error::new(Hint(hint.into())).context(Failure { code, text })
}

/// Converts the error of a process with a node. A full disk gets the same exit code at the start as
/// in a running node.
pub fn of_node(error: anyhow::Error) -> anyhow::Error {
    let is_full = error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
    if !is_full {
        return error;
    }
    with_hint(FATAL_EXIT as u8, error.to_string(), "the disk is full: free space, and start again")
}

/// The error for a request that has left the queue at the end of `--wait`.
pub fn not_granted(text: String) -> anyhow::Error {
    let hint = "pass a longer --wait, or request less; `portwarden list` shows the holders";
    with_hint(NOTHING_FITS, text, hint)
}

/// The error of an administrative command whose endpoints now belong to another cluster.
pub fn bypass_refused(Bypass { responses, cluster_id, members, file }: &Bypass) -> anyhow::Error {
    let text = format!(
        "the endpoints no longer respond as cluster {cluster_id}: {}",
        responses.join("; ")
    );
    let hint = format!(
        "nothing was changed; to manage cluster {cluster_id}, pass --endpoints {}. To manage the \
         nodes at the current endpoints, pass --only-endpoints, or delete {}",
        members.join(","),
        file.display()
    );
    with_hint(UNAVAILABLE, text, &hint)
}

/// Converts the error of a request that the same command line can repeat safely.
pub fn repeatable(error: ClientError) -> anyhow::Error {
    repeat_with(error, "the same arguments".into())
}

/// Converts the error of a request. If its outcome is unknown, the hint tells the user to retry the
/// command with `flags`.
pub fn repeat_with(error: ClientError, flags: String) -> anyhow::Error {
    Repeatable(error, flags).into()
}

/// Returns a function for `map_err`, for a request that its fencing token makes idempotent.
pub fn fenced_by(token: u64) -> impl FnOnce(ClientError) -> anyhow::Error {
    move |error| repeat_with(error, format!("--token {token}"))
}

/// The next step if no access token with the role admin is left.
pub const CREATE_ADMIN: &str =
    "`portwarden certs client NAME --role admin` creates an admin; this needs the key of the CA";

const FAILURE: u8 = 1;
pub const USAGE: u8 = 2;
pub(crate) const NOT_FOUND: u8 = 3;
pub const CONFLICT: u8 = 4;
pub const NOTHING_FITS: u8 = 5;
const UNAVAILABLE: u8 = 6;

/// Returns the exit code of a failed request.
fn client_exit_code(error: &ClientError) -> u8 {
    match error {
        ClientError::Endpoint { .. } => USAGE,
        ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. } => UNAVAILABLE,
        ClientError::Refused(refused) => match refused.status.code() {
            // A watch from a revision that no node has in memory any more.
            Code::OutOfRange if error.reason() == Some(Reason::Compacted) => CONFLICT,
            Code::InvalidArgument | Code::OutOfRange => USAGE,
            Code::NotFound => NOT_FOUND,
            Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => CONFLICT,
            // A full disk is not a lack of ports or GPUs: the same request can succeed later.
            Code::ResourceExhausted if error.reason() == Some(Reason::LowSpace) => UNAVAILABLE,
            Code::ResourceExhausted => NOTHING_FITS,
            Code::Unavailable => UNAVAILABLE,
            _ => FAILURE,
        },
    }
}

/// Prints an error on stderr, and returns its exit code.
pub fn report(error: &anyhow::Error, format: Format, verbose: bool) -> u8 {
    if let Some(&Exit(code)) = error.downcast_ref() {
        return code;
    }
    let text =
        if format == Format::Json { to_json(error).to_string() } else { describe(error, verbose) };
    // If stderr is closed, the exit code still reports the failure.
    let _ = Escaping(Stderr).write_all(format!("{text}\n").as_bytes());
    exit_code(error)
}

/// Returns the failed request behind an error, and the flags with which the command can be retried
/// safely.
fn failed_call(error: &anyhow::Error) -> Option<(&ClientError, Option<&str>)> {
    match (error.downcast_ref(), error.downcast_ref(), error.downcast_ref()) {
        (Some(Repeatable(error, flags)), ..) => Some((error, Some(flags))),
        (_, Some(JobError::Cluster(error)), _) | (.., Some(NameError::Cluster(error))) => {
            Some((error, None))
        }
        _ => Some((error.downcast_ref::<ClientError>()?, None)),
    }
}

pub(crate) fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref() {
        Some(NameError::Absent(_)) => return NOT_FOUND,
        Some(NameError::Ambiguous(_)) => return CONFLICT,
        Some(NameError::Cluster(_)) | None => {}
    }

    match (error.downcast_ref(), error.downcast_ref(), error.downcast_ref()) {
        (Some(Failure { code, .. }), ..) => *code,
        (_, Some(MachineError::Usage(_)), _) => USAGE,
        (_, Some(MachineError::NotFound(_)), _)
        | (.., Some(JobError::NotFound(_) | JobError::Absent(_))) => NOT_FOUND,
        (_, Some(MachineError::Conflict(_)), _)
        | (.., Some(JobError::Conflict(_) | JobError::OldFormat(_))) => CONFLICT,
        (_, Some(MachineError::TimedOut(_)), _) | (.., Some(JobError::OutcomeUnknown(_))) => {
            UNAVAILABLE
        }
        (.., Some(JobError::TooFewMachines { .. })) => NOTHING_FITS,
        _ => failed_call(error).map_or(FAILURE, |(error, _)| client_exit_code(error)),
    }
}

/// Returns the text of an error and of its causes. The errors of the storage already end with their
/// cause, because logs do not print the chain.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1) {
        let suffix = format!(": {cause}");
        if !text.ends_with(&suffix) {
            text.push_str(&suffix);
        }
    }
    text
}

/// Returns the text of an error for people. `verbose` adds the raw fields of a refusal.
pub(crate) fn describe(error: &anyhow::Error, verbose: bool) -> String {
    if let Some(hint) = error.downcast_ref::<Hint>() {
        return format!("error: {error}\nhint: {hint}");
    }
    let Some((error, repeat)) = failed_call(error) else {
        return format!("error: {}", with_causes(error));
    };
    let mut lines = Vec::new();
    if let ClientError::Refused(refused) = error {
        lines.push(format!("error: {}", refused.status.message()));
        if verbose && let Some(info) = refused.details.error_info() {
            let fields = info.metadata.iter().sorted();
            lines.extend(fields.map(|(key, value)| format!("  {key}: {value}")));
        }
    } else {
        lines.push(format!("error: {error}"));
    }
    lines.extend(hint(error, repeat).map(|hint| format!("hint: {hint}")));
    lines.join("\n")
}

/// Returns an error as JSON: `{"code", "message", "details"}`. If the outcome is unknown,
/// `repeat_with` in the metadata of the `ErrorInfo` has the flags with which the command can be
/// retried safely.
pub(crate) fn to_json(error: &anyhow::Error) -> Value {
    let message = with_causes(error);
    if let Some((call, repeat_with)) = failed_call(error) {
        return error_json(&call.to_status(message, repeat_with));
    }
    let code = match exit_code(error) {
        USAGE => Code::InvalidArgument,
        NOT_FOUND => Code::NotFound,
        CONFLICT => Code::FailedPrecondition,
        NOTHING_FITS => Code::ResourceExhausted,
        UNAVAILABLE if error.is::<Failure>() => Code::Unavailable,
        UNAVAILABLE => Code::DeadlineExceeded,
        _ => Code::Internal,
    };
    error_json(&Status::new(code, message))
}

/// Returns the next step for the user, if there is an obvious one.
fn hint(error: &ClientError, repeat: Option<&str>) -> Option<String> {
    let unchanged = |advice: &str| Some(format!("nothing was changed; {advice}"));
    match (error, repeat) {
        (ClientError::Refused(refused), _) => refusal_hint(refused, error.reason()),
        (ClientError::Endpoint { .. }, _) => {
            Some("set --endpoints or PORTWARDEN_ENDPOINTS to HOST:PORT[,HOST:PORT…]".into())
        }
        (ClientError::Unavailable { overloaded: true, .. }, _) => unchanged(
            "the cluster is overloaded: try again later, with fewer requests at the same time",
        ),
        (ClientError::Unavailable { .. }, _) if error.is_replaced() => unchanged(
            "stop the nodes of the replaced cluster, and check that its successor is running and \
             is in --endpoints",
        ),
        (ClientError::Unavailable { .. }, _) if error.is_other_cluster() => unchanged(
            "if that node has lost its data and bootstrapped a second cluster, stop it, and let it \
             join the first one with --join and an empty data directory; `serve` also needs a \
             new --id",
        ),
        (ClientError::Unavailable { .. }, _) if error.is_tls_mismatch() => unchanged(
            "the flags for TLS can also come from PORTWARDEN_CA, PORTWARDEN_CERT and \
             PORTWARDEN_KEY, or from client.toml (see --client-config)",
        ),
        (ClientError::Unavailable { .. }, _) if error.is_unreachable() => unchanged(
            "`portwarden up` starts a node on this host, and --endpoints names the nodes of \
             another cluster",
        ),
        (ClientError::Unavailable { .. }, _) => unchanged(
            "check that the nodes at --endpoints are running and have a quorum (`portwarden \
             status`)",
        ),
        (ClientError::OutcomeUnknown { .. }, Some(flags)) => Some(format!(
            "the change may have been made; repeat the command with {flags}: this is safe, and \
             shows the result"
        )),
        (ClientError::OutcomeUnknown { .. }, None) => Some(
            "the change may have been made; check it with `portwarden get NAME`, `list`, `lease \
             list` or `token list` before you repeat the command"
                .into(),
        ),
    }
}

fn refusal_hint(refused: &Refused, reason: Option<Reason>) -> Option<String> {
    let kind = refused.details.resource_info().map(|info| info.resource_type.as_str());
    let violation = refused.details.precondition_failure().and_then(|p| p.violations.first());
    let violation = violation.and_then(|v| Precondition::from_str_name(&v.r#type));
    let has_fact = |key| refused.fact(key).is_some();

    let text = match (refused.status.code(), reason) {
        (Code::InvalidArgument, _) => "correct this value; `--help` shows its format",
        (Code::Unauthenticated, _) => {
            "an admin creates access tokens with `portwarden token create`, and the owner of the \
             CA creates certificates with `portwarden certs client`"
        }
        (_, Some(Reason::PriorityTooHigh)) => {
            "an operator raises the limit with `portwarden quota set OWNER --max-priority N`"
        }
        (_, Some(Reason::TimeTooLong)) => {
            "use a shorter --time; an operator raises the limit with `portwarden quota set OWNER \
             --max-time TIME`"
        }
        (_, Some(Reason::UserDenied)) => {
            "users can change only their own allocations (`portwarden list --mine`); for anything \
             else, use sudo or the account of `portwarden up`, on a machine that has not joined as \
             a worker"
        }
        (Code::PermissionDenied, _) => {
            "use the token or the certificate of a client whose role and scope allow this; \
             `portwarden token create --help` and `portwarden certs client --help` describe them"
        }
        (Code::NotFound, _) if kind == Some("lease") => "`portwarden lease list` shows all leases",
        (Code::NotFound, _) if kind == Some("worker") => {
            "`portwarden worker list` shows all workers"
        }
        (Code::NotFound, _) if kind == Some("member") => "`portwarden member list` shows all nodes",
        (Code::NotFound, _) if kind == Some("allocation") => {
            let name = &refused.details.resource_info()?.resource_name;
            return Some(format!(
                "`portwarden history --name {name}` shows whether and when it has ended, and \
                 `portwarden list` shows all allocations"
            ));
        }
        (_, Some(Reason::NameTaken)) if has_fact(keys::TICKET) => {
            "use another name, or take that request out of the queue with `portwarden stop NAME`"
        }
        (_, Some(Reason::NameTaken)) => {
            "`portwarden get NAME` shows the allocation; release it, or use another name"
        }
        (_, Some(Reason::UidExpired)) => "omit --uid, so that a new one is chosen",
        (_, Some(Reason::AddressTaken)) => {
            "--range sets the ports of a worker, and `portwarden worker get WORKER` shows those of \
             the other one"
        }
        (_, Some(Reason::IdentityTaken)) => "first remove it from the worker that has it now",
        (_, Some(Reason::Capacity)) if has_fact(keys::QUOTA) => {
            "`portwarden quota list` shows the limits and their use; --preemptible can exceed them"
        }
        (_, Some(Reason::Capacity)) if has_fact(keys::RESERVED_FOR) => {
            "--wait joins the queue, and `portwarden queue` shows it; --preemptible can use what \
             is reserved"
        }
        (_, Some(Reason::Capacity)) if has_fact(keys::RESERVED_FOR_SLOT) => {
            "it is free in half a minute unless that server restarts or waits, or at once after \
             `portwarden stop NAME --for-good`; --wait joins the queue"
        }
        (_, Some(Reason::Capacity)) if has_fact(keys::SHARED_WITH) => {
            "an operator sets the ports with `portwarden worker apply WORKER --range`; until then, \
             request other ports, or add --wait"
        }
        (_, Some(Reason::Capacity)) if has_fact(keys::NEVER_FITS) => {
            "request less, or use another worker; `portwarden worker list` shows the ports and \
             GPUs of each"
        }
        (_, Some(Reason::Capacity)) if !refused.holders().is_empty() => {
            "--wait waits for the holders in the queue; or request less, release allocations or \
             add workers"
        }
        (_, Some(Reason::Capacity)) => {
            "request less, release allocations or add workers; `portwarden worker list` shows the \
             free ports and GPUs, and which workers are not READY"
        }
        (_, Some(Reason::PortsClosing)) => {
            "try again in a few seconds, or add --wait: released ports are granted again shortly \
             after the worker's agent has seen them closed"
        }
        (_, Some(Reason::Compacted)) => {
            "`portwarden status -o wide` shows the current revision, and `portwarden list` the \
             state; then watch with --from-revision from there"
        }
        (_, Some(Reason::LowSpace)) => {
            "free disk space for the data directories, then try again; `portwarden status` names \
             the nodes"
        }
        (Code::FailedPrecondition, _) => precondition_hint(violation?)?,
        _ => return None,
    };
    Some(text.into())
}

fn precondition_hint(violated: Precondition) -> Option<&'static str> {
    Some(match violated {
        Precondition::Token | Precondition::Version | Precondition::PortNotHeld => {
            "`portwarden get NAME` shows its token, version and ports"
        }
        Precondition::WorkerNotReady => {
            "a cordoned or draining worker needs `portwarden worker uncordon NAME`, a restored \
             one `portwarden worker verify NAME`, and a LOST one a report of its agent"
        }
        Precondition::WorkerInUse | Precondition::WouldLose => {
            "`portwarden list --worker NAME` shows its allocations"
        }
        Precondition::Lingering => {
            "its owner can confirm it again; an operator can use `portwarden release NAME --force`"
        }
        Precondition::Leased => "`portwarden attach --take-over` takes it from its holder",
        Precondition::PortNotFree => "`portwarden worker get NAME` shows its ports",
        Precondition::Bootstrapped => CREATE_ADMIN,
        _ => return None,
    })
}
