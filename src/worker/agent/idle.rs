//! Measures for how long each GPU has been idle.
//!
//! The agent keeps these times, and not the leader, so that they survive a change of the leader.

use std::collections::BTreeMap;

use portwarden_proto::v1;
use tokio::time::Instant;

use super::worker_view::WorkerView;

/// The first sample of the current idle period of each GPU, by index: its time, and the revision of
/// the agent's view.
#[derive(Default)]
pub struct IdlePeriods(BTreeMap<u32, (Instant, u64)>);

impl IdlePeriods {
    /// Counts a sample, and sets `idle_ms` of its GPUs. A period ends when the GPU is busy, does
    /// not report its utilization, or gets a new holder.
    pub fn count(&mut self, gpus: &mut [v1::GpuInUse], view: &WorkerView, now: Instant) {
        let mut before = std::mem::take(&mut self.0);
        for gpu in gpus.iter_mut().filter(|gpu| gpu.utilization_percent == Some(0)) {
            let newest = view.holders_of(gpu.index).map(|held| held.first_token).max().unwrap_or(0);
            let period = before.remove(&gpu.index).filter(|(_, revision)| newest <= *revision);
            let (since, revision) = period.unwrap_or((now, view.revision));
            gpu.idle_ms = portwarden_proto::ms(now - since);
            self.0.insert(gpu.index, (since, revision));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn idle_period_ends_with_work_with_missing_data_and_with_a_new_holder() {
        let (mut periods, start) = (IdlePeriods::default(), Instant::now());
        // The utilization, the token of the holder, and the expected seconds, for one sample a
        // second.
        let samples = [
            (Some(0), 1, 0),
            (Some(0), 1, 1),
            (Some(0), 1, 2),
            (Some(1), 1, 0),
            (Some(0), 1, 0),
            (None, 1, 0),
            (Some(0), 1, 0),
            (Some(0), 1, 1),
            (Some(0), 8, 0),
            (Some(0), 8, 1),
        ];
        for (second, (utilization_percent, first_token, idle)) in (0..).zip(samples) {
            let held = v1::Allocation {
                first_token,
                gpus: vec![Default::default()],
                ..Default::default()
            };
            let allocations = [("a".to_string(), held.into())].into();
            let view = WorkerView { revision: second + 1, allocations, ..Default::default() };
            let mut gpus = [v1::GpuInUse { utilization_percent, ..Default::default() }];
            periods.count(&mut gpus, &view, start + Duration::from_secs(second));
            assert_eq!(gpus[0].idle_ms, idle * 1000, "after {second} s");
        }
    }
}
