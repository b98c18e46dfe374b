//! Counts the bytes of requests and responses against the budget of their caller.
//!
//! The module `net::budget` explains what happens above a limit.
//!
//! - The bytes of a request count from their arrival until the call has ended. A request that does
//!   not arrive completely within [`REQUEST_TIMEOUT`] fails.
//! - The bytes of a response count until they have been sent. If its client does not read them, the
//!   HTTP library keeps them in its buffers, also after it has dropped the body. So the permits of
//!   a response belong to its bytes.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http_body::{Body as _, Frame, SizeHint};
use portwarden_listener::budget::{ConnectionBudget, RequestBytes, UNCOUNTED_MAX_BYTES};
use portwarden_listener::connections::ConnectInfo;
use portwarden_listener::pool::Busy;
use portwarden_server::{CallError, Deadline, RETRY_AFTER};
use prost::bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Sleep, sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Response};

use super::errors;
use super::large_responses::acquire_before;
use super::limits::REQUEST_MAX_BYTES;

/// How long a request can take to arrive completely.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The connection is closed if its client has not read a large response after this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The budget of a call. Without a TCP connection, for example in a simulation, there are no
/// limits.
pub(super) struct CallBudget(Option<Arc<ConnectionBudget>>);

impl CallBudget {
    /// Returns the budget for a request whose caller is identified.
    pub fn of(connection: Option<&ConnectInfo>) -> CallBudget {
        CallBudget(connection.map(|connection| connection.budget().clone()))
    }

    /// Counts a call until the permit is dropped. Urgent calls can use additional capacity.
    pub fn start_call(&self, is_urgent: bool) -> Result<Option<impl Sized>, Status> {
        let Some(budget) = &self.0 else { return Ok(None) };
        budget.start_call(is_urgent).map(Some).ok_or_else(overloaded)
    }

    /// Counts a long poll until the permits are dropped. Returns `None` if the budget for long
    /// polls is used up, and the call must respond at once.
    pub fn hold_call(&self) -> Option<Option<impl Sized>> {
        self.0.as_ref().map_or(Some(None), |budget| budget.hold_call().map(Some))
    }

    /// Counts a stream, such as a watch, until the permits are dropped.
    pub fn start_stream(&self) -> Result<ResponsePermits, Status> {
        let permits = ResponsePermits::default();
        if let Some(budget) = &self.0 {
            permits.set(budget.start_stream().ok_or_else(overloaded)?);
        }
        Ok(permits)
    }

    /// Limits the time and the size of a request that arrives.
    pub fn limit(&self, body: Body) -> RequestBody {
        let bytes = self.0.clone().map(RequestBytes::new);
        RequestBody { body, bytes, max_bytes: self.request_max_bytes(), time_limit: None }
    }

    pub fn request_max_bytes(&self) -> usize {
        self.0.as_ref().map_or(REQUEST_MAX_BYTES, |budget| budget.caps().request_bytes)
    }

    /// Keeps the connection from counting as idle until the value is dropped.
    pub fn busy(&self) -> Option<Busy> {
        self.0.as_ref().map(|budget| budget.busy())
    }

    /// Counts a received message until the value is dropped.
    pub fn count_request(&self, message: &Bytes) -> Result<Option<RequestBytes>, Status> {
        let Some(budget) = &self.0 else { return Ok(None) };
        if message.len() <= UNCOUNTED_MAX_BYTES {
            return Ok(None);
        }

        let mut bytes = RequestBytes::new(budget.clone());
        if bytes.add(message.len()) { Ok(Some(bytes)) } else { Err(overloaded()) }
    }

    /// Prepares a response that can be large. Returns `None` if there are no limits.
    pub fn large_response(&self) -> Option<LargeResponse> {
        let budget = self.0.clone()?;
        Some(LargeResponse { budget, permits: ResponsePermits::default() })
    }

    /// Closes the connection if the permits are not returned in time.
    pub fn limit_reading(&self, permits: &ResponsePermits) {
        let Some(budget) = self.0.clone() else { return };
        let (unread, read) = oneshot::channel();
        let _ = permits.0.unread.set(unread); // fails if the response has a limit already
        tokio::spawn(async move {
            if timeout(RESPONSE_TIMEOUT, read).await.is_err() {
                budget.close();
            }
        });
    }

    /// Whether a response of this size needs [`CallBudget::count_response`].
    pub fn counts_unsent(&self, bytes: usize) -> bool {
        self.0.as_ref().is_some_and(|budget| budget.counts_unsent(bytes))
    }

