//! The id of the current request. It is in the log messages of every node that handles the request.

use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    static ID: String;
}

/// Runs `call` with this request id.
pub fn under<F: Future>(id: String, call: F) -> TaskLocalFuture<String, F> {
    ID.scope(id, call)
}

/// The id of the current request. Empty outside of a request.
pub fn id() -> String {
    ID.try_with(String::clone).unwrap_or_default()
}
