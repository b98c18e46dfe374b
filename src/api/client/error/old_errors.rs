//! Reads from the message of a node of 0.7.0 what newer nodes state in the details of an error.
//!
//! No other code may depend on the wording of a node's error. Delete this file when the support
//! for 0.7.0 ends.

use portwarden_proto::Reason;
use tonic::{Code, Status};

/// The reason of a `PERMISSION_DENIED` that has none in its details.
pub(crate) fn reason_of_denial(status: &Status) -> Option<Reason> {
    if status.code() != Code::PermissionDenied {
        return None;
    }

    let message = status.message();
    if message.contains("can use priorities") {
        Some(Reason::PriorityTooHigh)
    } else if message.contains("can hold GPUs for") {
        Some(Reason::TimeTooLong)
    } else if message.starts_with("unix:") {
        Some(Reason::UserDenied)
    } else {
        None
    }
}

/// The `why` of an `OUTCOME_UNKNOWN` that has none in its metadata.
pub(crate) fn why_outcome_is_unknown(status: &Status) -> &str {
    let message = status.message();
    message.strip_prefix("outcome unknown: ").unwrap_or(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientError;
    use crate::error::{AttemptError, classify};

    #[test]
    fn denials_of_an_old_node_get_their_reasons() {
        for (message, reason) in [
            ("unix:ann can use priorities up to 0, and not 1", Some(Reason::PriorityTooHigh)),
            ("unix:ann can hold GPUs for up to 1day, and not 2days", Some(Reason::TimeTooLong)),
            ("unix:ann cannot change a, which belongs to unix:bob", Some(Reason::UserDenied)),
            ("ci can use only worker w, and a is on another one", None),
        ] {
            let AttemptError::Refused(refused) = classify(Status::permission_denied(message))
            else {
                panic!("a denial is a refusal")
            };
            assert_eq!(ClientError::Refused(refused).reason(), reason, "{message}");
        }
    }
}
