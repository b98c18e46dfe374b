//! Records the reports of the [programs](super::program), and shows their use of the GPUs in the
//! imitated driver.
//!
//! Each process keeps one connection, which the kernel closes at its end. Before the observer
//! records a start, it records the end of each closed connection. So two lives overlap in the
//! history only if the first process still existed after the second had started, however slow the
//! machine is.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use portwarden_probes::stand_in::StandIn;

use super::program::{Message, RECORDED};
use super::records::{Event, Holding, Journal};
use super::site::GPU_MIB;

/// A process uses this part of its GPU memory, as an inference server does.
const USED_PERCENT: u64 = 80;

pub struct Observer {
    pub driver: StandIn,
    pub gpu_uuids: Vec<String>,
    journal: Arc<Journal>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    live: BTreeMap<u32, Live>,
    started: Vec<String>,
}

struct Live {
    connection: UnixStream,
    holding: Holding,
    is_using: bool,
}

impl Observer {
    pub fn start(journal: Arc<Journal>, gpu_uuids: Vec<String>) -> Arc<Observer> {
        let (driver, state) = (StandIn::without_driver(), Mutex::default());
        let observer = Arc::new(Observer { driver, gpu_uuids, journal, state });
        observer.update(&mut observer.state.lock());

        // The threads hold no strong reference, so that the files of the driver are removed.
        let listener = UnixListener::bind(observer.socket()).expect("a new socket");
        let weak = Arc::downgrade(&observer);
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let weak = weak.clone();
                std::thread::spawn(move || serve(&weak, &connection));
            }
        });
        observer
    }

    /// The socket is beside the driver, because the directory of a run can be too long for one.
    pub fn socket(&self) -> PathBuf {
        self.driver.path().with_file_name("observer")
    }

    pub fn has_started(&self, program: &str) -> bool {
        self.state.lock().started.iter().any(|started| started == program)
    }

    /// Ends all processes of a program.
    pub fn stop(&self, program: &str) {
        for live in self.state.lock().live.values().filter(|live| live.holding.program == program) {
            let _ = (&live.connection).write_all(b"x"); // it may have ended just now
        }
    }

    fn record(&self, pid: u32, message: Message, connection: &UnixStream) {
        let mut state = self.state.lock();
        self.update(&mut state);
        match message {
            Message::Has { program, port, gpu, gpu_mib, .. } => {
                state.started.push(program.clone());
                let gpu = gpu.map(|name| self.gpu_index(&name));
                let holding = Holding { program, port, gpu, gpu_mib };
                self.journal.put(Event::Has { pid, holding: holding.clone() });
                let connection = connection.try_clone().expect("a file descriptor");
                state.live.insert(pid, Live { connection, holding, is_using: false });
            }
            Message::Uses => {
                let Some(live) = state.live.get_mut(&pid) else { return };
                live.is_using = true;
                self.journal.put(Event::Uses { pid });
                self.update(&mut state);
            }
        }
    }

    /// Parses a value of `CUDA_VISIBLE_DEVICES`.
    fn gpu_index(&self, name: &str) -> usize {
        let by_uuid = self.gpu_uuids.iter().position(|uuid| uuid == name);
        by_uuid.or_else(|| name.parse().ok()).expect("the UUID or the index of one GPU")
    }

    /// Records the processes that have ended, and shows the others in the driver.
    fn update(&self, state: &mut State) {
        for (pid, _) in state.live.extract_if(.., |_, live| is_closed(&live.connection)) {
            self.journal.put(Event::Ended { pid });
        }

        let mut lines = String::new();
        for (index, uuid) in self.gpu_uuids.iter().enumerate() {
            let (mut processes, mut used) = (String::new(), 0);
            for (pid, live) in &state.live {
                if live.is_using && live.holding.gpu == Some(index) {
                    let mib = live.holding.gpu_mib * USED_PERCENT / 100;
                    writeln!(processes, "process C {pid} {mib}").expect("a string");
                    used += mib;
                }
            }
            let used = used.min(GPU_MIB);
            write!(lines, "gpu {uuid} {GPU_MIB} {used}\n{processes}").expect("a string");
        }
        self.driver.shows(&lines);
    }
}

fn serve(observer: &Weak<Observer>, mut connection: &UnixStream) {
    let mut own_pid = 0;
    for line in BufReader::new(connection).lines().map_while(Result::ok) {
        let Some(observer) = observer.upgrade() else { return };
        let message = serde_json::from_str(&line).expect("a message");
        if let Message::Has { pid, .. } = message {
            own_pid = pid;
        }
        observer.record(own_pid, message, connection);
        let _ = connection.write_all(&[RECORDED]); // the process may have been killed
    }
    if let Some(observer) = observer.upgrade() {
        observer.update(&mut observer.state.lock());
    }
}

/// Whether the other end is closed, even if its last message is still unread.
fn is_closed(connection: &UnixStream) -> bool {
    let mut fd = libc::pollfd { fd: connection.as_raw_fd(), events: 0, revents: 0 };
    // SAFETY: the pointer is to one `pollfd`, and the call does not block.
    let ready = unsafe { libc::poll(&raw mut fd, 1, 0) };
    ready > 0 && fd.revents & libc::POLLHUP != 0
}