    /// Counts the bytes of a response until they have been sent, and then returns the permits.
    pub fn count_response<B>(&self, body: B, permits: ResponsePermits) -> ResponseBody<B> {
        ResponseBody { body, budget: self.0.clone(), permits, _busy: self.busy() }
    }
}

/// If the response is an error, counts it until it has been sent.
pub(super) fn count_error(
    budget: &Arc<ConnectionBudget>,
    mut response: Response<Body>,
) -> Response<Body> {
    if !response.status().is_success() {
        let budget = CallBudget(Some(budget.clone()));
        return response.map(|body| Body::new(budget.count_response(body, Default::default())));
    }
    // An error of gRPC has only headers. HPACK does not keep a sensitive one, so it is dropped when
    // it is sent.
    let bytes = response.headers().values().map(HeaderValue::len).sum();
    if let Some(code) = response.headers_mut().get_mut(Status::GRPC_STATUS) {
        let counted = budget.count_as(bytes, Bytes::copy_from_slice(code.as_bytes()), ());
        *code = HeaderValue::from_maybe_shared(counted).expect("these are the bytes of a header");
        code.set_sensitive(true);
    }
    response
}

fn overloaded() -> Status {
    errors::overloaded(RETRY_AFTER)
}

/// The permits of a response. Clones share them. They are returned once all clones are dropped.
#[derive(Clone, Default)]
pub(super) struct ResponsePermits(Arc<Permits>);

#[derive(Default)]
struct Permits {
    acquired: OnceLock<Vec<OwnedSemaphorePermit>>,
    /// Dropped together with the permits, which ends the time limit for reading the response.
    unread: OnceLock<oneshot::Sender<()>>,
}

impl ResponsePermits {
    fn set(&self, acquired: Vec<OwnedSemaphorePermit>) {
        let _ = self.0.acquired.set(acquired); // each response acquires its permits once
    }
}

/// A response that can be large. It needs permits before the node builds it.
pub(super) struct LargeResponse {
    budget: Arc<ConnectionBudget>,
    pub permits: ResponsePermits,
}

impl LargeResponse {
    /// Waits for the permits, unless the response has them already.
    pub async fn acquire(&self, deadline: Deadline) -> Result<(), Status> {
        if self.permits.0.acquired.get().is_some() {
            return Ok(());
        }
        let mut acquired = Vec::new();
        for level in self.budget.large_responses() {
            acquired.push(acquire_before(level, deadline).await.map_err(errors::call)?);
        }
        self.permits.set(acquired);
        Ok(())
    }
}

/// The body of a request, with limits for its size and its time.
pub(super) struct RequestBody {
    body: Body,
    bytes: Option<RequestBytes>,
    max_bytes: usize,
    /// The timer starts only when the node first has to wait for data, because most requests arrive
    /// in one piece.
    time_limit: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    /// Reads the whole request.
    pub async fn read_all(&mut self) -> Result<Vec<u8>, Status> {
        let max_bytes = self.max_bytes;
        let too_large =
            || Status::out_of_range(format!("the request must have at most {max_bytes} bytes"));
        if self.size_hint().lower() > max_bytes as u64 {
            return Err(too_large());
        }
        let mut received = Vec::new();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut *self).poll_frame(cx)).await {
            let Ok(data) = frame?.into_data() else { continue };
            received.extend_from_slice(&data);
            if received.len() > max_bytes {
                return Err(too_large());
            }
        }
        Ok(received)
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let RequestBody { body, bytes, time_limit, .. } = self.get_mut();
        let frame = match Pin::new(body).poll_frame(cx) {
            Poll::Pending if bytes.is_some() => {
                let limit = time_limit.get_or_insert_with(|| Box::pin(sleep(REQUEST_TIMEOUT)));
                let late = || errors::call(CallError::Expired);
                return limit.as_mut().poll(cx).map(|()| Some(Err(late())));
            }
            frame => ready!(frame),
        };

        let received = frame.map(|frame| {
            let frame = frame?;
            let length = frame.data_ref().map_or(0, Bytes::len);
            let fits_budget = bytes.as_mut().is_none_or(|bytes| bytes.add(length));
            if fits_budget { Ok(frame) } else { Err(overloaded()) }
        });
        Poll::Ready(received)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of a response. Its bytes count until they have been sent.
pub(super) struct ResponseBody<B> {
    body: B,
    budget: Option<Arc<ConnectionBudget>>,
    permits: ResponsePermits,
    _busy: Option<Busy>,
}

