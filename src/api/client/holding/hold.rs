//! An allocation on a lease of its own, for a program that starts and ends the instance itself.

use std::time::Duration;

use portwarden_proto::{Precondition, ms, v1};
use tokio::time::timeout;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use super::loss::LossDetector;
use crate::{
    Client, ClientError, Holding, Keeper, LeaseStatus, Readiness, Refused, Result, StartAttempt,
    StartError,
};

/// The longest time that the cluster accepts. The lease protects the allocation, so its instance
/// can take long to start.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// An allocation that [`Client::hold`] keeps alive. End the instance, and then call
/// [`Held::release`].
///
/// A drop calls [`Client::release_may_run`] in the background. So on a worker with an agent, the
/// GPUs stay allocated until the instance has ended.
///
/// The instance must end once it is [lost](Held::lost). An instance that should outlive its
/// replica needs [`Client::ensure`] instead.
#[must_use]
pub struct Held {
    client: Client,
    allocation: v1::Allocation,
    lease: Holding,
    loss: LossDetector,
    is_released: bool,
}

/// The reason why the instance of a [`Held`] must end.
#[derive(Debug, Clone, PartialEq)]
pub enum Ending {
    /// Somebody has asked it to end, within the `grace_ms` of the mark if it has one.
    Stopped(v1::Stop),
    /// The allocation has ended, or may have ended: see [`Held::lost`].
    Lost,
}

impl Client {
    /// Allocates a claim on a new lease with this TTL (1 s to 24 h), and renews the lease in the
    /// background.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::lease_grant`] and [`Client::allocate`]. A claim that has a lease is
    /// refused. The error is `NOT_FOUND` if the new lease has already ended when the grant arrives,
    /// for example because this process was suspended.
    pub async fn hold(&self, claim: impl Into<v1::Claim>, ttl: Duration) -> Result<Held> {
        let mut claim = claim.into();
        if claim.lease != 0 {
            let why = format!("lease: {} must be 0, because `hold` has its own", claim.lease);
            return Err(ClientError::invalid(why));
        }

        let keeper = Keeper::start(self.clone());
        let mut lease = keeper.grant(ttl).await?;
        claim.lease = lease.id();
        if claim.confirm_within_ms == 0 {
            claim.confirm_within_ms = ms(CONFIRM_TIMEOUT);
        }
        match self.allocate_on_lease(claim, &keeper, &mut lease).await {
            Ok(allocation) => {
                let loss = LossDetector::start(self, &allocation, lease.ttl());
                Ok(Held { client: self.clone(), allocation, lease, loss, is_released: false })
            }
            Err(error) => {
                // A caller that retries must not pile up leases. If the revocation fails, the lease
                // expires.
                let client = self.clone();
                tokio::spawn(async move { client.lease_revoke(lease.id()).await });
                Err(error)
            }
        }
    }

    /// Allocates a claim, and returns the allocation only while its lease certainly exists.
    async fn allocate_on_lease(
        &self,
        claim: v1::Claim,
        keeper: &Keeper,
        lease: &mut Holding,
    ) -> Result<v1::Allocation> {
        let allocation = self.allocate([claim.clone()]).await?.allocations.remove(0);
        let error = match timeout(self.timeout, keeper.wait_until_renewed(lease)).await {
            Ok(true) => return Ok(allocation),
            Ok(false) => lease_ended(&allocation),
            Err(_) => {
                let why = format!("the lease of {} was not renewed in time", allocation.name);
                ClientError::Unavailable { why: why.into(), overloaded: false }
            }
        };

        // On a worker with an agent, the allocation would linger, and refuse a retry of the caller.
        if claim.adopt.is_none() {
            self.withdraw(&[v1::Claim { name: allocation.name, uid: allocation.uid, ..claim }]);
        }
        Err(error)
    }
}

/// The error for an allocation that must not be used, as a node would report its lease.
fn lease_ended(allocation: &v1::Allocation) -> ClientError {
    let v1::Allocation { name, lease, .. } = allocation;
    let why = format!("lease {lease} of {name} has ended before its start; allocate again");
    let details = ErrorDetails::with_resource_info("lease", lease.to_string(), "", &why);
    let status = Status::with_error_details(Code::NotFound, why, details.clone());
    ClientError::Refused(Box::new(Refused { status, details }))
}

impl Held {
    /// The allocation as the cluster last returned it.
    pub fn allocation(&self) -> &v1::Allocation {
        &self.allocation
    }

