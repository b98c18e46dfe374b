//! Separates the errors that are answers from those that mean "unknown".
//!
//! A probe of the host has three results: present, absent and unknown. Its type is
//! `Result<Option<T>>`, or `Result<bool>`. Only the errors that a probe names count as absent. Any
//! other one, such as `EMFILE` or `ENOMEM`, is passed on, and the caller then frees nothing and
//! stops no program.
//!
//! `tests/repository/tidy.rs` lists the few functions that discard the error of a probe, each with
//! the reason why that is safe.

use std::io;

use nvml_wrapper::error::NvmlError;
use rustix::io::Errno;

/// The file, process or cgroup does not exist. A file that is removed while it is read returns
/// `ENODEV`.
pub const GONE: &[Errno] = &[Errno::NOENT, Errno::SRCH, Errno::NODEV];
/// The kernel lacks this netlink protocol or request.
pub const UNSUPPORTED: &[Errno] =
    &[Errno::NOENT, Errno::INVAL, Errno::PROTONOSUPPORT, Errno::AFNOSUPPORT, Errno::OPNOTSUPP];
/// This user can never see the object. If such a blind spot counted as unknown, only root could
/// ever free anything.
pub const FORBIDDEN: &[Errno] = &[Errno::PERM, Errno::ACCESS];

/// Maps the errors in `answers` to `None`.
pub fn absent_if<T>(answers: &[&[Errno]], probed: io::Result<T>) -> io::Result<Option<T>> {
    let is_answer = |errno| answers.iter().any(|errors| errors.contains(&errno));
    match probed {
        Err(error) if Errno::from_io_error(&error).is_some_and(is_answer) => Ok(None),
        probed => probed.map(Some),
    }
}

/// Whether NVIDIA's library answers with this error that it or the GPU lacks a feature, or that
/// only root may use it.
pub fn is_unsupported(error: &NvmlError) -> bool {
    use NvmlError::{FailedToLoadSymbol, FunctionNotFound, NoPermission, NotSupported};
    matches!(error, NotSupported | FunctionNotFound | FailedToLoadSymbol(_) | NoPermission)
}

/// Maps the errors of [`is_unsupported`] to `None`.
pub fn if_supported<T>(queried: Result<T, NvmlError>) -> Result<Option<T>, NvmlError> {
    match queried {
        Err(error) if is_unsupported(&error) => Ok(None),
        queried => queried.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_errors_count_as_absent() {
        let probe = |errno: Errno| absent_if::<()>(&[GONE], Err(errno.into()));
        assert!(matches!(probe(Errno::SRCH), Ok(None)));
        for unknown in [Errno::MFILE, Errno::NOMEM, Errno::ACCESS] {
            assert!(probe(unknown).is_err(), "{unknown}");
        }
    }
}
