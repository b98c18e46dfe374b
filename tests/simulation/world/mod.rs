//! Simulated hosts with their clocks, and the network between them, in one thread.
//!
//! Time advances in steps of 1 ms ([`STEP`]). In each step the network first delivers all messages
//! that are due. Then each host runs for the duration of the step. Each host has its own tokio
//! runtime with a paused clock, which jumps to the next timer whenever no task is ready. Messages
//! never arrive in the step in which they were sent, so the order of the hosts within a step makes
//! no difference.
//!
//! - A killed host loses everything except its simulated disk: its runtime is dropped with all
//!   tasks.
//! - A paused host (SIGSTOP, or a suspended machine) stands still while the others continue. When
//!   it resumes, its clock jumps forward, and all messages that came meanwhile arrive at once.

pub mod net;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::Instant;

pub use self::net::{HostId, Net};
use crate::entropy;

/// The duration of one step.
pub const STEP: Duration = Duration::from_millis(1);

/// The main future of a host. It returns the reason of its end.
pub type Software = Pin<Box<dyn Future<Output = String>>>;

thread_local! {
    /// The host that currently runs.
    static CURRENT: Cell<Option<HostId>> = const { Cell::new(None) };
    /// The names of all hosts, by id.
    static NAMES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    /// The processes that ended on their own in this step.
    static EXITS: RefCell<Vec<Exit>> = const { RefCell::new(Vec::new()) };
    static NET: RefCell<Option<Net>> = const { RefCell::new(None) };
    static PANICS: RefCell<Vec<(Option<HostId>, String)>> = const { RefCell::new(Vec::new()) };
}

/// A process that ended without being killed by the simulation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    pub host: HostId,
    /// The exit status; `None` if the main future returned.
    pub code: Option<i32>,
    pub why: String,
}

/// The payload of the panic with which [`exit`] unwinds the stack. The panic hook ignores it.
struct Exiting;

/// All hosts, the network and the current time.
pub struct World {
    pub net: Net,
    now: Duration,
    hosts: Vec<Host>,
}

struct Host {
    name: String,
    running: Option<Running>,
    /// The error of its wall clock, in seconds.
    wall_skew: i64,
    paused: bool,
}

/// The process of a host.
struct Running {
    software: JoinHandle<String>,
    tasks: LocalSet,
    runtime: Runtime,
    /// The start of the process, on its own clock and on the clock of the simulation.
    began: (Instant, Duration),
    /// The simulated time until which the process has run.
    at: Duration,
}

impl World {
    /// Creates an empty world, and records all panics from now on.
    pub fn new(seed: u64) -> World {
        std::panic::set_hook(Box::new(|info| {
            if info.payload().is::<Exiting>() {
                return;
            }
            let why = info.to_string();
            let trace = std::backtrace::Backtrace::capture();
            eprintln!("{why}\n{trace}");
            PANICS.with_borrow_mut(|panics| panics.push((CURRENT.get(), why)));
        }));
        let net = Net::new(seed);
        NET.set(Some(net.clone()));
        World { net, now: Duration::ZERO, hosts: Vec::new() }
    }

    pub fn now(&self) -> Duration {
        self.now
    }

    pub fn add_host(&mut self, name: &str) -> HostId {
        NAMES.with_borrow_mut(|names| names.push(name.into()));
        self.hosts.push(Host { name: name.into(), running: None, wall_skew: 0, paused: false });
        self.net.add_host(name)
    }

    pub fn name(&self, host: HostId) -> &str {
        &self.hosts[host].name
    }

    pub fn hosts(&self) -> usize {
        self.hosts.len()
    }

    pub fn runs(&self, host: HostId) -> bool {
        self.hosts[host].running.is_some()
    }

    pub fn is_paused(&self, host: HostId) -> bool {
        self.hosts[host].paused
    }

    pub fn set_wall_skew(&mut self, host: HostId, seconds: i64) {
        self.hosts[host].wall_skew = seconds;
    }

    pub fn pause(&mut self, host: HostId, paused: bool) {
        self.hosts[host].paused = paused;
    }

    /// Starts the process of a host, which must not be running.
    pub fn start(&mut self, host: HostId, software: impl FnOnce() -> Software) {
        assert!(!self.runs(host), "{} runs", self.name(host));
        let skew = self.hosts[host].wall_skew;
        let now = self.now;
        self.hosts[host].paused = false;
        self.hosts[host].running = Some(as_host(host, skew, || {
            let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
            let runtime = runtime.expect("a runtime");
            let tasks = LocalSet::new();
            let (software, began) = tasks.block_on(&runtime, async {
                (tokio::task::spawn_local(software()), Instant::now())
            });
            Running { software, tasks, runtime, began: (began, now), at: now }
        }));
    }

