//! A phase of some runs: the leader loses its quorum, and then continues in the same term.
//!
//! Time without a quorum must not count for any timer. For example, a lease of 3 s that meets an
//! outage of 4 s lasts for 7 s. Random faults rarely test this, because they usually end with an
//! election, and a new leader restarts all timers.

use std::ops::Range;
use std::time::Duration;

use portwarden_grpc::replay::Request;
use portwarden_harness::workload::hot_claim;
use portwarden_proto::v1;
use portwarden_table::{LeaseId, State, WorkerPhase};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::plan::AVAILABLE_WITHIN;
use crate::sim::{Failure, Sim};
use crate::site::Kernel;

/// A worker whose agent never reports.
const SILENT_WORKER: &str = "silent";
/// A worker without an agent, for the unconfirmed allocation.
const PLAIN_WORKER: &str = "plain";
/// The shortest timers are due before the leader has detected the outage.
const TIMER_MS: Range<u64> = 1_000..3_000;
/// The leader samples its quorum every 100 ms, so it can miss that much at each end of an outage.
const SLACK: Duration = Duration::from_millis(200);
/// The leader has resumed its heartbeats after this time.
const RESUMED_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy)]
enum Timer {
    Lease(LeaseId),
    ConfirmDeadline,
    Silence,
}

impl Timer {
    fn is_running(self, table: &State) -> bool {
        match self {
            Timer::Lease(id) => table.lease(id).is_some(),
            Timer::ConfirmDeadline => {
                table.in_phase_reserved().any(|held| held.worker.as_str() == PLAIN_WORKER)
            }
            Timer::Silence => table.workers_after(None).any(|worker| {
                worker.name.as_str() == SILENT_WORKER && worker.phase != WorkerPhase::Lost
            }),
        }
    }
}

/// Timers, each with the earliest time at which it would end without an outage.
type Timers = Vec<(Timer, Duration)>;

impl Sim {
    /// Pauses the other voters for the time `outage`. Each timer must end that much later.
    pub fn check_outage(&mut self, outage: Duration) -> Result<(), Failure> {
        let mut timers = self.start_timers()?;
        // After a slow start, the expiry of a timer can be in the log already.
        timers.retain(|(_, due)| *due > self.now() + SLACK);

        let (leader, before) = self.leader_with_metrics()?;
        let voters: Vec<_> = before.membership_config.voter_ids().collect();
        let others = self.cluster.running().filter(|at| *at != leader);
        let others = others.map(|at| &self.cluster.nodes[at]);
        let mut paused: Vec<_> =
            others.filter(|slot| voters.contains(&slot.id)).map(|slot| slot.host).collect();

        self.fault(format!("leader {} has no quorum for {outage:?}", before.id));
        paused.iter().for_each(|host| self.world.pause(*host, true));
        self.run_for(outage)?;

        // The first voters to return are too few to elect another leader among themselves.
        paused.drain(..voters.len() / 2).for_each(|host| self.world.pause(host, false));
        let returned = self.now();
        while !timers.is_empty() || !paused.is_empty() {
            self.step()?;
            self.remove_ended(&mut timers, outage)?;
            if self.now() > returned + RESUMED_AFTER {
                paused.drain(..).for_each(|host| self.world.pause(host, false));
            }
            if self.now() > returned + AVAILABLE_WITHIN {
                return Err(format!("liveness: {timers:?} have not ended after an outage"));
            }
        }

        self.wait_until_available()?;
        if self.leader_with_metrics()?.1.current_term == before.current_term {
            self.reached.push(format!("the same leader continues after an outage of {outage:?}"));
        }
        Ok(())
    }

    /// Removes the timers that have ended. Fails if one of them has counted a part of the outage.
    fn remove_ended(&self, timers: &mut Timers, outage: Duration) -> Result<(), Failure> {
        for (timer, due) in timers.extract_if(.., |(timer, _)| !timer.is_running(self.reference()))
        {
            let early = (due + outage).saturating_sub(self.now());
            if early > SLACK {
                return Err(format!(
                    "outage: {timer:?} has counted {early:?} of {outage:?} without a quorum"
                ));
            }
        }
        Ok(())
    }

    /// Starts one timer of each kind.
    fn start_timers(&mut self) -> Result<Timers, Failure> {
        let mut rng = StdRng::seed_from_u64(self.plan.seed);
        self.call_until_answered(register(PLAIN_WORKER, None))?;

        let lost_at = self.now() + self.plan.settings.lifecycle.worker_lost_after;
        let identity = Kernel::new(SILENT_WORKER, self.recorder.clone()).own_identity();
        self.call_until_answered(register(SILENT_WORKER, Some(identity)))?;

        let confirm_within_ms = rng.random_range(TIMER_MS);
        let unconfirmed_at = self.now() + Duration::from_millis(confirm_within_ms);
        let claims = vec![v1::Claim {
            placement: Some(v1::claim::Placement::Worker(PLAIN_WORKER.into())),
            bound: false,
            confirm_within_ms,
            ..hot_claim("before-the-outage".into(), "first".into())
        }];
        let request = v1::AllocateRequest { claims, ..Default::default() };
        self.call_until_answered(Request::Allocate(request))?;

        let ttl_ms = rng.random_range(TIMER_MS);
        let expired_at = self.now() + Duration::from_millis(ttl_ms);
        let lease = LeaseId(self.grant_lease(ttl_ms)?);

        Ok(vec![
            (Timer::Silence, lost_at),
            (Timer::ConfirmDeadline, unconfirmed_at),
            (Timer::Lease(lease), expired_at),
        ])
    }
}

pub fn register(name: &str, identity: Option<v1::Identity>) -> Request {
    let spec = v1::WorkerSpec {
        address: format!("{name}.example"),
        ranges: vec![v1::PortRange { name: "service".into(), first: 1_000, last: 1_001 }],
        identity,
        ..Default::default()
    };
    Request::Register(v1::RegisterRequest { name: name.into(), spec: Some(spec) })
}
