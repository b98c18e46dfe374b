//! The parts of a run with `--upgrade-from`, whose cluster starts on an earlier release.
//!
//! The run has one stage for each [`Step`], and a last one that raises the feature level. A stage
//! takes its step, injects faults, and then waits until the replicas have compared their digests.
//! The usual clients work throughout. With three nodes in a random order, the stages are:
//!
//! ```text
//! first node     new  new  old  old  new  new
//! second node    old  new  new  new  new  new
//! third node     old  old  old  new  new  new
//! feature level  old  old  old  old  old  new
//! ```
//!
//! If this version has no new level, the command of the last stage changes nothing.

mod kept_places;
mod requests;
mod reservation;

use std::path::Path;
use std::time::{Duration, Instant};

use portwarden_harness::caller::Caller;
use portwarden_harness::history::Record;
use portwarden_table::FEATURE_LEVEL;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use self::kept_places::{FilledSlots, KeptPlaces};
use self::reservation::Reservation;
use crate::rig::{Rig, succeed};
use crate::run::AVAILABLE_WITHIN;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A step of the operator. The number is the index of a node.
#[derive(Clone, Copy)]
pub enum Step {
    Upgrade(usize),
    Downgrade(usize),
}

/// The steps for a cluster of at least two nodes.
pub fn steps(nodes: usize, seed: u64) -> Vec<Step> {
    let mut order: Vec<_> = (0..nodes).collect();
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    let (first, last) = (order[0], order[nodes - 1]);

    let mut steps: Vec<_> = order[..nodes - 1].iter().copied().map(Step::Upgrade).collect();
    steps.extend([Step::Downgrade(first), Step::Upgrade(last), Step::Upgrade(first)]);
    steps
}

/// State that the old release creates, and that must last through all stages. The random clients
/// hold such state only for moments, so they may have none at the rise of the level.
pub struct Situations<Slots> {
    caller: Caller,
    reservation: Reservation,
    slots: Slots,
}

impl Situations<FilledSlots> {
    pub async fn create(mut caller: Caller) -> Result<Self, String> {
        let reservation = Reservation::create(&mut caller).await?;
        let slots = FilledSlots::create(&mut caller).await?;
        Ok(Situations { caller, reservation, slots })
    }

    pub async fn check(&mut self) -> Result<(), String> {
        self.reservation.check(&mut self.caller).await?;
        self.slots.check(&mut self.caller).await
    }

    /// Raises the feature level while slots keep their places. Each situation is created before the
    /// rise and checked after it, so it has existed at that moment.
    pub async fn raise_level(self, rig: &Rig) -> Result<Situations<KeptPlaces>, String> {
        let Situations { mut caller, reservation, slots } = self;

        let slots = slots.vacate(&mut caller).await?;
        raise_level(rig).await?;

        let checked = slots.check_after_rise(&mut caller).await;
        checked.map_err(|why| format!("no place was kept at the rise of the level: {why}"))?;
        reservation.check(&mut caller).await?;
        rig.recorder.fault("the level is the newest, with kept places and waiting requests");
        Ok(Situations { caller, reservation, slots })
    }
}

impl Situations<KeptPlaces> {
    /// Checks that the rules of the new level apply to the old state, until no request waits.
    pub async fn finish(self) -> Result<(), String> {
        let Situations { mut caller, reservation, slots } = self;

        reservation.check(&mut caller).await?;
        reservation.finish(&mut caller).await?;
        slots.finish(&mut caller).await
    }
}

/// Kills a node, so that the other version must recover its log. The node then gets the leadership,
/// so that both versions lead in every run.
pub async fn restart_with(rig: &mut Rig, at: usize, binary: &Path) -> Result<(), String> {
    let id = rig.nodes[at].server.id.to_string();
    rig.recorder.fault(format!("node {id} continues with {}", binary.display()));
    rig.kill(at, None);
    rig.nodes[at].binary = binary.into();
    rig.start(at);

    retry(|| succeed(&mut rig.cli(&["member", "transfer-leader", &id]))).await
}

pub async fn record_first_level(rig: &Rig) -> Result<(), String> {
    let level = read_status(rig, "feature_level").await? as u32;
    rig.recorder.put(|at| Record::FirstLevel { at, level });
    Ok(())
}

async fn raise_level(rig: &Rig) -> Result<(), String> {
    rig.recorder.put(|at| Record::RaisesLevel { at, level: FEATURE_LEVEL });
    let level = FEATURE_LEVEL.to_string();
    retry(|| succeed(&mut rig.cli(&["member", "set-feature-level", &level]))).await
}

/// Waits until each replica has agreed with the cluster's digest of a later table than the current
/// one. Unlike a listing, the digest covers the hidden state of the queue.
pub async fn wait_until_compared(rig: &Rig) -> Result<(), String> {
    let revision = read_status(rig, "revision").await?;
    for (at, node) in rig.nodes.iter().enumerate() {
        let id = node.server.id;
        retry(|| match rig.metric(at, "portwarden_checkpoint_revision") {
            Some(agreed) if agreed > revision as f64 => Ok(()),
            _ => Err(format!("node {id} reports no agreed digest after revision {revision}")),
        })
        .await?;
    }
    rig.recorder.fault(format!("all digests agree after revision {revision}"));
    Ok(())
}

async fn read_status(rig: &Rig, field: &str) -> Result<u64, String> {
    let read = || rig.status()?[field].as_u64();
    retry(|| read().ok_or_else(|| format!("no node reports the {field} of the cluster"))).await
}

/// Repeats an attempt until it succeeds. Returns its last error after [`AVAILABLE_WITHIN`].
async fn retry<T>(attempt: impl Fn() -> Result<T, String>) -> Result<T, String> {
    let began = Instant::now();
    loop {
        let result = attempt();
        if result.is_ok() || began.elapsed() > AVAILABLE_WITHIN {
            return result;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
