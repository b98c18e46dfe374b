//! Decides which waiting jobs are in the queue of the cluster. The scheduler holds the others back.
//!
//! The cluster limits the claims and the waiting shapes of an account, and the user's own `run`
//! needs some of both. But of a user's requests with one shape, the queue only ever grants the
//! first. So a job loses nothing outside the queue while a job of its shape is in it.
//!
//! # Example
//!
//! ```text
//! submission        shape    in the queue  held back
//! sweep, 4000 jobs  1 GPU    256           3744, and each start admits one more
//! large, 10 jobs    4 GPUs   10            0
//! ```
//!
//! If there are too many shapes, those with the highest priority wait in the queue. A job of
//! another shape is sent when a dry run shows that it would be granted at once.

use std::cmp::Reverse;

use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_run::GrantSpec;

use super::avoidance::Places;
use crate::spec::queue_settings::QueueSettings;

/// Most jobs of one [`Group`] that have a request or an unused grant.
const GROUP_REQUESTS_MAX: usize = 256;
/// Once the user's jobs have this many claims, only the first job of each shape joins the queue.
const BACKLOG_CLAIMS_MAX: usize = 1000;
/// Most claims of the user's jobs, granted or waiting. This leaves a quarter of an account's claims
/// and leases.
const JOB_CLAIMS_MAX: usize = 1500;
/// Most jobs of a user that run on one worker. Each has a connection, and this leaves a quarter of
/// an account's.
const RUNNING_PER_WORKER_MAX: usize = 384;
/// Most shapes that one scheduler keeps in the queue. The schedulers of two machines leave a
/// quarter of an account's.
const QUEUED_SHAPES_MAX: usize = 24;

/// The properties of a request that decide when it is granted.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Shape {
    preemptible: bool,
    priority: i32,
    time_ms: u64,
    nodes: Option<u32>,
    cpus: u32,
    memory_bytes: u64,
    gpus: Option<v1::GpuRequest>,
    ports: Vec<v1::PortRequest>,
    pub places: Places,
}

impl Shape {
    pub fn of(grant: &GrantSpec, settings: QueueSettings, places: &Places) -> Shape {
        // A new field does not compile until it is a part of the shape, or ignored here.
        let v1::Claim {
            cpus,
            memory_bytes,
            gpus,
            ports,
            // `places` and `nodes` determine these three.
            placement: _,
            exclude: _,
            distinct_worker: _,
            // The others do not decide when a job is granted.
            name: _,
            uid: _,
            slot: _,
            labels: _,
            lease: _,
            bound: _,
            confirm_within_ms: _,
            known_revision: _,
            program: _,
            holder: _,
            adopt: _,
            ready: _,
            // Only a service has these.
            nodes: _,
            prefer: _,
        } = &grant.claim;
        let QueueSettings { priority, time_ms } = settings;

        Shape {
            preemptible: grant.preemptible,
            priority,
            time_ms,
            nodes: grant.nodes,
            cpus: *cpus,
            memory_bytes: *memory_bytes,
            gpus: gpus.clone(),
            ports: ports.clone(),
            places: places.clone(),
        }
    }

    /// The number of claims in one request.
    fn claims(&self) -> usize {
        self.nodes.unwrap_or(1) as usize
    }
}

/// The waiting jobs of one submission that have the same shape. A submission has several groups
/// only after an `update`.
#[derive(Default)]
pub(super) struct Group {
    pub shape: Shape,
    /// The number of jobs in the queue.
    pub queued: usize,
    /// The number of jobs that have a grant, and have not started yet.
    pub starting: usize,
    /// The indexes of the jobs that need a request, in ascending order.
    pub unsent: Vec<u32>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Send,
    /// The job cannot wait in the queue, and no request of its shape would notice a free GPU.
    SendIfItFits,
    HoldBack,
}

/// The use of the queue during one round of the scheduler.
pub(super) struct Window {
    claims: usize,
    /// The shapes that are in the queue.
    queued: Vec<Shape>,
    /// The shapes that should be in the queue.
    chosen: Vec<Shape>,
}

impl Window {
    /// `groups` has the oldest submission first. `other_claims` counts the allocations of the
    /// user's jobs, and the requests from other machines.
    pub fn new(groups: &[&Group], other_claims: usize) -> Window {
        let in_queue = groups.iter().filter(|group| group.queued > 0);
        let queued = distinct_shapes(in_queue.copied(), usize::MAX);
        let claims = other_claims
            + groups.iter().map(|group| group.queued * group.shape.claims()).sum::<usize>();

        // At equal priority, a shape keeps its place in the queue.
        let by_priority = groups
            .iter()
            .filter(|group| group.queued > 0 || !group.unsent.is_empty())
            .sorted_by_key(|group| {
                (group.shape.preemptible, Reverse(group.shape.priority), group.queued == 0)
            });
        Window { claims, queued, chosen: distinct_shapes(by_priority.copied(), QUEUED_SHAPES_MAX) }
    }

    /// Whether the requests of a group must leave the queue in favour of another shape.
    pub fn evicts(&self, group: &Group) -> bool {
        group.queued > 0 && !self.chosen.contains(&group.shape)
    }

    /// Decides on the next job of a group.
    pub fn admit(&self, group: &Group) -> Admission {
        if self.claims >= JOB_CLAIMS_MAX || group.queued + group.starting >= GROUP_REQUESTS_MAX {
            return Admission::HoldBack;
        }

        let is_chosen = self.chosen.contains(&group.shape);
        if self.queued.contains(&group.shape) {
            if is_chosen && self.claims < BACKLOG_CLAIMS_MAX {
                Admission::Send
            } else {
                Admission::HoldBack
            }
        } else if is_chosen && self.queued.len() < QUEUED_SHAPES_MAX {
            Admission::Send
        } else {
            Admission::SendIfItFits
        }
    }

