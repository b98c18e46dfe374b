//! Warns of a job with `--nodes` whose ranks never meet.
//!
//! A launcher that ignores `MASTER_PORT`, such as a plain `accelerate launch`, trains an
//! independent copy on each machine, and succeeds. Ranks can also meet in another way, so this is
//! only a warning.

use std::future::pending;
use std::io;
use std::time::Duration;

use portwarden_probes::sockets::{SocketState, sockets};
use portwarden_proto::{MASTER_PORT, v1};
use portwarden_util::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::warn;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A program may load its data before it opens the port.
const WARNING_DELAY: Duration = Duration::from_secs(300);
/// The interval after the warning.
const LATE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Rendezvous {
    /// The port, while each check has found it unused.
    unused: Option<u16>,
}

impl Rendezvous {
    /// Only the first of several ranks has a port to watch.
    pub fn of(held: &v1::Allocation, nodes: Option<u32>) -> Rendezvous {
        let port = held.ports.iter().find(|port| port.name == MASTER_PORT && nodes > Some(1));
        Rendezvous { unused: port.and_then(|port| port.number.try_into().ok()) }
    }

    /// Checks the port until it is open. After a failed check, its use is unknown, and there is no
    /// warning.
    pub async fn watch(&mut self) -> ! {
        let mut warn_at = Some(Instant::now() + WARNING_DELAY);
        while let Some(port) = self.unused {
            if !matches!(is_open(port).await, Ok(false)) {
                self.unused = None;
            }
            if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
                self.warn_if_unused();
            }
            sleep(if warn_at.is_some() { CHECK_INTERVAL } else { LATE_CHECK_INTERVAL }).await;
        }
        pending().await
    }

    /// Logs the warning if it applies, and returns its text.
    pub fn warn_if_unused(&self) -> Option<String> {
        let text = format!(
            "MASTER_PORT {} was never seen open, so each machine may have run an independent copy; \
             start a training with torchrun",
            self.unused?
        );
        warn!("{text}");
        Some(text)
    }
}

/// Closing connections do not count, because they can be those of the port's last user.
async fn is_open(port: u16) -> io::Result<bool> {
    #[expect(clippy::single_range_in_vec_init, reason = "it is a list of ranges")]
    let found = spawn_blocking(move || sockets(&[port..=port])).await??;
    Ok(found.iter().any(|socket| socket.state != SocketState::Closing))
}
