//! The lines of a script that act on processes, disks, the network and the time.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use goldenscript::Context;
use itertools::Itertools as _;
use jiff::SignedDuration;
use portwarden_runner::wire::spec;
use portwarden_server::formation::Seeds;
use portwarden_server::{ClusterStart, Lifecycle, Upkeep};
use portwarden_table::{Millis, Sizing};
use tokio::io::AsyncWriteExt as _;

use super::calls::{LAST_PORT, WORKER};
use super::state::Scenario;
use super::{Outcome, abort, output};
use crate::cluster::{NodeState, Settings};
use crate::metrics;
use crate::world::HostId;
use crate::world::net::Quality;

/// The duration of a sync on a healthy disk.
const SYNC_DELAY: Duration = Duration::from_millis(1);
/// The default of `--snapshot-every`.
const SNAPSHOT_EVERY: u64 = 20_000;

/// The first line of a script.
#[derive(goldenscript::Command)]
pub enum Setup {
    /// Starts a cluster in which `n1` leads, and registers the worker `w`.
    Cluster {
        nodes: u64,
        /// Only creates the machines. The script starts the nodes itself.
        #[arg(key, optional)]
        stopped: bool,
        /// All nodes run with `--expect`, so the cluster keeps its size, and chooses the ids.
        #[arg(key, optional)]
        expect: bool,
        /// This and the following arguments are the flags of `serve`.
        #[arg(key)]
        replace_after: Option<SignedDuration>,
        #[arg(key)]
        snapshot_every: Option<u64>,
        #[arg(key)]
        checkpoint_every: Option<u64>,
    },
}

