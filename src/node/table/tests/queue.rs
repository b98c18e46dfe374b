//! Tests of the queue that need large tables or unusual callers. Its rules are in
//! `scripts/queue_*`.

use std::sync::Arc;

use portwarden_identity::{Principal, Role, Scope};

use super::*;
use crate::limits::*;

fn job(name: &str, gpus: u32) -> [Claim; 1] {
    [claim(name, "any").select("", Policy::Binpack).gpus_alone(gpus)]
}

/// Applies a command and the `Dispatch` commands after it, without the checks of [`Table`].
fn run(state: &mut State, owner: &str, command: Command) -> Result<Outcome, Refusal> {
    let outcome = apply(state, &origin_of(owner), &command).0.outcome;
    settle(state, &ORIGIN);
    outcome
}

#[test]
fn desktop_reduces_the_shares_that_fit_but_not_the_whole_gpu() {
    let mut state = State::default();
    let set_desktop = |state: &mut State, gib: u64| {
        let mut spec = spec(&[], &[10]);
        spec.gpus[0].resident_bytes = gib * GIB;
        run(state, "admin", register("w", spec)).unwrap();
    };
    let is_held = |state: &State, name: &str| state.allocation(&name.parse().unwrap()).is_some();
    let share = GpuChoice::Count(1, GpuShare::MemoryBytes(9 * GIB));
    set_desktop(&mut state, 2);
    let options = new_lease(&mut state);
    run(&mut state, "ann", submit(&[claim("share", "w").gpus(share)], options)).unwrap();
    let waiting = state.queue_order().remove(0);
    assert!(matches!(state.wait_reason(&waiting), WaitReason::GpuWithheld(_, 0)));
    run(&mut state, "bob", allocate(&[claim("whole", "w").gpus_alone(1)])).unwrap();
    let token = state.allocation(&"whole".parse().unwrap()).unwrap().token;
    run(&mut state, "bob", release("whole", token)).unwrap();
    assert!(!is_held(&state, "share"));

    set_desktop(&mut state, 1);
    assert!(is_held(&state, "share"));
    set_desktop(&mut state, 5);
    assert!(is_held(&rebuilt(&state).unwrap(), "share"), "a growing desktop displaces nobody");
}

#[test]
fn share_is_refused_if_too_few_gpus_can_be_shared() {
    let mut state = State::default();
    let set_unshareable = |state: &mut State, count: usize| {
        let mut spec = spec(&[], &[10, 10]);
        for gpu in &mut spec.gpus[..count] {
            gpu.resident_bytes = 10 * GIB;
        }
        run(state, "admin", register("w", spec)).unwrap();
    };
    set_unshareable(&mut state, 1);
    let options = new_lease(&mut state);
    let share = |name: &str| claim(name, "w").gpu_gib(1, 6);
    run(&mut state, "ann", submit(&[share("runs")], options)).unwrap();
    run(&mut state, "ann", submit(&[share("waits")], options)).unwrap();

    for hopeless in [
        claim("two", "w").gpu_gib(2, 1),
        claim("two", "any").select("", Policy::Binpack).gpu_gib(2, 1),
        claim("named", "w").gpus(GpuChoice::indexes([0], GpuShare::MemoryBytes(GIB))),
    ] {
        let refusal = run(&mut state, "bob", submit(&[hopeless], options)).unwrap_err();
        assert!(matches!(refusal, Refusal::NeverFits { .. }), "{refusal}");
        assert!(refusal.to_string().contains("cannot share GPU 0"), "{refusal}");
    }

    // A request that already waits keeps its place, because an MPS server may only be restarting.
    set_unshareable(&mut state, 2);
    let waiting = state.queue_order().remove(0);
    assert!(state.wait_reason(&waiting).sentence(ORIGIN.at).contains("cannot be shared"));
}

/// Workers with one GPU and 2000 ports each. The allocation `held0` has the GPU of `w0`, and so on.
fn full_fleet(workers: usize) -> (State, RequestOptions) {
    let mut state = State::default();
    for i in 0..workers {
        let name = format!("w{i}");
        run(&mut state, "admin", register(&name, spec(&[("service", 1, 2000)], &[80]))).unwrap();
        let held = claim(&format!("held{i}"), &name).gpus_alone(1);
        run(&mut state, "admin", allocate(&[held])).unwrap();
    }
    let options = new_lease(&mut state);
    (state, options)
}

/// Grants a lease that every token can use.
fn new_lease(state: &mut State) -> RequestOptions {
    waiting(LeaseId(apply(state, &ORIGIN, &grant_lease(10_000)).0.revision.0))
}

/// A request for the only GPU of a worker, whose shape depends on `shape`.
fn distinct(name: &str, shape: usize) -> [Claim; 1] {
    job(name, 1).map(|claim| claim.select(&format!("!label{shape}"), Policy::Binpack))
}

