//! Checks whether a starting program listens on its ports. The kernel has no notification for that,
//! so the check polls with exponential backoff.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_probes::loopback::Listeners;
use portwarden_probes::sockets::SocketState;
use portwarden_probes::{Host, SampleRequest, Seen, describe_process, is_port_proxy};
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_util::spawn_blocking;
use tokio::time::Instant;
use tracing::{debug, warn};

use super::container::Running;
use super::spec::Ready;

/// Shortest and longest pause between two checks.
const CHECK_PAUSE_MIN: Duration = Duration::from_millis(50);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time between the first port on which the program listens and the warning about the others.
const UNUSED_WARNING_DELAY: Duration = Duration::from_secs(60);

/// The state of a starting program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

pub struct ReadinessCheck {
    host: Arc<dyn Host>,
    ready: Ready,
    ports: Vec<u16>,
    held: v1::Allocation,
    /// The ports on which the program listened only at a loopback address when it became ready.
    pub loopback_ports: Vec<u32>,
    /// The time until the next check.
    pub pause: Duration,
    /// The ports on which any check has seen the program listen.
    used: BTreeSet<u16>,
    warn_of_unused_at: Option<Instant>,
    previous: Stage,
}

impl ReadinessCheck {
    pub fn new(host: Arc<dyn Host>, ready: Ready, held: &v1::Allocation) -> Self {
        ReadinessCheck {
            host,
            ready,
            ports: held.port_numbers(),
            held: held.clone(),
            loopback_ports: Vec::new(),
            pause: CHECK_PAUSE_MIN,
            used: BTreeSet::new(),
            warn_of_unused_at: None,
            previous: Stage::Waiting,
        }
    }

    /// Whether the program is ready without listening.
    pub fn is_needless(&self) -> bool {
        self.ready == Ready::Started || self.ports.is_empty()
    }

    /// The ports on which the program has not been seen listening.
    pub fn unused(&self) -> Vec<u16> {
        self.ports.iter().copied().filter(|port| !self.used.contains(port)).collect()
    }

    /// Checks once. A listener counts as foreign only in two consecutive checks, because a scan of
    /// `/proc` is not atomic.
    pub async fn run(&mut self, child: &mut Running) -> io::Result<Stage> {
        self.pause = (self.pause * 3 / 2).min(CHECK_PAUSE_MAX);
        let seen = self.look(child).await?;
        // The allocation is confirmed with a handle of the container, which must be alive by then.
        if child.is_contained() && matches!(seen.alive.get(1), None | Some(Some(false))) {
            return Ok(Stage::Waiting);
        }

        let hides_sockets = child.hides_sockets(&seen.processes);
        let stage = self.stage(&seen, |pids| {
            if pids.is_empty() {
                hides_sockets
            } else {
                pids.iter().any(|pid| child.has_started(*pid, &seen.processes))
            }
        });
        let is_repeated = std::mem::replace(&mut self.previous, stage) == stage;

        Ok(match stage {
            // A container engine opens a published port before the listener can be traced to the
            // container. So it is not reported as a conflict; if the port really is taken, the
            // engine fails by itself.
            Stage::Foreign { port, pid } if child.is_contained() => {
                debug!(port, pid, "the listener is not known to work for the container");
                Stage::Waiting
            }
            Stage::Foreign { port, pid } if is_port_proxy(pid) => {
                if !is_repeated {
                    warn!(
                        "{} publishes port {port} for a container; if the program has started it, \
                         add `--cidfile {{cidfile}}` to its command, or use --container",
                        describe_process(pid)
                    );
                }
                Stage::Waiting
            }
            Stage::Foreign { .. } if !is_repeated || seen.processes.unread.is_some() => {
                Stage::Waiting
            }
            Stage::Ready => {
                self.loopback_ports = Listeners::of(&seen).loopback_ports(&self.held);
                self.warn_of_loopback();
                stage
            }
            _ => {
                self.warn_of_unused();
                stage
            }
        })
    }

    async fn look(&self, child: &mut Running) -> io::Result<Seen> {
        let program = Handle::Process(child.process.handle);
        let handles: Vec<_> = std::iter::once(program).chain(child.find().await?).collect();
        let ports: Vec<_> = self.ports.iter().map(|port| *port..=*port).collect();
        let host = self.host.clone();
        let look = move || {
            // Scanning the processes is expensive, so first check whether there are any sockets.
            let seen = host.look(&SampleRequest { ports: ports.clone(), handles: vec![] })?;
            if seen.sockets.is_empty() && handles.len() == 1 {
                return Ok(seen);
            }
            host.look(&SampleRequest { ports, handles })
        };
        spawn_blocking(look).await.map_err(io::Error::other)?
    }

