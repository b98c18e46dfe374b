//! Tests of guarded settings: a late copy never undoes a newer one.

use super::*;
use crate::limits::RECENT_SETTINGS_MAX;

fn quota(gpus: u64) -> Command {
    set_quota(Some("ann"), Quota { gpus: Some(gpus), ..Quota::default() })
}

fn phase(phase: WorkerPhase) -> Command {
    Command::SetWorkerPhase { name: worker("w"), phase, by: Actor::Operator }
}

fn attempt(command: &Command, call: u64, seen: u64) -> Command {
    command.clone().guarded(Guard { call, seen })
}

/// Sends a setting as a new client does. Returns the attempt that the table has applied.
fn send(table: &mut Table, command: &Command, call: u64) -> Command {
    let first = attempt(command, call, 0);
    let Err(Refusal::OutdatedSetting { last }) = table.apply(first.clone()) else { return first };
    let second = attempt(command, call, last);
    table.ok(second.clone());
    second
}

/// A table with the allocation `a`, and pairs of settings of which the second undoes the first.
fn opposites() -> (Table, Vec<[Command; 2]>) {
    let mut table = Table::with_agent(40009);
    let token = table.bound(claim("a", "w").count(1)).token;
    let lease = table.lease();
    let principal = caller("ci", Role::Scheduler);
    let create =
        Command::CreateAccessToken { principal, hash: [1; 32], expires_at: None, bootstrap: false };

    let pairs = vec![
        [quota(4), quota(8)],
        [set_team("@a", &["ann"]), set_team("@b", &["ann"])],
        [phase(WorkerPhase::Cordoned), phase(WorkerPhase::Ready)],
        [quarantine("w", &[40005]), lift("w", &[40005])],
        [set_health("a", token, Some("503")), set_health("a", token, None)],
        [attach("a", token, 0, Some(lease)), attach("a", token, 0, None)],
        [create, Command::RevokeAccessToken { name: "ci".into() }],
        [size(3, false), size(5, false)],
    ];
    (table, pairs)
}

#[test]
fn late_copy_of_an_applied_setting_changes_nothing() {
    let (mut table, pairs) = opposites();
    for ([first, second], call) in pairs.iter().zip((0..).step_by(2)) {
        let late = send(&mut table, first, call);
        table.noop(late.clone());

        send(&mut table, second, call + 1);
        assert_eq!(table.refused(late), Refusal::ReplacedSetting, "{first:?}");
    }
}

#[test]
fn abandoned_setting_does_not_undo_a_later_one_that_changed_nothing() {
    let (mut table, pairs) = opposites();
    for ([abandoned, later], call) in pairs.iter().zip((0..).step_by(3)) {
        send(&mut table, later, call);
        let late = attempt(abandoned, call + 1, table.state.recent_settings.last);

        let revision = table.state.revision;
        send(&mut table, later, call + 2);
        assert_eq!(table.state.revision, revision);
        assert!(matches!(table.refused(late), Refusal::OutdatedSetting { .. }), "{abandoned:?}");
    }
}

#[test]
fn settings_of_other_subjects_do_not_conflict() {
    let (mut table, pairs) = opposites();
    for [command, _] in [&pairs[0], &pairs[2], &pairs[4]] {
        table.ok(attempt(command, 1, 0));
    }
    assert_eq!(rebuilt(&table.state).unwrap(), table.state);
}

#[test]
fn guard_beyond_the_records_or_of_another_cluster_is_outdated() {
    let mut state = State::default();
    let mut send =
        |command, seen| apply(&mut state, &ORIGIN, &attempt(&command, 1, seen)).0.outcome;
    let last = RECENT_SETTINGS_MAX as u64 + 1;
    for seen in 0..last {
        send(size(3, false), seen).unwrap();
    }
    assert_eq!(send(quota(4), 0), Err(Refusal::OutdatedSetting { last }));
    assert_eq!(send(quota(4), last + 1), Err(Refusal::OutdatedSetting { last }));
    send(quota(4), 1).unwrap();

    let mut restored = Table { state: state.restored(Millis(0)), events: Vec::new() };
    let refusal = restored.refused(attempt(&phase(WorkerPhase::Ready), 2, last));
    assert!(matches!(refusal, Refusal::OutdatedSetting { .. }));
}

#[test]
fn guard_needs_its_level_and_a_plain_setting() {
    let guarded = attempt(&quota(4), 1, 0);
    assert!(guarded.check_level(GUARDS_LEVEL - 1).is_err());
    assert!(attempt(&grant_lease(10_000), 1, 0).validate().is_err());

    let config = bincode::config::standard();
    let decode = |command: &Command| {
        let bytes = bincode::encode_to_vec(command, config).unwrap();
        bincode::borrow_decode_from_slice::<Command, _>(&bytes, config).ok().map(|(it, _)| it)
    };
    assert_eq!(decode(&guarded), Some(guarded.clone()));
    assert_eq!(decode(&attempt(&guarded, 2, 0)), None);
}
