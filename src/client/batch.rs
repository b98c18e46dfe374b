//! Many commands in one request, for schedulers that place hundreds of instances at a time.
//!
//! ```no_run
//! use portwarden_client::batch::{Answer, Command};
//! use portwarden_client::{Client, ClientError};
//! use portwarden_client::v1;
//!
//! # async fn example(client: Client, claims: Vec<v1::Claim>) -> Result<(), ClientError> {
//! let batcher = client.batcher();
//! // Each claim is an allocation of its own here, and all of them are sent together.
//! let commands = claims.into_iter().map(|claim| {
//!     Command::Allocate(v1::AllocateRequest { claims: vec![claim], ..Default::default() })
//! });
//! for result in batcher.run(commands.collect()).await {
//!     match result {
//!         Ok(Answer::Allocate(granted)) => println!("{} granted", granted.allocations[0].name),
//!         Ok(_) => unreachable!("the answer has the type of its command"),
//!         Err(error) => println!("{error}"),
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Callers submit jobs, each with one or more commands. The background task of the [`Batcher`]
//! packs jobs that arrive at about the same time into one `Batch` request.
//!
//! A call has the same result as the unary method of [`Client`]:
//!
//! - If a request fails or the node cannot serve a command, the batcher continues the command as a
//!   unary call over all endpoints, under the same uid or token.
//! - If the node is overloaded, the batcher sends the command in another batch after the requested
//!   pause.
//! - The timeout of the client covers all of this.
//! - If the caller stops waiting, commands that were not sent yet are never sent.
//!
//! Confirmations, moves to another lease, releases and reported conflicts are urgent: they overtake
//! waiting allocations and reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, stream};
use portwarden_proto::batch::Size;
use portwarden_proto::methods::{self, Effect};
use portwarden_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};
pub use v1::batch_command::Command;
pub use v1::batch_result::Answer;

use super::Client;
use super::call::with_endpoint;
use super::endpoints::NamedChannel;
use super::error::{AttemptError, ClientError, classify};
use super::rotation::EndpointRotation;

/// Maximum number of `Batch` requests in flight. Further commands wait, and share the next ones.
const REQUESTS_IN_FLIGHT_MAX: usize = 16;
/// Maximum number of concurrent unary calls for commands that a batch did not complete.
const UNARY_CALLS_MAX: usize = 64;
/// Capacity of each of the two job queues.
const JOBS_MAX: usize = 1024;

/// Sends the commands of many callers in shared requests. Create it with [`Client::batcher`].
///
/// It is cheap to clone, and clones share their requests.
#[derive(Clone)]
pub struct Batcher {
    client: Client,
    urgent: mpsc::Sender<Job>,
    others: mpsc::Sender<Job>,
}

/// A command without a final result.
struct Pending {
    /// Position among the commands of the caller.
    at: usize,
    command: Command,
    /// The client has chosen the uids of all claims. It replaces them once if they have expired.
    may_renew_uids: bool,
}

/// The result of sending a command once.
type Outcome = Result<Answer, AttemptError>;
/// Final results, each with the position of its command.
type Results = Vec<(usize, Result<Answer, ClientError>)>;

impl Client {
    /// Creates a batcher. Must be called inside a tokio runtime.
    pub fn batcher(&self) -> Batcher {
        let (batcher, queue) = Batcher::with_queue(self.clone());
        tokio::spawn(send_batches(self.clone(), queue));
        batcher
    }
}

impl Batcher {
    /// Creates a batcher without its background task, which receives the jobs from the queue.
    fn with_queue(client: Client) -> (Batcher, Queue) {
        let (urgent, first) = mpsc::channel(JOBS_MAX);
        let (others, then) = mpsc::channel(JOBS_MAX);
        (Batcher { client, urgent, others }, Queue { urgent: first, others: then, next: None })
    }

