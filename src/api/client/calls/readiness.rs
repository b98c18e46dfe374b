//! States two facts about an instance in one request: its liveness handle, and whether it is ready.

use portwarden_proto::v1;

use crate::{Client, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// The instance runs, but still loads. Service discovery leaves it out, and the server that it
    /// replaces keeps running.
    Starting,
    Ready,
}

impl Client {
    /// Confirms an allocation, and returns it. Call this with the handle and
    /// [`Readiness::Starting`] as soon as the process exists, and with [`Readiness::Ready`] once it
    /// serves. Without `liveness`, the allocation keeps its handle.
    ///
    /// Only the first confirmation can state `Starting`, so a late or repeated call never unlists a
    /// server. `Ready` removes that mark, but not the mark of a failed health check.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::confirm`], and `INVALID_ARGUMENT` if the liveness handle is from
    /// another machine or boot. Repeat the call after an unknown outcome.
    pub async fn confirm_as(
        &self,
        held: &v1::Allocation,
        liveness: Option<v1::Liveness>,
        readiness: Readiness,
    ) -> Result<v1::Allocation> {
        let ready = Some(readiness == Readiness::Ready);
        Ok(self.confirm_held(held, liveness, ready).await?.allocation.unwrap_or_default())
    }

    /// [Adopts](v1::Claim::adopt) an instance that already runs on the worker, the ports and the
    /// GPUs that the claim names.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::allocate`].
    pub async fn adopt(
        &self,
        claim: impl Into<v1::Claim>,
        liveness: v1::Liveness,
        readiness: Readiness,
    ) -> Result<v1::Allocation> {
        let ready = Some(readiness == Readiness::Ready);
        let claim = v1::Claim { adopt: Some(liveness), ready, ..claim.into() };
        Ok(self.allocate([claim]).await?.allocations.remove(0))
    }
}
