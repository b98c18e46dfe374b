//! The ordinary load of a run. Each user starts one random program after the other, on GPU 0 and
//! the range `users`. These have room for two programs at most, so a request usually waits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use portwarden_runner::node::Process;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::program::Then;
use super::site::{GPU_MIB, Job, Site};

/// Two such shares fit into a GPU, and three do not.
const SHARE_MIB: u64 = 10 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts programs until `stop` is set.
pub fn work(site: &Site, user: u64, mut rng: StdRng, stop: &AtomicBool) {
    for round in 1.. {
        if stop.load(Ordering::Acquire) {
            return;
        }

        if rng.random() {
            let job = random_job(format!("run-{user}.{round}"), &mut rng);
            wait_for_exit(&mut site.run(&job), stop);
        } else {
            schedule(site, &random_job(format!("own-{user}.{round}"), &mut rng), stop);
        }
        std::thread::sleep(Duration::from_millis(rng.random_range(200..1000)));
    }
}

fn random_job(name: String, rng: &mut StdRng) -> Job {
    let [loads, serves, lingers] =
        [(); 3].map(|()| Duration::from_millis(rng.random_range(200..3000)));
    let then = match rng.random_range(0..4) {
        0 => Then::Exits,
        1 => Then::Crashes { after: serves, engine: serves + lingers },
        _ => Then::Serves(serves),
    };

    let (gpu_mib, share) = match rng.random_range(0..3) {
        0 => (GPU_MIB, String::new()),
        _ => (SHARE_MIB, format!("--gpu-memory {SHARE_MIB}MiB")),
    };
    Job { name, flags: format!("--range users --ports 1 --gpu 0 {share}"), gpu_mib, loads, then }
}

/// Acts like a simple scheduler, which neither retries a call nor claims a lost grant again. The
/// agent must then end the allocation.
fn schedule(site: &Site, job: &Job, stop: &AtomicBool) {
    let flags = "--wait 5s --confirm-within 15s";
    let Ok(mut server) = site.schedule(&site.commands, job, flags) else { return };
    let _ = site.confirm(&server, true);
    wait_for_exit(&mut server.process, stop);
    let _ = site.release(&server);
}

fn wait_for_exit(process: &mut Process, stop: &AtomicBool) {
    while process.exit_status(Duration::ZERO).is_none() && !stop.load(Ordering::Acquire) {
        std::thread::sleep(POLL_INTERVAL);
    }
}