    /// Counts a new request of a group.
    pub fn count_request(&mut self, group: &mut Group) {
        group.queued += 1;
        self.claims += group.shape.claims();
        if !self.queued.contains(&group.shape) {
            self.queued.push(group.shape.clone());
        }
    }
}

fn distinct_shapes<'a>(groups: impl Iterator<Item = &'a Group>, limit: usize) -> Vec<Shape> {
    let mut shapes = Vec::new();
    for group in groups {
        if shapes.len() < limit && !shapes.contains(&group.shape) {
            shapes.push(group.shape.clone());
        }
    }
    shapes
}

/// Whether a further job may start on a worker, given its orders in flight and the allocations of
/// the user's jobs. A started job has a lease.
pub(super) fn may_start_on<'a>(
    worker: &str,
    orders: usize,
    held: impl Iterator<Item = &'a v1::Allocation>,
) -> bool {
    let running = held.filter(|held| held.worker == worker && held.lease != 0).count();
    running + orders < RUNNING_PER_WORKER_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Groups with different time limits have different shapes.
    fn group(jobs: u32, time_ms: u64) -> Group {
        let shape = Shape { time_ms, ..Shape::default() };
        Group { shape, unsent: (0..jobs).collect(), ..Group::default() }
    }

    /// Runs a round in which nothing is granted.
    fn fill(groups: &mut [Group], other_claims: usize) -> Window {
        let mut window = Window::new(&groups.iter().collect_vec(), other_claims);
        for group in groups {
            while window.admit(group) == Admission::Send && group.unsent.pop().is_some() {
                window.count_request(group);
            }
        }
        window
    }

    #[test]
    fn jobs_leave_a_quarter_of_each_cap_of_an_account() {
        use portwarden_listener::caps::ACCOUNT_CONNECTIONS_MAX;
        use portwarden_table::limits::{
            ACCOUNT_CLAIMS_MAX, ACCOUNT_LEASES_MAX, ACCOUNT_SHAPES_MAX,
        };

        for (used, cap) in [
            (JOB_CLAIMS_MAX, ACCOUNT_CLAIMS_MAX),
            (JOB_CLAIMS_MAX, ACCOUNT_LEASES_MAX),
            (RUNNING_PER_WORKER_MAX, ACCOUNT_CONNECTIONS_MAX),
            (2 * QUEUED_SHAPES_MAX, ACCOUNT_SHAPES_MAX),
        ] {
            assert!(4 * used <= 3 * cap, "{used} of {cap}");
        }
    }

    #[test]
    fn each_shape_gets_into_the_queue_behind_large_arrays() {
        let mut groups = [1, 1, 1, 1, 1, 2, 3].map(|time_ms| group(4000, time_ms));
        fill(&mut groups, 0);
        assert_eq!(groups.map(|group| group.queued), [256, 256, 256, 232, 0, 1, 1]);
    }

    #[test]
    fn loop_of_single_jobs_is_held_back_too() {
        let mut groups = (0..4000).map(|_| group(1, 0)).collect_vec();
        assert_eq!(fill(&mut groups, 300).claims, BACKLOG_CLAIMS_MAX);
        assert_eq!(groups.iter().position(|group| group.queued == 0), Some(700));
    }

    #[test]
    fn jobs_that_are_granted_at_once_do_not_use_all_claims() {
        let mut unstarted = [Group { starting: GROUP_REQUESTS_MAX, ..group(4000, 0) }];
        assert_eq!(fill(&mut unstarted, GROUP_REQUESTS_MAX).claims, GROUP_REQUESTS_MAX);
        for running in [JOB_CLAIMS_MAX - 1, JOB_CLAIMS_MAX] {
            assert_eq!(fill(&mut [group(4000, 0)], running).claims, JOB_CLAIMS_MAX);
        }
    }

    #[test]
    fn further_shapes_are_sent_if_they_fit() {
        let mut groups = (0..100).map(|time_ms| group(1, time_ms)).collect_vec();
        let window = fill(&mut groups, 0);
        assert_eq!(window.claims, QUEUED_SHAPES_MAX);
        for group in &groups[QUEUED_SHAPES_MAX..] {
            assert_eq!(window.admit(group), Admission::SendIfItFits);
        }
    }

    #[test]
    fn running_jobs_leave_connections_on_each_worker() {
        let running = v1::Allocation { worker: "w1".into(), lease: 7, ..Default::default() };
        let mut held = vec![running; RUNNING_PER_WORKER_MAX];
        assert!(!may_start_on("w1", 0, held.iter()));
        assert!(may_start_on("w2", 0, held.iter()));
        held[0].lease = 0;
        assert!(may_start_on("w1", 0, held.iter()));
        assert!(!may_start_on("w1", 1, held.iter()));
    }

    #[test]
    fn only_a_higher_priority_evicts_a_shape() {
        let mut groups = (0..100).map(|time_ms| group(1, time_ms)).collect_vec();
        fill(&mut groups[1..], 0);
        let window = fill(&mut groups, 0);
        assert!(!groups.iter().any(|group| window.evicts(group)));

        groups[99].shape.priority = 1;
        let window = fill(&mut groups, 0);
        let evicted = groups.iter().positions(|group| window.evicts(group)).collect_vec();
        assert_eq!(evicted, [QUEUED_SHAPES_MAX]);
        assert_eq!(groups[99].queued, 0, "the evicted shape must leave first");

        groups[evicted[0]].queued = 0;
        fill(&mut groups, 0);
        assert_eq!(groups[99].queued, 1);
    }
}
