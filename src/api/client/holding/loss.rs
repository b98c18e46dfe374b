//! Notices that a held allocation has ended, although its lease may live on.
//!
//! An operator can release an allocation, and another replica can take it over. Neither ends the
//! lease. So the holder reads the allocation as often as it renews the lease. A watch would not do,
//! because it notices a node that hangs only after 15 s.

use std::sync::Arc;
use std::time::Duration;

use portwarden_proto::v1;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Code;

use super::keeper::RENEWALS_PER_TTL;
use crate::{Client, Holding, LeaseStatus};

/// The result of the last successful read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    /// The allocation depends on the lease of the holder.
    Own,
    /// The allocation has another holder, and its instance must keep running. Without another read,
    /// the finding is outdated at `until`.
    TakenOver {
        until: Instant,
    },
    Ended,
}

/// Reads an allocation in the background until it is dropped.
pub(super) struct LossDetector {
    reader: Arc<Reader>,
    _task: JoinSet<()>,
}

struct Reader {
    client: Client,
    granted: v1::Allocation,
    ttl: Duration,
    finding: watch::Sender<Finding>,
}

impl LossDetector {
    pub fn start(client: &Client, granted: &v1::Allocation, ttl: Duration) -> LossDetector {
        // A node that hangs must leave time for another one within the TTL.
        let client = client.with_timeout(client.timeout.min(ttl / 2));
        let finding = watch::Sender::new(Finding::Own);
        let reader = Arc::new(Reader { client, granted: granted.clone(), ttl, finding });

        let mut task = JoinSet::new();
        task.spawn(reader.clone().run());
        LossDetector { reader, _task: task }
    }

    /// Waits until the allocation has ended, or may have ended.
    pub async fn wait(&self, lease: &mut Holding) {
        let mut findings = self.reader.finding.subscribe();
        loop {
            let finding = *findings.borrow_and_update();
            let outdated = async {
                match finding {
                    Finding::Own => self.wait_for_end_of_lease(lease).await,
                    Finding::TakenOver { until } => sleep_until(until).await,
                    Finding::Ended => {}
                }
            };

            tokio::select! {
                () = outdated => {}
                _ = findings.changed() => {}
            }
            if *findings.borrow() == finding {
                return;
            }
        }
    }

    /// If the cluster reports the end, a takeover may have preceded it. So this reads once more.
    async fn wait_for_end_of_lease(&self, lease: &mut Holding) {
        if lease.lost().await == LeaseStatus::Gone {
            let deadline = Instant::now() + self.reader.ttl / RENEWALS_PER_TTL;
            let _ = timeout_at(deadline, self.reader.read()).await; // the finding then stays
        }
    }
}

impl Reader {
    async fn run(self: Arc<Self>) {
        while *self.finding.borrow() != Finding::Ended {
            sleep(self.ttl / RENEWALS_PER_TTL).await;
            self.read().await;
        }
    }

    async fn read(&self) {
        let until = Instant::now() + self.ttl;
        let found = match self.client.get(&self.granted.name, None).await {
            Ok(response) => response.allocation,
            Err(error) if error.code() == Some(Code::NotFound) => None,
            Err(error) => return tracing::debug!(%error, "cannot check a held allocation"),
        };

        let v1::Allocation { uid, token, lease, .. } = &self.granted;
        let new = match found.filter(|found| found.uid == *uid && !found.is_released()) {
            None => Finding::Ended,
            // A restore changes the token too, but not the lease.
            Some(found) if found.token != *token && found.lease != *lease => {
                Finding::TakenOver { until }
            }
            Some(_) => return,
        };
        self.finding.send_modify(|finding| {
            if *finding != Finding::Ended {
                *finding = new;
            }
        });
    }
}