    /// Evaluates one sample. `is_the_programs` receives the owners of a listening socket.
    ///
    /// A socket without a living owner is not foreign either. The owner may have exited and passed
    /// the socket to a child that is not visible yet.
    fn stage(&mut self, seen: &Seen, is_the_programs: impl Fn(&BTreeSet<u32>) -> bool) -> Stage {
        let listeners =
            seen.sockets.iter().filter(|(socket, _)| socket.state == SocketState::Listening);
        let (own, others): (Vec<_>, Vec<_>) =
            listeners.partition(|(_, pids)| is_the_programs(pids));
        let listening: BTreeSet<_> = own.iter().map(|(socket, _)| socket.port).collect();
        if self.used.is_empty() && !listening.is_empty() {
            self.warn_of_unused_at = Some(Instant::now() + UNUSED_WARNING_DELAY);
        }
        self.used.extend(&listening);

        for (socket, pids) in others.iter().filter(|(socket, _)| !self.used.contains(&socket.port))
        {
            if let Some(pid) = pids.iter().find(|pid| seen.processes.lives(**pid)) {
                return Stage::Foreign { port: socket.port, pid: *pid };
            }
        }

        let is_ready = match self.ready {
            _ if self.is_needless() => true,
            Ready::Any => self.ports.iter().any(|port| listening.contains(port)),
            _ => self.ports.iter().all(|port| listening.contains(port)),
        };
        if is_ready { Stage::Ready } else { Stage::Waiting }
    }

    /// Warns once if the program has listened on only some of its ports for a while.
    fn warn_of_unused(&mut self) {
        let is_due = self.warn_of_unused_at.take_if(|at| *at <= Instant::now()).is_some();
        if is_due && !self.unused().is_empty() {
            warn!(
                "the allocation stays RESERVED until the program also listens on port {}; with \
                 `--listens any`, one port is enough",
                self.unused().iter().join(", ")
            );
        }
    }

    fn warn_of_loopback(&self) {
        let address = &self.held.address;
        if let Some(port) = self.loopback_ports.first() {
            warn!(
                "the program listens on port {port} only at a loopback address, so clients cannot \
                 reach it at {address}; add --private if that is intended, or else pass the server \
                 `--host {{address}}`"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use portwarden_probes::gpus::NoGpus;
    use portwarden_probes::sockets::Socket;
    use portwarden_probes::{Linux, Process};

    use super::*;

    fn check(ready: Ready) -> ReadinessCheck {
        let ports = [1, 2].map(|number| v1::Port { number, ..Default::default() }).to_vec();
        let held = v1::Allocation { ports, ..Default::default() };
        ReadinessCheck::new(Arc::new(Linux::new(Box::new(NoGpus))), ready, &held)
    }

    /// Processes 50 and 51 are the program's, 90 is a foreign one, and all others have ended.
    fn stage(check: &mut ReadinessCheck, sockets: &[(u16, SocketState, u32)]) -> Stage {
        let socket = |&(port, state, pid): &(u16, SocketState, u32)| {
            (Socket { port, state, udp: false, loopback: false, inode: 1 }, BTreeSet::from([pid]))
        };
        let process = |pid| Process { pid, ..Process::default() };
        let seen = Seen {
            sockets: sockets.iter().map(socket).collect(),
            processes: [50, 51, 90].map(process).into_iter().collect(),
            ..Seen::default()
        };
        check.stage(&seen, |pids| pids.contains(&50) || pids.contains(&51))
    }

    #[test]
    fn program_is_ready_when_its_processes_listen_on_its_ports() {
        let one = [(1, SocketState::Listening, 50)];
        let both = [(1, SocketState::Listening, 50), (2, SocketState::Listening, 51)];
        for (ready, sockets, expected) in [
            (Ready::All, &one[..], Stage::Waiting),
            (Ready::All, &both[..], Stage::Ready),
            (Ready::Any, &one[..], Stage::Ready),
            (Ready::Any, &[][..], Stage::Waiting),
            (Ready::Any, &[(1, SocketState::Other, 50)][..], Stage::Waiting),
            (Ready::Started, &[][..], Stage::Ready),
        ] {
            assert_eq!(stage(&mut check(ready), sockets), expected, "{ready:?} {sockets:?}");
        }
    }

    #[test]
    fn foreign_listener_is_reported_and_never_counts_as_the_program() {
        let foreign = [(1, SocketState::Listening, 50), (2, SocketState::Listening, 90)];
        assert_eq!(stage(&mut check(Ready::All), &foreign), Stage::Foreign { port: 2, pid: 90 });
        let has_ended = [(1, SocketState::Listening, 91), (2, SocketState::Listening, 51)];
        assert_eq!(stage(&mut check(Ready::All), &has_ended), Stage::Waiting);
    }

    #[test]
    fn port_that_the_program_has_used_is_no_reason_for_a_restart() {
        let mut check = check(Ready::All);
        assert_eq!(stage(&mut check, &[(1, SocketState::Listening, 50)]), Stage::Waiting);
        assert_eq!(stage(&mut check, &[(1, SocketState::Listening, 90)]), Stage::Waiting);
        assert_eq!(check.unused(), [2]);
    }
}
