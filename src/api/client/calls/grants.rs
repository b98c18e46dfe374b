//! Requests ports and GPUs, and chooses the uids that make a retry safe.

use std::sync::atomic::Ordering;

use portwarden_proto::{methods, v1};
use rand::Rng as _;
use scopeguard::ScopeGuard;
use tokio::time::Instant;

#[cfg(doc)]
use crate::Reason;
use crate::transport::batch::Command;
use crate::{Client, ClientError, Refused, Result};

/// The name of an instance in a slot ends with this many characters of its uid.
const NAME_SUFFIX_CHARS: usize = 8;

impl Client {
    /// Returns a new random uid, which identifies one attempt to start an instance.
    pub fn new_uid(&self) -> String {
        let mut bytes = [0; 16];
        self.shared.rng.lock().fill_bytes(&mut bytes);
        uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
    }

    /// Allocates ports and GPUs for all claims, or for none of them.
    ///
    /// Several claims form a gang: they share one fencing token. The response lists the allocations
    /// in the order of the claims.
    ///
    /// The client chooses a uid for each claim without one and keeps it over all attempts of this
    /// call, so a retry cannot allocate twice. A caller that chooses uids itself must also set
    /// `known_revision` in its claims (see [`Client::known_revision`]).
    ///
    /// If the claims lack only ports that are still closing, the call waits for them within its
    /// timeout.
    ///
    /// # Errors
    ///
    /// - [`Reason::Capacity`] if the claims do not fit, or exceed a quota.
    /// - [`Reason::PortsClosing`] if the ports do not close in time, or are kept for another
    ///   instance.
    /// - [`Reason::NameTaken`] if another request has the name or the slot of a claim.
    /// - [`Reason::UidExpired`] if a uid was used before, or is too old to check.
    /// - [`Reason::LowSpace`] if the disks of the cluster are nearly full.
    /// - `NOT_FOUND` if the worker or the lease of a claim does not exist.
    /// - `WORKER_NOT_READY` if a claim names a worker that accepts no new allocations.
    /// - A [common error](Client#common-errors).
    pub async fn allocate(
        &self,
        claims: impl IntoIterator<Item = impl Into<v1::Claim>>,
    ) -> Result<v1::AllocateResponse> {
        let claims = claims.into_iter().map(Into::into).collect();
        self.submit(v1::AllocateRequest { claims, ..Default::default() }).await
    }

    /// Like [`Client::allocate`], with full control over the request, such as its priority and its
    /// time limit.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::allocate`].
    pub async fn submit(&self, mut request: v1::AllocateRequest) -> Result<v1::AllocateResponse> {
        if request.dry_run {
            self.give_uids(&mut request.claims, 0);
            return self.call(methods::DRY_RUN, request).await;
        }
        self.request_grant(request, Client::send_allocate).await
    }

    async fn send_allocate(self, request: v1::AllocateRequest) -> Result<v1::AllocateResponse> {
        let claims = request.claims.len();
        let response = self.call_command(methods::ALLOCATE, Command::Allocate(request)).await?;
        if response.waiting.is_none() && response.allocations.len() != claims {
            let why = "the response lacks the allocation of a claim".into();
            return Err(ClientError::OutcomeUnknown { why });
        }

        self.record_revision(response.revision);
        Ok(response)
    }

