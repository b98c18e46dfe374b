//! Runs the scripts in `scripts/`, in which each input stands beside its output. To write one,
//! leave the output after `---` empty, run the tests with `UPDATE_GOLDENFILES=1`, and review it.
//!
//! [`Line`] is the syntax. `llm-2` stands for the newest running server in that slot, and
//! `"llm-2.rank1"` for its rank 1. `(…)` hides the output of a line.

use std::error::Error;
use std::time::Duration;

use goldenscript::Context;
use itertools::Itertools as _;
use portwarden_table::make::{self, Ask as _};
use portwarden_table::{Claim, InstanceName, Quota, State, WorkerPhase};

use super::program::Fault;
use super::world::{self, Job, World, shorten};
use crate::Service;

#[derive(goldenscript::Command)]
enum Line {
    /// Starts again with an empty cluster, by default at the newest feature level.
    Reset(#[arg(key = "level")] Option<u32>),
    /// Registers a worker. Its GPUs have 24 GiB.
    Worker {
        name: String,
        #[arg(key)]
        gpus: usize,
    },
    /// Starts a replica, or changes its request. The default is the service `llm` of the caller
    /// `ann`, with one whole GPU for each server. The count 0 stops all servers.
    Replica {
        name: String,
        #[arg(key)]
        count: u32,
        #[arg(key, optional)]
        version: String,
        #[arg(key)]
        gpus: Option<u32>,
        #[arg(key)]
        gib: Option<u64>,
        #[arg(key)]
        service: Option<String>,
        #[arg(key)]
        caller: Option<String>,
        #[arg(key, optional)]
        priority: i32,
        #[arg(key)]
        min_ready: Option<u64>,
        #[arg(key)]
        max_surge: Option<u32>,
        #[arg(key)]
        max_unavailable: Option<u32>,
        #[arg(key, optional)]
        nodes: u32,
        /// A list such as `"w1,w2"`.
        #[arg(key, optional)]
        prefer: String,
        /// The seconds between two calls.
        #[arg(key)]
        every: Option<u64>,
    },
    /// Sets the seconds for which servers load.
    Load(u64),
    /// From now on, no `run` reports its checks.
    LoseCheckReports,
    KillReplica(String),
    /// Revokes the access token of a caller.
    Revoke(String),
    /// The replica loses its next response that has a grant.
    LoseResponse(String),
    /// Lets seconds pass. Prints the events, the fewest ready servers, and the progress. With the
    /// tag `[brief]`, it counts the events instead.
    Wait(u64),
    /// Lets seconds pass in which no call reaches the leader.
    Outage(u64),
    /// The new leader has no memory.
    Elect,
    /// Gives a version, a worker, a GPU such as `"w1:0"` or a server a [`Fault`], or with `none`
    /// repairs it. `after` is the seconds for which the server works first.
    Fault(String, String, #[arg(key = "after")] Option<u64>),
    /// Sends SIGTERM to the `run` of a server that ignores it.
    Terminate(String),
    Crash(String),
    Hang(String),
    Recover(String),
    KillRun {
        name: String,
        #[arg(key, optional)]
        orphans: bool,
    },
    /// Sets the phase of a worker.
    Phase(String, String),
    /// Quarantines a GPU of a worker, as the leader does if a foreign process occupies it.
    Quarantine(String, u32),
    LiftQuarantine(String, u32),
    Disconnect(String),
    Reconnect(String),
    /// Queues a job for one GPU. By default it is bob's, and the GPU is whole.
    Job {
        name: String,
        #[arg(key)]
        owner: Option<String>,
        #[arg(key)]
        gib: Option<u64>,
        #[arg(key, optional)]
        preemptible: bool,
        #[arg(key, optional)]
        priority: i32,
        /// Its run time in seconds. By default it never ends.
        #[arg(key)]
        runs: Option<u64>,
    },
    /// From now on, a job of bob always waits. Each runs for this many seconds.
    JobStream(u64),
    /// Makes ann a member of a team.
    JoinTeam,
    /// Limits ann to this many GPUs.
    Quota(u64),
    /// Bob allocates a port in this slot of the replica's service, with the labels of its servers.
    /// With `user`, he is a plain Unix user.
    Intrude(String, usize, #[arg(key = "user")] Option<bool>),
    Backup,
    /// The `run`s have the identity of this caller.
    Restore(String),
    /// The agents report the servers that have ended without a release.
    Sweep,
    /// Prints the allocations with their workers and GPUs.
    List,
}

#[derive(Default)]
struct Runner {
    world: World,
    backup: State,
}

impl goldenscript::Runner for Runner {
    type Command = Line;

    fn run(&mut self, line: &Line, context: &Context) -> Result<String, Box<dyn Error>> {
        let world = &mut self.world;
        match line {
            Line::Worker { name, gpus } => world.add_worker(name, *gpus, 24),
            Line::Reset(level) => {
                *world = World::default();
                world.state = level.map_or_else(State::default, State::at_level);
            }
            Line::Replica {
                name,
                count,
                version,
                gpus,
                gib,
                service,
                caller,
                priority,
                min_ready,
                max_surge,
                max_unavailable,
                nodes,
                prefer,
                every,
            } => {
                let claim = world::claim(gpus.unwrap_or(1), *gib);
                let claim = world::preferring(claim, &prefer.split_terminator(',').collect_vec());
                let service = service.as_deref().unwrap_or("llm");
                let service = world::service(service, *count, version, claim, *priority);
                let min_ready = min_ready.map_or(service.min_ready, Duration::from_secs);
                let service = Service { min_ready, ..service };
                let service = service.with_nodes(*nodes)?.with_budget(*max_surge, *max_unavailable)?;
                let replica = world.set_replica(name, caller.as_deref().unwrap_or("ann"), service);
                replica.interval_s = every.unwrap_or(replica.interval_s);
            }
            Line::Load(seconds) => world.load_s = Some(*seconds),
            Line::LoseCheckReports => world.loses_check_reports = true,
            Line::KillReplica(name) => world.remove_replica(name),
            Line::Revoke(caller) => drop(world.revoked.insert(caller.clone())),
            Line::LoseResponse(name) => {
                world.replicas.get_mut(name).ok_or("no such replica")?.lost_responses = 1;
            }
            Line::Wait(seconds) => {
                return Ok(wait(world, *seconds, context.tags.contains("brief")));
            }
            Line::Outage(seconds) => world.now += seconds,
            Line::Elect => world.elect(),
            Line::Fault(key, fault, after) => {
                match (find(world, key), parse_fault(fault, after.unwrap_or(0))?) {
                    (Ok(server), fault) => world.program(&server).own_fault = fault,
                    (_, Some(fault)) => drop(world.faults.insert(key.clone(), fault)),
                    (_, None) => drop(world.faults.remove(key)),
                }
            }
            Line::Terminate(slot) => world.terminate(&find(world, slot)?),
            Line::Crash(slot) => world.crash(&find(world, slot)?, 1),
            Line::Hang(slot) => world.set_hung(&find(world, slot)?, true),
            Line::Recover(slot) => world.set_hung(&find(world, slot)?, false),
            Line::KillRun { name, orphans } => world.kill_run(&find(world, name)?, *orphans),
            Line::Phase(worker, phase) => {
                let phase = WorkerPhase::ALL.iter().find(|known| known.name() == phase);
                world.apply(&make::phase(worker, *phase.ok_or("no such phase")?));
            }
            Line::Quarantine(worker, gpu) => {
                world.apply(&make::quarantine_gpus(worker, &[*gpu]));
            }
            Line::LiftQuarantine(worker, gpu) => {
                world.apply(&make::lift_gpus(worker, &[*gpu]));
            }
            Line::Disconnect(worker) => world.disconnect(worker),
            Line::Reconnect(worker) => world.reconnect(worker),
            &Line::Job { ref name, ref owner, gib, preemptible, priority, runs } => {
                let owner = owner.clone().map(|owner| &*owner.leak());
                let job = Job { owner, priority, runs_s: runs, gib, is_preemptible: preemptible };
                world.add_job(name, job);
            }
            Line::JobStream(runs_s) => {
                world.job_stream = Some(Job { runs_s: Some(*runs_s), ..Job::default() });
            }
            Line::JoinTeam => drop(world.apply(&make::set_team("@team", &["ann"]))),
            Line::Quota(gpus) => {
                let quota = Quota { gpus: Some(*gpus), ..Quota::default() };
                world.apply(&make::set_quota(Some("ann"), quota));
            }
            Line::Intrude(replica, slot, user) => {
                intrude(
                    world,
                    replica,
                    *slot,
                    if *user == Some(true) { "unix:bob" } else { "bob" },
                );
            }
            Line::Backup => self.backup = world.state.clone(),
            Line::Restore(caller) => world.restore(&self.backup, caller),
            Line::Sweep => world.reclaim_ended(),
            Line::List => return Ok(list(&world.state)),
        }
        Ok(String::new())
    }
}

fn parse_fault(name: &str, after: u64) -> Result<Option<Fault>, String> {
    Ok(Some(match name {
        "crashes" => Fault::Crashes,
        "never_ready" => Fault::NeverReady,
        "crashes_later" => Fault::CrashesLater,
        "hangs" => Fault::Hangs,
        "fails_checks" => Fault::FailsChecks(after),
        "freezes" => Fault::Freezes(after),
        "flaps" => Fault::Flaps,
        "login_hangs" => Fault::LoginHangs,
        "none" => return Ok(None),
        _ => return Err(format!("there is no fault {name}")),
    }))
}

fn find(world: &World, slot: &str) -> Result<InstanceName, String> {
    let is_in_slot = |name: &InstanceName| {
        shorten(name.as_str()).rsplit_once('.').is_some_and(|(own, _start)| own == slot)
    };
    let running = world.running().into_iter().filter(is_in_slot);
    let newest = running.max_by_key(|name| world.state.allocation(name).map(|held| held.token));
    newest.ok_or_else(|| format!("no server runs in {slot}"))
}

fn wait(world: &mut World, seconds: u64, is_brief: bool) -> String {
    let (mut fewest, proposed) = (world.ready(), world.proposed);
    for _ in 0..seconds {
        world.advance_one_second();
        fewest = fewest.min(world.ready());
    }

    let mut lines = std::mem::take(&mut world.timeline);
    if is_brief {
        let count = |word| lines.iter().filter(|line| line.contains(word)).count();
        let stops = count(" stop ") + count(" replace ");
        lines = vec![format!("starts: {}, stops: {stops}", count(" starts "))];
    }
    lines.push(format!("commands: {}, always ready: {fewest}", world.proposed - proposed));

    for (name, replica) in &world.replicas {
        let Some(report) = &replica.last else { continue };
        let complete = if report.is_complete { " (complete)" } else { "" };
        lines.push(format!("{name}: {}{complete}", shorten(&report.summary())));
    }
    lines.join("\n")
}

fn intrude(world: &mut World, replica: &str, slot: usize, caller: &str) {
    let call = &world.replicas[replica].call;
    let labels = call.service.template.as_ref().expect("it wants servers").claim.labels.clone();
    let slot = call.slot(slot);
    let claim = make::claim(&format!("{slot}.bob"), "w1").count(1);
    let claim = Claim { slot: Some(slot), labels, bound: true, ..claim };
    if let Err(refusal) = world.apply_as(&make::origin_of(caller), &make::allocate(&[claim])) {
        world.note(format!("refused: {refusal}"));
    }
}

fn list(state: &State) -> String {
    let lines = state.allocations_after(None).map(|held| {
        let gpus = held.gpus.iter().map(|gpu| gpu.index).join(",");
        let stopping = if held.marks().stop.is_some() { ", stopping" } else { "" };
        format!("{} of {} on {} [{gpus}]{stopping}", held.name(), held.owner, held.worker)
    });
    shorten(&lines.collect_vec().join("\n"))
}

#[test]
fn scripts_have_the_recorded_output() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts");
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        println!("{}", path.display());
        goldenscript::run(&mut Runner::default(), &path).unwrap();
    }
}
