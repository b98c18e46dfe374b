//! Gives each program without `--nodes` its own default for torchrun's master port (decision 42).
//!
//! torchrun listens on 29500 unless a flag or `PET_MASTER_PORT` names another port, so two plain
//! trainings on one machine would collide. Any script may start torchrun, so every program gets
//! that variable.
//!
//! The port is an ephemeral one, and no part of the grant. `run` keeps it bound without listening,
//! so the kernel assigns it to no other socket. torchrun can still listen on it, because both
//! sockets have SO_REUSEADDR.

use std::ffi::{OsStr, OsString};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use itertools::Itertools as _;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::TcpSocket;
use tracing::info;

use super::inherited::{copy_of, set_by_user, with_copy};
use super::spec::JobSpec;

const PORT_VARIABLE: &str = "PET_MASTER_PORT";
/// torchrun reads the first variable, and many scripts pass it the second one.
const NODES_VARIABLES: [&str; 2] = ["PET_NNODES", "NNODES"];

/// A port that stays reserved until this value is dropped.
pub struct TorchrunPort {
    number: u16,
    _socket: TcpSocket,
}

impl TorchrunPort {
    /// Returns `None` if the user has set a port, if the training spans machines that must agree on
    /// it, or if the kernel has none left.
    pub fn reserve_for(job: &JobSpec) -> Option<Self> {
        if job.may_span_machines || set_by_user(PORT_VARIABLE).is_some() {
            return None;
        }
        Self::reserve()
            .inspect_err(|error| info!(%error, "cannot reserve a port for torchrun"))
            .ok()
    }

    fn reserve() -> io::Result<Self> {
        let socket = bind_dual_stack().or_else(|_| bind_ipv4())?;
        // With this option before the `bind`, the kernel might choose a port that is shared.
        socket.set_reuseaddr(true)?;
        Ok(TorchrunPort { number: socket.local_addr()?.port(), _socket: socket })
    }

    /// The variables of the program. torchrun passes the port on to its workers as `MASTER_PORT`,
    /// so that variable needs a copy too.
    pub fn variables(&self) -> Vec<(String, String)> {
        let mut variables = Vec::from(with_copy(PORT_VARIABLE, self.number.to_string()));
        variables.push((copy_of("MASTER_PORT"), self.number.to_string()));
        variables
    }
}

fn bind_dual_stack() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v6()?;
    set_ipv6_v6only(&socket, false)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, 0).into())?;
    Ok(socket)
}

fn bind_ipv4() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
    Ok(socket)
}

/// Whether a job may be a part of a training that the user starts on several machines. A false
/// match is safe, because it leaves torchrun's default in place.
pub fn may_span_machines(command: &[OsString], script: &[u8]) -> bool {
    let script = String::from_utf8_lossy(script);
    let code = script.lines().filter(|line| !line.trim_start().starts_with('#')).join("\n");
    let code = format!("{}\n{code}", command.join(OsStr::new(" ")).display());

    let variable =
        NODES_VARIABLES.into_iter().filter_map(set_by_user).find(|value| !value.is_empty());
    names_several_machines(&code, variable.as_deref())
}

/// Whether the shell code, or else the variable, has a number of machines other than 1. Without
/// any number, a rank in the code implies several machines.
fn names_several_machines(code: &str, variable: Option<&OsStr>) -> bool {
    let words = code.split(|c: char| c.is_whitespace() || "=;\\\"'".contains(c));

    // torchrun accepts abbreviations, such as `--nnode`.
    let is_flag = |word: &str| word.starts_with("--nn") && "--nnodes".starts_with(word);
    let mut counts = Vec::new();
    for (name, count) in words.filter(|word| !word.is_empty()).tuple_windows() {
        if is_flag(name) || NODES_VARIABLES.contains(&name) {
            counts.push(count);
        }
    }

    if counts.is_empty() {
        counts.extend(variable.and_then(OsStr::to_str));
    }
    if counts.is_empty() {
        return code.contains("--node_rank") || code.contains("--node-rank");
    }
    counts.into_iter().any(|count| !matches!(count, "1" | "1:1"))
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener};

    use super::*;

    #[test]
    fn only_a_server_with_reuseaddr_can_bind_a_reserved_port() {
        let port = TorchrunPort::reserve().unwrap();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.number));
        let error = TcpSocket::new_v4().unwrap().bind(address).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        TcpListener::bind(address).unwrap();
    }

    #[test]
    fn number_of_machines_is_found_in_flags_shell_code_and_variables() {
        for (code, variable, expected) in [
            ("torchrun --nproc_per_node 2 -- x.py", None, false),
            ("torchrun --nnodes 1 --node_rank 0 x.py", Some("2"), false),
            ("torchrun --nnodes='1:1' x.py", None, false),
            ("torchrun --nnodes 2 x.py", None, true),
            ("torchrun --nnode=1:4 x.py", None, true),
            ("torchrun --nnodes $N x.py", None, true),
            ("env PET_NNODES=2 torchrun x.py", None, true),
            ("./train.sh --node-rank 0", None, true),
            ("./train.sh", Some("2"), true),
        ] {
            assert_eq!(names_several_machines(code, variable.map(OsStr::new)), expected, "{code}");
        }
    }
}
