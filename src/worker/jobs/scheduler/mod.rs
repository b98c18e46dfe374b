//! The loop that starts the jobs of one user (decisions 34 and 47).
//!
//! A round has three parts:
//!
//! 1. [`observe`] reads the cluster and the files.
//! 2. [`round::decide`] derives a list of steps from that, without I/O.
//! 3. [`perform`] takes these steps.
//!
//! All lasting state is in the cluster and in the files. So the process can be killed at any time,
//! and its successor needs no recovery, on this machine or on another one.

pub(crate) mod avoidance;
mod backlog;
mod candidacy;
pub(crate) mod election;
mod observe;
mod perform;
mod round;
pub(crate) mod service;
mod state;
#[cfg(test)]
mod tests;
mod window;

use std::io;
use std::time::Duration;

use futures::FutureExt as _;
use portwarden_client::{Client, Filter, Follow, FollowUpdate};
use portwarden_proto::v1;
use portwarden_proto::v1::watch_event::Kind;
use tokio::time::{Instant, sleep, timeout};

use self::backlog::{Backlog, Backlogs};
use self::round::{Next, decide};
use self::service::Service;
use self::state::{ROUND_INTERVAL, Scheduler};
use crate::error::Result;
use crate::runner::order::Courier;

const NOTIFICATION_INTERVAL: Duration = Duration::from_millis(100);
/// The longest delay of the exit. A lease that is not revoked by then expires.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the jobs of a service until none is active. Their names begin with `prefix`. Returns at
/// once if another process does that already.
///
/// The runtime should have a single thread. While the disk hangs, the leases then expire, so no
/// job gets a grant until a standby takes over.
pub async fn schedule(
    service: Service,
    client: Client,
    prefix: String,
    courier: Courier,
) -> io::Result<()> {
    let mut scheduler = Scheduler::new(service, client, prefix, courier);
    while let Some(lock) = scheduler.service.lock()? {
        scheduler.run().await;

        // A command that has found the lock taken relies on this process.
        drop(lock);
        let mut added = Backlogs::new();
        scheduler.load(&mut added)?;
        if added.is_empty() {
            break;
        }
    }

    for lease in scheduler.leases.keys() {
        if timeout(REVOKE_TIMEOUT, scheduler.client.lease_revoke(*lease)).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Whether a submission has an active job, or one that could not be read.
fn is_unfinished(backlog: &Backlog) -> bool {
    backlog.submission.is_active() || backlog.submission.jobs.is_empty()
}

/// Waits for an event that can need a step, and discards those that follow it.
async fn wait_for_event(events: &mut Follow) -> Result {
    let is_progress_of_run = |event: &v1::WatchEvent| {
        matches!(event.kind(), Kind::Attached | Kind::Confirmed)
            && event.allocation.as_ref().is_some_and(|held| held.lease != 0)
    };
    while let FollowUpdate::WatchUpdate(update) = events.next().await?
        && update.events.iter().all(is_progress_of_run)
    {}

    while let Some(Ok(_)) = events.next().now_or_never() {}
    Ok(())
}

impl Scheduler {
    async fn run(&mut self) {
        let mut backlogs = Backlogs::new();
        let mut events = None;
        let mut loaded = None;
        loop {
            let notification = self.service.store.last_notification();
            if loaded.as_ref() != Some(&notification) || self.audit_at <= Instant::now() {
                // The round must follow also after an error, because it withdraws the requests.
                if let Err(error) = self.load(&mut backlogs) {
                    self.report(&error.into());
                }
                loaded = Some(notification.clone());
            }

            match self.round(&mut backlogs).await {
                Ok(Next::AfterChange) => {}
                Ok(Next::ObserveAgain) => continue,
                Ok(Next::Audit) => {
                    self.audit_at = Instant::now();
                    continue;
                }
                Err(error) => {
                    self.report(&error);
                    self.audit_at = Instant::now();
                    // The scheduler also ends during an outage, once its last job has.
                    for backlog in backlogs.values_mut() {
                        let _ = backlog.submission.refresh();
                    }
                }
            }

            if self.observed.busy.is_empty() && !backlogs.values().any(is_unfinished) {
                return;
            }
            self.wait_for_change(&mut backlogs, &mut events, notification).await;
        }
    }

    async fn round(&mut self, backlogs: &mut Backlogs) -> Result<Next> {
        // Rounds can follow each other without a pause, and must not leave a worker busy meanwhile.
        while let Some(sent) = self.orders.try_join_next() {
            self.complete(backlogs, sent.expect("an order does not panic"))?;
        }

        self.observe(backlogs).await?;
        let round = decide(&self.observed, backlogs);
        let next = self.perform(backlogs, round).await?;

        if next == Next::AfterChange {
            backlogs
                .retain(|_, backlog| is_unfinished(backlog) || backlog.requests.lease.is_some());
        }
        Ok(next)
    }

    async fn wait_for_change(
        &mut self,
        backlogs: &mut Backlogs,
        events: &mut Option<Follow>,
        notification: Option<Vec<u8>>,
    ) {
        // A scheduler that only stands by neither watches the cluster nor polls the store.
        let stands_by =
            self.service.standby.is_some() && !backlogs.values().any(Backlog::is_served);
        if stands_by {
            *events = None;
            return sleep(ROUND_INTERVAL).await;
        }

        let filter = Filter { name_prefix: self.prefix.clone(), ..Filter::default() };
        let events = events.get_or_insert_with(|| self.client.follow(filter));
        let store = self.service.store.clone();
        let notified = async {
            while store.last_notification() == notification {
                sleep(NOTIFICATION_INTERVAL).await;
            }
        };

        tokio::select! {
            Some(sent) = self.orders.join_next() => {
                let sent = sent.expect("an order does not panic");
                if let Err(error) = self.complete(backlogs, sent) {
                    self.report(&error);
                }
            }
            Ok(()) = wait_for_event(events) => {}
            () = notified => {}
            () = sleep(ROUND_INTERVAL) => {}
        }
    }
}
