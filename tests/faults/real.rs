//! Real workers: hosts with an agent, and instances that listen on their ports under
//! `portwarden run`.
//!
//! The program of an instance is this test binary ([`listen`]). It binds the port that it got from
//! `portwarden run`. Then it connects to the test process over a Unix socket and sends its name,
//! token, worker and port. The kernel closes this connection when the process ends, for whatever
//! reason. So the history contains who listened where and when, from shortly after the bind to
//! shortly after the end of the process.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use portwarden_harness::checker::inspect::{REAL_WORKERS, SCHEDULER};
use portwarden_harness::history::{Record, Recorder};
use portwarden_runner::network::Host;
use portwarden_runner::node::Process;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;

use crate::rig::certificates::Certificates;
use crate::rig::net::Net;

/// Environment variable with the path of the Unix socket of the test process.
pub const SOCKET: &str = "PORTWARDEN_FAULTS_SOCKET";
/// Number of concurrent instances on each worker.
const SLOTS: usize = 5;
/// The port range of a worker: only a few more ports than instances, so that ports are soon reused.
const RANGE: &str = "service=20000-20011";
/// How long `portwarden run` may take to end after SIGTERM.
const STOP_MAX: Duration = Duration::from_secs(15);

/// A host with an agent.
pub struct Worker {
    pub name: String,
    pub host: Host,
    /// The flags for the certificate of the agent.
    flags: Vec<String>,
    agent: Option<Process>,
}

/// All real workers of a run, with their instances.
pub struct Site {
    pub workers: Vec<Worker>,
    binary: PathBuf,
    endpoints: String,
    /// The flags of `portwarden run` for its certificate.
    flags: Vec<String>,
    dir: PathBuf,
    recorder: Arc<Recorder>,
    /// Set when the first instance listens on its port.
    listened: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
    slots: Vec<JoinHandle<()>>,
}

pub fn names() -> Vec<String> {
    REAL_WORKERS.map(String::from).to_vec()
}

