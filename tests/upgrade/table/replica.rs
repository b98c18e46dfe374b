//! A table that applies a log as a node does. This file must compile with both versions.

use super::table::{
    self, Applied, EntryBudget, Event, Millis, Origin, Outcome, Refusal, State, StateBuilder,
};
use crate::effect::{Effect, Value, decode, variant_name};

pub struct Replica {
    pub state: State,
    budget: EntryBudget,
}

impl Replica {
    pub fn at_level(level: u32) -> Replica {
        Replica { state: State::at_level(level), budget: EntryBudget::default() }
    }

    /// Applies an encoded command, and then serves the queue. `observe` receives each result.
    pub fn apply(
        &mut self,
        bytes: &[u8],
        mut observe: impl FnMut(&Applied, &[Event]),
    ) -> Vec<Effect> {
        let (leader, at, caller, command) = decode(bytes);
        let origin = Origin { leader, at, caller };

        let mut effects = Vec::new();
        let mut result = Some(self.budget.apply(&mut self.state, &origin, &command));
        while let Some((applied, events)) = result {
            observe(&applied, &events);
            effects.push(applied.outcome.as_ref().map_or_else(refusal_effect, outcome_effect));
            effects.extend(events.iter().map(event_effect));
            effects.push(Effect::Revision(applied.revision.0));
            result = self.budget.dispatch(&mut self.state, &origin);
        }
        effects.push(Effect::Work(self.budget.work()));
        effects
    }

    pub fn end_entry(&mut self) {
        self.budget = EntryBudget::default();
    }

    pub fn digest(&self) -> [u8; 32] {
        table::digest(&self.state).0
    }

    pub fn snapshot(&self) -> Vec<Value> {
        self.state.records().map(Value::new).collect()
    }

    #[allow(dead_code, reason = "the baseline never restarts")]
    pub fn install(&mut self, snapshot: &[Value]) {
        let mut builder = StateBuilder::default();
        for record in snapshot {
            builder.add(decode(&record.bytes)).expect("a record of the baseline must be valid");
        }
        self.state = builder.finish().expect("a snapshot of the baseline must be valid");
    }

    /// Continues as a new cluster that was restored from a backup of this table.
    pub fn restore(&mut self) {
        self.state = self.state.restored(Millis(0));
    }
}

fn outcome_effect(outcome: &Outcome) -> Effect {
    let values = match outcome {
        Outcome::Allocated { allocations, repeated, .. } => {
            vec![Value::new(allocations.to_vec()), Value::new(*repeated)]
        }
        Outcome::Waiting(request) => vec![Value::new(request.clone())],
        other => other.allocations().iter().cloned().map(Value::new).collect(),
    };
    Effect::Outcome { kind: variant_name(outcome), values }
}

fn refusal_effect(refusal: &Refusal) -> Effect {
    let kind = match refusal {
        // A higher level may allow a command that is invalid for the baseline.
        Refusal::NeedsFeatureLevel { .. } => "Invalid".into(),
        other => variant_name(other),
    };
    Effect::Refusal { kind }
}

fn event_effect(event: &Event) -> Effect {
    let value = match event {
        Event::Queued(request) | Event::RequestChanged(request) => {
            Some(Value::new(request.clone()))
        }
        Event::Dequeued { request, why, .. } => Some(Value::new((why.name(), request.clone()))),
        Event::Released { allocation, why, .. } => {
            Some(Value::new((why.clone(), allocation.clone())))
        }
        other => other.allocation().cloned().map(Value::new),
    };
    Effect::Event { kind: variant_name(event), value }
}
