//! Slots keep their places and their time limits while the feature level rises.
//!
//! A worker has three GPUs, and each has a slot with a time limit. Two of the servers end just
//! before the rise:
//!
//! ```text
//! GPU  at the rise                                                 afterwards
//! 0    kept; its slot waits for GPUs 0 and 1, and a job for GPU 0  the slot rolls back
//! 1    its server runs                                             the server restarts
//! 2    kept; a job waits for it                                    the job gets it after 30 s
//! ```

use portwarden_harness::caller::Caller;
use portwarden_harness::workload::release;
use portwarden_proto::v1;
use portwarden_table::limits::VACANCY_TTL_MS;

use super::requests::{
    Waiter, allocate, check_unchanged, force_release, gpu_request, register_with_gpus,
    server_request,
};
use crate::run::call_until_answered;

const WORKER: &str = "restarting";
const FIRST_TIME_MS: u64 = 20 * 3_600_000;
/// This shorter limit must count from the start of the slot, and not from the restart.
const RESTART_TIME_MS: u64 = 10 * 3_600_000;

/// The slots before the rise, while all three servers run.
pub struct FilledSlots {
    /// The servers by the index of their GPU.
    servers: [v1::Allocation; 3],
    job_on_first_gpu: Waiter,
    job_on_last_gpu: Waiter,
}

impl FilledSlots {
    pub async fn create(caller: &mut Caller) -> Result<FilledSlots, String> {
        register_with_gpus(caller, WORKER, 3).await?;
        let servers = [
            start(caller, "undisturbed-rollout.first", 0, FIRST_TIME_MS).await?,
            start(caller, "steady.first", 1, FIRST_TIME_MS).await?,
            start(caller, "abandoned.first", 2, FIRST_TIME_MS).await?,
        ];

        let job = |gpu| gpu_request(&format!("undisturbed-job-{gpu}"), WORKER, &[gpu]);
        let job_on_first_gpu = Waiter::enqueue(caller, job(0)).await?;
        let job_on_last_gpu = Waiter::enqueue(caller, job(2)).await?;
        Ok(FilledSlots { servers, job_on_first_gpu, job_on_last_gpu })
    }

    pub async fn check(&self, caller: &mut Caller) -> Result<(), String> {
        for server in &self.servers {
            check_unchanged(caller, server).await?;
        }
        self.job_on_first_gpu.check(caller).await?;
        self.job_on_last_gpu.check(caller).await
    }

    /// Ends two servers. The abandoned place lasts for only 30 s, so the level must rise within
    /// that time.
    pub async fn vacate(self, caller: &mut Caller) -> Result<KeptPlaces, String> {
        let FilledSlots { servers, job_on_first_gpu, job_on_last_gpu } = self;
        let [outdated, steady, abandoned] = servers;

        call_until_answered(caller, release(&outdated)).await?;
        let too_large = server_request("undisturbed-rollout.large", WORKER, &[0, 1]);
        let new_version = Waiter::enqueue(caller, too_large).await?;
        call_until_answered(caller, release(&abandoned)).await?;

        Ok(KeptPlaces { steady, new_version, job_on_first_gpu, job_on_last_gpu })
    }
}

/// The slots from the rise on.
pub struct KeptPlaces {
    steady: v1::Allocation,
    new_version: Waiter,
    job_on_first_gpu: Waiter,
    job_on_last_gpu: Waiter,
}

impl KeptPlaces {
    /// Checks that both places are still kept. No allocation has these GPUs, so nothing else can
    /// make the jobs wait.
    pub async fn check_after_rise(&self, caller: &mut Caller) -> Result<(), String> {
        self.job_on_last_gpu.check(caller).await?;
        self.job_on_first_gpu.check(caller).await?;
        self.new_version.check(caller).await?;
        check_unchanged(caller, &self.steady).await
    }

    pub async fn finish(self, caller: &mut Caller) -> Result<(), String> {
        // The place on the first GPU is the older one, and outlasts this one because its slot
        // waits.
        self.job_on_last_gpu.wait_for_grant(caller).await?;
        self.job_on_first_gpu.check(caller).await?;
        self.new_version.check(caller).await?;

        let rollback = restart(caller, "undisturbed-rollout.second", 0).await?;
        call_until_answered(caller, release(&self.steady)).await?;
        restart(caller, "steady.second", 1).await?;

        force_release(caller, &rollback).await?;
        self.job_on_first_gpu.wait_for_grant(caller).await
    }
}

async fn start(
    caller: &mut Caller,
    name: &str,
    gpu: u32,
    time_ms: u64,
) -> Result<v1::Allocation, String> {
    allocate(caller, v1::AllocateRequest { time_ms, ..server_request(name, WORKER, &[gpu]) }).await
}

/// Starts the next server of a slot. Its limit must count from the slot's start, which is longer
/// ago than the abandoned place has lasted.
async fn restart(caller: &mut Caller, name: &str, gpu: u32) -> Result<v1::Allocation, String> {
    let server = start(caller, name, gpu, RESTART_TIME_MS).await?;

    let used_ms = server.remaining_ms.map(|left| server.time_ms.saturating_sub(left));
    if server.time_ms != RESTART_TIME_MS || used_ms.is_none_or(|used| used < VACANCY_TTL_MS) {
        return Err(format!("the restart does not continue the limit of its slot: {server:?}"));
    }
    Ok(server)
}
