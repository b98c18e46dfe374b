//! `portwarden services --wait`: waits until a deployment has succeeded or is stuck.
//!
//! A deploy script changes the settings of a scheduler, and begins to wait at once. The service
//! then still has the state of the old settings. So the wait judges it only after a further call of
//! its scheduler. If that call can still have the old settings, the flags name the change.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::ClientError;
use portwarden_proto::v1;
use portwarden_proto::v1::service::State;
use portwarden_table::LabelValue;
use tokio::time::{Instant, sleep};

use super::services::{POLL_INTERVAL, POLL_TIMEOUT, headline};
use crate::error::{failure, timed_out, usage};
use crate::{output, parse};

/// A call that arrives within this time may have read its settings before the wait began.
const CALL_DELAY_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(super) struct WaitFlags {
    /// Wait until all wanted servers have this version and are proven
    #[arg(long = "wait", id = "wait", value_name = "VERSION")]
    #[arg(requires = "name", conflicts_with = "check", value_parser = parse::name::<LabelValue>)]
    pub version: Option<String>,
    /// Also wait until the scheduler asks for this many servers
    #[arg(long, value_name = "N", requires = "wait")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// Also wait until the scheduler sends another claim than the one with this hash
    #[arg(long, value_name = "HASH", requires = "wait", value_parser = claim_hash)]
    old_claim: Option<String>,
}

/// Any other text would differ from every hash, and so would not delay the wait.
fn claim_hash(text: &str) -> Result<String, String> {
    let is_hash = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash
        .then(|| text.to_lowercase())
        .ok_or("must be the 16 digits of `claim hash` in `portwarden services NAME`".into())
}

impl WaitFlags {
    /// Names a setting that the scheduler has not sent yet.
    fn missing_in(&self, service: &v1::Service) -> Option<String> {
        if let Some(version) = self.version.as_ref().filter(|wanted| **wanted != service.version) {
            Some(version.clone())
        } else if let Some(count) = self.count.filter(|count| service.count != Some(*count)) {
            Some(format!("{count} servers"))
        } else {
            (self.old_claim.as_ref() == Some(&service.claim_hash)).then(|| "another claim".into())
        }
    }

