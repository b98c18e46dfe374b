//! The faults of a run that judges the machines. Each one leaves three healthy nodes behind.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_runner::cli::path_text;
use rand::RngExt as _;

use super::commands::retry;
use super::late_copy::LateCopy;
use super::nodes::{FOUNDER, JOINERS};
use super::operator::{self, Change};
use super::program::{Then, UNTIL_STOPPED};
use super::records::Event;
use super::site::Job;
use super::stage::{CONTEST, START_TIMEOUT, Stage, Wants};

const CONFIRM_DEADLINE: Duration = Duration::from_secs(3);
const CRASH_DELAY: Duration = Duration::from_secs(2);
const OUTAGE: Duration = Duration::from_secs(4);

pub struct Fault {
    pub name: &'static str,
    pub inject: fn(&mut Stage) -> Result<(), String>,
}

const FAULTS: &[Fault] = &[
    Fault { name: "late-load", inject: late_load },
    Fault { name: "orphan", inject: orphan },
    Fault { name: "early-release", inject: early_release },
    Fault { name: "restore", inject: restore },
    Fault { name: "wipe-founder", inject: wipe_founder },
    Fault { name: "old-nodes", inject: old_nodes },
    Fault { name: "forget-state", inject: forget_state },
    Fault { name: "kill-all", inject: kill_all },
    Fault { name: "pause", inject: pause },
    Fault { name: "late-command", inject: late_command },
];

/// The faults with these names, or all if there are none.
pub fn select(names: &[String]) -> Result<Vec<&'static Fault>, String> {
    if names.is_empty() {
        return Ok(FAULTS.iter().collect());
    }
    let by_name = |name: &String| {
        FAULTS.iter().find(|fault| fault.name == name).ok_or_else(|| {
            let known = FAULTS.iter().map(|fault| fault.name).join(", ");
            format!("--machines has no fault {name}; it has {known}")
        })
    };
    names.iter().map(by_name).collect()
}

/// A scheduler's server loads beyond its confirm deadline.
fn late_load(stage: &mut Stage) -> Result<(), String> {
    let job = stage.job("holder", Wants::Both);
    let _server = stage.schedule(&job, &format!("--confirm-within {CONFIRM_DEADLINE:?}"))?;
    let wants = stage.port_or_gpu();
    let rivals = [stage.rival(wants)];
    stage.contest(&rivals, CONTEST + 2 * CONFIRM_DEADLINE);
    stage.settle(&[&job], rivals)
}

/// A scheduler's server crashes, its engine keeps the GPU, and the scheduler sends a plain release.
/// The server has no liveness handle; those of the [users](super::users) have one.
fn orphan(stage: &mut Stage) -> Result<(), String> {
    let then = Then::Crashes { after: CRASH_DELAY, engine: UNTIL_STOPPED };
    let job = Job { loads: Duration::ZERO, then, ..stage.job("holder", Wants::Both) };
    let mut server = stage.schedule(&job, "")?;
    let _ = stage.site.confirm(&server, false); // the server may have crashed already
    let rivals = [stage.rival(Wants::Gpu)];

    server.process.exit_status(START_TIMEOUT).ok_or("the server does not crash")?;
    retry(|| stage.site.release(&server))?;
    stage.contest(&rivals, CONTEST);
    stage.settle(&[&job], rivals)
}

/// A scheduler releases the port of a server that still loads, and does not end the server.
fn early_release(stage: &mut Stage) -> Result<(), String> {
    let job = stage.job("holder", Wants::Port);
    let server = stage.schedule(&job, "")?;
    let rivals = [stage.rival(Wants::Port)];

    retry(|| stage.site.release(&server))?;
    stage.contest(&rivals, CONTEST);
    stage.settle(&[&job], rivals)
}

