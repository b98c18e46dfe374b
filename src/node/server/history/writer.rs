//! The task that opens the store, and writes the queue to it.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use metrics::gauge;
use portwarden_history::{Error, Record, Span, Store, is_damage};
use portwarden_raft::PeerNetwork;
use portwarden_storage::free_bytes;
use portwarden_util::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info};

use super::History;
use super::record::Ended;
use crate::common::wall_clock::wall_clock;

/// How long the writer collects changes, unless a reader waits for them.
const WRITE_DELAY: Duration = Duration::from_secs(1);
/// The pause after each write, so that readers cannot keep the disk busy with syncs.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// The time between two attempts after an error. An idle writer checks the clock at the same
/// interval.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The history leaves twice `--low-space` free for the log, and at least this much.
const FREE_MIN_BYTES: u64 = 64 << 20;

impl History {
    /// Writes the history until the node stops, and then closes the store.
    pub(crate) async fn write_pending(self: Arc<History>, network: PeerNetwork) {
        let mut open_at = Instant::now();
        loop {
            let last = self.pending.lock().last_revision();
            let opens = self.store.lock().is_none() && Instant::now() >= open_at;
            let history = self.clone();
            let written = spawn_blocking(move || history.write_once(opens)).await;
            if written.is_err_and(|why| why.is_panic()) {
                self.fail("the writer has panicked");
            }

            if opens {
                open_at = Instant::now() + RETRY_INTERVAL;
            }
            self.attempted.send_replace(Some(last.0));

            tokio::select! {
                () = self.wait_until_due() => {}
                () = network.closed() => break,
            }
        }

        let store = self.store.lock().take();
        let _ = spawn_blocking(move || drop(store)).await;
    }

    async fn wait_until_due(&self) {
        sleep(WRITE_PAUSE).await;
        tokio::select! {
            () = self.changed.notified() => {}
            () = sleep(RETRY_INTERVAL) => {}
        }
        let _ = timeout(WRITE_DELAY, self.urgent.notified()).await;
    }

    /// Empties the queue into the store. The queue keeps its content while the store is closed or
    /// the disk is low.
    fn write_once(&self, opens: bool) {
        if opens {
            match open_or_replace(&self.path) {
                Ok(store) => *self.store.lock() = Some(Arc::new(store)),
                Err(error) => drop(self.fail(&error.to_string())),
            }
            self.note_loss();
        }
        if self.store.lock().is_none() || self.check_space().is_err() {
            return;
        }
        let taken = self.pending.lock().take();
        let written = taken.map_or(Ok(()), |(span, ended)| {
            self.write(span, &ended.into_iter().map(Ended::into_stored).collect::<Vec<_>>())
        });
        if written.is_ok() && self.error.lock().take().is_some() {
            info!("writing the history again");
        }
        self.save_clock_steps();
    }

    /// Fails if the history must leave the rest of the disk to the log.
    pub(super) fn check_space(&self) -> Result<(), String> {
        let needed = self.low_space_bytes.saturating_mul(2).max(FREE_MIN_BYTES);
        match free_bytes(&self.path) {
            Ok(free) if free >= needed => Ok(()),
            Ok(_) => Err(self.fail(&format!("the disk has less than {} MiB free", needed >> 20))),
            Err(error) => Err(self.fail(&error.to_string())),
        }
    }

    pub(super) fn write(&self, span: Span, records: &[Record]) -> Result<(), String> {
        // A forward step of the wall clock must not expire records.
        let (started_at, started) = self.started;
        let now_ms = wall_clock().0.min(started_at.0 + started.elapsed().as_millis() as u64);
        let bytes = self.with_store(|store| store.write(span, records, self.retention, now_ms))?;
        gauge!("portwarden_history_bytes").set(bytes as f64);
        Ok(())
    }
}

/// Opens the store. A damaged file is renamed, and an empty one takes its place.
fn open_or_replace(path: &Path) -> Result<Store, Error> {
    match Store::open(path) {
        Err(error) if is_damage(&error) => {
            let renamed = path.with_extension("damaged");
            error!(
                %error,
                renamed = %renamed.display(),
                "the history is damaged; copying it from the other nodes"
            );
            fs::rename(path, renamed)?;
            Store::open(path)
        }
        opened => opened,
    }
}
