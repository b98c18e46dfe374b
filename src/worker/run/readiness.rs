//! Checks whether a starting program listens on its ports. The kernel has no notification for that,
//! so the check polls with exponential backoff.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use itertools::Itertools as _;
use portwarden_probes::loopback::{Listeners, Reach};
use portwarden_probes::sockets::{Socket, SocketState};
use portwarden_probes::{Host, SampleRequest, Seen, describe_process, is_port_proxy};
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_util::spawn_blocking;
use rustix::process::geteuid;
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
        owner: Owner,
    },
}

/// The owner of a listening socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    Process(u32),
    /// Only root can see which process of another user has a socket open.
    User(u32),
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::Process(pid) => write!(f, "process {pid}"),
            Owner::User(uid) => write!(f, "user {uid}"),
        }
    }
}

pub struct ReadinessCheck {
    host: Arc<dyn Host>,
    ready: Ready,
    ports: Vec<u16>,
    held: v1::Allocation,
    /// The ports on which the program did not listen at the worker's address when it became ready.
    pub loopback_ports: Vec<u32>,
    /// The time until the next check.
    pub pause: Duration,
    /// The ports on which any check has seen the program listen.
    used: BTreeSet<u16>,
    warn_of_unused_at: Option<Instant>,
    previous: Stage,
    /// The ports with a warning that the listener may be foreign.
    doubted: BTreeSet<u16>,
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
            doubted: BTreeSet::new(),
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
            Stage::Foreign { port, owner } if child.is_contained() => {
                debug!(port, %owner, "the listener is not known to work for the container");
                Stage::Waiting
            }
            Stage::Foreign { port, owner: Owner::Process(pid) } if is_port_proxy(pid) => {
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
            Stage::Foreign { port, owner: Owner::User(uid) }
                if seen.may_miss_owners || child.may_listen_as(uid, &seen.processes) =>
            {
                if self.doubted.insert(port) {
                    warn!(
                        "user {uid} listens on port {port}, so the allocation stays RESERVED; if \
                         that is the program's container, add `--cidfile {{cidfile}}` to its \
                         command or use --container, and otherwise start the program again"
                    );
                }
                Stage::Waiting
            }
            Stage::Ready => {
                let listeners = Listeners::of(&seen);
                self.loopback_ports = listeners.loopback_ports(&self.held);
                self.warn_of_address(&listeners);
                if hides_sockets && !child.is_contained() {
                    warn_of_other_user(&seen, child);
                }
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
    /// A socket without a living owner is foreign only if it is another user's. The owner may have
    /// exited and passed the socket to a child that is not visible yet.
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
                return Stage::Foreign { port: socket.port, owner: Owner::Process(*pid) };
            }
        }

        let is_ready = match self.ready {
            _ if self.is_needless() => true,
            Ready::Any => self.ports.iter().any(|port| listening.contains(port)),
            _ => self.ports.iter().all(|port| listening.contains(port)),
        };
        if is_ready {
            return Stage::Ready;
        }

        // This may be only a doubt, which must not hold back a program that is ready.
        let of_other_user = others.iter().find(|(socket, pids)| {
            pids.is_empty() && socket.uid != geteuid().as_raw() && !self.used.contains(&socket.port)
        });
        match of_other_user {
            Some((socket, _)) => {
                Stage::Foreign { port: socket.port, owner: Owner::User(socket.uid) }
            }
            None => Stage::Waiting,
        }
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

    /// Warns of the first port that does not listen at the worker's address.
    fn warn_of_address(&self, listeners: &Listeners<'_>) {
        let warning = |port: &v1::Port| match listeners.reach(port.number, &self.held)? {
            Reach::Plausible => None,
            Reach::Doubtful => Some((port.number, "need a firewall rule to")),
            Reach::Unreachable => Some((port.number, "cannot")),
        };
        let Some((port, cannot)) = self.held.ports.iter().find_map(warning) else { return };

        let (bound, address) = (listeners.describe(port), &self.held.address);
        // Behind NAT, the published address belongs to the router, so no server can bind it.
        let host = if address.contains(':') { "::" } else { "0.0.0.0" };
        warn!(
            "the program listens on port {port} only at {bound}, so clients {cannot} reach it at \
             {address}; add --private if that is intended, or else pass the server `--host {host}`"
        );
    }
}

/// Any listener counts for a program that hides its sockets, as below `sudo`. This warns if none of
/// the program's processes has the listener's user.
fn warn_of_other_user(seen: &Seen, child: &Running) {
    let members = child.process.members(&seen.processes);
    let users: BTreeSet<_> = members.map(|member| member.uid).chain([0]).collect();
    let unexplained = seen.sockets.iter().find(|(socket, pids)| {
        socket.state == SocketState::Listening && pids.is_empty() && !users.contains(&socket.uid)
    });

    if let Some((Socket { uid, port, .. }, _)) = unexplained {
        warn!(
            "user {uid} listens on port {port}, which counts as the program's listener; if it is \
             not, start the program again"
        );
    }
}

#[cfg(test)]
mod tests {
    use portwarden_probes::gpus::NoGpus;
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
            (Socket { state, inode: 1, ..Socket::listener(port) }, BTreeSet::from([pid]))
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
        assert_eq!(
            stage(&mut check(Ready::All), &foreign),
            Stage::Foreign { port: 2, owner: Owner::Process(90) }
        );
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

    #[test]
    fn listener_without_a_visible_process_is_foreign_only_if_its_user_is() {
        let own = geteuid().as_raw();
        let foreign = Stage::Foreign { port: 1, owner: Owner::User(own + 1) };
        for (uid, expected) in [(own, Stage::Waiting), (own + 1, foreign)] {
            let sockets = vec![(Socket { uid, ..Socket::listener(1) }, BTreeSet::new())];
            let seen = Seen { sockets, ..Seen::default() };
            assert_eq!(check(Ready::All).stage(&seen, |_| false), expected);
        }
    }
}