/// A backup is restored that lacks two loading programs, one under `run` and one of a scheduler.
fn restore(stage: &mut Stage) -> Result<(), String> {
    let commands = stage.site.commands.clone();
    let (backup, backup_began) = (stage.name("backup"), commands.journal.now());
    let backup = commands.dir.join(backup);
    commands.insist(&format!("snapshot save {}", path_text(&backup)))?;
    stage.change_quota()?;

    let mut wants = [Wants::Port, Wants::Gpu];
    wants.rotate_left(stage.rng.random_range(0..2));
    let holder = stage.holder(wants[0])?;
    let job = stage.job("own", wants[1]);
    let _server = stage.schedule(&job, "")?;
    let rivals = wants.map(|wants| stage.rival(wants));

    // A `run` can take long to claim its grant again, for example because it needs a new token.
    holder.run.pause();
    stage.nodes.restore(&backup)?;
    commands.journal.put(Event::Restored { backup_began });
    stage.nodes.join()?;
    operator::verify_spare(&commands)?;
    stage.contest(&rivals, CONTEST);

    // The waiting rival must not keep the `run` from its claim.
    holder.run.resume();
    commands.insist(&format!("get {}", holder.job.name))?;
    stage.settle(&[&holder.job, &job], rivals)
}

/// The founder starts with its old flags and an empty disk, and so founds a second cluster.
fn wipe_founder(stage: &mut Stage) -> Result<(), String> {
    let holder = stage.holder(Wants::Both)?;
    let disk = stage.nodes.all[FOUNDER].data_dir.clone();
    let unmounted = disk.with_extension("unmounted");
    stage.nodes.all[FOUNDER].kill();
    std::fs::rename(&disk, &unmounted).map_err(|e| e.to_string())?;
    stage.nodes.found_second_cluster()?;
    stage.contest_at_wrong_cluster(FOUNDER)?;

    stage.nodes.all[FOUNDER].kill();
    let mounted = std::fs::remove_dir_all(&disk).and_then(|()| std::fs::rename(&unmounted, &disk));
    mounted.map_err(|e| e.to_string())?;
    stage.nodes.start(FOUNDER);
    stage.settle(&[&holder.job], [stage.rival(Wants::Both)])
}

/// The operator recovers from the founder, and then the two other nodes return as the old cluster.
fn old_nodes(stage: &mut Stage) -> Result<(), String> {
    stage.nodes.wait_until_current(FOUNDER)?;
    stage.nodes.recover()?;
    operator::verify_spare(&stage.site.commands)?;
    let holder = stage.holder(Wants::Both)?;

    JOINERS.into_iter().for_each(|at| stage.nodes.start(at));
    stage.contest_at_wrong_cluster(JOINERS[0])?;

    stage.nodes.join()?;
    stage.settle(&[&holder.job], [stage.rival(Wants::Both)])
}

/// The agent is killed. It and all later commands start without their saved state.
fn forget_state(stage: &mut Stage) -> Result<(), String> {
    contest_during(stage, |stage| {
        stage.agent.kill();
        std::thread::sleep(OUTAGE);
        let _ = std::fs::remove_dir_all(&stage.site.commands.saved_state); // clients write to it
        stage.agent = stage.site.start_agent();
    })
}

fn kill_all(stage: &mut Stage) -> Result<(), String> {
    contest_during(stage, |stage| {
        stage.nodes.kill_all();
        std::thread::sleep(OUTAGE);
        (0..stage.nodes.all.len()).for_each(|at| stage.nodes.start(at));
    })
}

fn pause(stage: &mut Stage) -> Result<(), String> {
    contest_during(stage, |stage| {
        let node = stage.nodes.all[stage.rng.random_range(0..3)].process();
        node.pause();
        std::thread::sleep(OUTAGE);
        node.resume();
    })
}

/// Injects an outage while a program loads under `run`, and a rival waits.
fn contest_during(stage: &mut Stage, outage: fn(&mut Stage)) -> Result<(), String> {
    let wants = stage.port_or_gpu();
    let holder = stage.holder(Wants::Both)?;
    let rivals = [stage.rival(wants)];
    outage(stage);
    stage.contest(&rivals, CONTEST / 2);
    stage.settle(&[&holder.job], rivals)
}

/// A command succeeds at its second attempt, another one follows, and then the first attempt
/// arrives.
fn late_command(stage: &mut Stage) -> Result<(), String> {
    let quotas = [4, 8].map(|gpus| Change::Quota { gpus });
    for [first, second] in [quotas, [Change::Uncordon, Change::Cordon]] {
        let proxy = LateCopy::start(stage.nodes.all[FOUNDER].client(), first.request());
        first
            .attempt(&stage.site.commands.stateless(proxy.endpoint.clone()), "--only-endpoints")?;
        second.insist(&stage.site.commands)?;
        proxy.deliver()?;
        operator::read_settings(&stage.site.commands)?;
    }
    Ok(())
}
