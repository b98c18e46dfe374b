//! Calls for the status, the members and the settings of the cluster.

use std::time::Duration;

use portwarden_proto::{Reason, methods, v1};
use tokio::time::Instant;

use crate::{Client, Result};

/// With less time left than this, the client does not ask again whether a member has caught up.
const SHORTEST_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

impl Client {
    /// Returns the state of the cluster as the first node that answers sees it.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn status(&self) -> Result<v1::StatusResponse> {
        self.call(methods::STATUS, v1::StatusRequest {}).await
    }

    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn members(&self) -> Result<Vec<v1::Member>> {
        Ok(self.members_and_sizing().await?.members)
    }

    /// Returns the members with their roles and endpoints only. The node answers from its own log,
    /// so this is cheap.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn member_endpoints(&self) -> Result<Vec<v1::Member>> {
        let request = v1::ListMembersRequest { endpoints_only: true };
        Ok(self.call(methods::MEMBERS, request).await?.members)
    }

    /// Returns the name of this client as a caller, such as `unix:alice`. It is empty without
    /// authentication.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn caller(&self) -> Result<String> {
        let request = v1::ListMembersRequest { endpoints_only: true };
        Ok(self.call(methods::MEMBERS, request).await?.caller)
    }

    /// Returns the members, and the number of voters that the cluster maintains automatically.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn members_and_sizing(&self) -> Result<v1::ListMembersResponse> {
        self.call(methods::MEMBERS, v1::ListMembersRequest::default()).await
    }

    /// Adds a node as a learner, which receives the log and does not vote. `peer` and `client` are
    /// its addresses for nodes and for clients, as `host:port`.
    ///
    /// Like the other membership methods, it returns all members after the change.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if the membership does not allow this node, or a [common
    /// error](Client#common-errors).
    pub async fn member_add(&self, id: u64, peer: &str, client: &str) -> Result<Vec<v1::Member>> {
        let request = v1::AddMemberRequest { id, peer: peer.into(), client: client.into() };
        Ok(self.call(methods::MEMBER_ADD, request).await?.members)
    }

    /// Makes a learner a voter. Waits within the timeout until the learner has caught up with the
    /// log.
    ///
    /// # Errors
    ///
    /// - [`Reason::Lagging`] if the change needs a member that has not caught up with the log.
    /// - `MEMBERSHIP` if the change is not allowed now. The message has the reason.
    /// - A [common error](Client#common-errors).
    pub async fn member_promote(&self, id: u64) -> Result<Vec<v1::Member>> {
        self.while_lagging(async |client| {
            client.call(methods::MEMBER_PROMOTE, v1::MemberRequest { id }).await
        })
        .await
    }

    /// Retries a membership change within the timeout while the leader refuses it because a member
    /// lags.
    async fn while_lagging(
        &self,
        change: impl AsyncFn(Client) -> Result<v1::ListMembersResponse>,
    ) -> Result<Vec<v1::Member>> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match change(self.with_timeout(left.max(SHORTEST_CATCH_UP_TIMEOUT))).await {
                Err(error)
                    if error.reason() == Some(Reason::Lagging)
                        && Instant::now() + SHORTEST_CATCH_UP_TIMEOUT < deadline => {}
                answer => return Ok(answer?.members),
            }
        }
    }

    /// Removes a member permanently. A leader first transfers leadership to a member that has
    /// caught up.
    ///
    /// With `force` the cluster accepts the removal even if too few of the remaining members are
    /// healthy.
    ///
    /// # Errors
    ///
    /// - [`Reason::Lagging`] if the change needs a member that has not caught up with the log.
    /// - `MEMBERSHIP` if the change is not allowed now. The message has the reason.
    /// - A [common error](Client#common-errors).
    pub async fn member_remove(&self, id: u64, force: bool) -> Result<Vec<v1::Member>> {
        let request = || v1::RemoveMemberRequest { id, force, name: String::new() };
        self.while_lagging(async |client| client.call(methods::MEMBER_REMOVE, request()).await)
            .await
    }

    /// Removes a machine: its member, its certificates and its worker. While the worker has
    /// allocations, the cluster only drains it, and refuses the call with `WORKER_IN_USE`.
    ///
    /// With `force` the cluster ends the allocations. The client then does not retry the call after
    /// a lost response.
    ///
    /// # Errors
    ///
    /// `WORKER_IN_USE` as described above, or an error of [`Client::member_remove`].
    pub async fn machine_remove(&self, name: &str, force: bool) -> Result<Vec<v1::Member>> {
        self.while_lagging(async |client| {
            let method = if force { methods::FORCE_MACHINE_REMOVE } else { methods::MEMBER_REMOVE };
            client.call(method, v1::RemoveMemberRequest { id: 0, force, name: name.into() }).await
        })
        .await
    }

    /// Transfers leadership to this member.
    ///
    /// # Errors
    ///
    /// - [`Reason::Lagging`] if the change needs a member that has not caught up with the log.
    /// - `MEMBERSHIP` if the change is not allowed now. The message has the reason.
    /// - A [common error](Client#common-errors).
    pub async fn transfer_leader(&self, id: u64) -> Result<Vec<v1::Member>> {
        self.while_lagging(async |client| {
            client.call(methods::TRANSFER_LEADER, v1::MemberRequest { id }).await
        })
        .await
    }

    /// Raises the feature level of the cluster and returns the level in force.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` for a lower level, or if a member is unreachable or does not support
    /// the level. Otherwise a [common error](Client#common-errors).
    pub async fn set_feature_level(&self, level: u32) -> Result<u32> {
        let request = v1::SetFeatureLevelRequest { level };
        Ok(self.call(methods::SET_FEATURE_LEVEL, request).await?.feature_level)
    }

    /// Sets the number of voters that the cluster maintains automatically, and after which time a
    /// spare replaces an unreachable voter. A value that is `None` stays. Returns both values.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn set_sizing(
        &self,
        voters: Option<u32>,
        replace_after: Option<Duration>,
    ) -> Result<v1::Sizing> {
        let request = v1::SetSizingRequest {
            voters,
            replace_after_ms: replace_after.map(portwarden_proto::ms),
        };
        self.call(methods::SET_SIZING, request).await
    }
}
