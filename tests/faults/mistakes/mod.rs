//! The nemesis `mistakes`: an operator makes mistakes with the real command line, between ordinary
//! changes of the cluster. Schedulers work all the time.
//!
//! A round has all [`STEPS`] in a random order. Each mistake is of a kind that portwarden can
//! detect, and is repaired before the next step.
//!
//! The [`Operator`] trusts `status --check --members`, and restarts nodes if it passes. So a
//! mistake that the check misses ends in an outage or a lost grant.

mod operator;
mod steps;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use portwarden_harness::caller::Credentials;
use portwarden_harness::history::Record;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;

use self::operator::Operator;
use self::steps::{STEPS, TLS_STEPS};
use crate::rig::Rig;
use crate::run::{HostThread, Plan, join};
use crate::scheduler::{ROUND_INTERVAL, SCHEDULERS_MAX, Scheduler};
use crate::verdicts::successes_needed;

/// Executes the run on a cluster that serves, and has its workers.
pub async fn run(rig: &mut Rig, plan: &Plan, admin: &Credentials) -> Result<(), String> {
    let (stop, stopped) = watch::channel(false);
    let (mut threads, mut grants) = (Vec::new(), Vec::new());
    for me in 1..=plan.clients.clamp(1, SCHEDULERS_MAX) {
        let count = Arc::new(AtomicU32::new(0));
        grants.push(count.clone());
        let (recorder, endpoints, admin) = (rig.recorder.clone(), rig.endpoints(), admin.clone());
        let work = move || schedule(Scheduler::new(recorder, &endpoints, &admin, me), count);
        threads.push(HostThread::start(rig.net.add_host(), stopped.clone(), work));
    }

    let operator = Operator { rig, admin, grants, rng: StdRng::seed_from_u64(plan.seed) };
    let finished = execute_rounds(operator, plan).await;
    stop.send_replace(true);
    join(threads).await;
    finished
}

/// Begins rounds until the time of the run is over.
async fn execute_rounds(mut operator: Operator<'_>, plan: &Plan) -> Result<(), String> {
    operator.wait_for_grants().await?;
    steps::save_backup(&mut operator).await?;

    let mut steps = if plan.plain { STEPS.to_vec() } else { [STEPS, TLS_STEPS].concat() };
    let recorder = operator.rig.recorder.clone();
    let began = Instant::now();
    let mut executed = 0;
    while began.elapsed() < Duration::from_secs(plan.seconds) {
        steps.shuffle(&mut operator.rng);
        for (kind, step) in &steps {
            executed += 1;
            let is_busy = async |_: &mut Rig| recorder.successes() >= successes_needed(executed);
            operator.wait_until("enough requests have succeeded", is_busy).await?;

            let node = operator.rng.random_range(0..operator.rig.nodes.len());
            let (from, what) = (recorder.elapsed(), format!("node {}", operator.id(node)));
            let done = step(&mut operator, node).await;
            recorder.put(|at| Record::Injected { from, at, kind: kind.to_string(), what });
            done.map_err(|why| format!("{kind}: {why}"))?;

            operator.restart_after_repair().await.map_err(|why| format!("after {kind}: {why}"))?;
        }
    }
    Ok(())
}

/// Works without end, and publishes the number of its grants.
async fn schedule(mut scheduler: Scheduler, grants: Arc<AtomicU32>) {
    loop {
        scheduler.round().await;
        grants.store(scheduler.grants, Ordering::Release);
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}
