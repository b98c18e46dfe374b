//! Warns the holder of a GPU about foreign processes on it.
//!
//! Only the agent can attribute the processes on a shared GPU to their allocations, so `run` asks the cluster for its
//! last report.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use portwarden_client::Client;
use portwarden_proto::v1;
use tokio::time::sleep;
use tracing::warn;

/// Shortest and longest pause between two requests. The first ones follow sooner, because a GPU may have been granted
/// with a foreign process on it.
const CHECK_PAUSE_MIN: Duration = Duration::from_secs(1);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(15);

/// Logs each foreign compute process on the GPUs of the allocation once.
pub async fn warn_of_processes(client: Client, held: v1::Allocation) -> Infallible {
    let mut pause = CHECK_PAUSE_MIN;
    let mut logged = BTreeSet::new();
    loop {
        sleep(pause).await;
        pause = (pause * 3 / 2).min(CHECK_PAUSE_MAX);
        let request = v1::ListUsageRequest { worker: held.worker.clone(), ..Default::default() };
        let Ok(usage) = client.worker_usage(request).await else { continue };
        let gpus = usage.items.iter().flat_map(|worker| &worker.gpus);
        for gpu in gpus.filter(|gpu| held.gpus.iter().any(|own| own.index == gpu.index)) {
            for process in gpu.foreign.iter().filter(|process| !process.graphics_only) {
                if logged.insert((gpu.index, process.pid)) {
                    warn!("GPU {} is also used by {process}, which has no allocation", gpu.index);
                }
            }
        }
    }
}
