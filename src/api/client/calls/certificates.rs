//! Calls for the certificates of machines.

use portwarden_proto::{methods, v1};

use crate::{Client, Result};

impl Client {
    /// Signs the certificates of a machine that joins the cluster. The client must identify itself
    /// with a join token. An admin can send an empty request, for the certificate of the CA.
    ///
    /// # Errors
    ///
    /// - `FAILED_PRECONDITION` if the cluster gets its certificates from elsewhere, or has the
    ///   maximum number of members.
    /// - `ALREADY_EXISTS` if the token is for workers, and another machine has the name.
    /// - A [common error](Client#common-errors).
    pub async fn issue_certificates(
        &self,
        request: v1::IssueCertificatesRequest,
    ) -> Result<v1::IssueCertificatesResponse> {
        self.call(methods::ISSUE_CERTIFICATES, request).await
    }

    /// Gets new certificates for a machine whose keys the cluster has recorded.
    ///
    /// # Errors
    ///
    /// A refusal if the cluster has not recorded the keys, or a [common
    /// error](Client#common-errors).
    pub async fn renew_certificates(
        &self,
        request: v1::IssueCertificatesRequest,
    ) -> Result<v1::IssueCertificatesResponse> {
        self.call(methods::RENEW_CERTIFICATES, request).await
    }

    /// Returns the recorded certificates and the revoked names, in order of name.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn certificates(&self) -> Result<Vec<v1::Certificate>> {
        let mut all: Vec<v1::Certificate> = Vec::new();
        loop {
            let after = all.last().map(|last| last.name.clone()).unwrap_or_default();
            let page = self
                .call(methods::LIST_CERTIFICATES, v1::ListCertificatesRequest { after })
                .await?;
            if page.certificates.is_empty() {
                return Ok(all);
            }
            all.extend(page.certificates);
        }
    }

    /// Revokes all certificates with this name, and removes the member that has them. Returns false
    /// if the cluster already refused the name.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if the member cannot be removed now, or a [common
    /// error](Client#common-errors).
    pub async fn revoke_certificates(&self, name: &str) -> Result<bool> {
        let request = v1::RevokeCertificatesRequest { name: name.into() };
        Ok(self.call(methods::REVOKE_CERTIFICATES, request).await?.revoked)
    }
}
