//! The limits on the work of one log entry.

use std::sync::Arc;

use portwarden_identity::{Principal, Role, Scope};

use super::*;
use crate::limits::{WORK_PER_CALLER_MAX, WORK_PER_ENTRY_MAX};

fn operator() -> Origin {
    let caller = Principal::new("root", Role::Operator, Scope::default()).unwrap();
    Origin { caller: Some(Arc::new(caller)), ..ORIGIN }
}

/// A claim that is refused, and costs 128 steps for its ports.
fn too_large() -> Command {
    allocate(&[claim("large", "w").count(1024)])
}

/// Repeats a command in one entry. Returns how often it ran before it was refused as overloaded.
fn runs(budget: &mut EntryBudget, state: &mut State, origin: &Origin, command: &Command) -> u64 {
    let run = |_: &u64| budget.apply(state, origin, command).0.outcome != Err(Refusal::Overloaded);
    (0..1000).take_while(run).count() as u64
}

#[test]
fn caller_uses_up_its_own_share_first() {
    let (mut table, mut budget) = (Table::with_ports(40009), EntryBudget::default());
    let held = table.grant(claim("held", "w").count(1));
    let state = &mut table.state;
    let shares = WORK_PER_ENTRY_MAX / WORK_PER_CALLER_MAX;
    for caller in (0..shares).map(|number| origin_of(&format!("team-{number}"))) {
        assert_eq!(runs(&mut budget, state, &caller, &too_large()), WORK_PER_CALLER_MAX / 128);
    }
    assert_eq!(runs(&mut budget, state, &origin_of("late"), &too_large()), 0);
    assert_eq!(runs(&mut budget, state, &operator(), &too_large()), WORK_PER_CALLER_MAX / 128);
    let (released, _) = budget.apply(state, &origin_of("team-0"), &release("held", held.token));
    assert!(matches!(released.outcome, Ok(Outcome::Released(Some(_)))));
}

#[test]
fn adoption_counts_like_any_other_claim() {
    let (mut table, mut budget) = (Table::with_ports(40009), EntryBudget::default());
    let ports = Ports::Specific(port(40000), 1024);
    let adoption = allocate(&[claim("large", "w").ask(None, ports).adopts("b")]);
    assert_eq!(runs(&mut budget, &mut table.state, &ORIGIN, &adoption), WORK_PER_CALLER_MAX / 128);
}

#[test]
fn conflict_report_counts_with_its_list() {
    let (mut table, mut budget) = (Table::with_ports(40000), EntryBudget::default());
    let token = table.grant(claim("a", "w").count(1)).token;
    let listed: Vec<u16> = (1..512).collect();
    let report = report_many("a", token, 0, 40000, true, &listed);
    let mut apply = |command| budget.apply(&mut table.state, &ORIGIN, command).0.outcome;
    let accepted = (0..200).filter(|_| apply(&report).is_ok()).count() as u64;
    assert_eq!(accepted, WORK_PER_CALLER_MAX / 128);
    apply(&replace("a", token, 0, 40000)).unwrap();
}

#[test]
fn change_of_a_worker_copies_its_ports_only_for_other_ranges() {
    let mut table = Table::with_ports(41023);
    let held = table.grant(claim("all", "w").count(1024));
    table.ok(release("all", held.token));
    let mut accepted = |patch: fn(u16) -> WorkerPatch| {
        let mut budget = EntryBudget::default();
        let mut apply = |n| budget.apply(&mut table.state, &ORIGIN, &update("w", patch(n))).0;
        (1..=200).filter(|n| apply(*n).outcome.is_ok()).count() as u64
    };
    let label = |n: u16| {
        let labels = Some(labels(&[("version", &n.to_string())]));
        WorkerPatch { labels, ..WorkerPatch::default() }
    };
    assert_eq!(accepted(label), 200);
    let range = |n| {
        let ranges = Some(spec(&[("service", 40000, 41023 + n)], &[]).ranges);
        WorkerPatch { ranges, ..WorkerPatch::default() }
    };
    assert_eq!(accepted(range), WORK_PER_CALLER_MAX / 128);
}
