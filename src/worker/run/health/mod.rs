//! `run --ready` and `--ready-command`: check a program for as long as it runs (decision 46).
//!
//! The first success makes the program ready; a model server listens long before that. Later checks
//! only set and remove the unhealthy mark of its allocation. With `--unhealthy-after 30s`:
//!
//! ```text
//! 100 s  a check passes
//! 102 s  the next check begins, and fails or gets no response
//! 132 s  no check has passed since: the allocation gets the mark
//! 140 s  a check passes: the mark is removed
//! ```
//!
//! Checks and reports run concurrently, so an unreachable cluster delays no check.

mod command;
mod http;
mod mark;
mod streak;

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_client::{Client, ClientError};
use portwarden_proto::v1;
use portwarden_util::RepeatedWarning;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use self::mark::{Mark, own_reason};
use self::streak::Streak;
use super::holder::find_again;
use super::spec::{JobSpec, SUMMARY_TARGET};

/// Pause after a report that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout of one check. Some servers run their model to answer it. A command gets
/// `--unhealthy-after` if that is longer, because its request may queue behind those of users.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two reads of the mark. A restore or a delayed request can bring back an old state.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

/// The reason why the program is unhealthy, if it is.
type Verdict = watch::Sender<Option<String>>;

/// The kind of a check.
pub enum Probe {
    /// `--ready`: an HTTP GET at the first port.
    Http { path: String },
    /// `--ready-command`.
    Command(String),
}

/// The pauses between the end of a check and the start of the next one.
#[derive(Clone, Copy)]
struct Pauses {
    until_ready: Duration,
    after_success: Duration,
    after_failure: Duration,
}

const HTTP_PAUSES: Pauses = Pauses {
    until_ready: Duration::from_millis(500),
    after_success: Duration::from_secs(2),
    after_failure: Duration::from_millis(500),
};
/// A command usually runs the model, so quick retries would add to an overload.
const COMMAND_PAUSES: Pauses = Pauses {
    until_ready: Duration::from_secs(2),
    after_success: Duration::from_secs(10),
    after_failure: Duration::from_secs(10),
};

impl Probe {
    pub fn of(job: &JobSpec) -> Option<Self> {
        if let Some(command) = &job.ready_command {
            return Some(Probe::Command(command.clone()));
        }
        Some(Probe::Http { path: job.ready_path.clone()? })
    }

    /// The name in messages. A command is not shown, because it may contain an API key.
    pub fn name(&self) -> &str {
        match self {
            Probe::Http { path } => path,
            Probe::Command(_) => "--ready-command",
        }
    }

    fn pauses(&self) -> Pauses {
        match self {
            Probe::Http { .. } => HTTP_PAUSES,
            Probe::Command(_) => COMMAND_PAUSES,
        }
    }
}

/// The checks of one start of a program.
pub struct HealthCheck {
    held: v1::Allocation,
    port: u16,
    probe: Probe,
    unhealthy_after: Option<Duration>,
    verdict: Verdict,
    /// The result of the last check before the program was ready.
    start_failure: Mutex<Option<String>>,
}

impl HealthCheck {
    /// Returns `None` if the job has no check, or the allocation no port.
    pub fn new(job: &JobSpec, held: &v1::Allocation) -> Option<Self> {
        Some(HealthCheck {
            probe: Probe::of(job)?,
            port: *held.port_numbers().first()?,
            held: held.clone(),
            unhealthy_after: job.unhealthy_after,
            verdict: Verdict::new(None),
            start_failure: Mutex::default(),
        })
    }

    /// Returns once a check has passed. Logs each new kind of failure.
    pub async fn wait_until_ready(&self) {
        let (name, port) = (self.probe.name(), self.port);
        let log = |failure: String| {
            let mut last = self.start_failure.lock();
            if last.as_ref() != Some(&failure) {
                info!(target: SUMMARY_TARGET, "waiting for {name} on port {port}: {failure}");
            }
            *last = Some(failure);
        };
        wait_for_success(|| self.check(), self.probe.pauses().until_ready, log).await;
    }

    /// Describes why the program is not ready yet, as in `--ready: 503 Service Unavailable`. Every
    /// user can read that in the table, so it lacks the path, which may contain an API key.
    pub fn why_not_ready(&self) -> String {
        let flag = match self.probe {
            Probe::Http { .. } => "--ready",
            Probe::Command(_) => "--ready-command",
        };
        let failure = self.start_failure.lock();
        format!("{flag}: {}", failure.as_deref().unwrap_or("no response"))
    }

    /// Keeps the mark of a ready program up to date. A later call continues with the last verdict.
    pub async fn keep_checking(&self, client: &Client) -> ! {
        let HealthCheck { held, probe, verdict, .. } = self;
        let Some(unhealthy_after) = self.unhealthy_after else { pending().await };
        let streak = Streak::begin();
        let check = || streak.record(self.check());
        tokio::select! {
            never = judge(check, probe.pauses(), unhealthy_after, verdict) => never,
            never = streak.keep_reporting(client, held), if held.is_server_of_service() => never,
            never = report(client, held, verdict) => never,
        }
    }

    /// Checks once. The error describes the failure for people.
    async fn check(&self) -> Result<(), String> {
        match &self.probe {
            Probe::Http { path } => {
                http::check(&self.held.address, self.port, path, CHECK_TIMEOUT).await
            }
            Probe::Command(command) => {
                let limit = self.unhealthy_after.unwrap_or_default().max(CHECK_TIMEOUT);
                command::check(command, &self.held, limit).await
            }
        }
    }
}

