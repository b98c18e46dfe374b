//! The files that a machine must have to run the same program as the submitting shell.
//!
//! If a virtual environment is on the disk of one machine, `PATH` leads the others to
//! `/usr/bin/python`. The job may even succeed there, with other versions of its libraries.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{env, io};

use itertools::Itertools as _;
use portwarden_run::check_executable;

use crate::files;

/// The variables with the directory of an activated environment.
const ENVIRONMENTS: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// Lists the active environments of this process, and the file to which `PATH` leads for a program.
/// It omits paths that do not exist here, because an earlier job may still have to create them.
pub(crate) fn of_program(program: &OsStr) -> Vec<PathBuf> {
    // The interpreter of an environment on a shared disk can be a link to a local one.
    let environments = ENVIRONMENTS.into_iter().filter_map(env::var_os).map(PathBuf::from);
    let paths = environments.flat_map(|dir| [dir.clone(), dir.join("bin/python")]);

    // JSON cannot store a path that is not UTF-8.
    let is_required = |path: &PathBuf| path.exists() && path.to_str().is_some();
    paths.chain(search(program)).filter(is_required).unique().collect()
}

/// Returns `None` for a name with a slash, which cannot lead to another file.
fn search(program: &OsStr) -> Option<PathBuf> {
    if program.as_encoded_bytes().contains(&b'/') {
        return None;
    }

    let dirs = env::var_os("PATH")?;
    let mut files = env::split_paths(&dirs).map(|dir| dir.join(program));
    files.find(|file| check_executable(file.as_os_str()).is_ok())
}

/// Fails if this machine lacks a path of [`of_program`].
pub(crate) fn check(path: &Path) -> io::Result<()> {
    match files::revalidating(path, || path.metadata()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(io::Error::other(format!(
            "it lacks {}, which the submitting shell uses; install it there, or on a shared disk",
            path.display()
        ))),
        found => found.map(drop).map_err(files::at(path)),
    }
}
