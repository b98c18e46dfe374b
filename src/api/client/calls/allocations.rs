//! Calls that read, change and end existing allocations.

use portwarden_proto::{methods, v1};
use tokio::time::Instant;
use tonic::Code;

use super::release::by_holder;
#[cfg(doc)]
use crate::Reason;
use crate::transport::batch::Command;
use crate::{Client, ClientError, Listing, Result};

impl Client {
    /// Confirms that the instance of an allocation runs. The allocation changes from `RESERVED` to
    /// `BOUND`.
    ///
    /// If the instance missed its confirm deadline, its allocation is `LINGERING` and detached from
    /// its lease. This method then confirms it again and returns it to the same lease, which must
    /// still be alive.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the allocation or its lease has ended.
    /// - `FAILED_PRECONDITION` if the token or the ports of the allocation have changed.
    /// - A [common error](Client#common-errors).
    pub async fn confirm(&self, held: &v1::Allocation) -> Result<v1::ConfirmResponse> {
        self.confirm_held(held, None, None).await
    }

    pub(crate) async fn confirm_held(
        &self,
        held: &v1::Allocation,
        liveness: Option<v1::Liveness>,
        ready: Option<bool>,
    ) -> Result<v1::ConfirmResponse> {
        let v1::Allocation { name, token, lease, ports, .. } = held;
        let deadline = Instant::now() + self.timeout;
        let confirm = |version, uncertain| {
            let liveness = liveness.clone();
            let name = name.clone();
            let token = *token;
            let lease = *lease;
            let request = v1::ConfirmRequest { name, token, version, lease, liveness, ready };
            let client = self.until(deadline);
            let command = Command::Confirm(request);
            async move { client.call_after(methods::CONFIRM, command, uncertain).await }
        };

        let failed = match confirm(held.version, None).await {
            Err(error) if error.code() == Some(Code::FailedPrecondition) => error,
            Err(error @ ClientError::OutcomeUnknown { .. }) => error,
            answer => return answer,
        };

        // The allocation may linger, or an attempt without a response may have confirmed it.
        let uncertain = match &failed {
            ClientError::OutcomeUnknown { why } => Some(why.clone()),
            _ => None,
        };
        let Ok(v1::GetResponse { allocation: Some(found), revision, .. }) =
            self.until(deadline).get(name, None).await
        else {
            return Err(failed);
        };

        let has_handle = liveness.is_none() || found.liveness == liveness;
        let has_lease = *lease == 0 || found.lease == *lease;
        match found.phase() {
            _ if found.token != *token || found.ports != *ports => Err(failed),
            v1::Phase::Lingering => confirm(found.version, uncertain).await,
            _ if !has_handle || !has_lease => Err(failed),
            // The copy may be older than an earlier confirmation. Only the readiness can change.
            v1::Phase::Bound if ready.is_some() => confirm(found.version, uncertain).await,
            v1::Phase::Bound if uncertain.is_some() => {
                Ok(v1::ConfirmResponse { allocation: Some(found), revision })
            }
            _ => Err(failed),
        }
    }

    /// Confirms an allocation with full control over the request: a liveness handle for the agent,
    /// or a new lease after the last one has ended.
    ///
    /// A `version` of 0 accepts any version. A lingering allocation becomes `BOUND` again, without
    /// a lease if the request names none.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the allocation or the lease has ended.
    /// - `TOKEN` or `VERSION` if the allocation has another one.
    /// - `INVALID_ARGUMENT` if the liveness handle is from another machine or boot.
    /// - A [common error](Client#common-errors).
    pub async fn confirm_with(&self, request: v1::ConfirmRequest) -> Result<v1::ConfirmResponse> {
        self.call_command(methods::CONFIRM, Command::Confirm(request)).await
    }

    /// Releases the allocation with this name and token.
    ///
    /// The response has `released: false` if the allocation no longer existed, for example because
    /// an earlier attempt of the same call released it.
    ///
    /// An allocation with a liveness handle keeps its GPUs until the worker's agent has seen the
    /// instance end. `now` in [`Client::release_with`] avoids that wait.
    ///
    /// # Errors
    ///
    /// `TOKEN` if the allocation has another token, or a [common error](Client#common-errors).
    pub async fn release(&self, name: &str, token: u64) -> Result<v1::ReleaseResponse> {
        self.release_with(by_holder(name, token)).await
    }

    /// Releases an allocation with full control over the request, such as `may_run` and `now`. A
    /// request with `force` is never retried (see [`Client::force_release`]).
    ///
    /// # Errors
    ///
    /// The errors of [`Client::release`].
    pub async fn release_with(&self, request: v1::ReleaseRequest) -> Result<v1::ReleaseResponse> {
        let method = match request.authority {
            Some(v1::release_request::Authority::Force(_)) => methods::FORCE_RELEASE,
            _ => methods::RELEASE,
        };
        let answer = self.call_command(method, Command::Release(request)).await?;
        self.record_revision(answer.revision);
        Ok(answer)
    }

