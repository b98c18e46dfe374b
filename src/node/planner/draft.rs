//! A copy of the table on which the planner tries its steps.

use std::sync::Arc;

use portwarden_table::{
    Allocation, Claim, Command, EntryBudget, InstanceName, InstanceReport, LeaseId, Millis, Origin,
    Outcome, Refusal, ReleaseFacts, Request, RequestKind, RequestOptions, Revision, SERVICES_LEVEL,
    State, StopKind, Succession, Token, limits,
};

use crate::server::Server;
use crate::service::Call;

/// The commands of one call. The stops must be applied before the claims.
#[derive(Debug, Clone, Default)]
pub struct Steps {
    pub stops: Vec<Command>,
    claims: Vec<NewClaim>,
}

#[derive(Debug, Clone)]
struct NewClaim {
    /// The claim of rank 0.
    claim: Arc<Claim>,
    priority: i32,
    may_wait: bool,
    kind: RequestKind,
    known: Revision,
    /// The server that the table must stop for this claim.
    replaced: Option<Replaced>,
}

/// The fields of a [`Succession`] that concern the old server.
#[derive(Debug, Clone)]
struct Replaced {
    name: InstanceName,
    token: Token,
    reason: &'static str,
    instead_of: Option<InstanceName>,
}

impl Steps {
    /// Grants the lease on which the claims of one call wait. Each later call renews it, so the
    /// requests leave the queue a minute after the last one.
    pub const GRANT_LEASE: Command = Command::GrantLease { ttl: Millis(60_000) };

    pub fn len(&self) -> usize {
        self.stops.len() + self.claims.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether [`Steps::allocations`] needs the result of [`Steps::GRANT_LEASE`].
    pub fn needs_lease(&self) -> bool {
        self.claims.iter().any(|new| new.may_wait)
    }

    pub fn allocations(&self, lease: Option<LeaseId>) -> Vec<Command> {
        self.claims.iter().map(|new| new.command(lease)).collect()
    }
}

impl NewClaim {
    fn command(&self, lease: Option<LeaseId>) -> Command {
        let wait = lease.filter(|_| self.may_wait);
        if let Some(Replaced { name, token, reason, instead_of }) = self.replaced.clone() {
            return Command::Replace(Box::new(Succession {
                name,
                token,
                reason: reason.into(),
                claim: self.claim.clone(),
                priority: self.priority,
                lease: wait.unwrap_or(LeaseId(0)),
                known: self.known,
                instead_of,
            }));
        }

        let (priority, extensions) = (self.priority, self.kind.into());
        Command::Allocate {
            claims: self.claim.with_further_ranks(),
            confirm_within: Millis(limits::SPAN_MAX_MS),
            known: self.known,
            options: RequestOptions { priority, wait, extensions, ..Default::default() },
        }
    }
}

/// The reason why the planner withdraws a waiting request.
#[derive(Clone, Copy)]
pub(crate) enum Unwanted {
    /// The service does not need the slot, so the stop is for good.
    Surplus,
    /// The slot keeps its place for a request of the wanted version.
    Outdated,
}

/// The table after the steps so far. After a refused step, the draft must be discarded, except that
/// another claim may be tried.
#[derive(Clone)]
pub(crate) struct Draft {
    pub state: State,
    pub steps: Steps,
    /// The revision of the table before the steps.
    pub read_at: Revision,
    origin: Origin,
    priority: i32,
    /// The stand-in for the lease of the waiting claims.
    lease: Option<LeaseId>,
}

impl Draft {
    pub fn new(state: &State, call: &Call) -> Draft {
        Draft {
            state: state.clone(),
            steps: Steps::default(),
            read_at: state.revision,
            origin: Origin { caller: call.caller.clone(), ..Origin::default() },
            priority: call.service.priority,
            lease: None,
        }
    }

    /// Stops a server or a waiting request.
    pub fn stop(
        &mut self,
        name: &InstanceName,
        token: Token,
        reason: &str,
        for_good: bool,
    ) -> Result<(), Refusal> {
        let (name, reason, kind) = (name.clone(), reason.to_string(), StopKind::Instance);
        let command = if for_good {
            Command::StopForGood { name, token, reason, kind }
        } else {
            Command::Stop { name, token, reason, kind }
        };
        self.apply(&command)?;
        self.steps.stops.push(command);
        Ok(())
    }

    pub fn withdraw(&mut self, request: &Request, why: Unwanted) -> Result<(), Refusal> {
        let (reason, for_good) = match why {
            Unwanted::Surplus => ("surplus", true),
            Unwanted::Outdated => ("outdated", false),
        };
        self.stop(request.name(), request.token(), reason, for_good)?;

        // The stops go first, so a request of this draft is withdrawn by not being sent.
        if let Some(at) = self.steps.claims.iter().position(|new| new.claim.name == *request.name())
        {
            self.steps.claims.remove(at);
            self.steps.stops.pop();
        }
        Ok(())
    }

