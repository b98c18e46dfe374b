//! Helpers for `io::Error`. Callers can only show the errors of this crate, so they have no type of
//! their own.

use std::fmt::Display;
use std::io;

/// Returns a function for `map_err` that puts the failed action before the error.
pub fn cannot<E: Display>(action: impl Display) -> impl FnOnce(E) -> io::Error {
    move |error| io::Error::other(format!("cannot {action}: {error}"))
}

/// Maps the errors for a missing file, process or map entry to `None`. Every other error means
/// "unknown".
pub fn if_exists<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => Ok(None),
        result => result.map(Some),
    }
}