    /// Chooses the missing uids of a request, and passes it to `send` with a client that has the
    /// remaining time. If these uids have expired, it tries once more with new ones.
    pub(crate) async fn request_grant<T, F: Future<Output = Result<T>>>(
        &self,
        mut request: v1::AllocateRequest,
        send: impl Fn(Client, v1::AllocateRequest) -> F,
    ) -> Result<T> {
        let deadline = Instant::now() + self.timeout;
        self.finish_withdrawals(&request.claims).await?;
        let has_chosen_uids = self.until(deadline).choose_uids(&mut request.claims).await?;

        // The caller can find a grant by its own uid, and an adopted instance needs its grant.
        let adopts = request.claims.iter().any(|claim| claim.adopt.is_some());
        let mut may_renew = has_chosen_uids;
        loop {
            let withdrawal = scopeguard::guard(&request.claims, |claims| {
                if has_chosen_uids && !adopts {
                    self.withdraw(claims);
                }
            });
            let answer = send(self.until(deadline), request.clone()).await;
            if matches!(answer, Err(ClientError::OutcomeUnknown { .. })) {
                return answer;
            }
            // The outcome is definite, so the withdrawal is disarmed.
            ScopeGuard::into_inner(withdrawal);

            let Err(ClientError::Refused(refused)) = &answer else { return answer };
            if !may_renew || !self.renew_uids(&mut request.claims, refused) {
                return answer;
            }
            may_renew = false;
        }
    }

    /// Returns the newest revision that any response to this client contained. Before the first
    /// response the client reads it from the cluster.
    ///
    /// A caller that chooses uids itself sends this revision in its claims. The cluster then
    /// refuses a copy of the request that the network delivers late.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn known_revision(&self) -> Result<u64> {
        let known = self.shared.revision.load(Ordering::Relaxed);
        if known != 0 {
            return Ok(known);
        }
        let request = v1::ListRequest { page_size: 1, ..Default::default() };
        let revision = self.call(methods::LIST, request).await?.revision;
        self.record_revision(revision);
        Ok(revision)
    }

    /// Records a revision from a response or a refusal, for [`Client::known_revision`].
    pub fn record_revision(&self, revision: u64) {
        self.shared.revision.fetch_max(revision, Ordering::Relaxed);
    }

    /// Sets a uid in each claim without one. Returns true if it chose the uids of all claims.
    pub(crate) async fn choose_uids(&self, claims: &mut [v1::Claim]) -> Result<bool> {
        if claims.iter().all(|claim| !claim.uid.is_empty()) {
            return Ok(false);
        }
        let chosen = claims.iter().all(|claim| claim.uid.is_empty());
        self.give_uids(claims, self.known_revision().await?);
        Ok(chosen)
    }

    /// Replaces the uids of claims if the cluster refused them as expired; otherwise returns false.
    ///
    /// Replacing them is safe: the cluster returns `UID_EXPIRED` only if no allocation of the gang
    /// exists, and it never grants a late copy of the old request.
    fn renew_uids(&self, claims: &mut [v1::Claim], refused: &Refused) -> bool {
        let Some(revision) = refused.uid_expired_at() else { return false };
        self.record_revision(revision);
        for claim in claims.iter_mut() {
            claim.uid.clear();
        }
        self.give_uids(claims, revision);
        true
    }

    /// Returns the response that [`Client::allocate`] would return now, without changing anything.
    /// New allocations in it have neither token nor version.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::allocate`].
    pub async fn allocate_dry_run(&self, claims: Vec<v1::Claim>) -> Result<v1::AllocateResponse> {
        self.submit(v1::AllocateRequest { claims, dry_run: true, ..Default::default() }).await
    }

    /// Reports for each examined worker whether the claims fit there and, if not, what is missing.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn explain(
        &self,
        mut claims: Vec<v1::Claim>,
        read: Option<v1::ReadOptions>,
    ) -> Result<v1::ExplainResponse> {
        self.give_uids(&mut claims, 0);
        self.call(methods::EXPLAIN, v1::ExplainRequest { claims, read }).await
    }

    /// Sets a new uid and this revision in each claim without a uid. A claim that has only a slot
    /// also gets a name.
    fn give_uids(&self, claims: &mut [v1::Claim], known: u64) {
        for claim in claims.iter_mut().filter(|claim| claim.uid.is_empty()) {
            claim.uid = self.new_uid();
            claim.known_revision = known;
            if claim.name.is_empty() && !claim.slot.is_empty() {
                claim.name = format!("{}.{}", claim.slot, &claim.uid[..NAME_SUFFIX_CHARS]);
            }
        }
    }
}
