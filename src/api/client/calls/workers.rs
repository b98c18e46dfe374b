//! Calls for workers, and the reports of their agents.

use portwarden_proto::{methods, v1};

#[cfg(doc)]
use crate::Reason;
use crate::{Client, ClientError, Listing, Result};

impl Client {
    /// Registers a worker, or replaces the specification of an existing one.
    ///
    /// # Errors
    ///
    /// - `WOULD_LOSE` if `spec` lacks a port or GPU that an allocation holds.
    /// - `AGENT_REPORTS` if the worker's agent still reports from another boot or namespace.
    /// - [`Reason::IdentityTaken`] or [`Reason::AddressTaken`] if `spec` overlaps another worker.
    /// - A [common error](Client#common-errors).
    pub async fn worker_register(
        &self,
        name: &str,
        spec: v1::WorkerSpec,
    ) -> Result<v1::WorkerResponse> {
        let request = v1::RegisterRequest { name: name.into(), spec: Some(spec) };
        self.call(methods::WORKER_REGISTER, request).await
    }

    /// Changes only the named `fields` of a worker: `address`, `labels`, `ranges`, `reserved`,
    /// `gpus` or `identity`.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or an error of [`Client::worker_register`].
    pub async fn worker_update(
        &self,
        name: &str,
        spec: v1::WorkerSpec,
        fields: Vec<String>,
    ) -> Result<v1::WorkerResponse> {
        let request = v1::UpdateRequest { name: name.into(), spec: Some(spec), fields };
        self.call(methods::WORKER_UPDATE, request).await
    }

    /// Like [`Client::worker_update`], for fields whose new values depend on the old ones. `change`
    /// gets the current specification, and runs again if another call has changed that meanwhile.
    ///
    /// # Errors
    ///
    /// An error of `change`, or of [`Client::worker_update`].
    pub async fn worker_change<E: From<ClientError>>(
        &self,
        name: &str,
        fields: &[String],
        change: impl AsyncFn(v1::WorkerSpec) -> std::result::Result<v1::WorkerSpec, E>,
    ) -> std::result::Result<v1::WorkerResponse, E> {
        self.modify(methods::WORKER_UPDATE, async |client| {
            let old = client.worker_get(name, None).await?.worker.unwrap_or_default();
            let spec = Some(change(old.spec.unwrap_or_default()).await?);
            Ok(v1::UpdateRequest { name: name.into(), spec, fields: fields.to_vec() })
        })
        .await
    }

    /// Sets whether new allocations may be placed on a worker. Existing allocations are not
    /// affected.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or a [common error](Client#common-errors).
    pub async fn worker_set_phase(
        &self,
        name: &str,
        phase: v1::WorkerPhase,
    ) -> Result<v1::WorkerResponse> {
        let request = v1::SetPhaseRequest { name: name.into(), phase: phase.into() };
        self.call(methods::WORKER_SET_PHASE, request).await
    }

    /// Marks a worker as verified, after an operator has compared its allocations with its host. A
    /// restored worker gets no new allocations before that.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or a [common error](Client#common-errors).
    pub async fn worker_verify(&self, name: &str) -> Result<v1::WorkerResponse> {
        self.call(methods::WORKER_VERIFY, v1::VerifyRequest { name: name.into() }).await
    }

    /// Removes a worker without allocations. The response has `removed: false` if there is no such
    /// worker.
    ///
    /// # Errors
    ///
    /// `WORKER_IN_USE` if the worker has allocations, or a [common error](Client#common-errors).
    pub async fn worker_remove(&self, name: &str) -> Result<v1::RemoveResponse> {
        self.call(methods::WORKER_REMOVE, v1::RemoveRequest { name: name.into(), force: None })
            .await
    }

    /// Removes a worker and releases all its allocations, as an operator's override.
    ///
    /// The client never retries this call: after a lost response it returns
    /// [`ClientError::OutcomeUnknown`].
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn worker_force_remove(
        &self,
        name: &str,
        reason: &str,
    ) -> Result<v1::RemoveResponse> {
        let force = Some(v1::Force { reason: reason.into() });
        self.call(methods::FORCE_WORKER_REMOVE, v1::RemoveRequest { name: name.into(), force })
            .await
    }

    /// Sends one sample of an agent: the sockets, processes and GPUs that it observed. Retries are
    /// safe, because the leader counts each sample once.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the worker is not registered.
    /// - [`Reason::OtherIdentity`] if it is registered for another boot or network namespace.
    /// - A [common error](Client#common-errors).
    pub async fn worker_report(&self, request: v1::ReportRequest) -> Result<v1::ReportResponse> {
        self.call(methods::WORKER_REPORT, request).await
    }

    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or a [common error](Client#common-errors).
    pub async fn worker_get(
        &self,
        name: &str,
        read: Option<v1::ReadOptions>,
    ) -> Result<v1::WorkerResponse> {
        self.call(methods::WORKER_GET, v1::GetWorkerRequest { name: name.into(), read }).await
    }

    /// Returns all workers that match the request, at one revision, like [`Client::list`].
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn worker_list(
        &self,
        request: v1::ListWorkersRequest,
    ) -> Result<Listing<v1::Worker>> {
        self.all_pages(async |page_token| {
            let request = v1::ListWorkersRequest { page_token, ..request.clone() };
            let page = self.call(methods::WORKER_LIST, request).await?;
            Ok((page.workers, page.next_page_token, page.revision))
        })
        .await
    }

    /// Returns the measured usage of the GPUs of all workers that match the request.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn worker_usage(
        &self,
        request: v1::ListUsageRequest,
    ) -> Result<Listing<v1::WorkerUsage>> {
        self.all_pages(async |page_token| {
            let request = v1::ListUsageRequest { page_token, ..request.clone() };
            let page = self.call(methods::WORKER_LIST_USAGE, request).await?;
            Ok((page.workers, page.next_page_token, page.revision))
        })
        .await
    }

    /// Excludes either ports or GPUs of a worker from new allocations. The ports must be free. The
    /// holders of a GPU keep it.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if there is no such worker.
    /// - `PORT_NOT_FREE` if a port is held, reserved or outside the worker's ranges.
    /// - A [common error](Client#common-errors).
    pub async fn worker_quarantine(
        &self,
        request: v1::QuarantineRequest,
    ) -> Result<v1::WorkerResponse> {
        self.call(methods::WORKER_QUARANTINE, request).await
    }

    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or a [common error](Client#common-errors).
    pub async fn worker_lift_quarantine(
        &self,
        request: v1::LiftQuarantineRequest,
    ) -> Result<v1::WorkerResponse> {
        self.call(methods::WORKER_LIFT_QUARANTINE, request).await
    }
}
