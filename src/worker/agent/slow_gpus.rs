//! Lets reports use the answers of GPUs that are slower than a sample.
//!
//! Such an answer describes the past. It is valid if the holders of the GPU have not changed since
//! its query began. For example, each query of a GPU takes 40 s:
//!
//! ```text
//! 12:00:00  a query begins
//! 12:00:10  the hold on the GPU is stopped
//! 12:00:40  the answer shows no process; it is ignored, and the next query begins
//! 12:01:20  the answer shows no process; the reports use it, and the hold ends
//! ```

use std::collections::{BTreeMap, BTreeSet};

use portwarden_probes::gpus::{LateAnswer, Look};
use portwarden_proto::v1;
use tokio::time::Instant;

use super::worker_view::WorkerView;

/// The version of each holder of a GPU, and whether its program has ended.
type Holders = Vec<(u64, bool)>;

/// The holders of each GPU of the record, and the time of the first sample that has shown them.
#[derive(Default)]
pub struct SlowGpus(BTreeMap<u32, (Holders, Instant)>);

impl SlowGpus {
    /// Counts a sample, and accepts its valid late answers. `ended` has the tokens of the holders
    /// whose programs have ended.
    pub fn accept_answers(&mut self, look: &mut Look, view: &WorkerView, ended: &BTreeSet<u64>) {
        let record = view.spec().map_or(&[][..], |spec| &spec.gpus);
        let mut before = std::mem::take(&mut self.0);
        for v1::GpuSpec { index, .. } in record {
            let state = |held: &v1::Allocation| (held.version, ended.contains(&held.token));
            let holders: Holders = view.holders_of(*index).map(state).collect();
            let unchanged = before.remove(index).filter(|(earlier, _)| *earlier == holders);
            self.0.insert(*index, unchanged.unwrap_or((holders, Instant::now())));
        }

        look.accept_late(|LateAnswer { asked_at, gpus }| {
            let is_answered =
                |gpu: &&v1::GpuSpec| gpus.iter().any(|seen| seen.is(gpu.index, &gpu.uuid));
            let mut answered = record.iter().filter(is_answered);
            answered.all(|gpu| self.0[&gpu.index].1 <= Instant::from_std(*asked_at))
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use portwarden_probes::gpus::GpuSeen;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_answer_counts_only_if_its_query_began_after_the_last_change() {
        let spec = v1::WorkerSpec { gpus: vec![Default::default()], ..Default::default() };
        let held =
            v1::Allocation { token: 7, gpus: vec![Default::default()], ..Default::default() };
        let view = WorkerView {
            worker: Some(v1::Worker { spec: Some(spec), ..Default::default() }),
            allocations: [("a".to_string(), held.into())].into(),
            ..Default::default()
        };
        let (mut slow, start) = (SlowGpus::default(), Instant::now());
        // One sample a second: the second of the query, whether the program has ended, and the
        // expected result.
        for (asked, has_ended, is_accepted) in [
            (0, false, false),
            (1, false, true),
            (1, true, false),
            (2, true, false),
            (4, true, true),
        ] {
            tokio::time::advance(Duration::from_secs(1)).await;
            let asked_at = (start + Duration::from_secs(asked)).into_std();
            let late = LateAnswer { asked_at, gpus: vec![GpuSeen::default()] };
            let mut look =
                Look { late: [(0, late)].into(), pending: [0].into(), ..Look::default() };
            slow.accept_answers(&mut look, &view, &BTreeSet::from_iter(has_ended.then_some(7)));
            assert_eq!(look.pending.is_empty(), is_accepted, "asked at {asked} s");
        }
    }
}
