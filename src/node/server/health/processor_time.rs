//! Measures how late this node runs, so that a lack of processor time is not blamed on the network
//! or the disk.
//!
//! A task sleeps for [`TICK_INTERVAL`] again and again. The time by which it wakes up too late is a
//! *delay*, in which the other tasks of the node have waited too. This covers all causes alike: a
//! busy machine, the quota of a cgroup, swapping, and the node's own load.
//!
//! For example, a cgroup lets the node run for 1 ms in every 100 ms. Each sleep of 50 ms then takes
//! 100 ms or more, so the node is late for at least half of the time.
//!
//! A request on another node waits just as long. So each node also keeps the reports of the voters
//! that lack processor time, and names them in its own warnings.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fail::fail_point;
use metrics::gauge;
use parking_lot::Mutex;
use portwarden_proto::{peer, v1};
use portwarden_raft::NodeId;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use crate::common::problem::Problem;
use crate::replica::Replica;

const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Shorter delays are normal on a busy machine, and make no request slow.
const DELAY_MIN: Duration = Duration::from_millis(40);
/// How long a delay is kept for the requests that it has made slow.
const DELAY_TTL: Duration = Duration::from_secs(60);
/// A node lacks processor time if it was late for [`LATE_PERCENT_MAX`] of this time.
const WINDOW: Duration = Duration::from_secs(10);
const LATE_PERCENT_MAX: u32 = 33;
/// A delay counts for at most this time in the window. One or two pauses, such as the migration of
/// a virtual machine, are no lasting problem.
const COUNTED_DELAY_MAX: Duration = Duration::from_millis(1500);
/// How long the report of a voter counts. A node that is this late misses most probes.
const REPORT_TTL: Duration = Duration::from_secs(30);

/// The delays of this node, and the reports of the other voters. Clones share them.
#[derive(Clone)]
pub struct ProcessorTime(Arc<Shared>);

struct Shared {
    node: NodeId,
    delays: Mutex<Delays>,
    reports: Mutex<BTreeMap<NodeId, (v1::Problem, Instant)>>,
}

#[derive(Default)]
struct Delays {
    /// The oldest comes first.
    past: VecDeque<Range<Instant>>,
    /// When the task should wake up next. `None` until it has started.
    due_at: Option<Instant>,
}

impl Delays {
    /// Records that the task has woken up, and returns when it should do so again.
    fn tick(&mut self, now: Instant) -> Instant {
        self.past.extend(self.current(now));
        while self.past.front().is_some_and(|delay| now - delay.end > DELAY_TTL) {
            self.past.pop_front();
        }
        *self.due_at.insert(now + TICK_INTERVAL)
    }

    /// After a delay, other tasks can run before the one that records it.
    fn current(&self, now: Instant) -> Option<Range<Instant>> {
        self.due_at.filter(|due_at| *due_at + DELAY_MIN <= now).map(|due_at| due_at..now)
    }

    /// Returns the part of each delay that is within the last `span`.
    fn within(&self, span: Duration, now: Instant) -> impl Iterator<Item = Duration> {
        let delays = self.past.iter().cloned().chain(self.current(now));
        delays.map(move |delay| (now - delay.start).min(span).saturating_sub(now - delay.end))
    }

    fn late_percent(&self, now: Instant) -> u32 {
        let counted = self.within(WINDOW, now).map(|delay| delay.min(COUNTED_DELAY_MAX));
        (counted.sum::<Duration>().as_millis() * 100 / WINDOW.as_millis()) as u32
    }
}

impl ProcessorTime {
    pub fn new(node: NodeId) -> ProcessorTime {
        ProcessorTime(Arc::new(Shared {
            node,
            delays: Mutex::default(),
            reports: Mutex::default(),
        }))
    }

    /// Returns how much of the last `span` this node has run late.
    pub fn late_within(&self, span: Duration) -> Duration {
        self.0.delays.lock().within(span, Instant::now()).sum()
    }

