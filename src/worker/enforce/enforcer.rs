//! Starts the enforcement, and runs the tasks that keep its [`State`] up to date.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_proto::v1;
use portwarden_util::spawn_blocking;
use rustix::process::{self, Resource::Nofile, Rlimit};
use tokio::net::UnixListener;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::accounts::{Accounts, UserOfProcess, exempt_users};
use crate::bpf::Program;
use crate::callers::Callers;
use crate::cgroup::{self, Cgroup};
use crate::descriptors::{self, OpenGpus};
use crate::error::cannot;
use crate::filters::Filters;
use crate::job::Job;
use crate::policy::{Machine, Observation, Scope};
use crate::socket::{self, DriverCheck, Handler};
use crate::state::{Grant, State};
use crate::store::{self, Owner};

/// The interval at which the agent checks the deadline and the `run` of each job.
const REVIEW_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest interval of the lookups of accounts, and of the scans for descriptors.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a scan is this many times as long as the scan. Users choose how many descriptors
/// they have, but cannot raise the agent's load with them.
const SCAN_PAUSE_FACTOR: u32 = 50;
/// Maximum number of processes that a report names for their descriptors.
const NAMED_PROCESSES_MAX: usize = 4;

pub struct Enforcer {
    /// Whether the machine had no rules when this process started.
    is_first_start: bool,
    /// Notified when a job has ended before its allocation, so that the agent can report that at
    /// once.
    pub job_ended: Notify,
    state: Arc<Mutex<State>>,
    accounts: Mutex<Accounts>,
    callers: Callers,
    listener: UnixListener,
    _lock: File,
}

impl Enforcer {
    /// Checks everything that the enforcement needs, and claims the machine. It changes no rule
    /// yet.
    pub fn open(scope: Scope, owner: Owner, user_of_process: UserOfProcess) -> io::Result<Self> {
        if !process::geteuid().is_root() {
            return Err(io::Error::other("it needs root: use sudo"));
        }

        let root = File::open(cgroup::root()?)?.into();
        let lock = store::lock()?;
        let earlier = Program::attached_to(&root)
            .map_err(cannot("use BPF (a service needs the drop-in enforce.conf)"))?;
        if earlier.is_empty() {
            store::remove()?;
        } else if Owner::current()?.as_ref() != Some(&owner) {
            return Err(io::Error::other(
                "this machine has the rules of another agent; `portwarden unenforce` removes them",
            ));
        }

        check_cgroups()?;
        let filters = Filters::load(root, scope, owner.network_namespace)?;
        // Each job needs a descriptor.
        let files = process::getrlimit(Nofile);
        process::setrlimit(Nofile, Rlimit { current: files.maximum, ..files })?;

        let mut machine: Machine = store::load(store::MACHINE)?.unwrap_or_default();
        (machine.scope, machine.exempt) = (scope, exempt_users().unwrap_or(machine.exempt));
        let state = State::new(filters, machine, Job::load_all()?);

        let listener = socket::bind()?;
        store::save(store::OWNER, &owner)?;
        Ok(Enforcer {
            is_first_start: earlier.is_empty(),
            job_ended: Notify::new(),
            state: Arc::new(Mutex::new(state)),
            accounts: Mutex::new(Accounts { user_of_process, cache: Default::default() }),
            callers: Callers::default(),
            listener,
            _lock: lock,
        })
    }

