//! Runs the scripts in `scripts/`, in which each input stands beside its output. To write one,
//! leave the output after `---` empty, run the tests with `UPDATE_GOLDENFILES=1`, and review it.
//!
//! [`Line`] is the syntax. `llm-2` stands for the newest running server in that slot, and `(…)`
//! hides the output of a line.

use std::error::Error;

use goldenscript::Context;
use itertools::Itertools as _;
use portwarden_table::make::{self, Ask as _};
use portwarden_table::{Claim, InstanceName, Quota, State, WorkerPhase};

use super::world::{self, Fault, World, shorten};

#[derive(goldenscript::Command)]
enum Line {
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
    },
    KillReplica(String),
    /// The replica loses its next response that has a grant.
    LoseResponse(String),
    /// Lets seconds pass. Prints the events, the fewest ready servers, and the progress. With the
    /// tag `[brief]`, it counts the events instead.
    Wait(u64),
    /// Lets seconds pass in which no call reaches the leader.
    Outage(u64),
    /// The new leader has no memory.
    Elect,
    /// Gives a version or a worker a [`Fault`], or with `none` repairs it.
    Fault(String, String),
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
    Disconnect(String),
    Reconnect(String),
    /// Queues a job of bob for a whole GPU.
    Job {
        name: String,
        #[arg(key, optional)]
        priority: i32,
    },
    /// Limits ann to this many GPUs.
    Quota(u64),
    /// Bob allocates a port in this slot of the replica's service, with the labels of its servers.
    Intrude(String, usize),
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
            Line::Replica { name, count, version, gpus, gib, service, caller, priority } => {
                let claim = world::claim(gpus.unwrap_or(1), *gib);
                let service = service.as_deref().unwrap_or("llm");
                let service = world::service(service, *count, version, claim, *priority);
                world.set_replica(name, caller.as_deref().unwrap_or("ann"), service);
            }
            Line::KillReplica(name) => drop(world.replicas.remove(name)),
            Line::LoseResponse(name) => {
                world.replicas.get_mut(name).ok_or("no such replica")?.lost_responses = 1;
            }
            Line::Wait(seconds) => {
                return Ok(wait(world, *seconds, context.tags.contains("brief")));
            }
            Line::Outage(seconds) => world.now += seconds,
            Line::Elect => world.memories.clear(),
            Line::Fault(key, fault) => match parse_fault(fault)? {
                Some(fault) => drop(world.faults.insert(key.clone(), fault)),
                None => drop(world.faults.remove(key)),
            },
            Line::Crash(slot) => world.crash(&find(world, slot)?, 1),
            Line::Hang(slot) => world.set_hung(&find(world, slot)?, true),
            Line::Recover(slot) => world.set_hung(&find(world, slot)?, false),
            Line::KillRun { name, orphans } => world.kill_run(&find(world, name)?, *orphans),
            Line::Phase(worker, phase) => {
                let phase = WorkerPhase::ALL.iter().find(|known| known.name() == phase);
                world.apply(&make::phase(worker, *phase.ok_or("no such phase")?));
            }
            Line::Disconnect(worker) => world.disconnect(worker),
            Line::Reconnect(worker) => world.reconnect(worker),
            Line::Job { name, priority } => world.add_job(name, *priority),
            Line::Quota(gpus) => {
                let quota = Quota { gpus: Some(*gpus), ..Quota::default() };
                world.apply(&make::set_quota(Some("ann"), quota));
            }
            Line::Intrude(replica, slot) => intrude(world, replica, *slot),
            Line::Backup => self.backup = world.state.clone(),
            Line::Restore(caller) => world.restore(&self.backup, caller),
            Line::Sweep => world.reclaim_ended(),
            Line::List => return Ok(list(&world.state)),
        }
        Ok(String::new())
    }
}

fn parse_fault(name: &str) -> Result<Option<Fault>, String> {
    Ok(Some(match name {
        "crashes" => Fault::Crashes,
        "never_ready" => Fault::NeverReady,
        "crashes_later" => Fault::CrashesLater,
        "hangs" => Fault::Hangs,
        "login_hangs" => Fault::LoginHangs,
        "none" => return Ok(None),
        _ => return Err(format!("there is no fault {name}")),
    }))
}

fn find(world: &World, slot: &str) -> Result<InstanceName, String> {
    let is_in_slot = |name: &InstanceName| shorten(name.as_str()).starts_with(&format!("{slot}."));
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
        lines = vec![format!("starts: {}, stops: {}", count(" starts "), count(" stop "))];
    }
    lines.push(format!("commands: {}, always ready: {fewest}", world.proposed - proposed));

    for (name, replica) in &world.replicas {
        let Some(report) = &replica.last else { continue };
        let complete = if report.is_complete { " (complete)" } else { "" };
        lines.push(format!("{name}: {}{complete}", shorten(&report.summary())));
    }
    lines.join("\n")
}

fn intrude(world: &mut World, replica: &str, slot: usize) {
    let call = &world.replicas[replica].call;
    let labels = call.service.template.as_ref().expect("it wants servers").claim.labels.clone();
    let slot = call.slot(slot);
    let claim = make::claim(&format!("{slot}.bob"), "w1").count(1);
    let claim = Claim { slot: Some(slot), labels, bound: true, ..claim };
    world.apply_as(&make::origin_of("bob"), &make::allocate(&[claim])).unwrap();
}

fn list(state: &State) -> String {
    let lines = state.allocations_after(None).map(|held| {
        let gpus = held.gpus.iter().map(|gpu| gpu.index).join(",");
        let stopping = if held.stop.is_some() { ", stopping" } else { "" };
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
