//! A phase of some runs: the leader dies while any set of nodes has slow disks.
//!
//! The disks stay slow until a release has committed. That must happen within the bound of
//! docs/concepts/guarantees.md. The random faults cannot check this, because they heal first.

use std::time::Duration;

use portwarden_grpc::replay::Request;
use portwarden_harness::caller::Caller;
use portwarden_harness::workload::hot_claim;
use portwarden_proto::v1;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use crate::background::until_answered;
use crate::links::SETTLED_AFTER;
use crate::outage::register;
use crate::plan::AVAILABLE_WITHIN;
use crate::sim::{Failure, Sim};

/// A worker without an agent, and the allocation on it that the phase releases.
const WORKER: &str = "beside-slow-disks";
const ALLOCATION: &str = "before-the-slow-disks";
/// The release commits within this many syncs, plus [`DETECTED_WITHIN`].
const SYNCS_MAX: u32 = 8;
/// The time in which the followers detect a silent leader, and the client retries.
const DETECTED_WITHIN: Duration = Duration::from_secs(2);

impl Sim {
    /// Lets the syncs of random nodes take up to `sync`, and kills the leader.
    pub fn check_slow_disks(&mut self, sync: Duration) -> Result<(), Failure> {
        let release = self.allocate_for_release()?;
        self.run_for(SETTLED_AFTER)?;

        let (leader, metrics) = self.leader_with_metrics()?;
        let voters: Vec<_> = metrics.membership_config.voter_ids().collect();
        let others = self.cluster.running().filter(|at| *at != leader);
        let others = others.map(|at| &self.cluster.nodes[at]);
        let endpoints: Vec<_> =
            others.filter(|slot| voters.contains(&slot.id)).map(|slot| slot.client()).collect();
        if endpoints.len() * 2 <= voters.len() {
            return Ok(()); // too many voters are permanently lost
        }

        let mut rng = StdRng::seed_from_u64(self.plan.seed);
        let syncs = self.slow_down_disks(sync, &mut rng);
        let what = format!("leader {} has died beside the syncs {syncs:?}", metrics.id);
        self.fault(&what);
        self.kill(leader, 0, rng.random());

        let (began, limit) = (self.now(), sync * SYNCS_MAX + DETECTED_WITHIN);
        let caller = Caller::new(self.recorder.clone(), 0, self.operator_endpoints(endpoints), 0);
        let mut answer = self.spawn_as_operator(until_answered(caller, release));
        while self.token_of_allocation().is_some() {
            if self.now() - began > limit {
                return Err(format!("liveness: no release within {limit:?} after {what}"));
            }
            self.step()?;
        }
        self.reached.push(format!("a release commits {:?} after {what}", self.now() - began));

        for slot in &self.cluster.nodes {
            slot.disk.set_latency(self.plan.settings.disk_latency);
        }
        self.start(leader);
        self.run_until_empty("the release has a response", AVAILABLE_WITHIN, |_| {
            Ok(if answer.take().is_some() { Vec::new() } else { vec![ALLOCATION.into()] })
        })?;
        self.wait_until_available()?;
        self.wait_for_size()
    }

    /// Half of the disks get the longest sync, a quarter a shorter one, and the rest stay healthy.
    /// Returns the id and the sync of each slow node.
    fn slow_down_disks(&self, longest: Duration, rng: &mut StdRng) -> Vec<(u64, Duration)> {
        let mut syncs = Vec::new();
        for slot in self.cluster.running().map(|at| &self.cluster.nodes[at]) {
            let sync = match rng.random_range(0..4) {
                0 => continue,
                1 => longest / rng.random_range(2..=5),
                _ => longest,
            };
            slot.disk.set_latency(sync);
            syncs.push((slot.id, sync));
        }
        syncs
    }

    /// Creates the allocation, and returns the request that releases it.
    fn allocate_for_release(&mut self) -> Result<Request, Failure> {
        self.call_until_answered(register(WORKER, None))?;
        let claims = vec![v1::Claim {
            placement: Some(v1::claim::Placement::Worker(WORKER.into())),
            ..hot_claim(ALLOCATION.into(), "first".into())
        }];
        let request = v1::AllocateRequest { claims, ..Default::default() };
        self.call_until_answered(Request::Allocate(request))?;

        let token = self.token_of_allocation().ok_or("the granted allocation is not committed")?;
        Ok(Request::Release(v1::ReleaseRequest {
            name: ALLOCATION.into(),
            authority: Some(v1::release_request::Authority::Token(token)),
            ..Default::default()
        }))
    }

    /// Returns `None` unless the allocation is in the committed table.
    fn token_of_allocation(&self) -> Option<u64> {
        let mut allocations = self.reference().allocations_after(None);
        allocations.find(|held| held.name().as_str() == ALLOCATION).map(|held| held.token.0)
    }
}