impl Site {
    /// Creates the hosts, and accepts the connections of instances. Agents and instances start
    /// later.
    pub fn build(
        net: &mut Net,
        certificates: &mut Certificates,
        dir: &Path,
        binary: &Path,
        endpoints: &[String],
        recorder: Arc<Recorder>,
    ) -> Result<Site, String> {
        let mut workers = Vec::new();
        for name in names() {
            let host = net.add_host();
            certificates.add_client(&name, "agent")?;
            let flags = certificates.flags(&name);
            workers.push(Worker { name, host, flags, agent: None });
        }
        let socket = std::path::absolute(dir.join("socket")).map_err(|e| e.to_string())?;
        let listener = UnixListener::bind(&socket).map_err(|e| e.to_string())?;
        let listened = Arc::new(AtomicBool::new(false));
        let (for_sockets, connected) = (recorder.clone(), listened.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                connected.store(true, Ordering::Release);
                let recorder = for_sockets.clone();
                std::thread::spawn(move || record_socket(stream, &recorder));
            }
        });
        Ok(Site {
            workers,
            binary: binary.into(),
            endpoints: endpoints.join(","),
            flags: certificates.flags(SCHEDULER),
            dir: dir.into(),
            recorder,
            listened,
            stop: Arc::default(),
            slots: Vec::new(),
        })
    }

    /// Starts `portwarden agent` on a worker.
    pub fn start_agent(&mut self, at: usize) {
        let worker = &mut self.workers[at];
        let mut command = Command::new(&self.binary);
        command
            .args(["agent", "--endpoints", &self.endpoints, "--worker", &worker.name])
            .args(["--address", &worker.host.address.to_string(), "--range", RANGE])
            .args(["--label", "kind=real", "--interval", "1s"])
            .args(["--gpu", &format!("memory=2GiB,uuid=GPU-{}", worker.name)])
            .args(&worker.flags);
        worker.host.run_in(&mut command);
        let log = self.dir.join(format!("{}-agent.log", worker.name));
        worker.agent = Some(Process::start(&mut command, &log).expect("the agent starts"));
    }

    /// Restarts agents that exited on their own, as a service manager would.
    pub fn restart_agents(&mut self) {
        for at in 0..self.workers.len() {
            let ended = match &mut self.workers[at].agent {
                Some(agent) => agent.exit_status(Duration::ZERO),
                None => continue,
            };
            if let Some(status) = ended {
                self.recorder
                    .fault(format!("the agent of {} exited: {status}", self.workers[at].name));
                self.start_agent(at);
            }
        }
    }

    pub fn kill_agent(&mut self, at: usize) {
        self.workers[at].agent = None;
    }

    /// Starts and stops instances on every worker, until [`Site::stop_instances`].
    pub fn start_instances(&mut self, seed: u64) {
        for (number, worker) in self.workers.iter().enumerate() {
            for slot in 0..SLOTS {
                let mut slot = Slot {
                    name: format!("r{number}-{slot}"),
                    worker: worker.name.clone(),
                    host: worker.host.clone(),
                    binary: self.binary.clone(),
                    endpoints: self.endpoints.clone(),
                    flags: self.flags.clone(),
                    dir: self.dir.clone(),
                    rng: StdRng::seed_from_u64(seed ^ (number * 100 + slot) as u64),
                    stop: self.stop.clone(),
                };
                self.slots.push(std::thread::spawn(move || slot.run()));
            }
        }
    }

    /// Waits until an instance listens. Otherwise a run whose instances cannot start would pass
    /// without testing them.
    pub async fn wait_for_first_instance(&self, limit: Duration) -> Result<(), String> {
        let began = Instant::now();
        while !self.listened.load(Ordering::Acquire) {
            if began.elapsed() > limit {
                return Err(format!("no instance listened on its port within {limit:?}"));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Stops all instances, and waits until they have ended.
    pub fn stop_instances(&mut self) {
        self.stop.store(true, Ordering::Release);
        for slot in self.slots.drain(..) {
            let _ = slot.join(); // a panic of a slot is already in the output
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.stop_instances();
    }
}

/// Runs one instance after the other, on a thread of its own.
struct Slot {
    name: String,
    worker: String,
    host: Host,
    binary: PathBuf,
    endpoints: String,
    flags: Vec<String>,
    dir: PathBuf,
    rng: StdRng,
    stop: Arc<AtomicBool>,
}

impl Slot {
    /// Starts an instance, lets it run for 0.5 to 8 s, and terminates or kills its supervisor.
    /// Repeats this until `stop` is set.
    fn run(&mut self) {
        for round in 0.. {
            if self.stop.load(Ordering::Acquire) {
                return;
            }
            let mut supervisor = self.start(round);
            let lives = Duration::from_millis(self.rng.random_range(500..8_000));
            let began = Instant::now();
            let mut ended = None;
            while ended.is_none() && began.elapsed() < lives && !self.stop.load(Ordering::Acquire) {
                ended = supervisor.exit_status(Duration::from_millis(20));
            }
            if self.rng.random_range(0..3) > 0 && ended.is_none() {
                supervisor.signal(Signal::TERM);
                supervisor.exit_status(STOP_MAX);
            }
            supervisor.kill(); // the kernel then kills the program too
            std::thread::sleep(Duration::from_millis(self.rng.random_range(0..500)));
        }
    }

    /// Starts `portwarden run` with this test binary as its program.
    fn start(&mut self, round: u32) -> Process {
        let lease = ["2s", "5s"][self.rng.random_range(0..2)];
        let name = match self.rng.random_range(0..3) {
            0 => self.name.clone(), // allocate the same name again
            _ => format!("{}-{round}", self.name),
        };
        let program = std::env::current_exe().expect("this program");
        let mut command = Command::new(&self.binary);
        command
            .args(["run", &name, "--endpoints", &self.endpoints, "--worker", &self.worker])
            .args(&self.flags)
            .args(["--ports", "1", "--lease-ttl", lease, "--start-timeout", "15s"])
            .args(["--confirm-within", "15s", "--timeout", "8s", "--stop-timeout", "2s", "--"])
            .arg(program)
            .args(["runs_have_no_violations", "--exact", "--nocapture"])
            .env(SOCKET, std::path::absolute(self.dir.join("socket")).expect("a path"));
        self.host.run_in(&mut command);
        let log = self.dir.join(format!("{}.log", self.name));
        Process::start(&mut command, &log).expect("the supervisor starts")
    }
}

/// Records the socket of one instance, from its message until the connection ends.
fn record_socket(stream: UnixStream, recorder: &Recorder) {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    if reader.read_line(&mut line).is_err() {
        return;
    }
    let words: Vec<_> = line.split_whitespace().map(String::from).collect();
    let [name, token, worker, port] = words.as_slice() else { return };
    let (Ok(token), Ok(port)) = (token.parse(), port.parse()) else { return };
    let (name, worker) = (name.clone(), worker.clone());
    recorder.put(|at| Record::Listens {
        at,
        name: name.clone(),
        token,
        worker: worker.clone(),
        port,
    });
    let _ = reader.read_to_end(&mut Vec::new()); // returns when the process has ended
    recorder.put(|at| Record::Closed { at, name, token, worker, port });
}

/// The program of an instance. It listens until somebody kills it, and exits with status 98 if its
/// port is in use.
pub fn listen() {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let port = variable("PORT");
    let listener = match TcpListener::bind(format!("0.0.0.0:{port}")) {
        Ok(listener) => listener,
        Err(why) => {
            eprintln!("port {port}: {why}");
            std::process::exit(98);
        }
    };
    let mut harness = UnixStream::connect(variable(SOCKET)).expect("the harness");
    let (name, token) = (variable("PORTWARDEN_NAME"), variable("PORTWARDEN_TOKEN"));
    let sent = writeln!(harness, "{name} {token} {} {port}", variable("PORTWARDEN_WORKER"));
    sent.expect("the harness listens");
    for connection in listener.incoming() {
        drop(connection);
    }
}
