//! Single calls for the queue and for quotas. A [`Waiter`](crate::Waiter) runs a whole wait.

use std::time::Duration;

use portwarden_proto::{methods, v1};

use crate::{Client, Listing, Result};

impl Client {
    /// Returns the state of the request with these claims. While it is in the queue, the call takes
    /// up to `wait`.
    ///
    /// The call can also return earlier without a change, for example if its node fails.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn await_request(
        &self,
        claims: &[v1::ClaimId],
        wait: Duration,
    ) -> Result<v1::AwaitResponse> {
        let request = |wait_ms| v1::AwaitRequest { claims: claims.to_vec(), wait_ms };
        if !wait.is_zero() {
            // The long poll bypasses `call`, which would mistake the silence of the node for a
            // failure, and probe it several times a second.
            let mut rotation = self.rotation();
            let held = request(portwarden_proto::ms(wait));
            let time_limit = wait.saturating_add(self.shared.attempt_timeout);
            let response = self.call_once(methods::AWAIT, rotation.endpoint(), &held, time_limit);
            if let Ok(response) = response.await {
                rotation.answered();
                return Ok(response);
            }
        }
        self.call(methods::AWAIT, request(0)).await
    }

    /// Removes a request from the queue, or releases its allocations if it was granted meanwhile.
    /// No instance of the request may run. The cluster never grants these uids afterwards.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn cancel(&self, claims: &[v1::ClaimId]) -> Result<v1::CancelResponse> {
        let response =
            self.call(methods::CANCEL, v1::CancelRequest { claims: claims.to_vec() }).await?;
        self.record_revision(response.revision);
        Ok(response)
    }

    /// Records that `runner` is about to start the program of a grant, and moves the grant to its
    /// lease. Only the claims of `portwarden run` and `portwarden submit` need this.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the grant has ended.
    /// - `COLLECTED` if another process has collected or confirmed it.
    /// - A [common error](Client#common-errors).
    pub async fn collect(
        &self,
        held: &v1::Allocation,
        lease: u64,
        runner: v1::Runner,
    ) -> Result<v1::Allocation> {
        let name = held.name.clone();
        let (token, runner) = (held.token, Some(runner));
        self.collect_with(v1::CollectRequest { name, token, lease, runner, ..Default::default() })
            .await
    }

    /// Like [`Client::collect`], with the fields that a rank of a server needs.
    ///
    /// # Errors
    ///
    /// As for [`Client::collect`].
    pub async fn collect_with(&self, request: v1::CollectRequest) -> Result<v1::Allocation> {
        Ok(self.call(methods::COLLECT, request).await?.allocation.unwrap_or_default())
    }

    /// Changes the time limit or the priority of an allocation, or of a waiting request with its
    /// ticket as `token`. `None` keeps a value. A changed limit still counts from the grant.
    ///
    /// # Errors
    ///
    /// - `TOKEN` if the allocation has another token.
    /// - `INVALID_ARGUMENT` for a new time limit if the instance was already asked to end, or would
    ///   keep GPUs that are reserved for a waiting request.
    /// - A [common error](Client#common-errors).
    pub async fn update(
        &self,
        name: &str,
        token: u64,
        time: Option<Duration>,
        priority: Option<i32>,
    ) -> Result<v1::UpdateAllocationResponse> {
        let time_ms = time.map(portwarden_proto::ms);
        let request = v1::UpdateAllocationRequest { name: name.into(), token, time_ms, priority };
        self.call(methods::UPDATE, request).await
    }

    /// Returns the waiting requests by position, at one revision, like [`Client::list`].
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn queue(
        &self,
        request: v1::ListQueueRequest,
    ) -> Result<Listing<v1::WaitingRequest>> {
        self.all_pages(async |page_token| {
            let request = v1::ListQueueRequest { page_token, ..request.clone() };
            let page = self.call(methods::QUEUE_LIST, request).await?;
            Ok((page.requests, page.next_page_token, page.revision))
        })
        .await
    }

    /// Replaces the quota of an owner, or the default quota if `owner` is empty. A quota without
    /// limits removes it.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn quota_set(&self, owner: &str, quota: v1::Quota) -> Result<v1::SetQuotaResponse> {
        let request = v1::SetQuotaRequest { owner: owner.into(), quota: Some(quota) };
        self.call(methods::QUOTA_SET, request).await
    }

    /// Changes only the limits that `changes` has. Concurrent changes of other limits stay.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn quota_change(
        &self,
        owner: &str,
        changes: v1::Quota,
    ) -> Result<v1::SetQuotaResponse> {
        self.modify(methods::QUOTA_SET, async |client| {
            let (default, owners) = client.quotas(owner).await?;
            let old = if owner.is_empty() {
                Some(default)
            } else {
                owners.first().and_then(|row| row.quota)
            };
            let quota = Some(changes.or(old.unwrap_or_default()));
            Ok(v1::SetQuotaRequest { owner: owner.into(), quota })
        })
        .await
    }

    /// Replaces the members of a team, whose name begins with `@`.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn team_set(&self, team: &str, members: Vec<String>) -> Result<v1::SetQuotaResponse> {
        self.call(methods::TEAM_SET, v1::SetTeamRequest { team: team.into(), members }).await
    }

    /// Reads the quotas, and returns a function from an owner to its grace. That is `default_ms` if
    /// no quota sets one.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::quotas`].
    pub async fn graces(&self, default_ms: u64) -> Result<impl Fn(&str) -> Duration + use<>> {
        let (default, owners) = self.quotas("").await?;
        Ok(move |owner: &str| {
            let own = owners
                .iter()
                .find(|entry| entry.owner == owner)
                .and_then(|entry| entry.quota?.max_grace_ms);
            Duration::from_millis(own.or(default.max_grace_ms).unwrap_or(default_ms))
        })
    }

    /// Returns the default quota, and the quota and the use of `owner`, or of all owners if it is
    /// empty.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn quotas(&self, owner: &str) -> Result<(v1::Quota, Vec<v1::OwnerQuota>)> {
        let pages = self.all_pages(async |page_token| {
            let request =
                v1::ListQuotasRequest { owner: owner.into(), page_token, ..Default::default() };
            let page = self.call(methods::QUOTA_LIST, request).await?;
            Ok((vec![(page.default_quota, page.owners)], page.next_page_token, page.revision))
        });
        let pages = pages.await?.items;
        let default = pages.first().and_then(|(default, _)| *default).unwrap_or_default();
        Ok((default, pages.into_iter().flat_map(|(_, owners)| owners).collect()))
    }
}
