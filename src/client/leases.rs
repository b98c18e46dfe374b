//! Calls for leases. A [`Keeper`](super::Keeper) keeps leases alive.

use std::time::Duration;

use portwarden_proto::{methods, v1};

use super::batch::Command;
use super::{Client, Listing, Result};

impl Client {
    /// Creates a lease with this TTL (1 s to 24 h), counted in whole milliseconds.
    ///
    /// The client retries the call after a lost response: the extra lease expires unused. A
    /// holder must count the TTL from before the call, as [`Keeper::grant`](super::Keeper::grant)
    /// does.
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
    pub async fn lease_revoke(&self, id: u64) -> Result<v1::RevokeResponse> {
        self.call(methods::LEASE_REVOKE, v1::RevokeRequest { id }).await
    }

    /// Returns a lease with the names of its allocations; `NOT_FOUND` if it has ended.
    pub async fn lease_get(
        &self,
        id: u64,
        read: Option<v1::ReadOptions>,
    ) -> Result<v1::GetLeaseResponse> {
        self.call(methods::LEASE_GET, v1::GetLeaseRequest { id, read }).await
    }

    /// Returns all leases at one revision, sorted by id, like [`Client::list`].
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
