//! The problems of the cluster's CA, and of the credentials of its clients.

use itertools::Itertools as _;
use portwarden_table::State;

use crate::common::problem::Problem;
use crate::membership::report::Report;

/// The number of unconfirmed access tokens that the status names.
const TOKENS_NAMED_MAX: usize = 10;

/// Takes the response of each voter. One that does not respond may have the key.
pub(super) fn ca_key_problem<'a>(
    of_voters: impl Iterator<Item = &'a Option<Report>>,
) -> Option<Problem> {
    let mut has_key = of_voters.map(|answer| answer.as_ref()?.details.has_ca_key);
    (has_key.all_equal_value() == Ok(Some(false))).then_some(Problem::CaKeyLost)
}

pub(super) fn credentials_problem(state: &State) -> Option<Problem> {
    let token_count = state.unconfirmed_tokens().count();
    let tokens = state.unconfirmed_tokens().take(TOKENS_NAMED_MAX).map(ToString::to_string);
    let has_certificates = state.has_only_unconfirmed_certificates();

    (token_count > 0 || has_certificates).then(|| Problem::CredentialsUnconfirmed {
        tokens: tokens.collect(),
        token_count,
        has_certificates,
    })
}
