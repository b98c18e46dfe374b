//! Calls with which equal replicas of a scheduler share their instances. `examples/scheduler.rs`
//! uses both.

use portwarden_proto::v1::name_taken::Difference;
use portwarden_proto::{Reason, error_keys as keys, methods, v1};
use tokio::time::Instant;
use tonic::Code;

use crate::{Client, ClientError, Result};

/// The result of [`Client::ensure`].
#[derive(Debug, Clone, PartialEq)]
pub struct Ensured {
    pub allocation: v1::Allocation,
    /// This call has created the allocation, so the caller must start its instance. At most one
    /// call is told so.
    pub created: bool,
}

impl Client {
    /// Returns the allocation that has the name or fills the slot of the claim, or creates it.
    ///
    /// An allocation that is found keeps its holder and its lease, so call [`Client::take_over`]
    /// before you change it. Without a uid in the claim, it can have other ports and GPUs, and be
    /// in any phase.
    ///
    /// The call does not wait in the queue. If the cluster is full, pass the claim with its slot to
    /// [`Keeper::wait_for`](crate::Keeper::wait_for).
    ///
    /// A claim with a uid finds only that start of the instance, with the same ports and GPUs.
    /// Replicas may share such a uid, so after a lost response `created` is false for all of them.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::allocate`]. [`Reason::NameTaken`] means that the name belongs to a
    /// waiting request, or to an allocation that this claim cannot find.
    pub async fn ensure(&self, claim: impl Into<v1::Claim>) -> Result<Ensured> {
        let claim = claim.into();
        if !claim.uid.is_empty() || claim.adopt.is_some() {
            return self.allocate_or_get(claim).await;
        }

        let request = v1::AllocateRequest { claims: vec![claim], ..Default::default() };
        self.request_grant(request, |client, request| async move {
            client.ensure_with_own_uid(request, false).await
        })
        .await
    }

    /// Serves the claims that `Allocator.Ensure` cannot. That method refuses adoptions, and would
    /// report `created` to all replicas that share a uid.
    async fn allocate_or_get(&self, claim: v1::Claim) -> Result<Ensured> {
        let deadline = Instant::now() + self.timeout;

        loop {
            let error = match self.until(deadline).allocate([claim.clone()]).await {
                Ok(mut granted) => {
                    // Only a retry within this call can repeat a uid that the client has chosen.
                    let created = claim.uid.is_empty() || !granted.repeated_request;
                    let allocation = granted.allocations.remove(0);
                    return Ok(Ensured { allocation, created });
                }
                Err(error) => error,
            };

            let Some(existing) = existing_allocation(&claim, &error) else { return Err(error) };
            match self.until(deadline).get(&existing.name, None).await {
                Ok(v1::GetResponse { allocation: Some(allocation), .. })
                    if allocation.uid == existing.uid =>
                {
                    return Ok(Ensured { allocation, created: false });
                }
                Err(error) if error.code() != Some(Code::NotFound) => return Err(error),
                _ => {} // it has ended meanwhile
            }
        }
    }

    /// Calls `Allocator.Ensure`, for a caller that has chosen a new uid and shares it with nobody.
    /// It reports `created` to every retry with that uid, also in a later call.
    ///
    /// Set `is_retry` if an earlier call may have sent this request.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::ensure`].
    pub async fn ensure_with_own_uid(
        &self,
        request: v1::AllocateRequest,
        is_retry: bool,
    ) -> Result<Ensured> {
        if request.wait_lease != 0 {
            let why = "wait_lease must be 0 for this call; use Keeper::wait_for".into();
            return Err(ClientError::invalid(why));
        }

        let deadline = Instant::now() + self.timeout;
        let ids: Vec<_> = request.claims.iter().map(v1::ClaimId::from).collect();

        let (response, was_retried) = self.call_tracked(methods::ENSURE, request).await?;
        let v1::EnsureResponse { allocation: Some(allocation), created, revision, .. } = response
        else {
            let why = "the response lacks the allocation".into();
            return Err(ClientError::OutcomeUnknown { why });
        };
        self.record_revision(revision);

        // A delayed copy of the request would be granted once the other allocation has ended.
        if !created && (is_retry || was_retried) {
            self.until(deadline).cancel(&ids).await.map_err(|error| {
                let why = format!("cannot withdraw an earlier attempt: {error}");
                ClientError::OutcomeUnknown { why }
            })?;
        }
        Ok(Ensured { allocation, created })
    }

    /// Makes the caller the holder of an allocation that has no lease, for example because its
    /// replica has died. Returns the allocation on `lease`, with a new token.
    ///
    /// The former holder, and every replica that loses the race, gets [`Reason::TakenOver`] from
    /// then on.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the allocation or the lease has ended.
    /// - `TOKEN` if the allocation has another token.
    /// - `LEASED` if it is on another lease.
    /// - `LINGERING` if it lingers for another reason than the end of its lease.
    /// - `INVALID_ARGUMENT` if it belongs to `portwarden run`, `hold` or `submit`.
    /// - A [common error](Client#common-errors).
    pub async fn take_over(&self, found: &v1::Allocation, lease: u64) -> Result<v1::Allocation> {
        let name = found.name.clone();
        self.take_over_with(v1::TakeOverRequest { name, token: found.token, lease, force: false })
            .await
    }

    /// Like [`Client::take_over`]. With `force`, it also takes an allocation from a lease that has
    /// not ended.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::take_over`].
    pub async fn take_over_with(&self, request: v1::TakeOverRequest) -> Result<v1::Allocation> {
        Ok(self.call(methods::TAKE_OVER, request).await?.allocation.unwrap_or_default())
    }
}

/// The allocation that has caused a refusal, if `ensure` accepts it for the claim.
fn existing_allocation(claim: &v1::Claim, error: &ClientError) -> Option<v1::ClaimId> {
    use Difference::{Bound, ConfirmWithin, Labels, Lease, Occupant, Uid};
    let (ClientError::Refused(refused), Some(Reason::NameTaken)) = (error, error.reason()) else {
        return None;
    };
    let difference = refused.fact(keys::DIFFERENCE)?.to_uppercase();
    let is_accepted = match Difference::from_str_name(&difference)? {
        Uid | Occupant => claim.uid.is_empty(),
        Lease | ConfirmWithin | Bound | Labels => true,
        _ => false,
    };
    let (name, uid) = (refused.fact(keys::NAME)?.into(), refused.fact(keys::UID)?.into());
    is_accepted.then_some(v1::ClaimId { name, uid })
}
