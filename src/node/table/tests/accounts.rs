//! The limits of one Unix account, and the ways around a quota (decision 32).

use std::sync::Arc;

use portwarden_identity::{Principal, Role, Scope};

use super::*;
use crate::limits::*;
use crate::rules::change::Change;

fn root() -> Origin {
    let root = Principal::new("unix:root", Role::Admin, Scope::default()).unwrap();
    Origin { caller: Some(Arc::new(root)), ..ORIGIN }
}

/// Applies a command, and serves the queue until no scan is pending.
fn run(state: &mut State, origin: &Origin, command: Command) -> Result<Outcome, Refusal> {
    let outcome = apply(state, origin, &command).0.outcome;
    settle(state, &ORIGIN);
    outcome
}

/// Grants a lease, and returns the options to wait on it.
fn waiting_options(state: &mut State, origin: &Origin) -> RequestOptions {
    waiting(LeaseId(apply(state, origin, &grant_lease(10_000)).0.revision.0))
}

/// Applies commands until one is refused, or one more than an account can have. Returns how many
/// were accepted.
fn accepted(state: &mut State, origin: &Origin, command: impl Fn(usize) -> Command) -> usize {
    let is_accepted = |i: &usize| run(state, origin, command(*i)).is_ok();
    (0..=ACCOUNT_CLAIMS_MAX.max(ACCOUNT_LEASES_MAX)).take_while(is_accepted).count()
}

fn gpu(index: u32, share: GpuShare) -> GpuChoice {
    GpuChoice::indexes([index], share)
}

fn with_quota(gpus: u64) -> Table {
    let mut t = Table::default();
    t.ok(register("w", spec(&[("s", 1, 9)], &[24; 4])));
    t.ok(set_quota(None, Quota { gpus: Some(gpus), ..Quota::default() }));
    t
}

#[test]
fn only_ordinary_users_have_a_limit_of_leases() {
    let (mut t, ann) = (Table::default(), origin_of("unix:ann"));
    for origin in [root(), origin_of("fleet")] {
        assert!(
            accepted(&mut State::default(), &origin, |_| grant_lease(1000)) > ACCOUNT_LEASES_MAX
        );
    }
    assert_eq!(accepted(&mut t.state, &ann, |_| grant_lease(1000)), ACCOUNT_LEASES_MAX);
    t.state = rebuilt(&t.state).unwrap();
    let refusal = t.apply_from(&ann, grant_lease(1000)).unwrap_err();
    assert_eq!(refusal.to_string(), "ann has reached its limit of leases, which is 2000");
    assert!(t.state.full_accounts().any(|(_, text)| text.starts_with("unix:ann has 2000 leases")));
    t.apply_from(&origin_of("unix:bob"), grant_lease(1000)).unwrap();
    t.ok(revoke(LeaseId(1)));
    t.apply_from(&ann, grant_lease(1000)).unwrap();
}

#[test]
fn preemptible_allocations_and_waiting_claims_count_together() {
    let (mut t, ann) = (Table::with_ports(41_989), origin_of("unix:ann"));
    t.apply_from(&ann, grant_lease(1000)).unwrap();
    let options = RequestOptions { preemptible: true, ..waiting(LeaseId(2)) };
    let request = |i| submit(&[claim(&format!("a{i}"), "w").count(1)], options);
    assert_eq!(accepted(&mut t.state, &ann, request), ACCOUNT_CLAIMS_MAX);
    assert_eq!(t.state.queue_len(), 10);
    assert!(apply(&mut t.state, &ann, &request(0)).0.outcome.is_ok(), "a retry adds nothing");
}

#[test]
fn only_ordinary_users_have_small_gangs() {
    let gang = |size| {
        let claims: Vec<_> = (0..size).map(|i| claim(&format!("a{i}"), "w").count(1)).collect();
        allocate(&claims)
    };
    let ask = |origin, size| Table::with_ports(40_099).apply_from(&origin, gang(size));
    ask(origin_of("unix:ann"), ACCOUNT_GANG_MAX).unwrap();
    let refusal = ask(origin_of("unix:ann"), ACCOUNT_GANG_MAX + 1).unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "ann has reached its limit of claims in one request, which is 16"
    );
    ask(root(), CLAIMS_MAX).unwrap();
    ask(origin_of("fleet"), CLAIMS_MAX).unwrap();
}

/// A table in which all requests wait.
fn cordoned() -> State {
    let mut t = Table::with_ports(43_999);
    t.ok(phase("w", WorkerPhase::Cordoned));
    t.state
}

