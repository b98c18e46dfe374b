//! Runs all work for an ordinary Unix account within the share of that account (decision 32).
//!
//! The account is a task-local value. So every method is covered, without a parameter for it.

use std::sync::Arc;

use portwarden_listener::budget::{AccountShare, ConnectionBudget};
use prost::bytes::Bytes;

tokio::task_local! {
    static CURRENT: Account;
}

/// The budget of one connection of an account. For any other caller it is `None`, and the methods
/// limit nothing.
#[derive(Clone, Default)]
pub(crate) struct Account(pub Option<Arc<ConnectionBudget>>);

impl Account {
    /// The account of the enclosing [`Account::run`].
    pub fn current() -> Account {
        CURRENT.try_with(Account::clone).unwrap_or_default()
    }

    pub fn share(&self) -> Option<&AccountShare> {
        self.0.as_ref()?.account_share()
    }

    /// Runs a future in the turns of the account. A nested call uses the turns of the enclosing
    /// one.
    pub async fn run<F: Future>(self, future: F) -> F::Output {
        match self.share() {
            Some(share) if Account::current().0.is_none() => {
                share.turns.run(CURRENT.scope(self.clone(), future)).await
            }
            _ => future.await,
        }
    }

    /// Counts a message as an unsent response until it is dropped, for example while it waits for
    /// its conversion to JSON.
    pub fn count(&self, message: Bytes) -> Bytes {
        match &self.0 {
            Some(budget) => budget.count_unsent(message, ()),
            None => message,
        }
    }
}
