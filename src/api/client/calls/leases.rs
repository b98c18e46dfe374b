//! Calls for leases. A [`Keeper`](crate::Keeper) keeps leases alive.

use std::time::Duration;

use portwarden_proto::{methods, v1};

use crate::transport::batch::Command;
use crate::{Client, Listing, Result};

impl Client {
    /// Creates a lease with this TTL (1 s to 24 h), counted in whole milliseconds.
    ///
    /// The client retries the call after a lost response: the extra lease expires unused. A
    /// holder must count the TTL from before the call, as [`Keeper::grant`](crate::Keeper::grant)
    /// does.
    ///
    /// # Errors
    ///
    /// `INVALID_ARGUMENT` if the TTL is out of range, or a [common error](Client#common-errors).
    pub async fn lease_grant(&self, ttl: Duration) -> Result<v1::GrantResponse> {
        let ttl_ms = portwarden_proto::ms(ttl);
        let answer = self.call(methods::LEASE_GRANT, v1::GrantRequest { ttl_ms }).await?;
        self.record_revision(answer.revision);
        Ok(answer)
    }

    /// Ends a lease at once, with the same effects as its expiry.
    ///
    /// The response has `revoked: false` if the lease no longer existed, for example because an
    /// earlier attempt of the same call ended it.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn lease_revoke(&self, id: u64) -> Result<v1::RevokeResponse> {
        self.call(methods::LEASE_REVOKE, v1::RevokeRequest { id }).await
    }

    /// Returns a lease with the names of its allocations.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if the lease has ended, or a [common error](Client#common-errors).
    pub async fn lease_get(
        &self,
        id: u64,
        read: Option<v1::ReadOptions>,
    ) -> Result<v1::GetLeaseResponse> {
        self.call(methods::LEASE_GET, v1::GetLeaseRequest { id, read }).await
    }

    /// Returns all leases at one revision, sorted by id, like [`Client::list`].
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn lease_list(&self, request: v1::ListLeasesRequest) -> Result<Listing<v1::Lease>> {
        self.all_pages(async |page_token| {
            let request = v1::ListLeasesRequest { page_token, ..request.clone() };
            let page = self.call(methods::LEASE_LIST, request).await?;
            Ok((page.leases, page.next_page_token, page.revision))
        })
        .await
    }

    /// Puts the caller's own allocation on a lease, or with 0 detaches it.
    /// [`Client::take_over_with`] moves it between leases.
    ///
    /// A `version` of 0 accepts any version of the allocation.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the allocation or the lease has ended.
    /// - `TOKEN` or `VERSION` if the allocation has another one.
    /// - `LEASED` if it is on another lease, and `LINGERING` if it lingers.
    /// - A [common error](Client#common-errors).
    pub async fn attach(
        &self,
        name: &str,
        token: u64,
        version: u64,
        lease: u64,
    ) -> Result<v1::AttachResponse> {
        let request = v1::AttachRequest { name: name.into(), token, version, lease };
        self.call_command(methods::ATTACH, Command::Attach(request)).await
    }
}
