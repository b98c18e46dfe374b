//! Decides from one sample of the host whether a starting program listens on its ports.

use std::collections::BTreeSet;

use crate::host::Seen;
use crate::host::sockets::State;

/// The ports on which a program must listen before its allocation is confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ready {
    All,
    Any,
    /// None: the allocation is confirmed as soon as the program is started.
    Started,
}

#[derive(Debug, Clone, PartialEq, Eq)]
/// The state of a starting program.
pub enum Stage {
    Ready,
    /// The program does not listen on the required ports yet.
    Waiting,
    /// A foreign process listens on one of the ports.
    Foreign {
        port: u16,
        pid: u32,
    },
}

/// Determines the state of a starting program. A listening socket counts as follows:
///
/// - If a process of the program has it open, the program listens.
/// - If only foreign processes have it open, and one of them is alive, the port is in use by that process.
/// - If no living owner is found, it counts for neither. The owner may have exited and passed the socket to a child
///   that is not visible yet. Confirming such a port could send clients to a foreign server.
pub fn stage(
    ports: &[u16],
    ready: Ready,
    is_the_programs: impl Fn(u32) -> bool,
    seen: &Seen,
) -> Stage {
    let mut listening = BTreeSet::new();
    for (socket, pids) in seen.sockets.iter().filter(|(s, _)| s.state == State::Listening) {
        if pids.iter().any(|pid| is_the_programs(*pid)) {
            listening.insert(socket.port);
        } else if let Some(pid) = pids.iter().find(|pid| seen.processes.lives(**pid))
            && ports.contains(&socket.port)
        {
            return Stage::Foreign { port: socket.port, pid: *pid };
        }
    }
    let mut ports = ports.iter();
    let is_ready = match ready {
        Ready::All => ports.all(|port| listening.contains(port)),
        Ready::Any => ports.len() == 0 || ports.any(|port| listening.contains(port)),
        Ready::Started => true,
    };
    if is_ready { Stage::Ready } else { Stage::Waiting }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::sockets::Socket;
    use crate::processes::Process;

    fn stage_of(ready: Ready, sockets: &[(u16, State, u32)]) -> Stage {
        let socket = |&(port, state, pid): &(u16, State, u32)| {
            (Socket { port, state, udp: false, inode: 1 }, BTreeSet::from([pid]))
        };
        let process = |pid| Process { pid, ..Process::default() };
        let seen = Seen {
            sockets: sockets.iter().map(socket).collect(),
            processes: [50, 51, 90].map(process).into_iter().collect(),
            ..Seen::default()
        };
        stage(&[1, 2], ready, |pid| [50, 51].contains(&pid), &seen)
    }

    #[test]
    fn program_is_ready_when_its_processes_listen_on_its_ports() {
        let one = [(1, State::Listening, 50)];
        let both = [(1, State::Listening, 50), (2, State::Listening, 51)];
        for (ready, sockets, expected) in [
            (Ready::All, &one[..], Stage::Waiting),
            (Ready::All, &both[..], Stage::Ready),
            (Ready::Any, &one[..], Stage::Ready),
            (Ready::Any, &[][..], Stage::Waiting),
            (Ready::Any, &[(1, State::Other, 50)][..], Stage::Waiting),
            (Ready::Started, &[][..], Stage::Ready),
        ] {
            assert_eq!(stage_of(ready, sockets), expected, "{ready:?} {sockets:?}");
        }
    }

    #[test]
    fn foreign_listener_is_reported_and_never_counts_as_the_program() {
        let foreign = [(1, State::Listening, 50), (2, State::Listening, 90)];
        assert_eq!(stage_of(Ready::All, &foreign), Stage::Foreign { port: 2, pid: 90 });
        let elsewhere = [(9, State::Listening, 90)];
        assert_eq!(stage_of(Ready::All, &elsewhere), Stage::Waiting);
        let has_ended = [(1, State::Listening, 91), (2, State::Listening, 51)];
        assert_eq!(stage_of(Ready::All, &has_ended), Stage::Waiting);
    }
}