    /// Requests a server that must fit now.
    pub fn claim(&mut self, claim: Claim) -> Result<(), Refusal> {
        self.add_claim(NewClaim { may_wait: false, ..self.new_claim(claim) })
    }

    /// Requests a server that may wait in the queue.
    pub fn queue(&mut self, claim: Claim, kind: RequestKind) -> Result<(), Refusal> {
        self.add_claim(NewClaim { kind, ..self.new_claim(claim) })
    }

    /// Stops a server, and queues its successor in place of the waiting request `instead_of`.
    pub fn replace(
        &mut self,
        held: &Allocation,
        reason: &'static str,
        claim: Claim,
        instead_of: Option<&Request>,
    ) -> Result<(), Refusal> {
        if self.state.feature_level >= SERVICES_LEVEL {
            let (name, token) = (held.name().clone(), held.token);
            let instead_of = instead_of.map(|request| request.name().clone());
            let replaced = Some(Replaced { name, token, reason, instead_of });
            return self.add_claim(NewClaim { replaced, ..self.new_claim(claim) });
        }

        // An older table keeps only the place that the server leaves.
        if let Some(request) = instead_of {
            self.withdraw(request, Unwanted::Surplus)?;
        }
        self.stop(held.name(), held.token, reason, false)?;
        self.queue(claim, RequestKind::Ordinary)
    }

    fn new_claim(&self, claim: Claim) -> NewClaim {
        NewClaim {
            claim: Arc::new(claim),
            priority: self.priority,
            may_wait: true,
            kind: RequestKind::Ordinary,
            known: self.read_at,
            replaced: None,
        }
    }

    fn add_claim(&mut self, new: NewClaim) -> Result<(), Refusal> {
        if new.may_wait
            && self.lease.is_none()
            && let Outcome::Lease(lease) = self.apply(&Steps::GRANT_LEASE)?
        {
            self.lease = Some(lease.id);
        }

        self.apply(&new.command(self.lease))?;
        self.steps.claims.push(new);
        Ok(())
    }

    /// Whether the successor has its place in `later` for certain: it holds that already, or has a
    /// guarantee for it. Otherwise a request that arrives before the grant could take the place.
    pub fn is_certain(&self, successor: &Allocation, later: &State) -> bool {
        let Some(request) = self.state.request(successor.name()) else { return true };
        let Some(guarantee) = request.guarantee() else {
            // An older table gives no guarantees. In a newer one, the request has lost it.
            return self.state.feature_level < SERVICES_LEVEL;
        };

        let mut ranks = later.ranks_of(successor).into_iter().zip(&guarantee.reservation.places);
        ranks.all(|(held, place)| held.worker == place.worker && *held.gpus == *place.gpus)
    }

    /// Adds to the claim's exclusions the GPUs that the waiting requests of higher priorities will
    /// hold or reserve in `later`.
    pub fn avoid_higher_priorities(&self, claim: &mut Claim, later: &State) {
        for request in self.state.requests().filter(|request| request.priority > self.priority) {
            let held = request.claims.iter().filter_map(|claim| later.allocation(&claim.name));
            let reservation = later.request(request.name()).and_then(|waits| waits.reservation());
            let reserved = reservation.into_iter().flat_map(|reservation| &reservation.places);
            let places = held
                .map(|held| (&held.worker, &held.gpus[..]))
                .chain(reserved.map(|place| (&place.worker, &place.gpus[..])));

            for (worker, gpus) in places.filter(|(_, gpus)| !gpus.is_empty()) {
                // An empty set already excludes the whole worker.
                if claim.exclusions.get(worker).is_none_or(|excluded| !excluded.is_empty()) {
                    let excluded = claim.exclusions.entry(worker.clone()).or_default();
                    excluded.extend(gpus.iter().map(|gpu| gpu.index));
                }
            }
        }
    }

    /// Returns the table after the `run` of each rank has released it. A rank on a dead machine
    /// stays.
    pub fn after_exit(&self, server: &Server) -> Result<State, Refusal> {
        let mut later = self.clone();
        for held in server.ranks.iter().filter(|held| !held.is_out_of_contact()) {
            let instance = InstanceReport::Ended { exit_code: None };
            let facts = ReleaseFacts {
                instance,
                ports_closed: true,
                ..ReleaseFacts::by_holder(held.token)
            };
            later.apply(&Command::Release { name: held.name().clone(), facts })?;
        }
        Ok(later.state)
    }

    /// Applies a command, and serves the queue for as long as one log entry allows.
    fn apply(&mut self, command: &Command) -> Result<Outcome, Refusal> {
        let mut budget = EntryBudget::default();
        let outcome = budget.apply(&mut self.state, &self.origin, command).0.outcome?;
        while budget.dispatch(&mut self.state, &self.origin).is_some() {}
        Ok(outcome)
    }
}
