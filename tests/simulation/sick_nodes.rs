//! A phase of some runs: nodes half work, and usually the leader dies or leaves.
//!
//! The phase chooses a majority of the voters, which includes the leader only if that stays.
//! Then it starts these faults:
//!
//! - Any node can have a slow disk, a low disk, or both.
//! - Any link can drop large messages, except those within the majority.
//!
//! Before that, some runs transfer the leadership while disks are slow. That must succeed with one
//! election.
//!
//! The faults last until a release has committed. That must happen within the bound of
//! docs/concepts/guarantees.md. The random faults cannot check this, because they heal first.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_grpc::replay::Request;
use portwarden_harness::caller::Caller;
use portwarden_harness::workload::hot_claim;
use portwarden_proto::v1;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::background::until_answered;
use crate::links::SETTLED_AFTER;
use crate::outage::register;
use crate::plan::AVAILABLE_WITHIN;
use crate::sim::{Failure, Sim};

/// A worker without an agent, and the allocation on it that the phase releases.
const WORKER: &str = "beside-sick-nodes";
const ALLOCATION: &str = "before-the-sickness";
/// The release commits within this many syncs, plus [`DETECTED_WITHIN`].
const SYNCS_MAX: u32 = 8;
/// The time in which the followers detect a silent leader, and the client retries.
const DETECTED_WITHIN: Duration = Duration::from_secs(2);
/// A large entry has reached all nodes with healthy links after this time.
const REPLICATED_AFTER: Duration = Duration::from_millis(200);
/// The timeout of a transfer, which also covers its test entry.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

impl Sim {
    /// Runs the phase with syncs of up to `longest_sync`.
    pub fn check_sick_nodes(&mut self, longest_sync: Duration) -> Result<(), Failure> {
        let mut rng = StdRng::seed_from_u64(self.plan.seed);
        let release = self.allocate_for_release()?;
        if rng.random() {
            self.transfer_beside_slow_disks(longest_sync, &mut rng)?;
        }

        // The leader needs some of the following time to detect the low disks.
        let low = self.lower_disks(&mut rng);
        self.run_for(SETTLED_AFTER)?;

        let (leader, metrics) = self.leader_with_metrics()?;
        let voters = metrics.membership_config.voter_ids().collect_vec();
        let leader_goes = rng.random_bool(0.8);
        let Some(majority) = self.choose_majority(leader, &voters, leader_goes, &mut rng) else {
            return self.heal_sick_nodes(); // too many voters are permanently lost
        };

        let narrow = self.drop_large_messages(&majority, &mut rng);
        self.send_large_write(leader)?;
        let syncs = self.slow_down_disks(longest_sync, &mut rng);
        let fate = if !leader_goes {
            "stays"
        } else if rng.random_ratio(1, 3) {
            self.cluster.nodes[leader].ask_to_stop();
            "leaves"
        } else {
            self.kill(leader, 0, rng.random());
            "has died"
        };

        let ids = |nodes: &[usize]| nodes.iter().map(|at| self.cluster.nodes[*at].id).collect_vec();
        let what = format!(
            "leader {} {fate} beside the syncs {syncs:?}, the low disks {:?} and the narrow \
             links {:?}",
            metrics.id,
            ids(&low),
            narrow.iter().map(|link| ids(link)).collect_vec(),
        );
        self.fault(&what);

        // A voter with narrow links can win the first election, and then needs a successor.
        let is_candidate = |at: &usize| {
            *at != leader && !majority.contains(at) && voters.contains(&self.cluster.nodes[*at].id)
        };
        let elections =
            if leader_goes && narrow.iter().flatten().any(is_candidate) { 2 } else { 1 };
        let limit = (longest_sync * SYNCS_MAX + DETECTED_WITHIN) * elections;

        self.release_within(release, &majority, limit, &what)
    }

    /// Transfers the leadership to a random voter while disks are slow, and then heals them.
    fn transfer_beside_slow_disks(
        &mut self,
        longest_sync: Duration,
        rng: &mut StdRng,
    ) -> Result<(), Failure> {
        self.run_for(SETTLED_AFTER)?;
        let (_, before) = self.leader_with_metrics()?;
        let running = self.cluster.running().map(|at| self.cluster.nodes[at].id);
        let voters = before.membership_config.voter_ids().collect_vec();
        let followers = running.filter(|id| *id != before.id && voters.contains(id));
        let Some(successor) = followers.choose(rng) else { return Ok(()) };

        let syncs = self.slow_down_disks(longest_sync, rng);
        let what = format!("the transfer from {} to {successor} beside {syncs:?}", before.id);
        self.fault(&what);
        let client = self.operator().with_timeout(TRANSFER_TIMEOUT);
        let mut call =
            self.spawn_as_operator(async move { client.transfer_leader(successor).await });
        let result = loop {
            self.step()?;
            if let Some(result) = call.take() {
                break result;
            }
        };
        result.map_err(|error| format!("liveness: {what} has failed: {error}"))?;

        let (_, after) = self.leader_with_metrics()?;
        if (after.id, after.current_term) != (successor, before.current_term + 1) {
            return Err(format!("liveness: {what} has needed more than one election"));
        }
        self.reached.push(format!("{what} has needed one election"));
        self.heal_sick_nodes()
    }

