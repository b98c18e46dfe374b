//! Watches the host memory of a program that has reserved some.
//!
//! `run` never kills a program for its memory. While the program is above its reservation, its
//! processes have the highest `oom_score_adj`. If the machine then runs out of memory, the kernel
//! kills them before the jobs that kept to theirs.

use std::collections::BTreeSet;
use std::{fs, io};

use portwarden_probes::memory::{self, descendants, pause_after};
use portwarden_util::spawn_blocking;
use tokio::time::{Duration, Instant, sleep};
use tracing::{debug, info, warn};

const FIRST_VICTIM: &str = "1000";

/// Warns once if the descendants of this process use more than `reserved_bytes`, and adjusts their
/// scores.
pub async fn watch(reserved_bytes: u64) -> ! {
    let (mut was_above, mut has_warned) = (false, false);
    let mut took = Duration::ZERO;
    loop {
        sleep(pause_after(took)).await;
        let began = Instant::now();
        let checked = spawn_blocking(move || check(reserved_bytes, was_above)).await;
        took = began.elapsed();
        let used_bytes = match checked.map_err(io::Error::other).flatten() {
            Ok(used_bytes) => used_bytes,
            Err(error) => {
                info!(%error, "cannot measure the memory of the program");
                continue;
            }
        };

        was_above = used_bytes > reserved_bytes;
        if was_above && !std::mem::replace(&mut has_warned, true) {
            warn!(
                "the program uses {} MiB of host memory, and --memory is {} MiB; while it uses \
                 more, the kernel kills it first if the machine runs out of memory",
                used_bytes.div_ceil(1 << 20),
                reserved_bytes >> 20
            );
        }
    }
}

/// Measures the program, adjusts its scores, and returns the used bytes.
fn check(reserved_bytes: u64, was_above: bool) -> io::Result<u64> {
    let pids = descendants(std::process::id())?;
    let mut used_bytes = 0;
    for &pid in &pids {
        // The kernel hides the memory of some processes, such as ssh-agent. The others may still
        // exceed the limit.
        match memory::used_bytes(&[pid].into()) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            measured => used_bytes += measured?,
        }
    }
    if used_bytes > reserved_bytes {
        set_scores(&pids, FIRST_VICTIM);
    } else if was_above {
        set_scores(&pids, &fs::read_to_string("/proc/self/oom_score_adj")?);
    }
    Ok(used_bytes)
}

fn set_scores(pids: &BTreeSet<u32>, score: &str) {
    for pid in pids {
        // The process may have ended, or may run as another user.
        if let Err(error) = fs::write(format!("/proc/{pid}/oom_score_adj"), score) {
            debug!(pid, %error, "cannot set oom_score_adj");
        }
    }
}
