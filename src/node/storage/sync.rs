//! Durable writes: every sync is an `fdatasync`, and a failed sync ends the process.
//!
//! sled 0.34 syncs its files with `sync_file_range`. This call does not commit metadata, and does
//! not flush the cache of the disk (sled issues 1351 and 1452). This module defines a function of
//! the same name that calls `fdatasync`. The linker prefers it, so sled and everything else in the
//! binary uses it. [`verify`] checks this at every start, and
//! `tests/system/storage/system_calls.rs` counts the system calls of a running process.
//!
//! After a failed sync, it is unknown which pages are on the disk. The kernel reports the error
//! only once, and a second sync can succeed although data is missing (Rebello et al., "Can
//! Applications Recover from fsync Failures?", ATC 2020). Therefore no sync is ever retried: see
//! [`fatal`].

use std::any::Any;
use std::io::Write as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use libc::{c_int, c_uint};

use portwarden_util::stderr::{self, Stderr};

use super::StoreError;

/// Number of calls of our `sync_file_range`.
static CALLS: AtomicU64 = AtomicU64::new(0);

/// Replaces the function of the C library. It syncs the data of the whole file, and the metadata
/// needed to read it.
#[unsafe(no_mangle)]
pub extern "C" fn sync_file_range(fd: c_int, _offset: i64, _nbytes: i64, _flags: c_uint) -> c_int {
    CALLS.fetch_add(1, Ordering::Relaxed);
    // SAFETY: the call takes a number and accesses no memory. For a bad descriptor it returns
    // EBADF.
    unsafe { libc::fdatasync(fd) }
}

/// Calls `sync_file_range` by name, as sled does, and checks that the call reaches the function
/// above.
pub(super) fn verify() -> Result<(), StoreError> {
    let before = CALLS.load(Ordering::Relaxed);
    // SAFETY: as above; -1 is never a valid descriptor.
    unsafe { libc::sync_file_range(-1, 0, 0, 0) };
    if CALLS.load(Ordering::Relaxed) == before {
        return Err(StoreError::NotDurable);
    }
    Ok(())
}

/// Exit status of a node whose disk or whose storage has failed (`EX_IOERR` in sysexits.h).
pub const FATAL_EXIT: c_int = 74;
/// Exit status of a node after a bug has caused a panic, as of any Rust program.
pub const PANIC_EXIT: c_int = 101;

/// Exits the process at once after an error that leaves the state of the disk unknown. Requests in
/// flight get no response, so their outcome is unknown to the clients. No destructor runs, and
/// nothing more is written.
pub fn fatal(what: &str, error: &dyn std::fmt::Display) -> ! {
    tracing::error!(%error, "{what}; the process exits");
    exit_at_once(FATAL_EXIT, &format!("{what}: {error}; the process exits"))
}

/// Exits the process at once after a panic, like [`fatal`]. The status differs, so that nobody
/// looks for the cause in the disk.
pub fn exit_after_panic(why: &str) -> ! {
    let text = format!("{why}; the process exits. Please report this bug");
    tracing::error!("{text}");
    exit_at_once(PANIC_EXIT, &text)
}

/// Set by [`set_exit_handler`].
static INSTEAD: OnceLock<fn(c_int, &str) -> !> = OnceLock::new();

/// Replaces the exit of the process by a call of `end`. Simulations use this, because they run many
/// nodes in one process and only one of them must end. Only the first call has an effect.
pub fn set_exit_handler(end: fn(c_int, &str) -> !) {
    let _ = INSTEAD.set(end);
}

/// Writes the reason to the standard error, and ends the process without running destructors.
pub fn exit_at_once(code: c_int, why: &str) -> ! {
    if let Some(end) = INSTEAD.get() {
        end(code, why);
    }
    // The level of the log must not hide the reason.
    let _ = Stderr.write_all(format!("portwarden: {why}\n").as_bytes());
    stderr::flush();
    // SAFETY: the call does not return.
    unsafe { libc::_exit(code) }
}

/// Returns the message of a panic.
pub fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("unknown panic")
}

/// Guard for a critical thread: if the thread panics, the process ends. Otherwise callers would
/// wait forever for a thread that no longer exists. The field names the thread in the message.
pub(super) struct ExitOnPanic(pub &'static str);

impl Drop for ExitOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            fatal(&format!("{} panicked", self.0), &"see the panic message above");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::panic_text;

    #[test]
    fn panic_text_returns_the_message() {
        let said = |panic: fn()| {
            let caught = std::panic::catch_unwind(panic).expect_err("it panics");
            panic_text(&*caught).to_string()
        };
        assert_eq!(said(|| panic!("plain")), "plain");
        assert_eq!(said(|| panic!("with {}", 7)), "with 7");
        assert_eq!(said(|| std::panic::panic_any(7)), "unknown panic");
    }

    #[test]
    fn sync_file_range_is_replaced() {
        super::verify().unwrap();
    }
}
