//! Withdraws grants that no caller has received.
//!
//! A request may be granted although its future was dropped, or its response was lost. If the
//! client has chosen the uids, nobody else can repeat that request. So the client cancels it in the
//! background, which also fences a copy that is still in flight. A new request for the same name or
//! slot first completes the withdrawal, so that the old grant cannot refuse it.

use std::time::Duration;

use portwarden_proto::v1;
use tokio::time::{sleep, timeout};

use crate::{Client, ClientError, Result};

/// The client gives a withdrawal up after this time. The cluster then reclaims the grant as if its
/// holder had died.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The slot or the name for which a claim competes with others.
fn subject(claim: &v1::Claim) -> &str {
    if claim.slot.is_empty() { &claim.name } else { &claim.slot }
}

impl Client {
    /// Cancels these claims in the background. No instance of them may run.
    pub(crate) fn withdraw(&self, claims: &[v1::Claim]) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        for claim in claims {
            let (subject, id) = (subject(claim).to_owned(), v1::ClaimId::from(claim));
            self.shared.withdrawals.lock().entry(subject.clone()).or_default().push(id.clone());
            // The timeout of the abandoned call may be too short for any response.
            let client = self.with_timeout(WITHDRAWAL_TIMEOUT);
            runtime.spawn(async move {
                let retries = async {
                    while client.try_withdraw(&subject, &id).await.is_err() {
                        sleep(RETRY_DELAY).await;
                    }
                };
                if timeout(WITHDRAWAL_TIMEOUT, retries).await.is_err() {
                    tracing::warn!(name = id.name, "cannot withdraw an abandoned request");
                    client.forget_withdrawal(&subject, &id);
                }
            });
        }
    }

    /// Completes the withdrawals whose grants would be in the way of these claims.
    pub(crate) async fn finish_withdrawals(&self, claims: &[v1::Claim]) -> Result<()> {
        for subject in claims.iter().map(subject) {
            let pending = self.shared.withdrawals.lock().get(subject).cloned();
            for id in pending.unwrap_or_default() {
                Box::pin(self.try_withdraw(subject, &id)).await?;
            }
        }
        Ok(())
    }

    async fn try_withdraw(&self, subject: &str, id: &v1::ClaimId) -> Result<()> {
        match self.cancel(std::slice::from_ref(id)).await {
            // A refusal is final, for example if the name belongs to another user.
            Ok(_) | Err(ClientError::Refused(_)) => self.forget_withdrawal(subject, id),
            // A caller that waits for the withdrawal has not sent its own request yet.
            Err(ClientError::OutcomeUnknown { why }) => {
                return Err(ClientError::Unavailable { why: why.into(), overloaded: false });
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn forget_withdrawal(&self, subject: &str, id: &v1::ClaimId) {
        let mut withdrawals = self.shared.withdrawals.lock();
        let Some(pending) = withdrawals.get_mut(subject) else { return };
        pending.retain(|other| other != id);
        if pending.is_empty() {
            withdrawals.remove(subject);
        }
    }
}
