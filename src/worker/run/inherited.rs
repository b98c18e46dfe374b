//! Distinguishes the user's variables from those that this process has inherited from a grant.
//!
//! Suppose that `run` gives a job `OMP_NUM_THREADS=8`, and that job starts another one. The second
//! `run` must replace the 8, but keep a value that the user has chosen. So the first one also sets
//! `PORTWARDEN_COPY_OF_OMP_NUM_THREADS=8`. A variable that equals its copy is inherited. For the
//! variables of the granted ports, `PORTS` serves as the copy.

use std::env;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use itertools::Itertools as _;
use portwarden_probes::NAME_VARIABLE;

const COPY_PREFIX: &str = "PORTWARDEN_COPY_OF_";

/// The name of a variable's copy.
pub fn copy_of(key: &str) -> String {
    format!("{COPY_PREFIX}{key}")
}

/// Returns a variable for a program, and its copy.
pub fn with_copy(key: &str, value: String) -> [(String, String); 2] {
    [(copy_of(key), value.clone()), (key.into(), value)]
}

/// Returns the value of a variable, unless it is inherited from a grant.
pub fn set_by_user(key: &str) -> Option<OsString> {
    let copy = env::var_os(copy_of(key));
    env::var_os(key).filter(|value| Some(value) != copy.as_ref())
}

/// The names of the inherited variables and of all copies. They would mislead the program of
/// another grant.
pub fn inherited_variables() -> Vec<OsString> {
    let mut names = port_variables();
    for (copy, _) in env::vars_os() {
        let Some(key) = copy.to_str().and_then(|copy| copy.strip_prefix(COPY_PREFIX)) else {
            continue;
        };
        if set_by_user(key).is_none() {
            names.push(key.into());
        }
        names.push(copy);
    }
    names
}

fn port_variables() -> Vec<OsString> {
    let ports = env::var_os(NAME_VARIABLE).and(env::var_os("PORTS")).unwrap_or_default();
    let is_granted = |value: &OsString| {
        *value == ports || ports.as_bytes().split(|byte| *byte == b',').contains(&value.as_bytes())
    };
    let names_port =
        |key: &OsString| key == "PORT" || key == "PORTS" || key.as_bytes().starts_with(b"PORT_");
    let inherited = env::vars_os()
        .filter(|(key, value)| !ports.is_empty() && names_port(key) && is_granted(value));
    inherited.map(|(key, _)| key).collect()
}
