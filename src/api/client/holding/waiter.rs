//! Waits in the queue until a request is granted.
//!
//! | event | reaction of the [`Waiter`] |
//! |---|---|
//! | the leader changes, or the cluster is unavailable | it continues, and the request keeps its place |
//! | the waiting lease has ended, or a restore has dropped the queue | it submits the request again, with new uids |
//! | a grant arrives late, as after a suspension of this process | it asks again, because the grant may have ended |
//! | somebody has stopped the request, or filled its slot | [`WaitError::Removed`] |
//! | the waiter is dropped | it cancels the request, including a grant that it has not returned |

use std::mem::replace;
use std::time::Duration;

use portwarden_proto::v1::await_response::State;
use portwarden_proto::{Reason, methods, v1};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Code;

use crate::{Client, ClientError, Holding, Keeper, Result};

/// The request of a dead client leaves the queue after this time.
const WAITING_LEASE_TTL: Duration = Duration::from_secs(30);
/// How long a node holds a call of `Await`. It bounds the age of the reported place, and the delay
/// of a grant if that node hangs.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A call of `Await` that has taken longer than this is repeated before its grant is returned.
const GRANT_AGE_MAX: Duration = Duration::from_secs(10);
/// Minimum time between the starts of two such calls. A node that holds too many of them responds
/// at once.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Delay after a call that no node has served.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The state of a request.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant)] // one exists at a time
pub enum Progress {
    Waiting(v1::WaitingRequest),
    /// The allocations, in the order of the claims.
    Granted(Vec<v1::Allocation>),
}

/// The reason why a wait has ended without a grant.
#[derive(Debug, thiserror::Error)]
pub enum WaitError {
    /// The cluster has refused the request, or could not be reached to submit it. In the second
    /// case, a further call of the waiter tries again.
    #[error(transparent)]
    Call(#[from] ClientError),
    /// Somebody has stopped the request with this name or filled its slot, or the lease of one of
    /// its claims has ended.
    #[error("{0} was removed from the queue")]
    Removed(String),
    /// The deadline has passed. The request is still in the queue, at this place.
    #[error("not granted in time; {0}")]
    TimedOut(Box<v1::WaitingRequest>),
    /// The caller has chosen the uids or the waiting lease, so it has to submit the request again
    /// with new ones.
    #[error("the request has lost its place: its lease has ended, or the cluster was restored")]
    Lost,
}

/// A request that waits for its turn. [`Keeper::wait_for`] creates it.
pub struct Waiter {
    client: Client,
    keeper: Keeper,
    /// The request as the caller gave it, and with the current uids and waiting lease.
    given: v1::AllocateRequest,
    request: v1::AllocateRequest,
    /// The waiting lease, unless the caller has its own.
    lease: Option<Holding>,
    stage: Stage,
    /// The request has been in the queue. From then on, an unavailable cluster is no error.
    has_waited: bool,
    next_poll: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The cluster does not have the request.
    New,
    /// The cluster may have the request.
    Sent,
    /// The cluster has accepted the request. The next call of `Await` can take this long.
    Queued(Duration),
    /// The request cannot be granted any more, but a part of it may still exist.
    Lost,
    /// The allocations belong to the caller.
    Granted,
}

impl Keeper {
    /// Prepares a request that waits in the queue if it does not fit. [`Waiter::next`] submits it.
    ///
    /// The waiter chooses missing uids. Without `wait_lease`, it grants a lease of its own and
    /// keeps it alive.
    ///
    /// Of several replicas that wait for one slot, all but one get [`Reason::NameTaken`]. They
    /// should try again later, because that one may die.
    pub fn wait_for(&self, request: v1::AllocateRequest) -> Waiter {
        Waiter {
            client: self.client().clone(),
            keeper: self.clone(),
            given: request.clone(),
            request,
            lease: None,
            stage: Stage::New,
            has_waited: false,
            next_poll: Instant::now(),
        }
    }
}

impl Waiter {
    /// Waits until the request is granted.
    ///
    /// # Errors
    ///
    /// The errors of [`Waiter::next`].
    pub async fn granted(&mut self) -> Result<Vec<v1::Allocation>, WaitError> {
        self.granted_before(None, |_| {}).await
    }

