//! `run --ready PATH`: polls a program over HTTP, for as long as it runs (decision 46).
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

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use portwarden_client::{Client, ClientError};
use portwarden_proto::v1;
use portwarden_util::{RepeatedWarning, guard};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::holder::find_again;
use super::spec::{JobSpec, SUMMARY_TARGET};

/// Pause after a check that has passed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a check or a report that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout of one request. Some servers run their model to answer it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits for reading the body of a response, which may be an endless stream.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);
const BODY_FRAMES_MAX: usize = 64;
/// Time between two reads of the mark. A restore or a delayed request can bring back an old state.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

/// The reason why the program is unhealthy, if it is.
type Verdict = watch::Sender<Option<String>>;

/// The checks of one start of a program.
pub struct HealthCheck {
    held: v1::Allocation,
    port: u16,
    path: String,
    unhealthy_after: Option<Duration>,
    verdict: Verdict,
}

impl HealthCheck {
    /// Returns `None` if the job has no path to check, or the allocation no port.
    pub fn new(job: &JobSpec, held: &v1::Allocation) -> Option<Self> {
        Some(HealthCheck {
            path: job.ready_path.clone()?,
            port: *held.port_numbers().first()?,
            held: held.clone(),
            unhealthy_after: job.unhealthy_after,
            verdict: Verdict::new(None),
        })
    }

    /// Returns once a check has passed. Logs each new kind of failure.
    pub async fn wait_until_ready(&self) {
        let HealthCheck { held, port, path, .. } = self;
        let mut last_failure = String::new();
        let log = |failure: String| {
            if failure != last_failure {
                info!(target: SUMMARY_TARGET, "waiting for {path} on port {port}: {failure}");
            }
            last_failure = failure;
        };
        wait_for_success(|| get(&held.address, *port, path), log).await;
    }

    /// Keeps the mark of a ready program up to date. A later call continues with the last verdict.
    pub async fn keep_checking(&self, client: &Client) -> Infallible {
        let HealthCheck { held, port, path, verdict, .. } = self;
        let Some(unhealthy_after) = self.unhealthy_after else { return pending().await };
        tokio::select! {
            never = judge(|| get(&held.address, *port, path), unhealthy_after, verdict) => never,
            never = report(client, held, verdict) => never,
        }
    }
}

/// Repeats a request until its response has a status of 2xx.
async fn wait_for_success<F: Future<Output = io::Result<StatusCode>>>(
    request: impl Fn() -> F,
    mut on_failure: impl FnMut(String),
) {
    loop {
        let failure = match timeout(REQUEST_TIMEOUT, request()).await {
            Ok(Ok(status)) if status.is_success() => return,
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {REQUEST_TIMEOUT:?}"),
        };
        on_failure(failure);
        sleep(RETRY_DELAY).await;
    }
}

/// Checks the program for ever, and updates the verdict.
async fn judge<F: Future<Output = io::Result<StatusCode>>>(
    request: impl Fn() -> F,
    unhealthy_after: Duration,
    verdict: &Verdict,
) -> Infallible {
    loop {
        sleep(CHECK_INTERVAL).await;

        // The request in flight continues after the timeout, and its success counts.
        let last_failure = Mutex::new(String::from("no response"));
        let mut success = pin!(wait_for_success(&request, |why| *guard(&last_failure) = why));
        if timeout(unhealthy_after, &mut success).await.is_err() {
            let failure = guard(&last_failure).clone();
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
async fn report(client: &Client, held: &v1::Allocation, verdict: &Verdict) -> Infallible {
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

/// Reads the allocation, and writes only if its mark differs from the verdict.
async fn correct_mark(
    client: &Client,
    held: &v1::Allocation,
    verdict: &watch::Receiver<Option<String>>,
) -> Result<(), ClientError> {
    let Some(found) = find_again(client, held).await? else { return Ok(()) };
    let failure = verdict.borrow().clone();
    if found.unhealthy.is_some() != failure.is_some() {
        client.set_health(&found.name, found.token, failure.as_deref()).await?;
    }
    Ok(())
}

/// Sends one request. The worker's `address` is tried last, because this host may not reach it, as
/// behind NAT.
async fn get(address: &str, port: u16, path: &str) -> io::Result<StatusCode> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await;
    for host in ["::1", address] {
        if stream.is_err() {
            stream = TcpStream::connect((host, port)).await;
        }
    }
    let stream = stream?;
    let request = Request::get(path).header(HOST, stream.peer_addr()?.to_string());
    let request = request.body(String::new()).map_err(io::Error::other)?;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The task ends when `sender` and the response are dropped.
    tokio::spawn(connection);

    let response = sender.send_request(request).await.map_err(io::Error::other)?;
    let status = response.status();
    let _ = timeout(BODY_TIMEOUT, discard(response.into_body())).await;
    Ok(status)
}

/// Reads a body to its end. The server would otherwise log a reset connection for each check.
async fn discard(mut body: Incoming) {
    for _ in 0..BODY_FRAMES_MAX {
        let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        if !matches!(frame, Some(Ok(_))) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::time::Instant;

    use super::*;
    use crate::testing::start_node;

    /// Returns the changes of the verdict, each with its second. Until second `broken_until`, the
    /// server responds with `status` after `delay_s`.
    async fn verdicts(after_s: u64, broken_until: u64, status: u16, delay_s: u64) -> Vec<String> {
        let began = Instant::now();
        let request = || async move {
            if began.elapsed().as_secs() >= broken_until {
                return io::Result::Ok(StatusCode::OK);
            }
            sleep(Duration::from_secs(delay_s)).await;
            Ok(StatusCode::from_u16(status).unwrap())
        };

        let (verdict, mut seen) = watch::channel(None::<String>);
        let mut changes = Vec::new();
        let record = async {
            while seen.changed().await.is_ok() {
                let text = seen.borrow().clone().unwrap_or("healthy".into());
                changes.push(format!("{}: {text}", began.elapsed().as_secs()));
            }
        };
        tokio::select! {
            never = judge(request, Duration::from_secs(after_s), &verdict) => match never {},
            _ = timeout(Duration::from_secs(300), record) => {}
        }
        changes
    }

    #[tokio::test(start_paused = true)]
    async fn server_is_unhealthy_from_a_lasting_failure_until_a_success() {
        assert_eq!(
            verdicts(30, 100, 503, 0).await,
            ["32: 503 Service Unavailable", "100: healthy"]
        );
        assert_eq!(verdicts(5, 40, 200, 999).await, ["7: no response", "63: healthy"]);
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
    async fn server_is_found_at_a_loopback_address_or_at_that_of_the_worker() {
        for host in ["127.0.0.1", "::1", "127.0.0.2"] {
            let listener = TcpListener::bind((host, 0)).await.unwrap();
            let at = listener.local_addr().unwrap();
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let expected = format!("GET /up?deep=1 HTTP/1.1\r\nhost: {at}\r\n\r\n");
                let mut request = vec![0; expected.len()];
                stream.read_exact(&mut request).await.unwrap();
                assert_eq!(String::from_utf8_lossy(&request), expected);
                stream.write_all(b"HTTP/1.0 204 No Content\r\n\r\n").await.unwrap();
            };
            let path = "/up?deep=1";
            let (status, ()) = tokio::join!(get("127.0.0.2", at.port(), path), serve);
            assert_eq!(status.unwrap(), StatusCode::NO_CONTENT, "{host}");
        }
    }
}