    /// Starts the instance, and replaces ports that are in use: see [`Client::start_on`].
    ///
    /// # Errors
    ///
    /// The errors of [`Client::start_on`], or `NOT_FOUND` if the lease has ended.
    pub async fn start<T, E>(
        &mut self,
        retries: u32,
        start: impl AsyncFnMut(&v1::Allocation) -> Result<StartAttempt<T>, E>,
    ) -> Result<T, StartError<E>> {
        if self.lease.status() == LeaseStatus::Gone {
            return Err(StartError::Call(lease_ended(&self.allocation)));
        }

        let (allocation, instance) =
            self.client.start_on(self.allocation.clone(), retries, start).await?;
        self.allocation = allocation;
        Ok(instance)
    }

    /// Reports that the instance runs and listens: see [`Client::confirm`].
    ///
    /// # Errors
    ///
    /// The errors of [`Client::confirm`].
    pub async fn confirm(&mut self) -> Result<()> {
        self.allocation =
            self.client.confirm(&self.allocation).await?.allocation.unwrap_or_default();
        Ok(())
    }

    /// Reports the process of the instance, and whether it is ready: see [`Client::confirm_as`].
    ///
    /// # Errors
    ///
    /// The errors of [`Client::confirm_as`].
    pub async fn confirm_as(
        &mut self,
        liveness: Option<v1::Liveness>,
        readiness: Readiness,
    ) -> Result<()> {
        self.allocation = self.client.confirm_as(&self.allocation, liveness, readiness).await?;
        Ok(())
    }

    /// Waits until the cluster may grant the ports and GPUs to another instance. The caller may
    /// drop the future.
    ///
    /// It returns once the lease may have expired, and within the TTL after the allocation has
    /// ended, for example by an operator's release. A takeover is no loss, because the instance
    /// must keep running. The allocation then counts as lost if it cannot be read for one TTL.
    pub async fn lost(&mut self) {
        self.loss.wait(&mut self.lease).await;
    }

    /// Waits until the instance must end. The caller may drop the future.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::wait_for_stop`].
    pub async fn wait_for_ending(&mut self) -> Result<Ending> {
        tokio::select! {
            biased;
            () = self.loss.wait(&mut self.lease) => Ok(Ending::Lost),
            stop = self.client.wait_for_stop(&self.allocation) => {
                Ok(stop?.map_or(Ending::Lost, Ending::Stopped))
            }
        }
    }

    /// Releases the allocation after its instance has ended, and revokes the lease. Returns false
    /// if the allocation has already ended, or was taken over.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn release(mut self) -> Result<bool> {
        let released = match self.client.release_allocation(&self.allocation).await {
            Err(ClientError::Refused(refused)) if refused.is_for(Precondition::Token) => false,
            response => response?.released,
        };
        self.is_released = true;
        if let Err(error) = self.client.lease_revoke(self.lease.id()).await {
            tracing::debug!(%error, "cannot revoke the lease; it will expire");
        }
        Ok(released)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let (false, Ok(runtime)) = (self.is_released, tokio::runtime::Handle::try_current()) {
            let (client, allocation) = (self.client.clone(), self.allocation.clone());
            runtime.spawn(async move { client.release_may_run(&allocation).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use portwarden_grpc::testing::claim;
    use tokio::time::sleep;

    use super::*;
    use crate::tests::proxy::Proxy;

    const TTL: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn grant_that_arrives_after_the_end_of_its_lease_is_not_returned() {
        let proxy = Proxy::start().await;
        let client = Proxy::patient_client(proxy.listen(pending()).await);
        let gate = proxy.grants.lock().await;

        let end_lease = async {
            proxy.grant_arrived.notified().await;
            let lease = client.get("b", None).await.unwrap().allocation.unwrap().lease;
            client.lease_revoke(lease).await.unwrap();
            // No earlier renewal is valid for longer than this.
            sleep(TTL).await;
            drop(gate);
        };
        let (held, ()) = tokio::join!(client.hold(claim("b"), TTL), end_lease);
        assert_eq!(held.err().and_then(|error| error.code()), Some(Code::NotFound));
    }

    #[tokio::test]
    async fn instance_is_not_started_after_the_end_of_its_lease() {
        let client = Proxy::patient_client(Proxy::start().await.listen(pending()).await);
        let mut held = client.hold(claim("b"), 5 * TTL).await.unwrap();
        client.lease_revoke(held.lease.id()).await.unwrap();
        while held.lease.changed().await != LeaseStatus::Gone {}

        let started = held.start(0, async |_| Ok::<_, ()>(StartAttempt::Started(()))).await;
        assert!(matches!(started, Err(StartError::Call(_))));
    }
}
