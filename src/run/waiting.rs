//! Waits in the queue of the cluster until the claim of a job is granted.
//!
//! The lease of the claim is also the waiting lease. So the program can start without a further request, and the request
//! of a killed `run` leaves the queue when that lease expires.

use std::time::Duration;

use portwarden_client::{Client, Holding, Keeper, LeaseStatus, WaitError, Waiter};
use portwarden_proto::v1;
use tokio::time::{Instant, timeout};
use tracing::{debug, info};

use super::{RunError, SUMMARY_TARGET, tenure};

/// Longest delay of the line that shows a changed position in the queue.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Timeout of each call with which a request leaves the queue. Otherwise it leaves when its lease expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a function that takes each place of a request in the queue, and passes some of them to `show` as text. The
/// lines become rarer as the wait gets longer.
pub fn report_places(mut show: impl FnMut(&str)) -> impl FnMut(&v1::WaitingRequest) {
    // The last line without the ages of the holders, the time of the first line, and the earliest time of the next one.
    let mut shown = String::new();
    let mut times = None;
    move |place| {
        let text = place.to_string();
        let now = Instant::now();
        let is_digit = |c: char| c.is_ascii_digit();
        let ageless: String =
            text.split(" for ").map(|part| part.trim_start_matches(is_digit)).collect();
        let (first, next) = times.get_or_insert((now, now));
        if ageless != shown && now >= *next {
            *next = now + (now - *first).min(REPORT_INTERVAL_MAX);
            shown = ageless;
            show(&text);
        }
    }
}

/// The request of a job while it is not granted. It outlives the future that waits, so that `run` can leave the queue
/// after a signal.
#[derive(Default)]
pub struct Pending {
    /// The lease that [`Pending::leave`] revokes.
    pub lease: Option<u64>,
    waiter: Option<Waiter>,
}

impl Pending {
    /// Requests a claim that is on `lease`, and waits for its turn until `deadline`. Returns the allocation, and a time
    /// of the keeper's clock before its grant. After an error, the caller must call [`Pending::leave`].
    pub async fn allocate(
        &mut self,
        client: &Client,
        keeper: &Keeper,
        request: v1::AllocateRequest,
        lease: &mut Holding,
        deadline: Option<Instant>,
    ) -> Result<(v1::Allocation, Duration), RunError> {
        let first = |granted: Vec<v1::Allocation>| granted.into_iter().next().unwrap_or_default();
        if request.wait_lease == 0 {
            let requested_at = keeper.now();
            return Ok((first(client.submit(request).await?.allocations), requested_at));
        }
        let waiter = self.waiter.insert(keeper.wait_for(request));
        // The first place is always shown.
        let mut has_waited = false;
        let show = report_places(|text| {
            has_waited = true;
            info!(target: SUMMARY_TARGET, "{text}");
        });
        let held = first(waiter.granted_before(deadline, show).await?);
        if has_waited && !wait_until_renewed(lease, keeper).await {
            tenure::release_allocation(client, &held, None).await?;
            return Err(RunError::PlaceLost);
        }
        Ok((held, waiter.not_granted_at()))
    }

    /// Withdraws the request, including a grant that is still on its way, and revokes the lease.
    pub async fn leave(&mut self, client: &Client) {
        if let Some(waiter) = self.waiter.take()
            && !matches!(timeout(LEAVE_TIMEOUT, waiter.cancel()).await, Ok(Ok(())))
        {
            debug!("cannot cancel the request; it ends with its lease");
        }
        if let Some(lease) = self.lease.take() {
            let _ = timeout(LEAVE_TIMEOUT, tenure::revoke(client, lease)).await;
        }
    }
}

/// Waits until half of the lease's time is certainly left, and returns false if it has ended. After an outage, the grant
/// can arrive before the next renewal.
async fn wait_until_renewed(lease: &mut Holding, keeper: &Keeper) -> bool {
    loop {
        match lease.status() {
            LeaseStatus::Held { until } if until >= keeper.now() + lease.ttl() / 2 => return true,
            LeaseStatus::Gone => return false,
            _ => lease.changed().await,
        };
    }
}

impl From<WaitError> for RunError {
    fn from(error: WaitError) -> RunError {
        match error {
            WaitError::Call(error) => RunError::Call(error),
            WaitError::Lost => RunError::PlaceLost,
            WaitError::Removed(_) => RunError::Requested(error.to_string()),
            WaitError::TimedOut(_) => RunError::NotGranted(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_of_the_place_are_shown_at_doubling_intervals() {
        let (began, mut shown_at) = (Instant::now(), Vec::new());
        let mut report = report_places(|_| shown_at.push(began.elapsed().as_secs()));
        for seconds in (0..200).step_by(5) {
            let (position, reason) = (1 + seconds.min(50), format!("held by a for {seconds} s"));
            let place = v1::WaitingRequest { position, reason, ..Default::default() };
            report(&place);
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        drop(report);
        assert_eq!(shown_at, [0, 5, 10, 20, 40, 80]);
    }
}