    /// Returns the longest delay of the last minute.
    pub(crate) fn longest_recent_delay(&self) -> Duration {
        self.0.delays.lock().within(DELAY_TTL, Instant::now()).max().unwrap_or_default()
    }

    /// Returns the members that lack processor time, which can include this node.
    pub fn starved_members(&self) -> Vec<NodeId> {
        self.problems().into_keys().collect()
    }

    /// Describes each member that lacks processor time.
    pub(crate) fn problems(&self) -> BTreeMap<NodeId, v1::Problem> {
        let own = self.own_problem().map(|problem| (self.0.node, v1::Problem::from(problem)));
        let mut reports = self.0.reports.lock();
        reports.retain(|_, (_, received_at)| received_at.elapsed() < REPORT_TTL);
        reports.iter().map(|(id, (problem, _))| (*id, problem.clone())).chain(own).collect()
    }

    pub(crate) fn own_problem(&self) -> Option<Problem> {
        fail_point!("ignore-lack-of-cpu", |_| None);
        let late_percent = self.late_percent();
        let problem = Problem::LacksCpu { member: self.0.node, late_percent, window: WINDOW };
        (late_percent >= LATE_PERCENT_MAX).then_some(problem)
    }

    /// Records whether another member lacks processor time, from its response to a probe.
    pub(crate) fn record(&self, member: NodeId, response: &peer::ProbeResponse) {
        let mut problems = response.local_problem_details.iter();
        let found = problems.find(|problem| problem.kind() == v1::problem::Kind::MemberLacksCpu);
        let mut reports = self.0.reports.lock();
        match found {
            Some(problem) => reports.insert(member, (problem.clone(), Instant::now())),
            None => reports.remove(&member),
        };
    }

    fn late_percent(&self) -> u32 {
        self.0.delays.lock().late_percent(Instant::now())
    }

    /// Measures the delays while Raft runs.
    pub(crate) async fn run(self, replica: Arc<Replica>) {
        let late_ratio = gauge!("portwarden_late_ratio", "node" => self.0.node.to_string());
        let mut warned_at: Option<Instant> = None;
        while replica.runs() {
            let due_at = self.0.delays.lock().tick(Instant::now());

            let late_percent = self.late_percent();
            late_ratio.set(f64::from(late_percent) / 100.0);
            if late_percent >= LATE_PERCENT_MAX && warned_at.is_none_or(|at| at.elapsed() >= WINDOW)
            {
                warned_at = Some(Instant::now());
                warn!(late_percent, "this node lacks processor time");
            }
            sleep_until(due_at).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the delays after sleeps of these lengths, and the time at their end.
    fn after_sleeps(lengths_ms: &[u64]) -> (Delays, Instant) {
        let (mut delays, mut now) = (Delays::default(), Instant::now());
        delays.tick(now);
        for length_ms in lengths_ms {
            now += Duration::from_millis(*length_ms);
            delays.tick(now);
        }
        (delays, now)
    }

    #[test]
    fn only_repeated_long_delays_are_a_lack_of_processor_time() {
        for (lengths_ms, expected) in [
            (&[80; 200][..], 0),
            (&[100; 200][..], 50),
            (&[30_000][..], 15),
            (&[4_000, 4_000][..], 30),
            (&[4_000, 4_000, 4_000][..], 45),
        ] {
            let (delays, now) = after_sleeps(lengths_ms);
            assert_eq!(delays.late_percent(now), expected, "{lengths_ms:?}");
        }
    }

    #[test]
    fn request_gets_the_part_of_each_delay_since_its_arrival() {
        let (delays, now) = after_sleeps(&[1_050, 50]);
        let late_ms = |took_ms, now| {
            delays.within(Duration::from_millis(took_ms), now).sum::<Duration>().as_millis()
        };
        assert_eq!(late_ms(40, now), 0);
        assert_eq!(late_ms(350, now), 300);
        assert_eq!(late_ms(700, now + Duration::from_millis(750)), 700, "it is not recorded yet");
    }
}
