//! A run that judges the machines instead of the table: `scripts/faults --machines`.
//!
//! Three nodes ([`nodes`]) manage one worker with a real agent and two imitated GPUs ([`site`]).
//! Real processes ([`program`]) report when they have and use a port or a GPU ([`observer`]).
//!
//! - Three [`users`] compete for two ports and one GPU all the time.
//! - The [`faults`] have another port and the other GPU. Each fault hits while one program holds
//!   them, and a rival waits for them ([`stage`]).
//! - An [`operator`] changes settings, and reads them back.
//!
//! The [`checker`] reads only the [`records`] of the processes and of the calls. It never sees the
//! table, so it also finds a table that is consistent, but wrong about the machine.

pub mod checker;
mod commands;
mod faults;
mod late_copy;
mod nodes;
mod observer;
mod operator;
pub mod program;
pub mod records;
mod site;
mod stage;
mod users;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use itertools::Itertools as _;
use portwarden_harness::linearizability::Verdict;
use portwarden_planted::CHOSEN;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use self::faults::Fault;
use self::records::{Event, Journal};
use self::stage::Stage;

const HISTORY: &str = "history.jsonl";
const USERS: u64 = 3;

/// The parameters of a run.
pub struct Plan {
    /// The run begins new rounds of all its faults until this time has passed.
    pub seconds: u64,
    pub seed: u64,
    /// The names of the faults. Empty means all.
    pub nemesis: Vec<String>,
    pub binary: PathBuf,
    pub dir: PathBuf,
}

/// Executes a run, and returns the command that repeats it and the path of its history.
pub fn run(plan: &Plan) -> Result<(String, PathBuf), String> {
    let faults = faults::select(&plan.nemesis)?;
    let planted = std::env::var(CHOSEN).map(|bug| format!("{CHOSEN}={bug} ")).unwrap_or_default();
    let command = format!(
        "{planted}scripts/faults --machines --seconds {} --seed {} --nemesis {}",
        plan.seconds,
        plan.seed,
        faults.iter().map(|fault| fault.name).join(","),
    );
    println!("{command}");

    let history = plan.dir.join(HISTORY);
    let created = std::fs::create_dir_all(&plan.dir).and_then(|()| Journal::create(&history));
    let journal = Arc::new(created.map_err(|e| format!("{}: {e}", history.display()))?);
    journal.put(Event::Began { command: command.clone(), gpu_mib: site::GPU_MIB });
    match execute(plan, faults, &journal) {
        Ok(()) => journal.put(Event::Completed),
        Err(why) => journal.put(Event::Aborted { why }),
    }
    Ok((command, history))
}

fn execute(plan: &Plan, faults: Vec<&Fault>, journal: &Arc<Journal>) -> Result<(), String> {
    let mut stage = Stage::start(plan, journal)?;
    let (site, stop) = (stage.site.clone(), Arc::new(AtomicBool::new(false)));
    let users = (1..=USERS).map(|user| {
        let (site, stop) = (site.clone(), stop.clone());
        let rng = StdRng::seed_from_u64(plan.seed ^ (user << 32));
        std::thread::spawn(move || users::work(&site, user, rng, &stop))
    });
    let users = users.collect_vec();

    let injected = inject_rounds(&mut stage, faults, Duration::from_secs(plan.seconds));

    stop.store(true, Ordering::Release);
    let panics = users.into_iter().filter_map(|user| user.join().err()).count();
    if panics > 0 { Err(format!("{panics} users have panicked")) } else { injected }
}

fn inject_rounds(stage: &mut Stage, mut faults: Vec<&Fault>, time: Duration) -> Result<(), String> {
    let began = Instant::now();
    loop {
        faults.shuffle(&mut stage.rng);
        for fault in &faults {
            stage.inject(fault).map_err(|why| format!("{}: {why}", fault.name))?;
        }
        if began.elapsed() >= time {
            return Ok(());
        }
    }
}

/// Checks a history file, prints the verdict, and writes the report beside the file.
pub fn check_file(file: &Path) -> Result<Verdict, String> {
    let records = records::read(file)?;
    let findings = checker::check(&records);
    let path = file.with_file_name(crate::REPORT);
    println!("report: {}", path.display());
    findings.print();

    let page = crate::report::machines::render(&records, &findings);
    let page = page.map_err(|e| format!("cannot render the report: {e:#}"))?;
    std::fs::write(&path, page).map_err(|e| format!("cannot write {}: {e}", path.display()))?;
    Ok(findings.verdict())
}