#[test]
fn work_of_a_grant_does_not_depend_on_the_length_of_the_queue() {
    let work = |waiting: usize| {
        let (mut state, options) = full_fleet(2);
        for i in 0..waiting {
            run(&mut state, &format!("o{}", i / 2), submit(&job(&format!("j{i}"), 1), options))
                .unwrap();
        }
        let mut budget = EntryBudget::default();
        budget.apply(&mut state, &ORIGIN, &force_now("held0", ""));
        while budget.dispatch(&mut state, &ORIGIN).is_some() {}
        assert!(state.allocation(&instance("j0")).is_some() && !state.needs_dispatch());
        budget.work()
    };
    assert_eq!(work(10), work(3000));
}

/// The heads wait behind jobs that have run for a day, so they all reserve the GPU of the first
/// young job. A head must not examine the reservations of all earlier ones.
#[test]
fn work_of_a_grant_is_linear_in_the_passed_over_heads() {
    const HEADS: u64 = 100;
    let (mut state, options) = full_fleet(32);
    for i in 0..HEADS {
        let options = RequestOptions { time: Some(Millis(200_000_000 + i)), ..options };
        run(&mut state, &format!("o{i}"), submit(&job(&format!("j{i}"), 1), options)).unwrap();
    }
    let day = tick(&state, 25 * 3_600_000);
    run(&mut state, "admin", day).unwrap();
    run(&mut state, "admin", force_now("held0", "")).unwrap();

    for number in 1..32 {
        let mut budget = EntryBudget::default();
        budget.apply(&mut state, &ORIGIN, &force_now(&format!("held{number}"), ""));
        while budget.dispatch(&mut state, &ORIGIN).is_some() {}
        assert!(budget.work() < 30 * HEADS, "end {number} costs {} units", budget.work());
    }
}

/// Each request has a shape of its own, and only the last one accepts the new worker.
#[test]
fn leader_continues_what_exceeds_the_budget_of_an_entry() {
    let (mut state, options) = full_fleet(1);
    for i in 0..10 {
        let claim = claim(&format!("j{i}"), "any").select(&format!("!spot,!l{i}"), Policy::Binpack);
        run(&mut state, &format!("o{i}"), submit(&[claim.gpus_alone(1)], options)).unwrap();
    }
    run(&mut state, "last", submit(&job("last", 1), options)).unwrap();
    let spot = WorkerSpec { labels: labels(&[("spot", "")]), ..spec(&[("service", 1, 9)], &[80]) };
    apply(&mut state, &ORIGIN, &register("spot", spot));

    // Scans on copies of the table use up the queue's part of the entry. A `Dispatch` then examines
    // only one head.
    let mut budget = EntryBudget::default();
    while budget.dispatch(&mut state.clone(), &ORIGIN).is_some() {}
    let spent = budget.work();
    assert!((WORK_PER_ENTRY_MAX / 2..WORK_PER_ENTRY_MAX).contains(&spent));
    let (_, events) = budget.apply(&mut state, &ORIGIN, &Command::Dispatch);
    assert_eq!((budget.work() - spent, events.len()), (1, 0));
    assert_eq!(rebuilt(&state).as_ref(), Ok(&state));

    // The GPU is not given away in the meantime, and other work continues.
    let refusal = budget.apply(&mut state, &ORIGIN, &allocate(&job("late", 1))).0.outcome;
    assert_eq!(refusal, Err(Refusal::Overloaded));
    let port = allocate(&[claim("port", "spot").count(1)]);
    budget.apply(&mut state, &ORIGIN, &port).0.outcome.unwrap();

    assert_eq!(budget.dispatch(&mut state, &ORIGIN), None);
    settle(&mut state, &ORIGIN);
    assert_eq!(state.allocation(&instance("last")).unwrap().worker, worker("spot"));
}

#[test]
fn priority_is_limited() {
    for sign in [1, -1] {
        let with = |priority| {
            submit(&job("a", 1), RequestOptions { priority, ..RequestOptions::default() })
                .validate()
        };
        assert_eq!(with(sign * PRIORITY_MAX), Ok(()));
        assert_eq!(with(sign * (PRIORITY_MAX + 1)).unwrap_err().field, "priority");
    }
}

#[test]
fn shapes_of_an_owner_are_limited() {
    let (mut state, options) = full_fleet(1);
    let mut ask = |owner, claims: [Claim; 1]| run(&mut state, owner, submit(&claims, options));
    (0..LINES_MAX).for_each(|i| drop(ask("ann", distinct(&format!("j{i}"), i)).unwrap()));
    let refusal = ask("ann", distinct("more", LINES_MAX)).unwrap_err();
    assert!(matches!(refusal, Refusal::OwnerAtLimit { limit, .. } if limit == LINES_MAX as u64));
    ask("ann", distinct("equal", 0)).unwrap();
    ask("ann", [claim("named", "w0").gpus_alone(1)]).unwrap();
    ask("bob", distinct("more", LINES_MAX)).unwrap();
}

#[test]
fn waiting_claims_count_towards_the_limit_of_their_lease() {
    let (mut state, options) = full_fleet(1);
    for i in 0..LEASE_ALLOCATIONS_MAX {
        run(&mut state, "ann", submit(&job(&format!("j{i}"), 1), options)).unwrap();
    }
    let port = claim("port", "w0").count(1).on(options.wait.unwrap());
    for command in [submit(&job("more", 1), options), allocate(&[port])] {
        assert!(matches!(run(&mut state, "ann", command), Err(Refusal::LeaseFull { .. })));
    }
}

