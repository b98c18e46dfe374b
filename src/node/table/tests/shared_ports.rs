//! Checks over random sequences that no published address and port gets a second holder. The ranges
//! of the workers overlap, as versions before 0.8.0 have allowed.
//!
//! `PORTWARDEN_CASES` and `PORTWARDEN_SEED` work as in [`properties`].

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::select;

use super::properties::runner;
use super::*;

const ROUTER: &str = "203.0.113.5";
const WORKERS: [&str; 3] = ["w0", "w1", "w2"];
const PORTS: [u16; 6] = [40000, 40001, 40002, 40003, 40004, 40005];
/// Number of sequences in a full run.
const CASES: u32 = 300;

/// A command. Numbers choose among the objects that exist when it is sent.
#[derive(Debug, Clone)]
enum Op {
    /// With `true`, the claims have slots. They wait if the second value is `true`.
    Submit(Vec<Claim>, bool, bool),
    /// All slots with a vacancy request the same again, as one gang.
    Restart,
    Release(usize),
    Conflict(usize),
    Adopt(&'static str, u16),
    /// The agent of `w0` has seen all ports closed.
    Sample,
    /// Sets the advertised address of a worker, and the first port of its range.
    Move(&'static str, &'static str, u16),
}

/// `w2` is the router itself. Only `w0` has an agent.
fn worker_spec(name: &str) -> WorkerSpec {
    let (address, advertised, first) = match name {
        "w0" => ("10.0.0.1", ROUTER, 40000),
        "w1" => ("10.0.0.2", "::ffff:203.0.113.5", 40000),
        _ => (ROUTER, "", 40002),
    };
    WorkerSpec {
        address: address.into(),
        advertise_address: advertised.into(),
        identity: (name == "w0").then(|| booted("b1")),
        cpus: 8,
        ..spec(&[("service", first, 40005)], &[])
    }
}

fn any_op() -> impl Strategy<Value = Op> {
    let host = || select(&WORKERS[..]);
    let asked = (host(), 0..6, select(&PORTS[..])).prop_map(|(on, kind, number)| {
        let asked = claim("unnamed", on);
        match kind {
            0 => asked.specific(number),
            1 => asked.contiguous(2),
            2 => asked.select("", Policy::Spread).count(1),
            _ => asked.count(1),
        }
    });
    let gang = proptest::collection::vec(asked, 1..4);
    prop_oneof![
        8 => (gang, any::<bool>(), prop::bool::weighted(0.2))
            .prop_map(|(claims, in_slots, waits)| Op::Submit(claims, in_slots, waits)),
        2 => Just(Op::Restart),
        10 => (0..16_usize).prop_map(Op::Release),
        2 => (0..16_usize).prop_map(Op::Conflict),
        1 => (host(), select(&PORTS[..])).prop_map(|(on, number)| Op::Adopt(on, number)),
        4 => Just(Op::Sample),
        1 => (host(), select(vec![ROUTER, ROUTER, "gpu.example"]), select(&PORTS[..3]))
            .prop_map(|(on, address, first)| Op::Move(on, address, first)),
    ]
}

impl Op {
    fn command(&self, state: &State, lease: LeaseId) -> Option<Command> {
        let name = |i: usize| format!("r{}-{i}", state.revision);
        let held =
            |n: &usize| state.allocations_after(None).nth(n % state.allocation_count().max(1));
        Some(match self {
            Op::Submit(claims, in_slots, waits) => {
                let named = claims.iter().enumerate().map(|(i, claim)| {
                    let name = instance(&name(i));
                    let slot = in_slots.then(|| name.clone());
                    Claim { name, slot, cpus: u32::from(*in_slots), ..claim.clone() }
                });
                let options = if *waits { waiting(lease) } else { RequestOptions::default() };
                submit(&Vec::from_iter(named), options)
            }
            Op::Restart => {
                let again = state.vacancies().take(3).map(|vacancy| {
                    let name = instance(&format!("{}.{}", vacancy.slot(), state.revision));
                    Claim { name, ..Claim::clone(&vacancy.ended.claim) }
                });
                allocate(&Vec::from_iter(again))
            }
            Op::Release(n) => held(n).map(|held| release(held.name().as_str(), held.token))?,
            Op::Conflict(n) => held(n)
                .map(|held| report(held.name().as_str(), held.token, 0, held.ports[0].number))?,
            Op::Adopt(on, number) => {
                allocate(&[claim(&name(0), on).specific(*number).adopts("b1")])
            }
            Op::Sample => {
                let pool = &state.worker(&worker("w0"))?.pools[0];
                clear("w0", &Vec::from_iter(pool.first()..=pool.last()), state.revision)
            }
            Op::Move(on, address, first) => {
                let patch = WorkerPatch {
                    advertise_address: Some((*address).into()),
                    ranges: Some(ranges(&[("service", *first, 40005)])),
                    ..WorkerPatch::default()
                };
                update(on, patch)
            }
        })
    }
}

/// The pairs of address and port at which clients may reach these ports of a worker.
fn endpoints(on: &Worker, ports: impl Iterator<Item = u16>) -> BTreeSet<(String, u16)> {
    let addresses = [&on.spec.address, &on.spec.advertise_address];
    let addresses = addresses.map(|address| address.replace("::ffff:", ""));
    let pairs = ports.flat_map(|number| addresses.clone().map(|address| (address, number)));
    pairs.filter(|(address, _)| !address.is_empty()).collect()
}

/// The endpoints at which a server of another worker may listen.
fn used_by_others(state: &State, on: &Worker) -> BTreeSet<(String, u16)> {
    let used = |other: &Arc<Worker>| {
        let pool = &other.pools[0];
        let is_used = |n: &u16| pool.holder(*n).is_some() || pool.closing_since(*n).is_some();
        endpoints(other, PORTS.into_iter().filter(is_used))
    };
    state.workers_after(None).filter(|other| other.name != on.name).flat_map(used).collect()
}

/// Checks the ports that the last command has granted, except by an adoption.
fn check_new_ports(before: &State, table: &Table) {
    for held in table.state.allocations_after(None) {
        let old = before.allocation(held.name());
        if old.is_none() && held.claim.adopt.is_some() {
            continue;
        }

        let had = old.map(|old| numbers(old)).unwrap_or_default();
        let on = table.state.worker(&held.worker).unwrap();
        let new = endpoints(on, numbers(held).into_iter().filter(|n| !had.contains(n)));
        assert!(new.is_disjoint(&used_by_others(&table.state, on)), "{} has {new:?}", held.name());
    }
}

/// An overlap takes no port out of use that no server has.
fn check_unused_ports_are_granted(state: &State) {
    if state.queue_len() > 0 {
        return;
    }
    for on in state.workers_after(None) {
        let used = used_by_others(state, on);
        for number in PORTS.into_iter().filter(|number| on.pools[0].is_free(*number)) {
            let probe = allocate(&[claim("probe", on.name.as_str()).specific(number)]);
            let is_granted = apply(&mut state.clone(), &ORIGIN, &probe).0.outcome.is_ok();
            let is_unused = endpoints(on, [number].into_iter()).is_disjoint(&used);
            assert_eq!(is_granted, is_unused, "port {number} of {}", on.name);
        }
    }
}

/// No single claim waits although it would be granted as a new one.
fn check_first_request_must_wait(state: &State) {
    let Some(first) = state.queue_order().into_iter().next() else { return };
    if first.claims.len() == 1 {
        assert_ne!(state.clone().wait_reason(&first), WaitReason::Turn, "{}", first.name());
    }
}

/// `old_ops` run before the ranges overlap, so they can give a port two holders.
fn play(old_ops: &[Op], ops: &[Op]) {
    let mut table = Table { state: State::default(), events: Vec::new() };
    for name in WORKERS {
        table.ok(register(name, WorkerSpec { advertise_address: "".into(), ..worker_spec(name) }));
    }
    let lease = table.lease();
    for op in old_ops {
        op.command(&table.state, lease).map(|command| table.apply(command));
    }
    for name in WORKERS {
        force_advertise(&mut table.state, name, &worker_spec(name).advertise_address);
    }

    for op in ops {
        let mut next = op.command(&table.state, lease);
        while let Some(command) = next {
            let before = table.state.clone();
            let _ = table.apply(command);
            check_new_ports(&before, &table);
            next = table.state.needs_dispatch().then_some(Command::Dispatch);
        }
        if !table.state.needs_dispatch() {
            check_unused_ports_are_granted(&table.state);
            check_first_request_must_wait(&table.state);
        }
    }
}

#[test]
fn no_published_address_and_port_gets_a_second_holder() {
    let ops = |most| proptest::collection::vec(any_op(), 0..most);
    let result = runner(CASES).run(&(ops(5), ops(50)), |(old_ops, ops)| {
        play(&old_ops, &ops);
        Ok(())
    });
    result.map_err(|error| error.to_string()).unwrap();
}

/// A request reserves the ports 40004 and 40005 of `w2`, and `w1` then grants 40004 at the same
/// address. After 40005 is released, the request waits for that port, and not just for its turn.
#[test]
fn request_names_a_reserved_port_that_a_rival_has_taken() {
    let on = |name| claim("unnamed", name);
    let any = || on("w0").select("", Policy::Spread).count(1);
    let now = |claims| Op::Submit(claims, false, false);
    let ops = [
        now(vec![any(), any()]),
        now(vec![on("w0").count(1), any()]),
        Op::Release(12),
        Op::Sample,
        Op::Sample,
        Op::Submit(vec![any()], true, false),
        now(vec![on("w2").count(1)]),
        now(vec![any()]),
        Op::Conflict(5),
        now(vec![on("w1").specific(40002)]),
        Op::Release(0),
        Op::Release(1),
        Op::Sample,
        Op::Submit(vec![on("w2").contiguous(2)], false, true),
        Op::Sample,
        now(vec![on("w0").specific(40001)]),
        now(vec![any(), any()]),
        now(vec![any()]),
        Op::Release(6),
    ];
    play(&[], &ops);
}