    /// Runs until it is dropped. The rules stay in the kernel afterwards.
    pub async fn run(self: Arc<Self>, check_driver: DriverCheck) -> ! {
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().repeat(REVIEW_INTERVAL, 1, Enforcer::review_jobs));
        tasks.spawn(self.clone().repeat(REFRESH_INTERVAL, 1, Enforcer::refresh_accounts));
        tasks.spawn(self.clone().repeat(REFRESH_INTERVAL, SCAN_PAUSE_FACTOR, Enforcer::scan));
        let handler = Handler { state: self.state.clone(), check_driver };
        tasks.spawn(async move { socket::serve(&self.listener, &self.callers, handler).await });
        let ended = tasks.join_next().await;
        panic!("a task of the enforcement has ended: {ended:?}")
    }

    /// Applies a sample of the host, and returns the problems for `status`. Fails if the
    /// enforcement must not begin.
    pub async fn observe(self: &Arc<Self>, mut seen: Observation) -> io::Result<Vec<String>> {
        let observe = |this: &Self| {
            let mut state = this.state.lock();
            let reported = seen.ephemeral_overlap.take();
            let overlap = if state.machine.scope.has_ports() { reported } else { None };
            if let Some(why) = &overlap
                && this.is_first_start
                && !state.is_observed
            {
                return Err(io::Error::other(why.clone()));
            }
            state.attempt(|state| {
                state.machine.addresses = local_addresses()?;
                state.observe(seen)
            });
            let overlap = overlap.map(|why| why.replace('\n', " "));
            Ok(overlap.into_iter().chain(state.take_problems()).collect())
        };
        self.blocking(observe).await
    }

    /// The tokens of the allocations whose jobs have ended, each with whether the job has a
    /// container.
    pub fn ended_jobs(&self) -> Vec<(u64, bool)> {
        let state = self.state.lock();
        let describe = |job: &Job| {
            Some((state.grants.get(&job.key)?.held.token, job.cgroups.container.is_some()))
        };
        state.jobs.values().filter(|job| job.cgroups.has_ended).filter_map(describe).collect()
    }

    pub fn scope(&self) -> Scope {
        self.state.lock().machine.scope
    }

    /// Whether rules for GPUs are in force.
    pub fn controls_gpus(&self) -> bool {
        let state = self.state.lock();
        state.machine.scope.has_gpus() && state.filters.is_attached && !state.is_removed
    }

    /// The user id of an allocation's account. `None` if it is unknown.
    pub fn account_of(&self, held: &v1::Allocation) -> Option<u32> {
        Some(self.state.lock().grants.get(&held.into())?.account.as_ref()?.uid)
    }

    pub fn exempt_users(&self) -> BTreeSet<u32> {
        self.state.lock().machine.exempt.clone()
    }

    /// Whether a job has a deadline that only its holder has chosen.
    pub fn needs_graces(&self) -> bool {
        self.state.lock().jobs.values().any(|job| job.needs_grace_of.is_some())
    }

    /// Limits these deadlines by the graces of the jobs' owners.
    pub fn apply_graces(&self, grace_of: impl Fn(&str) -> Duration) {
        let apply = |job: &mut Job| job.apply_grace(&grace_of);
        self.state.lock().attempt(|state| state.jobs.values_mut().try_for_each(apply));
    }

    /// Replaces all allocations of the worker. The first call must precede [`Enforcer::observe`].
    pub async fn relist(self: &Arc<Self>, listed: Vec<Arc<v1::Allocation>>) {
        let relist = |this: &Self| {
            let grants = listed.into_iter().map(|held| this.grant(held)).collect();
            this.state.lock().relist(grants);
        };
        self.blocking(relist).await;
    }

    /// Applies changes from the worker's watch. Each is the last state of an allocation, and
    /// whether it has ended. The ends come first, so that a port or GPU is closed to its old holder
    /// before it opens to the next one.
    pub async fn update(self: &Arc<Self>, changes: Vec<(Arc<v1::Allocation>, bool)>) {
        let update = move |this: &Self| {
            let (ended, current): (Vec<_>, _) =
                changes.into_iter().partition(|(_, has_ended)| *has_ended);
            for (held, _) in ended {
                this.state.lock().attempt(|state| state.end(&held));
            }
            let grants = current.into_iter().map(|(held, _)| this.grant(held)).collect();
            this.state.lock().put_all(grants);
        };
        self.blocking(update).await;
    }

    fn grant(&self, held: Arc<v1::Allocation>) -> Grant {
        let uid = self.accounts.lock().uid_of(&held);
        Grant { held, account: uid.map(|uid| self.callers.admit(uid)) }
    }

    fn review_jobs(&self) {
        self.state.lock().attempt(|state| state.review_jobs(|| self.job_ended.notify_one()));
    }

    /// Reads the exempt users, and repeats the lookups of accounts that have failed.
    fn refresh_accounts(&self) {
        self.accounts.lock().cache.clear();
        let if_unknown = |grant: &Grant| grant.account.is_none().then(|| grant.held.clone());
        let unknown: Vec<_> = self.state.lock().grants.values().filter_map(if_unknown).collect();
        for found in unknown.into_iter().map(|held| self.grant(held)) {
            let mut state = self.state.lock();
            let current = state.grants.get(&(&*found.held).into());
            if found.account.is_some() && current.is_some_and(|grant| grant.held == found.held) {
                state.attempt(|state| state.put(found));
            }
        }

        let exempt = exempt_users().map_err(cannot("read the exempt users"));
        self.state.lock().attempt(|state| exempt.map(|users| state.machine.exempt = users));
    }

    fn scan(&self) {
        let managed = self.state.lock().machine.managed_nodes();
        let found = descriptors::scan(&managed);
        let state = &mut *self.state.lock();
        let describe = |OpenGpus { pid, uid, cgroup, nodes }| {
            let is_kept = |(node, _): &_| !state.filters.has_right(*node, cgroup, uid);
            let (_, index) = nodes.into_iter().find(is_kept)?;
            state.filters.is_attached.then_some(format!(
                "process {pid} of user {uid} keeps GPU {index} open without a grant; only its end \
                 takes the GPU back"
            ))
        };
        state.kept_descriptors =
            found.into_iter().filter_map(describe).take(NAMED_PROCESSES_MAX).collect();
    }

    /// Repeats blocking work. The pause is `interval`, or `factor` times the duration of the work
    /// if that is longer.
    async fn repeat(self: Arc<Self>, interval: Duration, factor: u32, work: fn(&Self)) -> ! {
        loop {
            let started = Instant::now();
            self.blocking(work).await;
            sleep(interval.max(started.elapsed() * factor)).await;
        }
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let this = self.clone();
        match spawn_blocking(move || work(&this)).await {
            Ok(result) => result,
            // The runtime is shutting down.
            Err(error) if error.is_cancelled() => std::future::pending().await,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}

impl Drop for Enforcer {
    /// A first start that has failed leaves the machine as it was.
    fn drop(&mut self) {
        if self.is_first_start && !self.state.lock().filters.is_attached {
            let _ = store::remove();
        }
    }
}

/// Checks with an empty cgroup that this process can create and kill jobs.
fn check_cgroups() -> io::Result<()> {
    let dir = cgroup::dir_of(process::getpid().as_raw_pid())?.join("portwarden-check");
    cgroup::remove(&dir);
    let killed = Cgroup::create(&dir)?.kill();
    cgroup::remove(&dir);
    killed.map_err(cannot("use cgroup.kill, which needs Linux 5.14"))
}

/// The destinations that lead to this machine. A connection to the unspecified address goes to
/// loopback.
fn local_addresses() -> io::Result<BTreeSet<Ipv6Addr>> {
    let mut local = BTreeSet::from([Ipv6Addr::UNSPECIFIED, Ipv4Addr::UNSPECIFIED.to_ipv6_mapped()]);
    for address in nix::ifaddrs::getifaddrs()?.filter_map(|interface| interface.address) {
        local.extend(address.as_sockaddr_in().map(|socket| socket.ip().to_ipv6_mapped()));
        local.extend(address.as_sockaddr_in6().map(|socket| socket.ip()));
    }
    Ok(local)
}
