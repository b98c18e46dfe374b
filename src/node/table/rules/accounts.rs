//! Rules for the caps of an ordinary Unix account. `state/accounts.rs` describes the caps, and
//! keeps the counts.

use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_identity::Principal;

use super::change::Change;
use crate::command::refusal::Refusal;
use crate::state::State;
use crate::state::accounts::Cap;
use crate::values::owner::Owner;

/// The name of the caller, if the caps apply to it.
pub(crate) fn capped_account(caller: Option<&Principal>) -> Option<&Arc<str>> {
    caller.filter(|caller| caller.is_limited_to_own()).map(|caller| &caller.name)
}

impl Change<'_> {
    /// Refuses new objects with which the caller would exceed a cap of its account.
    pub(crate) fn check_caps(&self, amounts: &[(Cap, usize)]) -> Result<(), Refusal> {
        let Some(account) = capped_account(self.caller) else { return Ok(()) };
        for &(cap, more) in amounts {
            let (what, limit) = cap.limit();
            if more > 0 && self.state.account_count(account, cap) + more > limit {
                let owner = Owner::of(Some(account));
                return Err(Refusal::OwnerAtLimit { owner, what, limit: limit as u64 });
            }
        }
        Ok(())
    }
}

impl State {
    fn account_count(&self, account: &Arc<str>, cap: Cap) -> usize {
        self.indexes.accounts.get(account, cap) + self.queue.accounts.get(account, cap)
    }

    /// Describes each cap of which an account has used 95 %, after the name of that account. A gang
    /// can be refused before the cap is reached exactly.
    pub fn full_accounts(&self) -> impl Iterator<Item = (&str, String)> {
        let counted = self.indexes.accounts.keys().merge(self.queue.accounts.keys());
        counted.dedup().filter_map(|(account, cap)| {
            let have = self.account_count(account, *cap);
            let (what, limit) = cap.limit();
            (have * 100 >= limit * 95).then(|| {
                let text = format!(
                    "{account} has {have} {what}; the limit of an ordinary account is {limit}"
                );
                (&**account, text)
            })
        })
    }
}