    /// Like [`Waiter::granted`], and passes each place to `show`. The deadline does not interrupt
    /// the submission, so a refusal keeps its own error.
    ///
    /// # Errors
    ///
    /// [`WaitError::TimedOut`] if the deadline passes, or an error of [`Waiter::next`].
    pub async fn granted_before(
        &mut self,
        deadline: Option<Instant>,
        mut show: impl FnMut(&v1::WaitingRequest),
    ) -> Result<Vec<v1::Allocation>, WaitError> {
        let mut progress = self.next().await?;
        loop {
            let place = match progress {
                Progress::Granted(allocations) => return Ok(allocations),
                Progress::Waiting(place) => place,
            };
            show(&place);
            progress = match deadline {
                Some(deadline) => timeout_at(deadline, self.next())
                    .await
                    .map_err(|_| WaitError::TimedOut(Box::new(place)))??,
                None => self.next().await?,
            };
        }
    }

    /// Returns the grant as soon as there is one. Until then, returns the place in the queue: at
    /// once, and then every few seconds. Cancel-safe.
    ///
    /// # Errors
    ///
    /// - [`WaitError::Call`] if the cluster refuses a call, or is unavailable before the request
    ///   has joined the queue.
    /// - [`WaitError::Removed`] if the request was stopped, its slot was filled, or the lease of
    ///   a claim has ended.
    /// - [`WaitError::Lost`] if the request has lost its place, and only the caller can resubmit
    ///   it.
    pub async fn next(&mut self) -> Result<Progress, WaitError> {
        loop {
            match self.advance().await {
                Err(WaitError::Call(
                    ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. },
                )) if self.has_waited => {
                    sleep(self.client.jitter(RETRY_DELAY)).await;
                }
                result => return result,
            }
        }
    }

    /// Like [`Waiter::next`], but returns the current place without waiting for a change. This
    /// suits a scheduler that checks its requests in each round.
    ///
    /// # Errors
    ///
    /// The errors of [`Waiter::next`]. It also returns [`ClientError::Unavailable`] and
    /// [`ClientError::OutcomeUnknown`] for a request that is in the queue. Keep the waiter after
    /// these two, so that the request keeps its place.
    pub async fn check(&mut self) -> Result<Progress, WaitError> {
        if let Stage::Queued(wait) = &mut self.stage {
            *wait = Duration::ZERO;
        }
        self.advance().await
    }