    /// Releases an allocation without its token, as an operator's override. The cluster logs the
    /// reason. GPUs and host memory stay allocated until the worker's agent has seen the instance
    /// end.
    ///
    /// The client never retries this call, because the name may have a new holder by then. After a
    /// lost response it returns [`ClientError::OutcomeUnknown`].
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn force_release(&self, name: &str, reason: &str) -> Result<v1::ReleaseResponse> {
        let force = v1::Force { reason: reason.into() };
        let authority = Some(v1::release_request::Authority::Force(force));
        let request = v1::ReleaseRequest { name: name.into(), authority, ..Default::default() };
        self.release_with(request).await
    }

    /// Replaces the ports on which an instance does not listen at its worker's address. Service
    /// discovery leaves them out.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if the allocation has ended, `TOKEN` if it has another token, or a [common
    /// error](Client#common-errors).
    pub async fn set_loopback_ports(
        &self,
        name: &str,
        token: u64,
        ports: Vec<u32>,
    ) -> Result<v1::SetLoopbackPortsResponse> {
        let request = v1::SetLoopbackPortsRequest { name: name.into(), token, ports };
        self.call(methods::SET_LOOPBACK_PORTS, request).await
    }

    /// Marks an instance as [unhealthy](v1::Unhealthy) because of a `failure`, or removes the mark
    /// with `None`. Each call is a write, so report only changes.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if the allocation has ended, `TOKEN` if it has another token, or a [common
    /// error](Client#common-errors).
    pub async fn set_health(
        &self,
        name: &str,
        token: u64,
        failure: Option<&str>,
    ) -> Result<v1::SetHealthResponse> {
        let request = v1::SetHealthRequest {
            name: name.into(),
            token,
            unhealthy: failure.is_some(),
            reason: failure.unwrap_or_default().into(),
        };
        self.call(methods::SET_HEALTH, request).await
    }

    /// Reports that another program uses a port of this allocation ("address in use").
    ///
    /// The cluster quarantines the port and replaces it with the next free port of the range. If
    /// there is none, it reclaims the allocation and sets `reclaimed` in the response. A `version`
    /// of 0 accepts any version of the allocation. [`Client::start_on`] runs the whole loop.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the allocation has ended.
    /// - `TOKEN` or `VERSION` if the allocation has another one.
    /// - `PORT_NOT_HELD` if it does not hold the port.
    /// - `FAILED_PRECONDITION` if its worker is lost or unverified.
    /// - A [common error](Client#common-errors).
    pub async fn report_conflict(
        &self,
        name: &str,
        token: u64,
        version: u64,
        port: u32,
    ) -> Result<v1::ReportConflictResponse> {
        let request = v1::ReportConflictRequest {
            name: name.into(),
            token,
            version,
            port,
            ..Default::default()
        };
        self.call_command(methods::REPORT_CONFLICT, Command::ReportConflict(request)).await
    }

    /// Returns one allocation by name. Without `read` the result is linearizable.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if no allocation has this name, or a [common error](Client#common-errors).
    pub async fn get(&self, name: &str, read: Option<v1::ReadOptions>) -> Result<v1::GetResponse> {
        let request = v1::GetRequest { name: name.into(), read };
        self.call_command(methods::GET, Command::Get(request)).await
    }

    /// Returns all allocations that match the filters of the request, at one revision.
    ///
    /// The listing starts over if the node no longer keeps its revision, up to eight times.
    ///
    /// # Errors
    ///
    /// [`Reason::PageExpired`] if the listing has started over too often, or a [common
    /// error](Client#common-errors).
    pub async fn list(&self, request: v1::ListRequest) -> Result<Listing<v1::Allocation>> {
        self.list_map(request, |allocation| allocation).await
    }

    /// Like [`Client::list`], but converts each page as it arrives. A caller that keeps little of
    /// each allocation then needs little memory.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn list_map<T>(
        &self,
        request: v1::ListRequest,
        convert: fn(v1::Allocation) -> T,
    ) -> Result<Listing<T>> {
        self.list_pages(request, move |page| page.into_iter().map(convert)).await
    }

    /// Like [`Client::list_map`], but `convert` gets a whole page, and returns any number of items.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn list_pages<I: IntoIterator>(
        &self,
        request: v1::ListRequest,
        convert: impl Fn(Vec<v1::Allocation>) -> I,
    ) -> Result<Listing<I::Item>> {
        self.all_pages(async |page_token| {
            let request = v1::ListRequest { page_token, ..request.clone() };
            let page = self.call(methods::LIST, request).await?;
            let items = convert(page.allocations).into_iter().collect();
            Ok((items, page.next_page_token, page.revision))
        })
        .await
    }
}
