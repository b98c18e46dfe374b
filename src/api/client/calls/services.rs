//! Keeps the servers of a service running, with `Allocator.Reconcile`.

use std::time::Duration;

use portwarden_proto::{methods, v1};

use crate::{Claim, Client, Listing, Result};

impl Client {
    /// Takes the next safe steps towards `count` ready servers of this version, and returns the
    /// grants that the caller must start with `portwarden run NAME --grant TOKEN`.
    ///
    /// Each replica of a scheduler calls this every few seconds, with the same identity. The call
    /// heals, scales, rolls out and follows a drain. After any error, call it again.
    ///
    /// With [`Claim::nodes`], a server spans several workers, and each of its ranks is a grant.
    /// [`Claim::prefer`] names the workers on which new servers should start.
    ///
    /// ```no_run
    /// # async fn example(client: portwarden_client::Client) -> portwarden_client::Result<()> {
    /// use portwarden_client::{Claim, Gpus};
    ///
    /// let claim = Claim::for_service().port("http").gpus(Gpus::count(1));
    /// let service = client.reconcile("llm", 4, "v2", claim).await?;
    /// for grant in &service.to_start {
    ///     println!("{}: portwarden run {} --grant {} …", grant.worker, grant.name, grant.token);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - `INVALID_ARGUMENT` if the count is 0, the version is empty, or a service cannot use the
    ///   claim. [`Client::stop_service`] stops all servers.
    /// - A [common error](Client#common-errors).
    pub async fn reconcile(
        &self,
        service: &str,
        count: u32,
        version: &str,
        claim: Claim,
    ) -> Result<v1::ReconcileResponse> {
        let (service, version, claim) = (service.into(), version.into(), Some(claim.into()));
        let request = v1::ReconcileRequest { service, count, version, claim, ..Default::default() };
        self.reconcile_with(request).await
    }

    /// Stops all servers of a service, once no replica wants any. Call it in place of
    /// [`Client::reconcile`], until the progress is complete.
    ///
    /// # Errors
    ///
    /// A [common error](Client#common-errors).
    pub async fn stop_service(&self, service: &str) -> Result<v1::ReconcileResponse> {
        let service = service.into();
        let request = v1::ReconcileRequest { service, stop_all: true, ..Default::default() };
        self.reconcile_with(request).await
    }

    /// Like [`Client::reconcile`], with all settings: a priority, the time for which a new server
    /// must pass its checks, and the `max_surge` and `max_unavailable` of rollouts and drains.
    ///
    /// # Errors
    ///
    /// As for [`Client::reconcile`].
    pub async fn reconcile_with(
        &self,
        request: v1::ReconcileRequest,
    ) -> Result<v1::ReconcileResponse> {
        self.call(methods::RECONCILE, request).await
    }

    /// Lists all services with their health, or those of one name with their servers. Unlike
    /// [`Client::reconcile`], it changes nothing.
    ///
    /// # Errors
    ///
    /// A [common error](Client#common-errors).
    pub async fn services(&self, name: Option<&str>) -> Result<Listing<v1::Service>> {
        self.all_pages(async |page_token| {
            let name = name.unwrap_or_default().into();
            let request = v1::ListServicesRequest { name, page_token, ..Default::default() };
            let page = self.call(methods::LIST_SERVICES, request).await?;
            Ok((page.services, page.next_page_token, page.revision))
        })
        .await
    }

    /// Reports for how long a server of a service has passed all its checks, or with `None` that
    /// its last check has failed. `portwarden run` does this.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if the allocation has ended, or a [common error](Client#common-errors).
    pub async fn report_checks(
        &self,
        server: &v1::Allocation,
        passed_for: Option<Duration>,
    ) -> Result<v1::ReportChecksResponse> {
        let request = v1::ReportChecksRequest {
            name: server.name.clone(),
            uid: server.uid.clone(),
            passed_for_ms: passed_for.map(|span| span.as_millis() as u64),
        };
        self.call(methods::REPORT_CHECKS, request).await
    }
}
