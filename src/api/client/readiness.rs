//! States two facts about an instance in one call: its liveness handle, and whether it is ready.
//!
//! A node of 0.6.0 would ignore `ConfirmRequest.ready`, and list a server that still loads. So a
//! confirmation sets and removes the mark with `SetHealth`, which works at every feature level.

use portwarden_proto::{Precondition, v1};
use tokio::time::Instant;

use super::{Client, ClientError, Result};

/// The reason in the mark of an instance that is not ready yet.
const STARTING: &str = "starting";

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
    /// `Starting` has no effect if `held` is confirmed. With an outdated copy, it can mark a server
    /// that is ready, even if the call fails. A further call with `Ready` removes that mark, but
    /// not the mark of a failed health check.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::confirm_with`]. Repeat the call after an unknown outcome.
    pub async fn confirm_as(
        &self,
        held: &v1::Allocation,
        liveness: Option<v1::Liveness>,
        readiness: Readiness,
    ) -> Result<v1::Allocation> {
        let deadline = Instant::now() + self.timeout;
        if readiness == Readiness::Starting && !held.confirmed {
            self.with_mark(held, Some(STARTING)).await?;
        }

        let v1::Allocation { name, token, version, lease, .. } = held.clone();
        let request = v1::ConfirmRequest { name, token, version, lease, liveness, ready: None };
        let response = self.until(deadline).confirm_with(request).await?;
        let confirmed = response.allocation.unwrap_or_default();

        // The mark of an adoption below feature level 10 has only the reason.
        let is_starting = |mark: &v1::Unhealthy| mark.starting || mark.reason == STARTING;
        if readiness == Readiness::Ready && confirmed.unhealthy.as_ref().is_some_and(is_starting) {
            return self.until(deadline).with_mark(&confirmed, None).await.map_err(partly_done);
        }
        Ok(confirmed)
    }

    /// [Adopts](v1::Claim::adopt) an instance that already runs on the worker, the ports and the
    /// GPUs that the claim names.
    ///
    /// Below feature level 10, an instance that is starting counts as ready for a moment, and then
    /// as unhealthy.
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
        let deadline = Instant::now() + self.timeout;
        let claim = v1::Claim { adopt: Some(liveness), ..claim.into() };
        if readiness == Readiness::Ready {
            return Ok(self.allocate([claim]).await?.allocations.remove(0));
        }

        let starting = v1::Claim { ready: Some(false), ..claim.clone() };
        let mut response = match self.allocate([starting]).await {
            Err(ClientError::Refused(refused)) if refused.is_for(Precondition::FeatureLevel) => {
                self.until(deadline).allocate([claim]).await?
            }
            result => result?,
        };

        let adopted = response.allocations.remove(0);
        if adopted.unhealthy.is_some() {
            return Ok(adopted);
        }
        self.until(deadline).with_mark(&adopted, Some(STARTING)).await.map_err(partly_done)
    }

    async fn with_mark(&self, held: &v1::Allocation, mark: Option<&str>) -> Result<v1::Allocation> {
        Ok(self.set_health(&held.name, held.token, mark).await?.allocation.unwrap_or_default())
    }
}

/// The first step of the call has changed the cluster, so its error must not state the opposite.
fn partly_done(error: ClientError) -> ClientError {
    match error {
        ClientError::Unavailable { why, .. } => {
            let why = format!("the instance is recorded, but its readiness is not: {why}");
            ClientError::OutcomeUnknown { why }
        }
        other => other,
    }
}