    /// Kills the process of a host. Its connections are closed.
    pub fn kill(&mut self, host: HostId) {
        self.drop_tasks(host);
        self.net.process_ended(host);
    }

    /// Cuts the power of a host, until [`World::power_on`].
    pub fn power_off(&mut self, host: HostId) {
        self.drop_tasks(host);
        self.net.power_off(host);
    }

    pub fn power_on(&mut self, host: HostId) {
        self.net.power_on(host);
    }

    fn drop_tasks(&mut self, host: HostId) {
        // Destructors may still send data. The network must drop it.
        self.net.mute(host);
        let Host { running, wall_skew, paused, .. } = &mut self.hosts[host];
        *paused = false;
        let Some(running) = running.take() else { return };
        as_host(host, *wall_skew, || drop(running));
    }

    /// Starts another future on a running host.
    pub fn spawn(&self, host: HostId, work: impl Future<Output = ()> + 'static) {
        let Host { running, wall_skew, .. } = &self.hosts[host];
        let running = running.as_ref().expect("a host that runs");
        as_host(host, *wall_skew, || running.tasks.spawn_local(work));
    }

    /// Calls a function as a running host, in its tokio runtime.
    pub fn within<T>(&self, host: HostId, work: impl FnOnce() -> T) -> T {
        let Host { running, wall_skew, .. } = &self.hosts[host];
        let running = running.as_ref().expect("a host that runs");
        let _entered = running.runtime.enter();
        as_host(host, *wall_skew, work)
    }

    /// Advances the time by one step. Returns the processes that ended on their own. The network
    /// already drops their data, and the caller must kill them.
    pub fn step(&mut self) -> Vec<Exit> {
        self.now += STEP;
        entropy::set_now(self.now);
        self.net.deliver(self.now);
        for host in 0..self.hosts.len() {
            self.run(host);
        }
        // Report each process once: its other tasks may have ended it again in the same step.
        let mut exits = EXITS.with_borrow_mut(std::mem::take);
        let mut ended = BTreeSet::new();
        exits.retain(|exit| ended.insert(exit.host));
        exits
    }

    fn run(&mut self, host: HostId) {
        let now = self.now;
        let Host { running, wall_skew, paused, .. } = &mut self.hosts[host];
        if *paused {
            return;
        }
        let Some(running) = running else { return };
        let ended = as_host(host, *wall_skew, || running.run_until(now));
        if let Some(why) = ended {
            EXITS.with_borrow_mut(|exits| exits.push(Exit { host, code: None, why }));
        }
    }

    /// The panics since the last call, with the names of their hosts.
    pub fn panics(&self) -> Vec<String> {
        let panics = PANICS.with_borrow_mut(std::mem::take);
        let name = |host: Option<HostId>| host.map_or("the simulation", |host| self.name(host));
        panics.iter().map(|(host, why)| format!("{}: {why}", name(*host))).collect()
    }
}

impl Running {
    /// Runs the process until this time. Returns the reason if its main future has ended.
    fn run_until(&mut self, now: Duration) -> Option<String> {
        let Running { software, tasks, runtime, began, at } = self;
        let until = began.0 + (now - began.1);
        // A process runs one step at a time. The rest of the time has passed while it was paused,
        // so its clock jumps.
        let missed = (now - *at).saturating_sub(STEP);
        *at = now;
        tasks.block_on(runtime, async {
            if !missed.is_zero() {
                tokio::time::advance(missed).await;
            }
            tokio::time::sleep_until(until).await;
            if software.is_finished() {
                Some(software.await.unwrap_or_else(|error| error.to_string()))
            } else {
                None
            }
        })
    }
}

/// Calls a function as this host: with its name in the log, and with its wall clock.
fn as_host<T>(host: HostId, wall_skew: i64, run: impl FnOnce() -> T) -> T {
    CURRENT.set(Some(host));
    entropy::set_wall_skew(wall_skew);
    let result = run();
    entropy::set_wall_skew(0);
    CURRENT.set(None);
    result
}

/// The name of the host that currently runs; `None` while the simulation itself runs.
pub fn current_name() -> Option<String> {
    CURRENT.get().and_then(|host| NAMES.with_borrow(|names| names.get(host).cloned()))
}

/// Replaces `std::process::exit` for code under test. The current host sends nothing more, and the
/// simulation kills it after this step.
pub fn exit(code: i32, why: &str) -> ! {
    let host = CURRENT.get().expect("only a host's software ends its process");
    NET.with_borrow(|net| net.iter().for_each(|net| net.mute(host)));
    let why = why.to_string();
    EXITS.with_borrow_mut(|exits| exits.push(Exit { host, code: Some(code), why }));
    std::panic::resume_unwind(Box::new(Exiting))
}