/// Returns options that give a request another shape for each number.
fn distinct(options: RequestOptions, number: usize) -> RequestOptions {
    RequestOptions { time: Some(Millis(86_400_000 + number as u64)), ..options }
}

#[test]
fn claims_and_ports_of_distinct_shapes_are_limited() {
    for (caller, size, ports, most) in [
        ("unix:ann", 1, 1, ACCOUNT_SHAPES_MAX),
        ("unix:ann", 16, 1, ACCOUNT_SHAPES_MAX / 16),
        ("unix:ann", 1, 256, ACCOUNT_SHAPE_PORTS_MAX / 256),
        ("fleet", 1, 256, LINES_MAX),
    ] {
        let (mut state, origin) = (cordoned(), origin_of(caller));
        let options = waiting_options(&mut state, &origin);
        let gang = |i: usize| -> Vec<_> {
            (0..size).map(|member| claim(&format!("g{i}-{member}"), "w").count(ports)).collect()
        };
        assert_eq!(accepted(&mut state, &origin, |i| submit(&gang(i), distinct(options, i))), most);
        state = rebuilt(&state).unwrap();

        // An equal request adds no shape. The shape counts until its last request has left.
        run(&mut state, &origin, submit(&gang(1000), distinct(options, 0))).unwrap();
        let further = submit(&gang(1001), options);
        for leaving in [0, 1000] {
            let outcome = run(&mut state, &origin, further.clone());
            assert!(matches!(outcome, Err(Refusal::OwnerAtLimit { .. })));
            run(&mut state, &origin, cancel(&gang(leaving))).unwrap();
        }
        run(&mut state, &origin, further).unwrap();
    }
}

#[test]
fn update_at_the_cap_can_replace_a_shape_but_not_add_one() {
    let (mut state, ann) = (cordoned(), origin_of("unix:ann"));
    let options = waiting_options(&mut state, &ann);
    let job = |name: &str, shape| submit(&[claim(name, "w").count(1)], distinct(options, shape));
    accepted(&mut state, &ann, |i| job(&format!("j{i}"), i));
    run(&mut state, &ann, job("twin", 0)).unwrap();
    let mut lower = |name| {
        let token = state.request(&instance(name)).unwrap().token();
        run(&mut state, &ann, update_options(name, token, None, Some(-1)))
    };
    assert!(matches!(lower("twin"), Err(Refusal::OwnerAtLimit { .. })));
    lower("j1").unwrap();
}

#[test]
fn last_part_of_a_shared_limit_is_for_operators() {
    for (origin, most) in [(origin_of("fleet"), 30), (root(), 32)] {
        let (state, caller, events) =
            (&mut State::default(), origin.caller.as_deref(), Events::new());
        let change = Change {
            state,
            caller,
            events,
            revision: Revision(1),
            at: Millis(0),
            work: 0,
            dispatch_work_max: 0,
            budget: Default::default(),
        };
        let room = |have| change.check_shared_room("leases", have, 1, 32).is_ok();
        assert!(room(most - 1) && !room(most));
    }
}

#[test]
fn all_reservations_of_an_owner_stay_within_its_quota() {
    let mut t = with_quota(2);
    let lease = t.lease();
    for i in 0..4 {
        t.grant(claim(&format!("port{i}"), "w").specific(1 + i));
        let blocked = claim(&format!("gpu{i}"), "w").specific(1 + i);
        t.ok(submit(&[blocked.gpus(gpu(i.into(), GpuShare::Exclusive))], waiting(lease)));
        settle(&mut t.state, &ORIGIN);
    }
    assert_eq!(t.state.kept_gpus(&worker("w")).count(), 2);
}

#[test]
fn adoptions_stay_within_the_quota_except_after_a_restore() {
    let (mut t, ann) = (with_quota(1), origin_of("unix:ann"));
    let adoption =
        |name, index| [claim(name, "w").gpus(gpu(index, GpuShare::MemoryBytes(1))).adopts("b")];
    t.apply_from(&ann, allocate(&adoption("first", 0))).unwrap();
    t.apply_from(&ann, allocate(&adoption("same-gpu", 0))).unwrap();
    let second = allocate(&adoption("second", 1));
    assert!(matches!(t.apply_from(&ann, second.clone()), Err(Refusal::OverQuota(_))));
    let preemptible = RequestOptions { preemptible: true, ..RequestOptions::default() };
    t.apply_from(&ann, submit(&adoption("preemptible", 2), preemptible)).unwrap();
    t.state = t.state.restored(Millis(0));
    t.apply_from(&ann, second).unwrap();
}