    /// Polls `list`, which gets the timeout of each poll. Prints each change on stderr.
    pub async fn wait(
        &self,
        name: &str,
        limit: Option<Duration>,
        list: impl AsyncFn(Duration) -> Result<Vec<v1::Service>, ClientError>,
    ) -> anyhow::Result<v1::Service> {
        let began = Instant::now();
        let mut has_new_call = false;
        let mut printed = String::new();
        loop {
            let waited = began.elapsed();
            let left = limit.map_or(POLL_TIMEOUT, |limit| limit.saturating_sub(waited));
            let progress = match list(left.clamp(POLL_INTERVAL, POLL_TIMEOUT)).await {
                Ok(services) => match only_called(services)? {
                    Some(found) => {
                        let missing = self.missing_in(&found);
                        if has_new_call && missing.is_none() {
                            if found.state() == State::Complete {
                                return Ok(found);
                            } else if found.stuck {
                                return Err(failure(1, format!("stuck: {}", headline(&found))));
                            }
                        }

                        // The call may still be in progress, so only the next poll has its result.
                        let age = Duration::from_millis(found.last_call_ms);
                        has_new_call |= found.count.is_some() && age + CALL_DELAY_MAX <= waited;
                        Progress::of(&found, missing)
                    }
                    None => Progress::from(format!("there is no service {name} yet")),
                },
                Err(error @ ClientError::Unavailable { .. }) if !error.is_unimplemented() => {
                    Progress::from(error.to_string())
                }
                Err(error) => return Err(error.into()),
            };

            if limit.is_some_and(|limit| began.elapsed() >= limit) {
                return Err(timed_out(format!("timed out: {}", progress.text)));
            }
            if progress.facts != printed {
                output::note(&progress.text);
                printed = progress.facts;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

struct Progress {
    text: String,
    /// Changes with the text, but not with the seconds that the text counts down.
    facts: String,
}

impl From<String> for Progress {
    fn from(text: String) -> Progress {
        Progress { facts: text.clone(), text }
    }
}

impl Progress {
    fn of(service: &v1::Service, missing: Option<String>) -> Progress {
        let remark = match missing {
            Some(missing) if service.count.is_some() => {
                format!("; its scheduler does not ask for {missing}")
            }
            None if service.state() == State::Complete => "; waiting for its next call".into(),
            _ => String::new(),
        };

        let counts = headline(&v1::Service { summary: String::new(), ..service.clone() });
        let obstacles = service.obstacles.iter().map(|found| (found.kind, &found.name));
        let facts = format!("{counts}{remark} {:?}", obstacles.collect_vec());
        Progress { text: headline(service) + &remark, facts }
    }
}

/// Chooses among the services of one name. That of a former access token may still exist.
fn only_called(mut services: Vec<v1::Service>) -> anyhow::Result<Option<v1::Service>> {
    services.sort_by_key(is_called);
    let called = services.iter().filter(|service| is_called(service)).collect_vec();
    if let [first, _, ..] = called[..] {
        let (name, callers) = (&first.name, called.iter().map(|found| &found.caller).join(", "));
        return Err(usage(format!("{callers} each have a service {name}; choose with --owner")));
    }
    Ok(services.pop())
}

fn is_called(service: &v1::Service) -> bool {
    service.count.is_some() && service.state() != State::Abandoned
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD_CLAIM: &str = "0123456789abcdef";

    fn flags(count: Option<u32>, old_claim: Option<&str>) -> WaitFlags {
        WaitFlags { version: Some("v1".into()), count, old_claim: old_claim.map(Into::into) }
    }

    fn complete(count: u32) -> v1::Service {
        v1::Service {
            state: State::Complete.into(),
            count: Some(count),
            version: "v1".into(),
            claim_hash: OLD_CLAIM.into(),
            ..Default::default()
        }
    }

    /// The scheduler has called just before the wait, and calls again every 10 s. `after_call` has
    /// the service after each call. Returns the last call that the wait has seen, or its error.
    async fn wait(flags: WaitFlags, after_call: &[v1::Service]) -> Result<u64, String> {
        let began = Instant::now();
        let last_call = || began.elapsed().as_secs() / 10;
        let list = async |_| {
            let service = after_call.get(last_call() as usize).or(after_call.last()).unwrap();
            let last_call_ms = began.elapsed().as_millis() as u64 % 10_000;
            Ok(vec![v1::Service { last_call_ms, ..service.clone() }])
        };
        let result = flags.wait("llm", Some(Duration::from_secs(100)), list).await;
        result.map(|_| last_call()).map_err(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn state_from_before_the_wait_neither_ends_nor_fails_it() {
        let scaling = v1::Service { state: State::Degraded.into(), ..complete(4) };
        let stuck = v1::Service { stuck: true, ..scaling.clone() };
        for before in [complete(2), stuck] {
            assert_eq!(
                wait(flags(None, None), &[before, scaling.clone(), complete(4)]).await,
                Ok(2)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn flags_outlast_a_scheduler_that_gets_its_settings_late() {
        let late = |new| [complete(2), complete(2), complete(2), new];
        assert_eq!(wait(flags(Some(4), None), &late(complete(4))).await, Ok(3));

        let larger = v1::Service { claim_hash: "fedcba9876543210".into(), ..complete(2) };
        assert_eq!(wait(flags(None, Some(OLD_CLAIM)), &late(larger)).await, Ok(3));

        let error = wait(flags(Some(4), None), &[complete(2)]).await.unwrap_err();
        assert!(error.starts_with("timed out") && error.ends_with("ask for 4 servers"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_awaited_version_fails_the_wait() {
        let stuck = v1::Service { state: State::Degraded.into(), stuck: true, ..complete(1) };
        let other = v1::Service { version: "v0".into(), ..stuck.clone() };
        assert_eq!(wait(flags(None, None), &[other.clone(), other, complete(1)]).await, Ok(2));
        assert!(wait(flags(None, None), &[stuck]).await.unwrap_err().starts_with("stuck: "));
    }

    #[test]
    fn countdown_is_no_change_of_the_progress() {
        let facts = |summary: &str, name: &str| {
            let (name, message) = (name.into(), summary.into());
            let obstacles = vec![v1::Obstacle { name, message, ..Default::default() }];
            Progress::of(&v1::Service { summary: summary.into(), obstacles, ..complete(1) }, None)
                .facts
        };
        assert_eq!(facts("next try in 9 s", "a"), facts("next try in 8 s", "a"));
        assert_ne!(facts("next try in 9 s", "a"), facts("next try in 9 s", "b"));
    }
}
