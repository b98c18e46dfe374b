//! Tests of the marks on the credentials that a new cluster has inherited.

use super::*;

fn create(name: &str) -> Command {
    let (principal, hash) = (caller(name, Role::Admin), [name.as_bytes()[0]; 32]);
    Command::CreateAccessToken { principal, hash, expires_at: None, bootstrap: false }
}

fn confirm_names(names: &[&str]) -> Command {
    Command::ConfirmCredentials { names: Some(names.iter().map(|name| (*name).into()).collect()) }
}

/// A table of the previous level, which has inherited the tokens `a` and `b`.
fn inherited(has_certificates: bool) -> Table {
    let mut table = Table { state: State::at_level(GUARDS_LEVEL - 1), events: Vec::new() };
    table.ok(create("a"));
    table.ok(create("b"));
    table.state = table.state.with_unconfirmed_credentials(has_certificates);
    table
}

fn marks(table: &Table, name: &str) -> [bool; 2] {
    [Credential::Token, Credential::Certificate].map(|kind| table.state.is_unconfirmed(kind, name))
}

#[test]
fn level_rises_only_if_a_credential_is_marked() {
    let old = State::at_level(GUARDS_LEVEL - 1);
    assert_eq!(old.clone().with_unconfirmed_credentials(false), old);

    let state = inherited(true).state;
    assert_eq!(state.feature_level, GUARDS_LEVEL);
    assert_eq!(rebuilt(&state).unwrap(), state);
}

#[test]
fn confirmation_concerns_only_the_given_names() {
    let mut table = inherited(true);
    table.ok(confirm_names(&["a", "c"]));
    table.noop(confirm_names(&["a"]));
    assert_eq!(["a", "b", "c", "d"].map(|name| marks(&table, name)[1]), [false, true, false, true]);
    assert_eq!(table.state.unconfirmed_tokens().collect::<Vec<_>>(), [&"b".into()]);

    table.ok(Command::ConfirmCredentials { names: None });
    assert_eq!([marks(&table, "b"), marks(&table, "d")], [[false; 2]; 2]);
    assert_eq!(table.refused(confirm_names(&["d"])), Refusal::NoAccessToken("d".into()));
}

#[test]
fn revoked_token_is_never_confirmed_and_its_successor_needs_no_confirmation() {
    let mut table = inherited(true);
    table.ok(Command::RevokeAccessToken { name: "a".into() });
    table.ok(confirm_names(&["b"]));
    assert_eq!(marks(&table, "a"), [true, true]);
    assert_eq!(table.state.unconfirmed_tokens().count(), 0);

    table.ok(create("a"));
    assert_eq!(marks(&table, "a"), [false, true]);
}