#[test]
fn holder_cannot_change_a_preempted_allocation_after_its_grace() {
    let (mut t, ann) = (Table::with_ports(40_000), origin_of("unix:ann"));
    let (lease, preemptible) =
        (t.lease(), RequestOptions { preemptible: true, ..RequestOptions::default() });
    t.apply_from(&ann, submit(&[claim("hog", "w").count(1)], preemptible)).unwrap();
    let token = Token(t.state.revision.0);
    t.ok(submit(&[claim("next", "w").count(1)], waiting(lease)));
    settle(&mut t.state, &ORIGIN);
    t.apply_from(&ann, confirm("hog", token, 0)).unwrap();
    t.ok(mark_overdue("hog", token));
    assert!(matches!(t.apply_from(&ann, confirm("hog", token, 0)), Err(Refusal::Denied { .. })));
    t.apply_from(&ann, release("hog", token)).unwrap();
}

#[test]
fn small_shares_are_limited() {
    let share = |gpus, bytes| {
        let which = GpuChoice::Count(gpus, GpuShare::MemoryBytes(bytes));
        move |i| allocate(&[claim(&format!("a{bytes}-{i}"), "w").gpus(which.clone())])
    };
    let (mut t, ann) = (Table::default(), origin_of("unix:ann"));
    t.ok(register("w", spec(&[], &[24; 2])));
    assert_eq!(accepted(&mut t.state, &ann, share(2, 1)), ACCOUNT_SMALL_SHARES_MAX / 2);
    let refusal = apply(&mut t.state, &ann, &share(1, 2)(0)).0.outcome.unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "ann has reached its limit of GPU shares below 1 GiB, which is 2000"
    );
    assert_eq!(accepted(&mut t.state, &ann, share(2, 1 << 30)), 23);
}

/// A table in which a scheduler holds the ports from 1 to `holders`, each in a preemptible
/// allocation of its own.
fn with_holders(holders: u16) -> (State, RequestOptions) {
    let mut state = State::default();
    apply(&mut state, &ORIGIN, &register("w", spec(&[("s", 1, 4000)], &[24])));
    let lease = LeaseId(apply(&mut state, &ORIGIN, &grant_lease(10_000)).0.revision.0);
    let preemptible = RequestOptions { preemptible: true, ..RequestOptions::default() };
    for port in 1..=holders {
        let held = submit(&[claim(&format!("held{port}"), "w").specific(port)], preemptible);
        apply(&mut state, &origin_of("fleet"), &held).0.outcome.unwrap();
    }
    (state, waiting(lease))
}

#[test]
fn preemption_among_thousands_of_holders_stops_only_those_in_the_way() {
    // The range is nearly full, so the search must consider all holders.
    let (mut state, options) = with_holders(3999);
    let request = submit(&[claim("next", "w").specific(2990).count(1)], options);
    apply(&mut state, &ORIGIN, &request).0.outcome.unwrap();
    settle(&mut state, &ORIGIN);
    let stopped: Vec<_> = state.leaving().map(|held| held.name().as_str()).collect();
    assert_eq!(stopped, ["held2990"]);
}

/// Applies commands of these callers as one log entry. Returns their outcomes, and the work of the
/// entry.
fn apply_entry(
    state: &mut State,
    commands: &[(&str, Command)],
) -> (Vec<Result<Outcome, Refusal>>, u64) {
    let mut budget = EntryBudget::default();
    let mut outcomes = Vec::new();
    for (caller, command) in commands {
        outcomes.push(budget.apply(state, &origin_of(caller), command).0.outcome);
        while budget.dispatch(state, &ORIGIN).is_some() {}
    }
    (outcomes, budget.work())
}

/// A table in which bob is at his caps. He holds the ports 1 to 64, and has as many of these gangs
/// waiting as he can. All his other claims are preemptible allocations, each with a port and a tiny
/// share of GPU 0.
fn flooded(gang: fn(u16) -> Vec<Claim>) -> State {
    flooded_with(ACCOUNT_CLAIMS_MAX - ACCOUNT_SHAPES_MAX, gang)
}