#[test]
fn reservations_on_a_worker_are_limited() {
    let (mut state, options) = full_fleet(1);
    let most = RESERVATIONS_MAX as u16;
    let held = [claim("held", "w0").count(1000), claim("too", "w0").count(1000)];
    run(&mut state, "admin", allocate(&held)).unwrap();
    // Each request comes first, so none has to examine the others.
    for port in 1..=most + 1 {
        let claim = claim(&format!("p{port}"), "w0").specific(port);
        let options = RequestOptions { priority: i32::from(port) - PRIORITY_MAX, ..options };
        run(&mut state, &format!("o{port}"), submit(&[claim], options)).unwrap();
    }
    let reserved = state.requests().filter(|request| request.reservation().is_some());
    assert_eq!((reserved.count(), state.queue_len()), (most.into(), usize::from(most) + 1));
}

#[test]
fn quotas_and_members_of_teams_are_limited() {
    let mut state = State::default();
    let quota =
        |i: usize| set_quota(Some(&format!("o{i}")), Quota { gpus: Some(1), ..Quota::default() });
    (0..QUOTAS_MAX).chain([0]).for_each(|i| drop(run(&mut state, "admin", quota(i)).unwrap()));
    assert!(matches!(run(&mut state, "admin", quota(QUOTAS_MAX)), Err(Refusal::TableFull { .. })));

    let members = (0..TEAM_MEMBERS_MAX).map(|i| owner(&format!("o{i}"))).collect();
    run(&mut state, "admin", Command::SetTeam { team: owner("@all"), members }).unwrap();
    run(&mut state, "admin", set_team("@moved", &["o0"])).unwrap();
    let refusal = run(&mut state, "admin", set_team("@more", &["new"]));
    assert!(matches!(refusal, Err(Refusal::TableFull { .. })));

    let waiting = |most| set_quota(None, Quota { max_waiting: Some(most), ..Quota::default() });
    assert!(waiting(QUEUE_MAX as u64).validate().is_ok());
    assert!(waiting(QUEUE_MAX as u64 + 1).validate().is_err());
}

#[test]
fn bare_name_is_a_user_unless_a_token_has_it() {
    let mut t = Table::default();
    let principal = origin_of("ci").caller.unwrap();
    t.ok(Command::CreateAccessToken {
        principal,
        hash: [1; 32],
        expires_at: None,
        bootstrap: false,
    });
    for (typed, meant) in [
        ("alice", "unix:alice"),
        ("ci", "ci"),
        ("unix:ci", "unix:ci"),
        ("token:alice", "alice"),
        ("@vision", "@vision"),
    ] {
        assert_eq!(t.state.resolve_owner(typed), Ok(owner(meant)));
    }
    assert!(t.state.resolve_owner("a b").is_err());
}

#[test]
fn waiting_request_is_protected_like_an_allocation() {
    let (state, options) = full_fleet(1);
    let mut t = Table { state, events: Vec::new() };
    t.apply_from(&origin_of("ci"), submit(&job("a", 1), options)).unwrap();
    let token = t.state.request(&instance("a")).unwrap().token();
    let scoped = |names: &str, worker: &str| {
        let scope = Scope { names: names.into(), worker: worker.into() };
        let caller = Principal::new("other", Role::Scheduler, scope).unwrap();
        Origin { caller: Some(Arc::new(caller)), ..ORIGIN }
    };
    for origin in [origin_of("unix:bob"), scoped("b", ""), scoped("", "w0")] {
        for command in [cancel(&job("a", 1)), stop("a", token, ""), revoke(options.wait.unwrap())] {
            assert!(matches!(t.apply_from(&origin, command), Err(Refusal::Denied { .. })));
        }
    }
}

#[test]
fn damaged_queue_is_rejected() {
    let (mut state, options) = full_fleet(1);
    (0..2).for_each(|i| drop(run(&mut state, "ann", submit(&job(&format!("j{i}"), 1), options))));
    let damages: [fn(&mut Request); 6] = [
        |second| second.claims.clear(),
        |second| second.claims = job("held0", 1).map(Arc::new).into(),
        |second| second.claims = job("j0", 1).map(Arc::new).into(),
        |second| second.lease = LeaseId(99),
        |second| second.arrived.0 -= 1,
        |second| second.status = Status::OverQuota(None),
    ];
    for (i, damage) in damages.into_iter().enumerate() {
        let mut parts = Parts::of(&state);
        let QueueRecord::Request(second) = &mut parts.queue[1] else { panic!("no request") };
        damage(Arc::make_mut(second));
        assert!(parts.restore().is_err(), "damage {i}");
    }
}

#[test]
fn clock_runs_while_cpus_are_held() {
    let mut t = Table::with_ports(40009);
    t.ok(update("w", WorkerPatch { cpus: Some(8), ..WorkerPatch::default() }));
    assert_eq!(t.state.tick_interval(), None);
    t.grant(with(claim("service", "w"), |claim| claim.cpus = 4));
    assert!(t.state.tick_interval().is_some());
}