    /// Allocates ports and GPUs, like [`Client::allocate`].
    pub async fn allocate(
        &self,
        claims: Vec<v1::Claim>,
    ) -> Result<v1::AllocateResponse, ClientError> {
        let request = v1::AllocateRequest { claims, ..Default::default() };
        match self.run_one(Command::Allocate(request)).await? {
            Answer::Allocate(response) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    /// Returns one allocation, like [`Client::get`] with a linearizable read.
    pub async fn get(&self, name: &str) -> Result<v1::GetResponse, ClientError> {
        let request = v1::GetRequest { name: name.into(), read: None };
        match self.run_one(Command::Get(request)).await? {
            Answer::Get(response) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    /// Confirms an allocation, like [`Client::confirm_with`].
    pub async fn confirm(
        &self,
        request: v1::ConfirmRequest,
    ) -> Result<v1::ConfirmResponse, ClientError> {
        match self.run_one(Command::Confirm(request)).await? {
            Answer::Confirm(response) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    /// Releases an allocation, like [`Client::release`].
    pub async fn release(
        &self,
        name: &str,
        token: u64,
    ) -> Result<v1::ReleaseResponse, ClientError> {
        match self.run_one(release(name, token)).await? {
            Answer::Release(response) => Ok(response),
            other => Err(unexpected(other)),
        }
    }

    async fn run_one(&self, command: Command) -> Result<Answer, ClientError> {
        let result = self.run(vec![command]).await.pop();
        let missing = || ClientError::OutcomeUnknown { why: "the command has no result".into() };
        result.unwrap_or_else(|| Err(missing()))
    }

    /// Runs all commands and returns one result for each, in the order of the commands.
    ///
    /// The cluster may apply the commands in any order, so a command that depends on the result of
    /// another one must wait for it. The batcher chooses a uid for each claim without one.
    pub async fn run(&self, commands: Vec<Command>) -> Vec<Result<Answer, ClientError>> {
        // New uids need the revision of the cluster. Until it is known, the commands without new uids
        // run on their own, so that they do not wait for it or fail with it.
        let is_known = self.client.shared.revision.load(Ordering::Relaxed) != 0;
        let (waiting, others): (Vec<_>, Vec<_>) = commands
            .into_iter()
            .enumerate()
            .map(|(at, command)| Pending { at, command, may_renew_uids: false })
            .partition(|pending| !is_known && lacks_uid(&pending.command));
        let (mut results, more) = join(self.complete(waiting), self.complete(others)).await;
        results.extend(more);
        results.sort_unstable_by_key(|(at, _)| *at);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Sends commands until each of them has a final result.
    async fn complete(&self, mut commands: Vec<Pending>) -> Results {
        let deadline = Instant::now() + self.client.timeout;
        if let Err(error) = self.choose_uids(&mut commands).await {
            let why = format!("cannot read the revision of the cluster: {error}");
            let unsent = || ClientError::Unavailable { why: why.clone(), overloaded: false };
            return commands.iter().map(|pending| (pending.at, Err(unsent()))).collect();
        }
        let mut results = Results::new();
        let mut was_overloaded = false;
        loop {
            let (mut again, mut unary, mut pause) = (Vec::new(), Vec::new(), Duration::ZERO);
            for (mut pending, outcome) in self.send(commands, deadline).await {
                match outcome {
                    Ok(answer) => {
                        self.client.record_revision(revision(&answer));
                        results.push((pending.at, Ok(answer)));
                    }
                    Err(AttemptError::Refused(expired))
                        if let Command::Allocate(request) = &mut pending.command
                            && std::mem::take(&mut pending.may_renew_uids)
                            && self.client.renew_uids(&mut request.claims, &expired) =>
                    {
                        again.push((pending, expired.status.message().into()));
                    }
                    // No time is left for another attempt. If the node has reported an overload in this round or an
                    // earlier one, that is the error, even if the last attempt was never sent.
                    Err(AttemptError::NotDone { why, pause: asked })
                        if (was_overloaded || asked.is_some())
                            && !self.client.has_time(asked.unwrap_or_default(), deadline) =>
                    {
                        results.push((pending.at, Err(overloaded(why))));
                    }
                    Err(AttemptError::NotDone { why, pause: Some(asked) }) => {
                        pause = pause.max(asked);
                        again.push((pending, why));
                    }
                    Err(error) => unary.push((pending, error)),
                }
            }
            let calls = unary.into_iter().map(|(pending, error)| async move {
                (pending.at, self.call_unary(pending.command, error, deadline).await)
            });
            let calls = stream::iter(calls).buffer_unordered(UNARY_CALLS_MAX);
            results.extend(calls.collect::<Results>().await);
            if again.is_empty() {
                return results;
            }
            // The cluster did not execute these commands. Send all of them again, together.
            let pause = self.client.jitter(pause);
            if !self.client.has_time(pause, deadline) {
                let late =
                    again.into_iter().map(|(pending, why)| (pending.at, Err(overloaded(why))));
                results.extend(late);
                return results;
            }
            commands = again.into_iter().map(|(pending, _)| pending).collect();
            sleep(pause).await;
            was_overloaded = true;
        }
    }

    /// Chooses a uid for each claim without one.
    async fn choose_uids(&self, commands: &mut [Pending]) -> Result<(), ClientError> {
        for pending in commands {
            if let Command::Allocate(request) = &mut pending.command {
                pending.may_renew_uids = self.client.choose_uids(&mut request.claims).await?;
            }
        }
        Ok(())
    }

    /// Sends each command in a batch once, in as many jobs as their size requires.
    async fn send(&self, commands: Vec<Pending>, deadline: Instant) -> Vec<(Pending, Outcome)> {
        let mut jobs: Vec<(Size, Vec<Pending>)> = Vec::new();
        for pending in commands {
            let size = Size::of_outgoing(&pending.command);
            match jobs.last_mut() {
                Some((sum, job)) if sum.plus(size).exceeded_limit().is_none() => {
                    *sum = sum.plus(size);
                    job.push(pending);
                }
                _ => jobs.push((size, vec![pending])),
            }
        }
        let outcomes = jobs.iter().map(|(size, job)| self.submit(job, *size, deadline));
        let outcomes = join_all(outcomes).await.into_iter().flatten();
        jobs.into_iter().flat_map(|(_, job)| job).zip(outcomes).collect()
    }

    /// Queues one job, and waits for the outcomes of its commands.
    async fn submit(&self, job: &[Pending], size: Size, deadline: Instant) -> Vec<Outcome> {
        let count = job.len();
        let why = "the command was not sent".into();
        let not_sent = AttemptError::NotDone { why, pause: None };
        // A single command can be too large for a batch. The unary call then returns the refusal of
        // the node, with the reason.
        if size.exceeded_limit().is_some() {
            return vec![Err(not_sent); count];
        }
        let queue = match job.iter().all(|pending| pending.command.method().is_urgent()) {
            true => &self.urgent,
            false => &self.others,
        };
        let copy = |pending: &Pending| v1::BatchCommand { command: Some(pending.command.clone()) };
        let commands = job.iter().map(copy).collect();
        let (done, outcomes) = oneshot::channel();
        let decided = Arc::new(AtomicBool::new(false));
        let job = Job { commands, size, deadline, decided: decided.clone(), done };
        // If the queue stays full until the deadline, this drops the job.
        let _ = timeout_at(deadline, queue.send(job)).await;
        match timeout_at(deadline, outcomes).await {
            Ok(Ok(outcomes)) => outcomes,
            _ if !decided.swap(true, Ordering::AcqRel) => vec![Err(not_sent); count],
            _ => {
                let why = "no response before the timeout".into();
                vec![Err(AttemptError::Uncertain { why }); count]
            }
        }
    }

    /// Continues one command as a unary call, unless its result is already final.
    async fn call_unary(
        &self,
        command: Command,
        error: AttemptError,
        deadline: Instant,
    ) -> Result<Answer, ClientError> {
        let uncertain = match error {
            AttemptError::Refused(refused) => match refused.closing_delay() {
                Some(delay) if self.client.has_time(delay, deadline) => None,
                _ => return Err(ClientError::Refused(refused)),
            },
            AttemptError::Uncertain { why } if command.method().writes() => Some(why),
            AttemptError::NotDone { why, .. } | AttemptError::Uncertain { why }
                if !self.client.has_time(Duration::ZERO, deadline) =>
            {
                return Err(ClientError::Unavailable { why, overloaded: false });
            }
            AttemptError::NotDone { .. } | AttemptError::Uncertain { .. } => None,
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let client = self.client.with_timeout(left);
        macro_rules! call {
            ($method:expr, $request:expr, $answer:path) => {
                client.call_after($method, $request, uncertain).await.map($answer)
            };
        }
        let is_forced = |request: &v1::ReleaseRequest| {
            matches!(request.authority, Some(v1::release_request::Authority::Force(_)))
        };
        match command {
            Command::Allocate(request) => call!(methods::ALLOCATE, request, Answer::Allocate),
            Command::Confirm(request) => call!(methods::CONFIRM, request, Answer::Confirm),
            Command::Attach(request) => call!(methods::ATTACH, request, Answer::Attach),
            Command::Release(request) if is_forced(&request) => {
                call!(methods::FORCE_RELEASE, request, Answer::Release)
            }
            Command::Release(request) => call!(methods::RELEASE, request, Answer::Release),
            Command::ReportConflict(request) => {
                call!(methods::REPORT_CONFLICT, request, Answer::ReportConflict)
            }
            Command::Get(request) => call!(methods::GET, request, Answer::Get),
        }
    }
}

/// Returns the command that releases an allocation by its token, for [`Batcher::run`].
pub fn release(name: &str, token: u64) -> Command {
    let authority = Some(v1::release_request::Authority::Token(token));
    Command::Release(v1::ReleaseRequest { name: name.into(), authority, ..Default::default() })
}

/// Returns true if the client must choose a uid for this command.
fn lacks_uid(command: &Command) -> bool {
    matches!(command, Command::Allocate(request) if request.claims.iter().any(|c| c.uid.is_empty()))
}

/// Returns the revision in an answer; 0 for an error.
fn revision(answer: &Answer) -> u64 {
    match answer {
        Answer::Allocate(answer) => answer.revision,
        Answer::Confirm(answer) => answer.revision,
        Answer::Attach(answer) => answer.revision,
        Answer::Release(answer) => answer.revision,
        Answer::ReportConflict(answer) => answer.revision,
        Answer::Get(answer) => answer.revision,
        Answer::Error(_) => 0,
    }
}

/// Returns the outcome of each of the `count` commands in a request.
fn outcomes(response: Result<v1::BatchResponse, AttemptError>, count: usize) -> Vec<Outcome> {
    match response {
        Ok(v1::BatchResponse { results }) if results.len() == count => {
            results.into_iter().map(outcome).collect()
        }
        Ok(v1::BatchResponse { results }) => {
            let why = format!("the response has {} results for {count} commands", results.len());
            vec![Err(AttemptError::Uncertain { why }); count]
        }
        // The node refuses the whole batch because of one command. The others succeed as unary calls.
        Err(AttemptError::Refused(refused)) if refused.status.code() == Code::PermissionDenied => {
            let why = refused.status.message().to_string();
            vec![Err(AttemptError::NotDone { why, pause: None }); count]
        }
        Err(error) => vec![Err(error); count],
    }
}

/// Classifies the result of one command in a batch.
fn outcome(result: v1::BatchResult) -> Outcome {
    match result.answer {
        Some(Answer::Error(v1::BatchError { code, message, details })) => {
            Err(classify(Status::with_details(code.into(), message, details.into())))
        }
        Some(answer) => Ok(answer),
        None => Err(AttemptError::Uncertain { why: "the node returned an unknown result".into() }),
    }
}

fn overloaded(why: String) -> ClientError {
    ClientError::Unavailable { why, overloaded: true }
}

fn unexpected(answer: Answer) -> ClientError {
    ClientError::OutcomeUnknown {
        why: format!("the node answered with the result of another command: {answer:?}"),
    }
}

/// Commands that fit into one request, and the sender for their outcomes.
struct Job {
    commands: Vec<v1::BatchCommand>,
    size: Size,
    /// The caller stops waiting at this time.
    deadline: Instant,
    /// Decides between sending and cancelling. The background task sets it before it sends the job,
    /// and the caller sets it when it stops waiting. Whichever comes first wins.
    decided: Arc<AtomicBool>,
    done: oneshot::Sender<Vec<Outcome>>,
}

/// The receiving side of the job queues. Urgent jobs go first.
struct Queue {
    urgent: mpsc::Receiver<Job>,
    others: mpsc::Receiver<Job>,
    /// A job that did not fit into the last request. It goes before all others, so that a flow of
    /// small urgent jobs cannot delay a large one forever.
    next: Option<Job>,
}

impl Queue {
    /// Waits for the first job of a request. Returns `None` after the last [`Batcher`] was dropped.
    ///
    /// Cancel safe: the caller may drop the future and call again.
    async fn recv(&mut self) -> Option<Job> {
        if let Some(job) = self.next.take() {
            return Some(job);
        }
        tokio::select! {
            biased;
            Some(job) = self.urgent.recv() => Some(job),
            Some(job) = self.others.recv() => Some(job),
            else => None,
        }
    }

    /// Adds queued jobs to a request until one does not fit.
    ///
    /// The first of them is one that is not urgent, if there is any. Otherwise a continuous flow of
    /// urgent jobs would block the others.
    fn fill(&mut self, batch: &mut Batch) {
        let first = self.next.take().or_else(|| self.others.try_recv().ok());
        let mut next = first.or_else(|| self.urgent.try_recv().ok());
        while let Some(job) = next {
            if let Err(job) = batch.add(job) {
                self.next = Some(job);
                return;
            }
            next = self.urgent.try_recv().or_else(|_| self.others.try_recv()).ok();
        }
    }
}

/// A request that is being filled with jobs.
struct Batch {
    commands: Vec<v1::BatchCommand>,
    /// The number of commands of each job, and the sender for their outcomes.
    jobs: Vec<(usize, oneshot::Sender<Vec<Outcome>>)>,
    size: Size,
    /// The time at which an attempt that starts now would time out. A later deadline of a job is capped to it.
    overdue: Instant,
    /// The earliest deadline of the jobs, which ends the request.
    earliest: Instant,
    /// The latest deadline of the jobs.
    latest: Instant,
}

impl Batch {
    fn new(attempt_timeout: Duration) -> Batch {
        let now = Instant::now();
        let (overdue, size) = (now + attempt_timeout, Size::default());
        let (commands, jobs) = (Vec::new(), Vec::new());
        Batch { commands, jobs, size, overdue, earliest: overdue, latest: now }
    }

    /// Adds a job, or drops it if its caller has stopped waiting. An empty batch accepts every job.
    ///
    /// Returns the job if the request would exceed the size limits, or if a job would lose more than
    /// half of its time to the earliest deadline.
    fn add(&mut self, job: Job) -> Result<(), Job> {
        let now = Instant::now();
        if now >= job.deadline || job.done.is_closed() {
            return Ok(());
        }
        let size = self.size.plus(job.size);
        let deadline = job.deadline.min(self.overdue);
        let (earliest, latest) = (self.earliest.min(deadline), self.latest.max(deadline));
        if size.exceeded_limit().is_some() || latest - now > 2 * (earliest - now) {
            return Err(job);
        }
        let is_cancelled = job.decided.swap(true, Ordering::AcqRel);
        if !is_cancelled {
            (self.size, self.earliest, self.latest) = (size, earliest, latest);
            self.jobs.push((job.commands.len(), job.done));
            self.commands.extend(job.commands);
        }
        Ok(())
    }

    /// Sends the request once, and passes the outcomes to the callers.
    async fn send(self, client: Client, mut rotation: EndpointRotation) -> Sent {
        let first = rotation.endpoint().clone();
        let request = v1::BatchRequest { commands: self.commands };
        let response = match rotation.find(Effect::Idempotent, self.earliest).await {
            Ok(()) => {
                let time_limit = self.earliest.saturating_duration_since(Instant::now());
                let endpoint = rotation.endpoint();
                let sent = client.call_once(methods::BATCH, endpoint, &request, time_limit);
                rotation.abort_if_silent(sent).await
            }
            Err(error) => Err(error),
        };
        let response = response.map_err(|error| match error {
            AttemptError::Uncertain { why } => {
                AttemptError::Uncertain { why: with_endpoint(rotation.endpoint(), why) }
            }
            error => error,
        });
        if let Err(error) = &response {
            tracing::debug!(at = rotation.endpoint().name, ?error, "a batch failed");
        }
        let is_served = matches!(response, Ok(_) | Err(AttemptError::Refused(_)));
        let jobs = self.jobs.len();
        let mut outcomes = outcomes(response, request.commands.len()).into_iter();
        for (commands, done) in self.jobs {
            let _ = done.send(outcomes.by_ref().take(commands).collect());
        }
        Sent { first, rotation, jobs, is_served }
    }
}

/// A request that has ended.
struct Sent {
    /// The endpoint of the rotation when the request was created.
    first: Arc<NamedChannel>,
    /// Its current endpoint is the one that got the request.
    rotation: EndpointRotation,
    /// The number of its jobs.
    jobs: usize,
    /// The endpoint has returned a response, or has refused the request permanently.
    is_served: bool,
}

/// The background task of a [`Batcher`]: packs the queued jobs into requests and sends them.
async fn send_batches(client: Client, mut queue: Queue) {
    let mut rotation = client.rotation();
    let mut in_flight = FuturesUnordered::<BoxFuture<'static, Sent>>::new();
    // The number of jobs in the last response. Their callers may submit new commands at the same
    // time.
    let mut answered = 0;
    loop {
        tokio::select! {
            biased;
            Some(Sent { first, rotation: used, jobs, is_served }) = in_flight.next() => {
                answered = jobs;
                // Only the first failure at an endpoint moves the rotation. Later results from that endpoint must not
                // move it again.
                if Arc::ptr_eq(&first, rotation.endpoint()) {
                    rotation = used;
                    if is_served {
                        rotation.answered();
                    } else {
                        // No pause is needed here, because the callers pause before they try again.
                        rotation.move_on(None);
                    }
                }
            }
            first = queue.recv(), if in_flight.len() < REQUESTS_IN_FLIGHT_MAX => {
                let Some(first) = first else { return };
                let mut batch = Batch::new(client.shared.attempt_timeout);
                queue.next = batch.add(first).err();
                queue.fill(&mut batch);
                let has_concurrent_callers = !in_flight.is_empty() || answered > 1;
                if has_concurrent_callers {
                    // Let the other callers run first, so that their commands go into this request.
                    yield_now().await;
                    queue.fill(&mut batch);
                }
                if !batch.jobs.is_empty() {
                    in_flight.push(Box::pin(batch.send(client.clone(), rotation.clone())));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use portwarden_proto::batch::BATCH_MAX_BYTES;
    use portwarden_proto::{DOMAIN, Reason};
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;
    use crate::Options;

    const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

    /// A batcher without its background task.
    fn batcher() -> (Batcher, Queue) {
        let options =
            Options { timeout: Duration::from_secs(2), seed: Some(1), ..Options::default() };
        Batcher::with_queue(Client::connect(vec!["127.0.0.1:1".into()], options).unwrap())
    }

    /// A job whose caller waits for this time.
    fn job(command: Command, time_ms: u64) -> (Job, oneshot::Receiver<Vec<Outcome>>) {
        let (done, result) = oneshot::channel();
        let size = Size::of_outgoing(&command);
        let commands = vec![v1::BatchCommand { command: Some(command) }];
        let deadline = Instant::now() + Duration::from_millis(time_ms);
        (Job { commands, size, deadline, decided: Arc::default(), done }, result)
    }

    /// An attempt that cannot be answered in time would turn "not done" into "outcome unknown".
    #[tokio::test(start_paused = true)]
    async fn no_attempt_starts_without_time_for_its_response() {
        let (batcher, mut queue) = batcher();
        let refuses = tokio::spawn(async move {
            let mut details = ErrorDetails::with_error_info(Reason::Overloaded, DOMAIN, []);
            details.set_retry_info(Some(Duration::from_millis(1_800)));
            let code = Code::ResourceExhausted;
            let status = Status::with_error_details(code, "overloaded", details);
            let (message, details) = (status.message().into(), status.details().to_vec());
            let error = v1::BatchError { code: code.into(), message, details };
            let result = v1::BatchResult { answer: Some(Answer::Error(error)) };
            let mut tries = 0;
            while let Some(job) = queue.recv().await {
                let left = job.deadline.saturating_duration_since(Instant::now());
                assert!(left >= Duration::from_millis(50), "{left:?}");
                tries += 1;
                let _ = job.done.send(vec![outcome(result.clone())]);
            }
            tries
        });
        for _ in 0..1_000 {
            let refused = batcher.release("a", 1).await.unwrap_err();
            assert!(matches!(refused, ClientError::Unavailable { overloaded: true, .. }));
        }
        drop(batcher);
        let tries = refuses.await.unwrap();
        assert!(tries > 1_000, "no command was sent again");
    }

    /// Before the first response, the client has to read the revision for new uids.
    #[tokio::test(start_paused = true)]
    async fn commands_without_new_uids_do_not_need_the_revision() {
        let (batcher, mut queue) = batcher();
        tokio::spawn(async move {
            while let Some(job) = queue.recv().await {
                let released = Answer::Release(v1::ReleaseResponse::default());
                let _ = job.done.send(vec![Ok(released)]);
            }
        });
        let claims = vec![v1::Claim::default()];
        let allocate = Command::Allocate(v1::AllocateRequest { claims, ..Default::default() });
        let results = batcher.run(vec![allocate, release("a", 1)]).await;
        let [Err(ClientError::Unavailable { why, .. }), Ok(Answer::Release(_))] = &results[..]
        else {
            panic!("{results:?}")
        };
        assert!(why.contains("cannot read the revision"), "{why}");
    }

    #[test]
    fn outcomes_are_unknown_without_one_result_for_each_command() {
        let released = Answer::Release(v1::ReleaseResponse::default());
        let results = vec![v1::BatchResult { answer: Some(released) }];
        let response = v1::BatchResponse { results };
        assert!(matches!(outcomes(Ok(response.clone()), 1)[..], [Ok(Answer::Release(_))]));
        let unknown = |outcome: &Outcome| matches!(outcome, Err(AttemptError::Uncertain { .. }));
        let outcomes = outcomes(Ok(response), 2);
        assert!(outcomes.len() == 2 && outcomes.iter().all(unknown), "{outcomes:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn commands_with_similar_deadlines_share_a_request() {
        let accepts = |batch: &mut Batch, time_ms| {
            let (job, _result) = job(release("a", 1), time_ms);
            batch.add(job).is_ok()
        };
        let mut batch = Batch::new(ATTEMPT_TIMEOUT);
        assert!(accepts(&mut batch, 1_000));
        assert!(accepts(&mut batch, 501));
        assert!(!accepts(&mut batch, 499), "less than half of the longest time");
        assert!(!accepts(&mut batch, 1_003), "more than twice the shortest time");
        assert!(accepts(&mut batch, 1_002));
        assert_eq!((batch.commands.len(), batch.jobs.len()), (3, 3));
        assert_eq!(batch.earliest, Instant::now() + Duration::from_millis(501));

        let mut batch = Batch::new(ATTEMPT_TIMEOUT);
        assert!(accepts(&mut batch, 4_000));
        assert!(accepts(&mut batch, 60_000), "the attempt ends before both deadlines");
        assert_eq!(batch.earliest, Instant::now() + ATTEMPT_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_job_is_not_sent() {
        let mut batch = Batch::new(ATTEMPT_TIMEOUT);
        let (dropped, _) = job(release("a", 1), 1_000);
        let (expired, _expired) = job(release("a", 1), 0);
        let (cancelled, _cancelled) = job(release("a", 1), 1_000);
        cancelled.decided.store(true, Ordering::Release);
        for job in [dropped, expired, cancelled] {
            assert!(batch.add(job).is_ok());
        }
        assert!(batch.commands.is_empty() && batch.jobs.is_empty());
    }

    #[tokio::test]
    async fn urgent_jobs_overtake_others() {
        let (batcher, mut queue) = batcher();
        let get = || Command::Get(v1::GetRequest { name: "a".into(), read: None });
        let mixed = vec![release("a", 1), get()];
        for commands in [vec![get()], mixed, vec![release("b", 1)], vec![release("c", 1)]] {
            let batcher = batcher.clone();
            tokio::spawn(async move { batcher.run(commands).await });
            yield_now().await;
        }
        let mut batch = Batch::new(ATTEMPT_TIMEOUT);
        assert!(batch.add(queue.recv().await.unwrap()).is_ok());
        queue.fill(&mut batch);
        let sent: Vec<_> = batch.commands.into_iter().filter_map(|one| one.command).collect();
        // The second job is not urgent, because it must not wait forever.
        assert_eq!(sent, [release("b", 1), get(), release("c", 1), release("a", 1), get()]);
    }

    /// Small urgent jobs must not overtake a large job again and again.
    #[tokio::test]
    async fn job_that_does_not_fit_is_first_in_the_next_request() {
        let (batcher, mut queue) = batcher();
        let large = release(&"x".repeat(BATCH_MAX_BYTES / 2), 1);
        let [(first, _first), (second, _second)] = [(); 2].map(|()| job(large.clone(), 1_000));
        let (small, _small) = job(release("a", 1), 1_000);
        assert!(batcher.others.send(first).await.is_ok());
        assert!(batcher.others.send(second).await.is_ok());
        let mut batch = Batch::new(ATTEMPT_TIMEOUT);
        queue.fill(&mut batch);
        assert!(batcher.urgent.send(small).await.is_ok());
        queue.fill(&mut batch);
        assert_eq!(batch.commands.len(), 1, "two large commands exceed the size limit");
        let next = queue.recv().await.unwrap();
        assert!(next.commands[0].command == Some(large));
    }
}