/// Like [`flooded`], with this many allocations.
fn flooded_with(allocations: usize, gang: fn(u16) -> Vec<Claim>) -> State {
    let (mut state, bob) = (State::default(), origin_of("unix:bob"));
    run(&mut state, &ORIGIN, register("w", spec(&[("s", 1, 4000)], &[80; 8]))).unwrap();
    let blocker = claim("blocker", "w").ask(None, Ports::Specific(port(1), 64));
    run(&mut state, &bob, allocate(&[blocker])).unwrap();
    for i in 1..allocations {
        let held = claim(&format!("held{i}"), "w").count(1).gpus(gpu(0, GpuShare::MemoryBytes(1)));
        let preemptible = RequestOptions { preemptible: true, ..RequestOptions::default() };
        run(&mut state, &bob, submit(&[held], preemptible)).unwrap();
    }
    let options = waiting_options(&mut state, &bob);
    accepted(&mut state, &bob, |i| submit(&gang(i as u16 + 1), distinct(options, i)));
    assert_eq!(state.queue.claim_count(), ACCOUNT_SHAPES_MAX);
    state
}

/// A request for a port that cannot be preempted, so each scan repeats its search for victims.
fn blocked(number: u16) -> Claim {
    claim(&format!("head{number}"), "w").specific(number)
}

/// Commands of bob that each restart the scan of the worker.
fn restarts(state: &State) -> Vec<(&'static str, Command)> {
    let held = state.allocations_after(None).filter(|held| held.grant.preemptible);
    held.take(100).map(|held| ("unix:bob", release(held.name().as_str(), held.token))).collect()
}

/// Checks that a scan costs less than the share of one caller, and that ann gets a port in an entry
/// that bob floods.
fn assert_scan_is_cheap(mut state: State) {
    let mut commands = restarts(&state);
    let (_, work) = apply_entry(&mut state.clone(), &commands[..1]);
    assert!(work < WORK_PER_CALLER_MAX, "a scan costs {work} units");

    commands.push(("unix:ann", allocate(&[claim("run", "w").count(1)])));
    let (mut outcomes, _) = apply_entry(&mut state, &commands);
    outcomes.pop().unwrap().unwrap();
    assert_eq!(outcomes.pop(), Some(Err(Refusal::Overloaded)));
    assert!(!state.needs_dispatch());
}

#[test]
fn heads_behind_a_reserved_gpu_with_many_holders_are_cheap() {
    assert_scan_is_cheap(flooded(|number| match number {
        1 => vec![blocked(number).count(1).gpus(gpu(0, GpuShare::Exclusive))],
        _ => vec![blocked(number).count(1)],
    }));
}

#[test]
fn heads_behind_the_largest_reservation_are_cheap() {
    assert_scan_is_cheap(flooded(|number| match number {
        1 => vec![blocked(number).count((ACCOUNT_SHAPE_PORTS_MAX - ACCOUNT_SHAPES_MAX) as u32)],
        _ => vec![blocked(number)],
    }));
}

#[test]
fn largest_gangs_are_cheap() {
    assert_scan_is_cheap(flooded(|number| {
        let others = (1..ACCOUNT_GANG_MAX).map(|i| claim(&format!("g{number}-{i}"), "w").count(17));
        others.chain([blocked(number)]).collect()
    }));
}

/// Checks that the queue serves ann's later request although bob keeps trying to restart its scan.
/// Returns the work until then.
fn work_until_ann_is_served(mut state: State) -> u64 {
    let options = waiting_options(&mut state, &origin_of("unix:ann"));
    let later = submit(&[claim("run", "w").count(1)], RequestOptions { priority: -1, ..options });
    let mut total = 0;
    for _ in 0..ACCOUNT_SHAPES_MAX {
        let mut commands = restarts(&state);
        commands.push(("unix:ann", later.clone()));
        let (_, work) = apply_entry(&mut state, &commands);
        assert!(work < WORK_PER_ENTRY_MAX, "an entry costs {work} units");
        total += work;
        if state.allocation(&instance("run")).is_some() {
            return total;
        }
    }
    panic!("ann starves");
}

/// No GPU has room for three of the shares, and the largest leaves no room for a second one.
/// Backtracking cannot prove that.
fn unpackable(number: u16) -> Vec<Claim> {
    let member = |gib| claim(&format!("g{number}-{gib}"), "w").gpu_gib(1, gib);
    (27..42).chain([79]).map(member).collect()
}

