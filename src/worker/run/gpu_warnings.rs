//! Warns the holder of a GPU about foreign processes on it, and about its quarantine. Neither stops
//! the program.
//!
//! Only the agent can attribute the processes on a shared GPU to their allocations, so `run` asks
//! the cluster for its last report.

use std::collections::BTreeSet;
use std::time::Duration;

use portwarden_client::Client;
use portwarden_proto::v1;
use tokio::time::sleep;
use tracing::warn;

/// Shortest and longest pause between two requests. The first ones follow sooner, because a GPU may
/// have been granted with a foreign process on it.
const CHECK_PAUSE_MIN: Duration = Duration::from_secs(1);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(15);

/// Logs each foreign compute process and each quarantine on the GPUs of the allocation once.
pub async fn warn_of_trouble(client: Client, held: v1::Allocation) -> ! {
    let mut pause = CHECK_PAUSE_MIN;
    let mut logged = BTreeSet::new();
    loop {
        sleep(pause).await;
        pause = (pause * 3 / 2).min(CHECK_PAUSE_MAX);
        let request = v1::ListUsageRequest { worker: held.worker.clone(), ..Default::default() };
        let Ok(usage) = client.worker_usage(request).await else { continue };
        for warning in usage.items.iter().flat_map(|worker| warnings(worker, &held)) {
            if !logged.contains(&warning) {
                warn!("{warning}");
                logged.insert(warning);
            }
        }
    }
}

fn warnings(usage: &v1::WorkerUsage, held: &v1::Allocation) -> Vec<String> {
    let mut warnings = Vec::new();
    for v1::Gpu { index, .. } in &held.gpus {
        let gpus = usage.gpus.iter().filter(|gpu| gpu.index == *index);
        for process in gpus.flat_map(|gpu| &gpu.foreign).filter(|process| process.competes()) {
            warnings
                .push(format!("GPU {index} is also used by {process}, which has no allocation"));
        }
        if let Some(reason) = usage.quarantines.get(index) {
            warnings
                .push(format!("GPU {index} is quarantined, but the program keeps it: {reason}"));
        }
    }
    warnings
}
