//! Stops the process of `portwarden up`, and waits until it has ended.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use portwarden_storage::DataDir;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use crate::error::timed_out;

/// How long `down` waits for the process, which exits within 20 s of the signal even if its disk
/// hangs.
const STOP_MAX: Duration = Duration::from_secs(30);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Sends SIGTERM to the process that has this data directory open, and waits until it has closed
/// the directory, which it does last. Returns the id of the process, if there was one.
pub async fn stop(data_dir: &Path) -> anyhow::Result<Option<u32>> {
    let Some(pid) = DataDir::holder(data_dir) else { return Ok(None) };
    let process =
        i32::try_from(pid).ok().and_then(Pid::from_raw).context("the pid is not valid")?;
    kill_process(process, Signal::TERM).with_context(|| format!("cannot stop process {pid}"))?;
    let deadline = Instant::now() + STOP_MAX;
    while DataDir::holder(data_dir) == Some(pid) {
        if Instant::now() >= deadline {
            let limit = STOP_MAX.as_secs();
            return Err(timed_out(format!(
                "process {pid} has not ended within {limit} s; `kill -9 {pid}` ends it, and loses \
                 no acknowledged change"
            )));
        }
        sleep(CHECK_EVERY).await;
    }
    Ok(Some(pid))
}