#[test]
fn gangs_that_exhaust_their_backtracking_are_examined_in_one_entry() {
    let mut state = flooded_with(1, unpackable);
    let token = Token(state.revision.0 + 1);
    let commands = [allocate(&[claim("run", "w").count(1)]), release("run", token)];
    let (outcomes, work) = apply_entry(&mut state, &commands.map(|command| ("unix:ann", command)));
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert!(
        !state.needs_dispatch() && work < WORK_PER_ENTRY_MAX / 2,
        "the scan costs {work} units"
    );
}

#[test]
fn heads_with_all_holders_in_their_way_do_not_starve_others() {
    let single = |number| vec![blocked(number).gpus(gpu(0, GpuShare::Exclusive))];
    for state in [flooded(single), flooded(unpackable)] {
        let work = work_until_ann_is_served(state);
        // A search needs two units to remove a holder from a copy of the worker. In the last entry,
        // bob begins another scan.
        let pairs = (ACCOUNT_SHAPES_MAX * ACCOUNT_CLAIMS_MAX) as u64;
        assert!(work < 2 * pairs + WORK_PER_ENTRY_MAX, "the scan costs {work} units");
    }
}

#[test]
fn long_scan_of_one_account_does_not_refuse_another_that_waits() {
    let mut state = flooded(|number| vec![blocked(number).gpus(gpu(0, GpuShare::Exclusive))]);
    let options = waiting_options(&mut state, &origin_of("unix:ann"));
    let request = |name| {
        (
            "unix:ann",
            submit(&[claim(name, "w").count(1)], RequestOptions { priority: -1, ..options }),
        )
    };
    let mut commands = restarts(&state);
    commands.extend([request("first"), request("second")]);
    let (mut outcomes, _) = apply_entry(&mut state, &commands);
    assert!(state.needs_dispatch() && state.allocation(&instance("first")).is_none());
    outcomes.pop().unwrap().unwrap();
}

#[test]
fn holders_of_others_do_not_keep_a_head_from_reserving() {
    let ((mut state, _), ann) = (with_holders(3000), origin_of("unix:ann"));
    let lease = LeaseId(apply(&mut state, &ann, &grant_lease(10_000)).0.revision.0);
    let blocker = claim("blocker", "w").specific(3500);
    let small = claim("small", "w").gpu_gib(1, 12);
    apply(&mut state, &ORIGIN, &allocate(&[blocker])).0.outcome.unwrap();
    apply(&mut state, &ORIGIN, &allocate(&[small])).0.outcome.unwrap();
    let costly = claim("costly", "w").specific(3500).count(1);
    for head in [costly, claim("big", "w").gpus_alone(1)] {
        apply(&mut state, &ann, &submit(&[head], waiting(lease))).0.outcome.unwrap();
        settle(&mut state, &ORIGIN);
    }
    apply(&mut state, &ORIGIN, &allocate(&[claim("passes", "w").gpu_gib(1, 12)]))
        .0
        .outcome
        .unwrap();
    apply_entry(&mut state, &[("fleet", force_now("small", ""))]);
    assert!(!state.needs_dispatch() && state.kept_gpus(&worker("w")).count() == 1);
}

#[test]
fn large_gang_can_preempt_among_thousands_of_holders() {
    let (mut state, options) = with_holders(4000 - 64);
    let gang: Vec<_> =
        (1..=64).map(|port| claim(&format!("g{port}"), "w").specific(port).count(1)).collect();
    apply(&mut state, &ORIGIN, &submit(&gang, options)).0.outcome.unwrap();
    settle(&mut state, &ORIGIN);
    assert_eq!(state.leaving().count(), 64);
}

#[test]
fn account_that_has_used_its_share_of_an_entry_must_retry_every_command() {
    for (caller, is_limited) in [("unix:bob", true), ("fleet", false)] {
        let ((mut state, options), origin) = (with_holders(0), origin_of(caller));
        let held = allocate(&[claim("held", "w").specific(1)]);
        let token = Token(apply(&mut state, &origin, &held).0.revision.0);
        apply(&mut state, &ORIGIN, &submit(&[claim("head", "w").specific(1).count(1000)], options));
        settle(&mut state, &ORIGIN);
        // Each report withholds all reserved ports, and then keeps its port.
        let (mut entry, report) = (EntryBudget::default(), replace("held", token, 0, 1));
        let mut outcomes = (0..100).map(|_| entry.apply(&mut state, &origin, &report).0.outcome);
        assert_eq!(outcomes.any(|outcome| outcome == Err(Refusal::Overloaded)), is_limited);
    }
}
