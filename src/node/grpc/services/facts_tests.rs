//! Tests of the facts about allocations, in each short life of a server on a real table.

use std::collections::BTreeSet;

use portwarden_proto::v1;
use portwarden_proto::v1::allocation::{Discovery, State};
use portwarden_table::make::Ask as _;
use portwarden_table::{
    self as table, Claim, Command, Holder, LeaseId, Outcome, Refusal, Token, WorkerSpec, apply,
    make,
};

use super::allocator::ReportConflict;
use super::method::Write;
use super::release::Release;
use super::watch::watch_event;

const SERVER: &str = "web.a";
/// The only port of the server's worker.
const PORT: u16 = 40_000;

/// A table in which [`SERVER`] has the slot `web` on the worker `w`, which has an agent.
#[derive(Clone)]
struct Life {
    table: table::State,
    lease: LeaseId,
    token: Token,
    steps: Vec<&'static str>,
    /// The server in its last event.
    shown: v1::Allocation,
}

impl Life {
    fn start(holder: Holder) -> Life {
        let mut life = Life {
            table: table::State::default(),
            lease: LeaseId(0),
            token: Token(0),
            steps: Vec::new(),
            shown: v1::Allocation::default(),
        };
        let spec = make::spec(&[("service", PORT, PORT)], &[]);
        let with_agent = WorkerSpec { identity: Some(make::booted("boot")), ..spec.clone() };
        life.apply(&make::register("w", with_agent)).unwrap();
        life.apply(&make::register("spare", spec)).unwrap();

        let Ok(Outcome::Lease(lease)) = life.apply(&make::grant_lease(10_000)) else {
            panic!("no lease was granted");
        };
        life.lease = lease.id;
        life.apply(&make::allocate(&[Claim { holder, ..claim_for_slot(SERVER, "w") }])).unwrap();
        life.token = Token(life.shown.token);
        life
    }

    fn after(holder: Holder, steps: &'static str) -> Life {
        let step = |life: Life, step| life.then(step).expect(step);
        steps.split_whitespace().fold(Life::start(holder), step)
    }

    const STEPS: &str = "collect load confirm fail expire lose unlist stop leave release conflict";

    /// Returns `None` if the table refuses the step, or if it changes nothing.
    fn then(&self, step: &'static str) -> Option<Life> {
        let Life { token, lease, .. } = *self;
        let confirm = make::confirm_with(SERVER, token, 0, make::process("boot", 7), Some(lease));
        let command = match step {
            "collect" => make::collect(SERVER, token, lease, 6),
            "load" => make::with_readiness(confirm, Some(false)),
            "confirm" => make::with_readiness(confirm, Some(true)),
            "fail" => make::set_health(SERVER, token, Some("503")),
            "expire" => make::expire(lease),
            "lose" => make::lose("w"),
            "unlist" => make::unlist(SERVER, token),
            "stop" => make::stop(SERVER, token, ""),
            "leave" => make::release_may_run(SERVER, token),
            "release" => make::release_ended(SERVER, token, true),
            "conflict" => make::report(SERVER, token, 0, PORT),
            other => panic!("there is no step {other}"),
        };

        let mut next = self.clone();
        next.steps.push(step);
        let outcome = next.apply(&command).ok()?;
        next.check_response(outcome);
        (next.shown != self.shown).then_some(next)
    }

    #[expect(clippy::result_large_err, reason = "the table defines the result")]
    fn apply(&mut self, command: &Command) -> Result<Outcome, Refusal> {
        let (applied, events) = apply(&mut self.table, &make::ORIGIN, command);
        for event in events.iter() {
            if let Some(shown) = watch_event(event, applied.revision, &self.table).allocation {
                self.shown = shown;
            }
        }
        applied.outcome
    }

    /// Checks the two responses that can report an end.
    fn check_response(&self, outcome: Outcome) {
        let released = Release::answer(0, outcome.clone(), &self.table);
        let reported = ReportConflict::answer(0, outcome, &self.table);

        let in_release = released.and_then(|response| response.allocation);
        let in_report = reported.and_then(|response| response.allocation);
        for held in in_release.into_iter().chain(in_report) {
            assert_eq!(held.state(), self.shown.state(), "{:?}", self.steps);
        }
    }

    fn refuses_rival(&self) -> bool {
        match self.clone().apply(&make::allocate(&[claim_for_slot("web.b", "spare")])) {
            Ok(_) => false,
            Err(Refusal::SlotFilled { .. }) => true,
            Err(other) => panic!("{other:?} after {:?}", self.steps),
        }
    }
}

fn claim_for_slot(name: &str, worker: &str) -> Claim {
    Claim { slot: Some(make::instance("web")), ..make::claim(name, worker).count(1) }
}

#[test]
fn facts_agree_with_the_table_after_any_four_steps() {
    let mut lives = vec![Life::start(Holder::Scheduler), Life::start(Holder::Handover)];
    let mut states = BTreeSet::new();

    while let Some(life) = lives.pop() {
        let Life { shown, steps, table, .. } = &life;
        assert_eq!(shown.fills_slot, Some(life.refuses_rival()), "{steps:?}");
        let exists = table.allocation(&make::instance(SERVER)).is_some();
        assert_eq!(shown.has_ended(), !exists, "{steps:?}");

        states.insert(shown.state());
        if steps.len() < 4 {
            lives.extend(Life::STEPS.split(' ').filter_map(|step| life.then(step)));
        }
    }
    assert_eq!(states.len(), 7, "{states:?}");
}

#[test]
fn state_and_discovery_follow_the_life_of_a_server() {
    use Discovery::{Fallback, Hidden, Listed};

    for (steps, state, fills_slot, discovery) in [
        ("", State::Starting, true, Hidden),
        ("lose", State::Unreachable, false, Hidden),
        ("collect fail", State::Starting, true, Hidden),
        ("collect load", State::Starting, true, Hidden),
        ("collect load confirm", State::Active, true, Listed),
        ("collect confirm fail", State::Unhealthy, true, Fallback),
        ("collect confirm expire", State::Unknown, true, Listed),
        ("collect confirm fail expire", State::Unknown, true, Fallback),
        ("collect load expire", State::Unknown, true, Hidden),
        ("collect confirm lose expire unlist", State::Stopping, false, Hidden),
        ("collect confirm lose", State::Active, true, Listed),
        ("collect confirm lose expire", State::Unreachable, false, Fallback),
        ("collect confirm unlist", State::Stopping, true, Hidden),
        ("collect confirm stop", State::Stopping, false, Hidden),
        ("collect confirm lose expire stop", State::Stopping, false, Hidden),
        ("collect confirm leave", State::Stopping, false, Hidden),
        ("collect confirm release", State::Ended, false, Hidden),
    ] {
        let held = Life::after(Holder::Handover, steps).shown;
        let facts = (held.state(), held.fills_slot(), held.discovery());
        assert_eq!(facts, (state, fills_slot, discovery), "{steps}");
    }
}
