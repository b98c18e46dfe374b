//! Critical background tasks: if one panics, the process exits.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use portwarden_storage::{exit_after_panic, panic_text};

/// Runs a background task. If the task panics, the process exits. Otherwise the node could still
/// lead, vote or look ready while a part of its work has stopped.
pub(super) fn spawn_critical(name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(async move {
        if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
            exit_after_panic(&format!("{name} panicked: {}", panic_text(&*panic)));
        }
    });
}