impl<B: http_body::Body<Data = Bytes> + Unpin> http_body::Body for ResponseBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let ResponseBody { body, budget, permits, .. } = self.get_mut();
        let frame = ready!(Pin::new(body).poll_frame(cx));
        let counted = |data: Bytes| match &*budget {
            Some(budget) if budget.counts_unsent(data.len()) => {
                budget.count_unsent(data, permits.clone())
            }
            _ => data,
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(counted))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of a stream that can end with a status before its service ends it.
pub(super) struct EndingBody<B, F> {
    body: B,
    ended: Pin<Box<F>>,
    is_over: bool,
}

impl<B, F> EndingBody<B, F> {
    pub fn new(body: B, ended: F) -> Self {
        EndingBody { body, ended: Box::pin(ended), is_over: false }
    }
}

impl<B, F> http_body::Body for EndingBody<B, F>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    F: Future<Output = Status>,
{
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let EndingBody { body, ended, is_over } = self.get_mut();
        if *is_over {
            return Poll::Ready(None);
        }
        let Poll::Ready(status) = ended.as_mut().poll(cx) else {
            return Pin::new(body).poll_frame(cx);
        };
        *is_over = true;
        let mut trailers = HeaderMap::new();
        // This fails only for a message that is not a valid header value.
        let _ = status.add_header(&mut trailers);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over || self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _, stream};
    use portwarden_listener::budget::{
        LARGE_PER_CONNECTION_MAX, REQUESTS_PER_CONNECTION_MAX_BYTES,
    };
    use portwarden_listener::caps::Caps;
    use portwarden_listener::pool::{ConnectionPermit, ConnectionPool};
    use tokio::time::Instant;
    use tonic::Code;

    use super::*;

    fn connection() -> (ConnectionPermit, CallBudget) {
        let place = ConnectionPool::new(1).enter(None).expect("there is a free place");
        let budget = ConnectionBudget::new(Arc::default(), &place, &Caps::FLEET);
        (place, CallBudget(Some(budget)))
    }

    /// A body that sends these parts, and then nothing without an end.
    fn endless(parts: Vec<Bytes>) -> Body {
        let parts = stream::iter(parts).map(Ok::<_, !>);
        Body::new(axum::body::Body::from_stream(parts.chain(stream::pending())))
    }

    async fn next(
        body: &mut (impl http_body::Body<Data = Bytes, Error = Status> + Unpin),
    ) -> Result<Bytes, Status> {
        let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
        Ok(frame.expect("the body has not ended")?.into_data().expect("data"))
    }

    #[tokio::test(start_paused = true)]
    async fn request_must_arrive_in_time_and_within_the_budget() {
        let (_permit, budget) = connection();
        let began = Instant::now();
        let mut slow = budget.limit(endless(vec!["abc".into()]));
        assert_eq!(next(&mut slow).await.unwrap(), "abc");
        assert_eq!(next(&mut slow).await.unwrap_err().code(), Code::DeadlineExceeded);
        assert!(began.elapsed() >= REQUEST_TIMEOUT);

        let part = Bytes::from(vec![0; REQUESTS_PER_CONNECTION_MAX_BYTES / 2]);
        let mut large = budget.limit(endless(vec![part.clone(); 3]));
        assert!(next(&mut large).await.is_ok());
        assert!(next(&mut large).await.is_ok());
        assert!(budget.count_request(&part).is_err());
        assert_eq!(next(&mut large).await.unwrap_err().code(), Code::ResourceExhausted);
        drop(large);
        assert!(budget.count_request(&part).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn permits_of_a_large_response_return_after_its_bytes() {
        let (place, budget) = connection();
        let mut unsent = Vec::new();
        let start = async || {
            let response = budget.large_response().expect("the connection has limits");
            response.acquire(Instant::now() + Duration::from_secs(1)).await?;
            Ok::<_, Status>(response.permits)
        };
        for _ in 0..LARGE_PER_CONNECTION_MAX {
            let permits = start().await.expect("there are free permits");
            budget.limit_reading(&permits);
            let data = Bytes::from(vec![0; UNCOUNTED_MAX_BYTES + 1]);
            let mut body = budget.count_response(axum::body::Body::from(data), permits);
            let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
            unsent.push(frame.expect("a frame").expect("no error").into_data().expect("data"));
        }
        // All bodies are dropped, but their bytes are not.
        assert_eq!(start().await.map(drop).unwrap_err().code(), Code::ResourceExhausted);
        unsent.pop();
        let free = start().await;
        assert!(free.is_ok());
        let closed = || poll_fn(|cx| place.closing().poll_closed(cx)).now_or_never().is_some();
        assert!(!closed());
        sleep(RESPONSE_TIMEOUT).await;
        assert!(closed(), "the client has not read the responses");
    }
}