    /// Leaves the queue, unless the grant was returned, and revokes the waiter's own lease. A drop
    /// does the same in the background, which is too late for a program that exits.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn cancel(mut self) -> Result<()> {
        self.withdrawal().await
    }

    /// Makes calls until the state of the request is known, or one of them fails.
    async fn advance(&mut self) -> Result<Progress, WaitError> {
        loop {
            let step = match self.stage {
                Stage::New | Stage::Sent | Stage::Granted => self.submit().await,
                Stage::Queued(wait) => self.poll(wait).await,
                Stage::Lost => self.start_over().await.map(|()| None),
            };
            if let Some(progress) = step? {
                return Ok(progress);
            }
        }
    }

    async fn submit(&mut self) -> Result<Option<Progress>, WaitError> {
        if self.request.wait_lease == 0 {
            let lease = self.keeper.grant(WAITING_LEASE_TTL).await?;
            self.request.wait_lease = self.lease.insert(lease).id();
        }
        self.client.finish_withdrawals(&self.request.claims).await?;
        self.client.choose_uids(&mut self.request.claims).await?;

        let before = replace(&mut self.stage, Stage::Sent);
        let response = match self.client.call(methods::ALLOCATE, self.request.clone()).await {
            Ok(response) => response,
            Err(error) => {
                if !matches!(error, ClientError::OutcomeUnknown { .. }) {
                    self.stage = before;
                }
                return self.after_refusal(error).await.map(|()| None);
            }
        };
        self.client.record_revision(response.revision);

        // After a lost response, a retry can find a grant that has expired meanwhile. `Await` then
        // reports its end. With a uid of the caller, it may be an instance that runs.
        let lingers = |held: &v1::Allocation| held.phase() == v1::Phase::Lingering;
        let has_expired = !self.has_given_uid() && response.allocations.iter().any(lingers);
        if response.waiting.is_none() && !has_expired {
            return Ok(Some(self.grant(response.allocations)));
        }
        self.stage = Stage::Queued(Duration::ZERO);
        self.has_waited = true;

        // The response of `Allocate` lacks the position in the queue, so `Await` fetches it. If
        // that fails, the next step tries again.
        Ok(self.poll(Duration::ZERO).await.unwrap_or(response.waiting.map(Progress::Waiting)))
    }

    /// Returns the error, unless the request only needs new uids or a new waiting lease.
    async fn after_refusal(&mut self, error: ClientError) -> Result<(), WaitError> {
        if error.reason() == Some(Reason::UidExpired) && self.can_start_over()
            || error.code() == Some(Code::NotFound) && self.has_lease_ended().await?
        {
            self.stage = Stage::Lost;
            return Ok(());
        }
        Err(error.into())
    }

    async fn poll(&mut self, wait: Duration) -> Result<Option<Progress>, WaitError> {
        if !wait.is_zero() {
            sleep_until(self.next_poll).await;
            self.next_poll = Instant::now() + POLL_INTERVAL_MIN;
        }

        let sent_at = self.keeper.now();
        let response = self.client.await_request(&self.claim_ids(), wait).await?;
        self.client.record_revision(response.revision);
        match response.state() {
            State::Waiting | State::Unspecified => {
                self.stage = Stage::Queued(AWAIT_TIMEOUT);
                Ok(response.waiting.map(Progress::Waiting))
            }
            State::Granted if self.keeper.now() > sent_at + GRANT_AGE_MAX => {
                self.stage = Stage::Queued(Duration::ZERO);
                Ok(None)
            }
            State::Granted => Ok(Some(self.grant(response.allocations))),
            State::Ended if !self.has_lease_ended().await? => {
                Err(WaitError::Removed(self.claim_ids().swap_remove(0).name))
            }
            State::Ended | State::Unknown => {
                self.stage = Stage::Lost;
                Ok(None)
            }
        }
    }

    fn grant(&mut self, allocations: Vec<v1::Allocation>) -> Progress {
        self.stage = Stage::Granted;
        Progress::Granted(allocations)
    }

    async fn has_lease_ended(&self) -> Result<bool> {
        match self.client.lease_get(self.request.wait_lease, None).await {
            Err(error) if error.code() == Some(Code::NotFound) => Ok(true),
            found => found.map(|_| false),
        }
    }

    fn can_start_over(&self) -> bool {
        self.given.wait_lease == 0 && !self.has_given_uid()
    }

    fn has_given_uid(&self) -> bool {
        self.given.claims.iter().any(|claim| !claim.uid.is_empty())
    }

    /// Cancels the lost request, so that its names are free, and prepares a new one.
    async fn start_over(&mut self) -> Result<(), WaitError> {
        if self.has_waited {
            self.client.cancel(&self.claim_ids()).await?;
        }
        (self.stage, self.lease, self.request) = (Stage::New, None, self.given.clone());
        if self.can_start_over() { Ok(()) } else { Err(WaitError::Lost) }
    }

    fn claim_ids(&self) -> Vec<v1::ClaimId> {
        self.request.claims.iter().map(v1::ClaimId::from).collect()
    }

    /// Ends the wait. Returns true if the cluster may have a request or a grant that the caller has
    /// not received.
    fn close(&mut self) -> bool {
        !matches!(replace(&mut self.stage, Stage::New), Stage::New | Stage::Granted)
    }

    /// Returns a future that cancels the request, unless its grant was returned, and revokes the
    /// waiter's own lease.
    fn withdrawal(&mut self) -> impl Future<Output = Result<()>> + use<> {
        let is_open = self.close();
        let client = self.client.clone();
        let claims = self.claim_ids();
        let lease = self.lease.take();
        async move {
            if is_open {
                client.cancel(&claims).await?;
            }
            if let Some(lease) = lease {
                client.lease_revoke(lease.id()).await?;
            }
            Ok(())
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        // If this fails, the request ends with its waiting lease, and an unconfirmed grant expires.
        // Until the cluster has queued the request, a uid of the caller may be that of an instance
        // which already runs.
        let may_be_a_repeat = self.stage == Stage::Sent && self.has_given_uid();
        if self.close() && !may_be_a_repeat {
            self.client.withdraw(&self.request.claims);
        }
        let withdrawal = self.withdrawal();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(withdrawal);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use futures::StreamExt as _;
    use futures::stream::FuturesUnordered;
    use parking_lot::Mutex;
    use portwarden_grpc::testing::{TestNode, claim, request};

    use super::*;
    use crate::Options;
    use crate::tests::proxy::Proxy;

    async fn connect(node: &TestNode) -> Client {
        Client::connect(vec![node.listen().await], Options::default()).unwrap()
    }

    /// Returns a waiter for the port that the allocation `a` holds.
    fn waiter_for_a(client: &Client, name: &str) -> Waiter {
        let ports = vec![request(v1::port_request::Ports::Specific(40000))];
        let claims = vec![v1::Claim { ports, uid: String::new(), ..claim(name) }];
        let request = v1::AllocateRequest { claims, ..Default::default() };
        Keeper::start(client.clone()).wait_for(request)
    }

    async fn wait_for_a(client: &Client, name: &str) -> (Waiter, v1::WaitingRequest) {
        let mut waiter = waiter_for_a(client, name);
        let place = next_place(&mut waiter).await;
        (waiter, place)
    }

    async fn next_place(waiter: &mut Waiter) -> v1::WaitingRequest {
        match waiter.next().await.unwrap() {
            Progress::Waiting(place) => place,
            granted => panic!("{granted:?}"),
        }
    }

    fn id(place: &v1::WaitingRequest) -> [v1::ClaimId; 1] {
        [v1::ClaimId { name: place.names[0].clone(), uid: place.uid.clone() }]
    }

    #[tokio::test]
    async fn dropped_waiter_passes_its_grant_to_the_next_one() {
        let client = connect(&TestNode::start().await).await;
        let (first, _) = wait_for_a(&client, "first").await;
        let (mut second, place) = wait_for_a(&client, "second").await;
        assert_eq!(place.position, 2);
        client.force_release("a", "test").await.unwrap();
        client.get("first", None).await.unwrap();
        drop(first);
        let granted = second.granted().await.unwrap();
        assert_eq!((granted[0].ports[0].number, granted[0].lease), (40000, 0));
        second.cancel().await.unwrap();
        client.get("second", None).await.expect("a returned grant belongs to the caller");
    }

    #[tokio::test]
    async fn stopped_request_ends_and_one_without_its_lease_is_submitted_again() {
        let client = connect(&TestNode::start().await).await;
        let (mut waiter, place) = wait_for_a(&client, "b").await;
        client.lease_revoke(place.lease).await.unwrap();
        let again = next_place(&mut waiter).await;
        assert!(again.uid != place.uid && again.lease != place.lease, "{again:?}");
        client.stop("b", again.ticket, "").await.unwrap();
        assert!(matches!(waiter.next().await, Err(WaitError::Removed(_))));
    }

    #[tokio::test]
    async fn grant_that_has_ended_during_a_suspension_is_not_returned() {
        let proxy = Proxy::start().await;
        let client = Proxy::patient_client(proxy.listen(pending()).await);
        let (mut waiter, place) = wait_for_a(&client, "b").await;
        let now = Arc::new(Mutex::new(Duration::ZERO));
        let clock = now.clone();
        waiter.keeper = Keeper::start_with(client.clone(), Arc::new(move || *clock.lock()));
        client.force_release("a", "test").await.unwrap();

        let gate = proxy.grants.lock().await;
        let suspend = async {
            proxy.grant_arrived.notified().await;
            client.force_release("b", "test").await.unwrap();
            client.lease_revoke(place.lease).await.unwrap();
            *now.lock() += WAITING_LEASE_TTL;
            drop(gate);
        };
        let (granted, ()) = tokio::join!(waiter.granted(), suspend);
        assert_ne!(granted.unwrap()[0].uid, place.uid);
    }

    #[tokio::test]
    async fn request_is_submitted_again_after_a_restore() {
        let node = TestNode::start().await;
        let client = connect(&node).await;
        let (mut waiter, place) = wait_for_a(&client, "b").await;
        client.switch_to(&connect(&TestNode::restored(&node.state()).await).await);
        assert_ne!(next_place(&mut waiter).await.uid, place.uid);
    }

    #[tokio::test]
    async fn check_reports_an_outage_and_keeps_the_place() {
        let client = connect(&TestNode::start().await).await;
        let (mut waiter, place) = wait_for_a(&client, "b").await;

        let options = Options { timeout: Duration::from_millis(100), ..Options::default() };
        waiter.client = Client::connect(vec!["127.0.0.1:1".to_string()], options).unwrap();
        let error = waiter.check().await.unwrap_err();
        assert!(matches!(error, WaitError::Call(ClientError::Unavailable { .. })), "{error}");

        waiter.client = client;
        assert_eq!(next_place(&mut waiter).await.ticket, place.ticket);
    }

    /// A connection can have 1024 calls at a time, and the node holds 512 of them.
    #[tokio::test]
    async fn held_calls_leave_room_for_others_and_end_with_the_grant() {
        let client = connect(&TestNode::start().await).await;
        let (_waiter, place) = wait_for_a(&client, "b").await;
        let claims = id(&place);
        let call = |_| client.await_request(&claims, Duration::from_secs(3600));
        let mut calls: FuturesUnordered<_> = (0..1100).map(call).collect();
        for _ in 512..1100 {
            assert_eq!(calls.next().await.unwrap().unwrap().state(), State::Waiting);
        }
        client.force_release("a", "test").await.unwrap();
        let states: Vec<_> = calls.map(|response| response.unwrap().state()).collect().await;
        assert_eq!(states, [State::Granted; 512]);
    }
}