async fn wait_for_success<F: Future<Output = Result<(), String>>>(
    check: impl Fn() -> F,
    pause: Duration,
    mut on_failure: impl FnMut(String),
) {
    while let Err(failure) = check().await {
        on_failure(failure);
        sleep(pause).await;
    }
}

/// Checks the program for ever, and updates the verdict.
async fn judge<F: Future<Output = Result<(), String>>>(
    check: impl Fn() -> F,
    pauses: Pauses,
    unhealthy_after: Duration,
    verdict: &Verdict,
) -> ! {
    loop {
        sleep(pauses.after_success).await;

        // The check in flight continues after the timeout, and its success counts.
        let last_failure = Mutex::new(String::from("no response"));
        let remember = |why| *last_failure.lock() = why;
        let mut success = pin!(wait_for_success(&check, pauses.after_failure, remember));
        if timeout(unhealthy_after, &mut success).await.is_err() {
            let failure = last_failure.lock().clone();
            warn!(
                "the program is unhealthy: no check has passed for {unhealthy_after:?}: {failure}"
            );
            verdict.send_replace(Some(failure));
            success.await;
        }

        if verdict.send_if_modified(|failure| failure.take().is_some()) {
            info!(target: SUMMARY_TARGET, "the program is healthy again");
        }
    }
}

/// Makes the mark of the allocation follow the verdict.
async fn report(client: &Client, held: &v1::Allocation, verdict: &Verdict) -> ! {
    let mut verdict = verdict.subscribe();
    let mut report_failure = RepeatedWarning::default();
    loop {
        let _ = timeout(COMPARE_INTERVAL, verdict.changed()).await;

        while let Err(error) = correct_mark(client, held, &verdict).await {
            if verdict.borrow().is_some() {
                report_failure.warn(&format!("cannot mark the program as unhealthy yet: {error}"));
            } else {
                debug!(%error, "cannot report the health of the program");
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Reads the allocation, and writes only if its mark differs from the verdict. Another caller's
/// mark stays, because a watchdog may detect a failure that these checks miss.
async fn correct_mark(
    client: &Client,
    held: &v1::Allocation,
    verdict: &watch::Receiver<Option<String>>,
) -> Result<(), ClientError> {
    let Some(found) = find_again(client, held).await? else { return Ok(()) };

    let failure = verdict.borrow().as_deref().map(own_reason);
    if let (Mark::Absent, Some(_)) | (Mark::Own, None) = (Mark::of(&found), &failure) {
        client.set_health(&found.name, found.token, failure.as_deref()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::testing::start_node;

    /// Returns the changes of the verdict, each with its second. Until second `broken_until`, the
    /// server responds with `status` after `delay_s`.
    async fn verdicts(after_s: u64, broken_until: u64, status: u16, delay_s: u64) -> Vec<String> {
        let began = Instant::now();
        let check = || async move {
            if began.elapsed().as_secs() >= broken_until {
                return Ok(());
            }
            sleep(Duration::from_secs(delay_s)).await;
            if status == 200 { Ok(()) } else { Err(status.to_string()) }
        };

        let (verdict, mut seen) = watch::channel(None::<String>);
        let mut changes = Vec::new();
        let record = async {
            while seen.changed().await.is_ok() {
                let text = seen.borrow().clone().unwrap_or("healthy".into());
                changes.push(format!("{}: {text}", began.elapsed().as_secs()));
            }
        };
        let unhealthy_after = Duration::from_secs(after_s);
        tokio::select! {
            never = judge(check, HTTP_PAUSES, unhealthy_after, &verdict) => match never {},
            _ = timeout(Duration::from_secs(300), record) => {}
        }
        changes
    }

    #[tokio::test(start_paused = true)]
    async fn server_is_unhealthy_from_a_lasting_failure_until_a_success() {
        assert_eq!(verdicts(30, 100, 503, 0).await, ["32: 503", "100: healthy"]);
        assert_eq!(verdicts(5, 40, 504, 30).await, ["7: no response", "63: healthy"]);
        assert_eq!(verdicts(5, 10, 200, 20).await, ["7: no response", "22: healthy"]);
    }

    #[tokio::test(start_paused = true)]
    async fn short_failures_and_slow_responses_are_tolerated() {
        assert!(verdicts(30, 31, 503, 0).await.is_empty());
        assert!(verdicts(30, 300, 200, 29).await.is_empty());
    }

    #[tokio::test]
    async fn mark_is_corrected_with_the_token_of_a_restored_cluster() {
        let (node, client) = start_node().await;
        let held = client.get("a", None).await.unwrap().allocation.unwrap();
        client.confirm(&held).await.unwrap();
        let held = v1::Allocation { token: held.token + 1, ..held };

        for (failure, count) in [(Some("503".to_string()), 1), (None, 0)] {
            correct_mark(&client, &held, &watch::channel(failure).1).await.unwrap();
            assert_eq!(node.state().unhealthy_count(), count);
        }
    }

    #[tokio::test]
    async fn mark_of_another_caller_stays() {
        let (_node, client) = start_node().await;
        let held = client.get("a", None).await.unwrap().allocation.unwrap();
        client.confirm(&held).await.unwrap();
        client.set_health("a", held.token, Some("503")).await.unwrap();

        for failure in [None, Some("503".to_string()), None] {
            correct_mark(&client, &held, &watch::channel(failure).1).await.unwrap();
            let found = client.get("a", None).await.unwrap().allocation.unwrap();
            assert_eq!(found.unhealthy.unwrap().reason, "503");
        }
    }
}
