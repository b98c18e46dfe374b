//! Recognises the responses of a node before 0.8.0, which lack the facts that callers decide by.
//!
//! The generated accessors return a default for an absent fact. A caller would then take a filled
//! slot for an empty one, or a cluster with problems for a healthy one.

use std::any::Any;

use portwarden_proto::v1;

pub(crate) const OLD_NODE: &str = "this client needs nodes of 0.8.0 or later; upgrade all nodes";

pub(crate) fn is_from_old_node(response: &dyn Any) -> bool {
    macro_rules! check {
        ($field:ident of $($message:ident),*) => {$(
            if let Some(response) = response.downcast_ref::<v1::$message>() {
                return response.$field.iter().any(|held| held.state.is_none());
            }
        )*};
    }
    check!(allocations of AllocateResponse, AwaitResponse, ExplainResponse, ListResponse);
    check!(allocation of AttachResponse, ConfirmResponse, EnsureResponse, GetResponse);
    check!(allocation of ReleaseResponse, ReportConflictResponse, SetHealthResponse);
    check!(allocation of StopResponse, TakeOverResponse, UpdateAllocationResponse);

    if let Some(v1::WatchResponse { events, .. }) = response.downcast_ref() {
        return events.iter().any(|event| event.kind.is_none());
    }
    let status = response.downcast_ref::<v1::StatusResponse>();
    status.is_some_and(|status| status.problem_details.len() < status.problems.len())
}
