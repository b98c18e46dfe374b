//! Measures the host memory of the allocations that have reserved some, for `portwarden get`.
//!
//! A measurement can take long or hang, so it runs in the background, and a report has the last
//! results. Each owner has its own task, so its processes cannot delay the figures of others.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use portwarden_probes::Host;
use portwarden_probes::memory::pause_after;
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_util::spawn_blocking;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::worker_view::WorkerView;

/// A node refuses a report with more.
const MEASURED_ALLOCATIONS_MAX: usize = 1024;

/// The first token of an allocation, and the process from which its other ones descend.
type Root = (u64, v1::Process);

#[derive(Default)]
pub struct MemoryMeter {
    by_owner: BTreeMap<String, Measurements>,
}

#[derive(Default)]
struct Measurements {
    last: Vec<v1::MemoryInUse>,
    /// Returns the next results, and the earliest start of the task after it.
    task: Option<JoinHandle<(Vec<v1::MemoryInUse>, Instant)>>,
    paused_until: Option<Instant>,
}

impl MemoryMeter {
    /// Returns the last results, and starts the measurements that are due.
    pub fn read(&mut self, host: &Arc<dyn Host>, view: &WorkerView) -> Vec<v1::MemoryInUse> {
        let mut roots = BTreeMap::<&str, Vec<Root>>::new();
        let wanted = view.in_fair_order().filter(|held| held.memory_bytes > 0);
        let wanted = wanted.filter_map(|held| Some((held, root_of(held)?)));
        for (held, process) in wanted.take(MEASURED_ALLOCATIONS_MAX) {
            roots.entry(&held.owner).or_default().push((held.first_token, process));
        }

        for (owner, measurements) in &mut self.by_owner {
            let roots = roots.get(owner.as_str()).map_or(&[][..], Vec::as_slice);
            measurements.collect(roots);
        }
        // The entry of a task that hangs must stay, or its owner could start any number of them.
        self.by_owner.retain(|owner, measurements| {
            measurements.task.is_some() || roots.contains_key(owner.as_str())
        });

        for (owner, roots) in roots {
            let measurements = self.by_owner.entry(owner.into()).or_default();
            let is_due = measurements.paused_until.is_none_or(|until| until <= Instant::now());
            if is_due && measurements.task.is_none() {
                measurements.task = Some(tokio::spawn(measure(host.clone(), roots)));
            }
        }

        self.by_owner.values().flat_map(|measurements| measurements.last.iter().copied()).collect()
    }
}

impl Measurements {
    /// Takes the results of a finished task, and drops those of ended allocations.
    fn collect(&mut self, roots: &[Root]) {
        let finished = self.task.take_if(|task| task.is_finished());
        if let Some(Ok((results, next))) = finished.and_then(|task| task.now_or_never()) {
            (self.last, self.paused_until) = (results, Some(next));
        }
        self.last.retain(|result| roots.iter().any(|(token, _)| *token == result.first_token));
    }
}

async fn measure(host: Arc<dyn Host>, roots: Vec<Root>) -> (Vec<v1::MemoryInUse>, Instant) {
    let began = Instant::now();
    // An allocation without a result is shown as unknown.
    let of_root = move |(first_token, process)| match host.used_memory(process) {
        Ok(used_bytes) => Some(v1::MemoryInUse { first_token, used_bytes }),
        Err(_) => None,
    };
    let results = spawn_blocking(move || roots.into_iter().filter_map(of_root).collect()).await;
    (results.unwrap_or_default(), Instant::now() + pause_after(began.elapsed()))
}

/// The `run` of an allocation also has the orphans of its program as children. The processes of a
/// container are unknown.
fn root_of(held: &v1::Allocation) -> Option<v1::Process> {
    let Handle::Process(program) = held.handle()? else { return None };
    Some(held.runner.as_ref().and_then(|runner| runner.process).unwrap_or(*program))
}