    /// Chooses the voters whose links stay healthy. Returns `None` if too few voters run.
    fn choose_majority(
        &self,
        leader: usize,
        voters: &[u64],
        leader_goes: bool,
        rng: &mut StdRng,
    ) -> Option<Vec<usize>> {
        let size = voters.len() / 2 + 1;
        let is_follower =
            |at: &usize| *at != leader && voters.contains(&self.cluster.nodes[*at].id);
        let followers = self.cluster.running().filter(is_follower);

        let mut majority = if leader_goes { Vec::new() } else { vec![leader] };
        majority.extend(followers.sample(rng, size - majority.len()));
        (majority.len() == size).then_some(majority)
    }

    /// Makes a third of the disks low, and returns their nodes.
    fn lower_disks(&self, rng: &mut StdRng) -> Vec<usize> {
        let low = self.cluster.running().filter(|_| rng.random_ratio(1, 3)).collect_vec();
        for at in &low {
            self.cluster.nodes[*at].set_low(true);
        }
        low
    }

    /// Lets half of the links outside the majority drop large messages. Returns the sender and the
    /// receiver of each.
    fn drop_large_messages(&self, majority: &[usize], rng: &mut StdRng) -> Vec<[usize; 2]> {
        let nodes = self.cluster.running().collect_vec();
        let mut narrow = Vec::new();
        for (&from, &to) in nodes.iter().cartesian_product(&nodes) {
            let is_needed = majority.contains(&from) && majority.contains(&to);
            if from == to || is_needed || rng.random() {
                continue;
            }
            let (sender, receiver) = (self.cluster.nodes[from].host, self.cluster.nodes[to].host);
            self.world.net.set_narrow(sender, receiver, true);
            narrow.push([from, to]);
        }
        narrow
    }

    /// Sends the leader an allocation whose entry passes no narrow link. It may have any outcome.
    fn send_large_write(&mut self, leader: usize) -> Result<(), Failure> {
        let labels = (0..32).map(|number| (format!("label-{number}"), "x".repeat(63))).collect();
        let claims = vec![v1::Claim { labels, ..claim("large") }];
        let request = Request::Allocate(v1::AllocateRequest { claims, ..Default::default() });

        let mut caller = self.caller_of(&[leader]);
        self.spawn_as_operator(async move { caller.call(request).await });
        self.run_for(REPLICATED_AFTER)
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

    /// Sends the release to these nodes, waits for its commit, and then ends the faults.
    fn release_within(
        &mut self,
        release: Request,
        nodes: &[usize],
        limit: Duration,
        what: &str,
    ) -> Result<(), Failure> {
        let began = self.now();
        let mut answer = self.spawn_as_operator(until_answered(self.caller_of(nodes), release));
        while self.token_of_allocation().is_some() {
            if self.now() - began > limit {
                return Err(format!("liveness: no release within {limit:?} while {what}"));
            }
            self.step()?;
        }
        self.reached.push(format!("a release commits in {:?} while {what}", self.now() - began));

        self.heal_sick_nodes()?;
        self.run_until_empty("the release has a response", AVAILABLE_WITHIN, |_| {
            Ok(if answer.take().is_some() { Vec::new() } else { vec![ALLOCATION.into()] })
        })
    }

    fn heal_sick_nodes(&mut self) -> Result<(), Failure> {
        self.heal_links_and_disks();
        while self.cluster.running().any(|at| self.cluster.nodes[at].is_stopping) {
            self.step()?;
        }
        self.start_what_is_down();
        self.wait_until_available()?;

        // An earlier phase may have lost a voter without a spare, and then the size cannot return.
        if self.has_lost_voter() { Ok(()) } else { self.wait_for_size() }
    }

    fn caller_of(&self, nodes: &[usize]) -> Caller {
        let endpoints = nodes.iter().map(|at| self.cluster.nodes[*at].client()).collect();
        Caller::new(self.recorder.clone(), 0, self.operator_endpoints(endpoints), 0)
    }

    /// Creates the allocation, and returns the request that releases it.
    fn allocate_for_release(&mut self) -> Result<Request, Failure> {
        self.call_until_answered(register(WORKER, None))?;
        let request = v1::AllocateRequest { claims: vec![claim(ALLOCATION)], ..Default::default() };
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

fn claim(name: &str) -> v1::Claim {
    let placement = Some(v1::claim::Placement::Worker(WORKER.into()));
    v1::Claim { placement, ..hot_claim(name.into(), "first".into()) }
}