/// Any later line. A step without a result prints nothing.
#[derive(goldenscript::Command)]
pub enum Step {
    /// Starts nodes that are down, and does not wait for them.
    Start(Vec<String>),
    /// Starts a new node, and waits until it is a member or has exited. It gets a new machine, or
    /// the machine and the addresses of the node `at`.
    Join(String, #[arg(key = "at")] Option<String>),
    /// Kills processes. Their connections are closed, and their unsynced writes are lost.
    Kill(Vec<String>),
    /// Like `kill`, but the machines respond to nothing.
    PowerOff(Vec<String>),
    /// Sends SIGTERM, and waits for the exit.
    Stop(String),
    /// Sends SIGTERM while a request is open, which delays the exit. The step does not wait.
    StopBusy(String),
    /// Sends SIGSTOP.
    Pause(Vec<String>),
    Resume(Vec<String>),
    /// Lets this much time pass, in which the node runs only for short moments.
    Starve(String, SignedDuration),

    /// Cuts the links between these nodes and all other nodes. Clients still reach both sides.
    Partition(Vec<String>),
    /// Cuts the links between the first node and each of the others.
    Cut(String, Vec<String>),
    /// Lets the links between the first node and each of the others drop large packets.
    Narrow(String, Vec<String>),
    /// Delays each message between this node and the others.
    SlowLinks(String, SignedDuration),
    /// Repairs all links. TCP then needs up to 2 s for its retransmissions.
    HealNetwork,

    /// Lets every sync hang, also after a restart.
    HangDisk(String),
    /// Lets every sync take this long.
    SlowDisk(String, SignedDuration),
    HealDisk(String),
    /// Leaves less free space than `--low-space` on these disks.
    LowDisk(Vec<String>),
    /// Kills a node, and gives it an empty disk. Afterwards, `start` keeps its id, and `join` with
    /// `at` gives it a new one.
    LoseDisk(String),

    /// Kills a node, and starts it with its disk on a new machine. With `leave_twin`, the old
    /// process stays as the [twin](super::membership).
    Move(String, #[arg(key = "leave_twin", optional)] bool),
    /// Kills a node that has moved, and starts it on its first machine.
    MoveBack(String),
    /// Waits until the committed membership has the current address of a node.
    WaitForAddress(String),
    /// Creates the twin, with a copy of the disk of a node.
    Copy(String),
    /// Starts the twin on a new machine.
    StartTwin,
    /// Kills a node, and exchanges its disk with that of its twin, which has never run.
    SwapDisks(String),
    /// Sets the `--initial-cluster` of the first node, for its next start.
    InitialCluster(String, Vec<String>),
    /// Waits until the leader has an uncommitted change of the voters. Then kills and restarts it.
    CrashDuringChange,

    /// Sets the action of a failpoint on all nodes, such as `"2*return"` or `off`.
    Failpoint(String, String),
    /// Prints the number of proposed log entries since the last such step.
    Proposals,
    /// Fails unless one of these nodes has logged the text, at least once or `times` times.
    Logged(String, Vec<String>, #[arg(key = "times")] Option<usize>),
    /// Prints a metric of a node, which updates its gauges once a second. With `min`, the step only
    /// fails below that value.
    Metric(String, String, #[arg(key = "min")] Option<f64>),
    /// Fails if the Raft log of a node has more entries.
    LogEntries(String, #[arg(key = "max")] u64),

    /// Lets this much time pass.
    Wait(SignedDuration),
    /// Waits until a majority follows a leader, and prints whether there was an election since the
    /// last such step. After a partition, first `wait` until the election has begun.
    WaitForLeader,
    /// Waits until the committed membership has exactly these voters.
    WaitForVoters(Vec<String>),
    /// Waits until the process of a node has ended on its own, and prints the reason.
    /// Fails if that takes longer than `within`. Further arguments are parts that the reason must
    /// have. The step then omits the rest, which can depend on the peer that responds first.
    WaitForExit(
        String,
        #[arg(optional)] Vec<String>,
        #[arg(key = "within")] Option<SignedDuration>,
    ),
    /// Gives a lasting name to the node that has a role now: `name second leader`.
    Name(String, String),

    /// Sets the timeout of the following calls, which is 10 s at first.
    Timeout(SignedDuration),
    /// Waits for all calls in the background, and prints their results.
    Collect,
    /// Starts clients that allocate all the time, see [`super::writers`]. The default is one.
    StartWriters(Option<usize>),
    /// Fails if a write has failed, and checks that no acknowledged write is lost.
    StopWriters,
    /// Every other line is a [`Call`](super::calls::Call).
    #[command(other)]
    Call(goldenscript::Command),
}

impl Setup {
    pub fn run(self, seed: u64) -> Scenario {
        let Setup::Cluster {
            nodes,
            stopped,
            expect,
            replace_after,
            snapshot_every,
            checkpoint_every,
        } = self;
        let replace_after = replace_after.map(|delay| Millis(delay.as_millis() as u64));
        let sizing = Sizing {
            voters: nodes as u32,
            replace_after: replace_after.unwrap_or(Sizing::REPLACE_AFTER),
        };
        let settings = Settings {
            snapshot_every: snapshot_every.unwrap_or(SNAPSHOT_EVERY),
            checkpoint_every: checkpoint_every.unwrap_or(Upkeep::default().checkpoint_every),
            lifecycle: Lifecycle::default(),
            disk_latency: SYNC_DELAY,
            sizing: (expect || replace_after.is_some()).then_some(sizing),
        };
        let mut scenario = Scenario::new(seed, nodes, settings);

        if expect {
            let slots = &mut scenario.cluster.nodes;
            let addresses = slots.iter().map(|slot| slot.peer()).collect();
            let entry = ClusterStart::Find(Seeds { addresses, expected: slots.len() });
            slots.iter_mut().for_each(|slot| slot.entry = entry.clone());
        }
        if !stopped {
            scenario.bootstrap();
        }
        scenario
    }
}

impl Scenario {
    pub fn run(&mut self, step: &Step, context: &Context) -> Outcome {
        match step {
            Step::Start(names) => self.for_each(names, Self::start),
            Step::Join(name, at) => self.join(name, at.as_deref()),
            Step::Kill(names) => self.for_each(names, |this, at| this.kill(at, 0, false)),
            Step::PowerOff(names) => self.for_each(names, |this, at| this.kill(at, 0, true)),
            Step::Stop(name) => {
                let at = self.index(name);
                self.cluster.nodes[at].ask_to_stop();
                return self.wait_for_exit(name, &[], None);
            }
            Step::StopBusy(name) => self.stop_busy(self.index(name)),
            Step::Pause(names) => self.set_paused(names, true),
            Step::Resume(names) => self.set_paused(names, false),
            Step::Starve(name, span) => self.starve(name, span.unsigned_abs()),

            Step::Partition(names) => self.partition(names),
            Step::Cut(name, others) => self.cut(self.slot(name).host, &self.hosts(others)),
            Step::Narrow(name, others) => self.narrow(self.slot(name).host, &self.hosts(others)),
            Step::SlowLinks(name, delay) => self.slow_links(self.slot(name).host, *delay),
            Step::HealNetwork => self.world.net.mend_all(),

            Step::HangDisk(name) => self.slot(name).disk.hang(),
            Step::SlowDisk(name, delay) => self.slot(name).disk.set_latency(delay.unsigned_abs()),
            Step::HealDisk(name) => self.slot(name).disk.set_latency(SYNC_DELAY),
            Step::LowDisk(names) => names.iter().for_each(|name| self.slot(name).set_low(true)),
            Step::LoseDisk(name) => self.lose_disk(self.index(name)),

            Step::Move(name, leave_twin) => self.move_node(name, *leave_twin),
            Step::MoveBack(name) => self.move_back(name),
            Step::WaitForAddress(name) => self.wait_for_address(name),
            Step::Copy(name) => self.copy(name),
            Step::StartTwin => self.start_twin(),
            Step::SwapDisks(name) => self.swap_disks(name),
            Step::InitialCluster(name, members) => self.set_initial_cluster(name, members),
            Step::CrashDuringChange => self.crash_during_change(),

            Step::Failpoint(name, action) => fail::cfg(name, action)?,
            Step::Proposals => {
                return Ok(format!("proposals: {}", self.proposals.swap(0, Ordering::Relaxed)));
            }
            Step::Logged(text, names, times) => {
                self.find_in_logs(text, names, times.unwrap_or(1))?
            }
            Step::Metric(name, metric, min) => return self.show_metric(name, metric, *min),
            Step::LogEntries(name, max) => self.check_log_entries(name, *max)?,

            Step::Wait(span) => self.run_for(span.unsigned_abs()),
            Step::WaitForLeader => return Ok(self.wait_for_leader().into()),
            Step::WaitForVoters(names) => self.wait_for_voters(names),
            Step::WaitForExit(name, parts, within) => {
                return self.wait_for_exit(name, parts, *within);
            }
            Step::Name(name, role) => {
                self.names.insert(name.clone(), self.index(role));
            }

            Step::Timeout(timeout) => self.timeout = timeout.unsigned_abs(),
            Step::Collect => return Ok(self.collect()),
            Step::StartWriters(count) => self.start_writers(count.unwrap_or(1), context),
            Step::StopWriters => return self.stop_writers(),
            Step::Call(line) => return self.call(line, context),
        }
        Ok(String::new())
    }

    /// Resolves all roles first, because the action can change them.
    fn for_each(&mut self, names: &[String], action: fn(&mut Self, usize)) {
        for at in names.iter().map(|name| self.index(name)).collect_vec() {
            action(self, at);
        }
    }

    fn hosts(&self, names: &[String]) -> Vec<HostId> {
        names.iter().map(|name| self.slot(name).host).collect()
    }

    fn bootstrap(&mut self) {
        for at in 0..self.cluster.nodes.len() {
            self.start(at);
        }
        self.wait_for("all nodes to be ready", |this| {
            let mut nodes = this.cluster.nodes.iter().map(|slot| slot.node());
            nodes.all(|node| node.is_some_and(|node| node.is_ready())).then_some(())
        });

        let client = self.client(None);
        let prepared = self.spawn(async move {
            client.transfer_leader(1).await?;
            client.worker_register(WORKER, spec(LAST_PORT)).await
        });
        self.wait_for_task(prepared).unwrap_or_else(|error| abort(error));

        self.wait_for_leader();
        self.proposals.store(0, Ordering::Relaxed);
    }

    fn start(&mut self, at: usize) {
        self.cluster.start(&mut self.world, at);
    }

    /// Returns the index of a node, which is created if it is new. See [`Step::Join`].
    pub fn find_or_add(&mut self, name: &str, instead_of: Option<&str>) -> usize {
        let id = self.id(name);
        if let Some(at) = self.cluster.nodes.iter().position(|slot| slot.id == id) {
            return at;
        }

        let member = self.cluster.leader().or_else(|| self.cluster.running().next());
        let member = &self.cluster.nodes[member.unwrap_or_else(|| abort("no node runs"))];
        let (through, entry) = (member.id, member.entry.clone());
        let instead_of = instead_of.map(|name| self.index(name));
        let at = self.cluster.add(&mut self.world, id, through, instead_of);

        // With `--expect`, all nodes have the same flags.
        if matches!(entry, ClusterStart::Find(_)) {
            self.cluster.nodes[at].entry = entry;
        }
        at
    }

    fn join(&mut self, name: &str, instead_of: Option<&str>) {
        let at = self.find_or_add(name, instead_of);
        self.start(at);
        self.wait_for("the node to join", |this| {
            let slot = &this.cluster.nodes[at];
            let is_member = this.invariants.members.address(slot.id).is_some();
            let has_joined = is_member && slot.node().is_some_and(|node| node.has_recovered());
            (has_joined || slot.state != NodeState::Runs).then_some(())
        });
    }

    fn stop_busy(&mut self, at: usize) {
        let slot = &self.cluster.nodes[at];
        let connect = self.world.net.clone().connect(slot.host, slot.client());
        self.world.spawn(slot.host, async move {
            let head = "POST /portwarden.v1.Allocator/List HTTP/1.1\r\nhost: localhost\r\n\
                        content-type: application/json\r\ncontent-length: 2\r\n\r\n";
            let mut socket = connect.await.expect("the node runs");
            socket.write_all(head.as_bytes()).await.expect("the node reads requests");
            std::future::pending().await
        });

        self.run_for(Duration::from_millis(50));
        self.cluster.nodes[at].ask_to_stop();
    }

    fn set_paused(&mut self, names: &[String], paused: bool) {
        for host in self.hosts(names) {
            self.world.pause(host, paused);
        }
    }

    fn starve(&mut self, name: &str, span: Duration) {
        let (host, until) = (self.slot(name).host, self.world.now() + span);
        while self.world.now() < until {
            self.world.pause(host, true);
            self.run_for(Duration::from_millis(600));
            self.world.pause(host, false);
            self.run_for(Duration::from_millis(6));
        }
    }

    fn partition(&self, names: &[String]) {
        let inside = self.hosts(names);
        for other in self.cluster.hosts().into_iter().filter(|host| !inside.contains(host)) {
            self.cut(other, &inside);
        }
    }

    fn cut(&self, host: HostId, others: &[HostId]) {
        for other in others {
            self.world.net.cut(host, *other);
            self.world.net.cut(*other, host);
        }
    }

    fn narrow(&self, host: HostId, others: &[HostId]) {
        for other in others {
            self.world.net.set_narrow(host, *other, true);
            self.world.net.set_narrow(*other, host, true);
        }
    }

    fn slow_links(&self, host: HostId, delay: SignedDuration) {
        let delay = delay.unsigned_abs();
        let quality = Quality { delay_min: delay, delay_max: delay, loss: 0.0 };
        for other in self.cluster.nodes.iter().map(|slot| slot.host).filter(|other| *other != host)
        {
            self.world.net.set_quality(host, other, quality);
            self.world.net.set_quality(other, host, quality);
        }
    }

    fn lose_disk(&mut self, at: usize) {
        self.kill(at, 0, false);
        self.cluster.wipe(at);
        self.invariants.monotonic.wiped(self.cluster.nodes[at].id);
    }

    fn find_in_logs(&self, text: &str, names: &[String], times: usize) -> Result<(), String> {
        let has_logged = |host| output::count_logged(self.world.name(host), text) >= times;
        if self.hosts(names).into_iter().any(has_logged) {
            return Ok(());
        }
        Err("no such log line".into())
    }

    fn show_metric(&self, name: &str, metric: &str, min: Option<f64>) -> Outcome {
        let value = metrics::value(self.world.name(self.slot(name).host), metric);
        let value = value.ok_or_else(|| format!("{name} has not recorded {metric}"))?;
        match min {
            None => Ok(format!("{metric} of {name} is {value}")),
            Some(min) if value < min => Err(format!("{metric} of {name} is below {min}")),
            Some(_) => Ok(String::new()),
        }
    }

    fn check_log_entries(&self, name: &str, max: u64) -> Result<(), String> {
        let raft = self.slot(name).node().expect("a node that runs").raft_metrics();
        let purged = raft.purged.map_or(0, |entry| entry.index);
        if raft.last_log_index > Some(purged + max) {
            return Err(format!("the log of {name} is longer"));
        }
        Ok(())
    }

    fn wait_for_leader(&mut self) -> &'static str {
        let (at, term) = self.wait_for("a leader", |this| this.established_leader());
        match self.last_leader.replace((at, term)) {
            Some(last) if last == (at, term) => "the same node leads, without an election",
            Some((last, _)) if last == at => "the same node leads, after an election",
            Some(_) => "another node leads",
            None => "a node leads",
        }
    }

    /// Returns the index and the term of a leader that runs, and whose first entry a majority of
    /// running voters has applied.
    fn established_leader(&self) -> Option<(usize, u64)> {
        let views = self.cluster.views(&self.world);
        let (term, id) = views.iter().filter_map(|view| view.leads()).max()?;

        let voters = self.invariants.members.voters();
        let following = views.iter().filter(|view| {
            let applied_term = view.metrics.last_applied.map(|entry| entry.leader_id.term);
            voters.contains(&view.id)
                && view.voted_for() == (term, id)
                && applied_term == Some(term)
        });
        (following.count() > voters.len() / 2).then(|| (self.index(&format!("n{id}")), term))
    }

    fn wait_for_voters(&mut self, names: &[String]) {
        let voters: BTreeSet<_> = names.iter().map(|name| self.id(name)).collect();
        self.wait_for("these voters", |this| {
            let members = &this.invariants.members;
            (!members.is_joint() && members.voters() == voters).then_some(())
        });
    }

    fn wait_for_exit(
        &mut self,
        name: &str,
        parts: &[String],
        within: Option<SignedDuration>,
    ) -> Outcome {
        let (id, began) = (self.id(name), self.world.now());
        let why = self.wait_for("the exit", |this| this.exits.remove(&id));
        if within.is_some_and(|limit| self.world.now() - began > limit.unsigned_abs()) {
            return Err(format!("{name} has exited too late: {why}"));
        }
        if !parts.iter().all(|part| why.contains(part)) {
            return Err(format!("{name} has exited for another reason: {why}"));
        }

        let shown = if parts.is_empty() { why } else { parts.join(" … ") };
        Ok(format!("{name} has exited: {shown}"))
    }

    fn collect(&mut self) -> String {
        let calls = std::mem::take(&mut self.background);
        let mut results = calls.into_iter().map(|(line, task)| match self.wait_for_task(task) {
            Ok(output) if output.is_empty() => format!("{line}: ok"),
            Ok(output) => format!("{line}: {output}"),
            Err(why) => format!("{line}: Error: {why}"),
        });
        results.join("\n")
    }
}
