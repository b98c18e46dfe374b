//! The leader's check of an adoption, with evidence from the worker's agent (decision 22).
//!
//! An adoption is a claim for the ports and GPUs that a running process already uses. The table
//! grants them even if they are quarantined, but it cannot see processes. So unless the caller is
//! an operator, the leader proposes an adoption only in these cases:
//!
//! - An ordinary claim for the same ports and GPUs would be granted. The adoption then gains
//!   nothing.
//! - The agent has seen that the instance is alive, that it belongs to the caller, and that no
//!   other process has its ports and GPUs. An ordinary claim would be granted for those of them
//!   that the instance does not use.
//!
//! The leader cannot call an agent. It sends an inquiry in its response to a report, and the next
//! report has the finding. Until then the call fails with `NOT_READY`, which clients retry.
//!
//! For example, alice has started a server on port 40001 by hand, so the port is quarantined. She
//! adopts the server:
//!
//! 1. An ordinary claim for the port would be refused. The leader stores an inquiry, and responds
//!    with `NOT_READY`.
//! 2. The agent receives the inquiry. It reports that the process is alive, belongs to alice, and
//!    has the port.
//! 3. Her client retries, and the leader proposes the claim. It would refuse the same request from
//!    bob.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_identity::{Principal, Role};
use portwarden_listener::connections::Caller;
use portwarden_proto::v1;
use portwarden_table::{
    self as table, Actor, Claim, Command, GpuChoice, GpuShare, Millis, Origin, Outcome, Placement,
    Port, PortRequest, Ports, Refusal, State, WorkerName, WorkerPhase,
};
use tokio::time::Instant;
use tonic::Status;

use super::convert::{self, FINDINGS_MAX};
use super::freshness::Freshness;
use crate::api::{Api, Context};
use crate::errors::{self, Failure};
use crate::unconfirmed::{denial, unconfirmed_caller};

/// Maximum number of open inquiries, and of those of one caller. Further calls wait for their turn.
const INQUIRIES_MAX: usize = 4096;
const CALLER_INQUIRIES_MAX: usize = 256;
/// How long the leader keeps an inquiry, with its finding.
const INQUIRY_TTL: Duration = Duration::from_secs(60);

/// The open inquiries, the oldest first. An inquiry stays open until a retry of its call takes the
/// finding, or it expires.
#[derive(Default)]
pub(crate) struct Inquiries(Mutex<Vec<OpenInquiry>>);

struct OpenInquiry {
    worker: WorkerName,
    caller: Arc<str>,
    inquiry: v1::Inquiry,
    finding: Option<v1::Finding>,
    expires_at: Instant,
}

impl Inquiries {
    /// Returns the finding for an inquiry, and closes the inquiry. If there is no finding yet, it
    /// queues the inquiry for the agent and returns `None`.
    fn ask(
        &self,
        worker: &WorkerName,
        caller: &Arc<str>,
        inquiry: v1::Inquiry,
    ) -> Option<v1::Finding> {
        let (mut all, now) = (self.0.lock(), Instant::now());
        all.retain(|open| open.expires_at > now);

        let is_same = |open: &OpenInquiry| {
            (&open.worker, &open.caller, &open.inquiry) == (worker, caller, &inquiry)
        };
        if let Some(i) = all.iter().position(is_same) {
            all[i].finding.as_ref()?;
            return all.remove(i).finding;
        }

        let of_caller = all.iter().filter(|open| open.caller == *caller).count();
        if all.len() < INQUIRIES_MAX && of_caller < CALLER_INQUIRIES_MAX {
            let worker = worker.clone();
            let caller = caller.clone();
            let expires_at = now + INQUIRY_TTL;
            all.push(OpenInquiry { worker, caller, inquiry, finding: None, expires_at });
        }
        None
    }

    /// Stores the findings in a report of a worker's agent, and returns its next inquiries.
    pub fn exchange(&self, worker: &WorkerName, findings: &[v1::Finding]) -> Vec<v1::Inquiry> {
        let (mut all, now) = (self.0.lock(), Instant::now());
        all.retain(|open| open.expires_at > now);

        let mut unanswered = Vec::new();
        for open in all.iter_mut().filter(|open| open.worker == *worker && open.finding.is_none()) {
            match findings.iter().find(|finding| finding.inquiry.as_ref() == Some(&open.inquiry)) {
                Some(finding) => open.finding = Some(finding.clone()),
                None => unanswered.push(open.inquiry.clone()),
            }
            // This skips no finding, because the agent answers the oldest inquiries, which come
            // first.
            if unanswered.len() == FINDINGS_MAX {
                break;
            }
        }
        unanswered
    }
}

/// Refuses an adoption that the caller may not make, or that needs a finding first. Other claims
/// always pass.
pub(crate) async fn check(
    api: &Api,
    inquiries: &Arc<Inquiries>,
    claims: &[Arc<Claim>],
    context: &Context,
) -> Result<(), Failure> {
    let (Some(claim), Some(caller)) = (claims.first(), context.caller.principal()) else {
        return Ok(());
    };
    if claim.adopt.is_none() {
        return Ok(());
    }
    let (view, turn) = Freshness::OnLeader.view_and_turn(api, context.deadline).await?;
    let is_unconfirmed = unconfirmed_caller(&view, context).is_some();
    if caller.role.allows(Role::Operator) && !is_unconfirmed {
        return Ok(());
    }

    let confirm_within = api.node().confirm_within();
    let adoption =
        Adoption { claim: claim.clone(), caller: caller.clone(), is_unconfirmed, confirm_within };
    let inquiries = inquiries.clone();
    Ok(turn.run(move || adoption.check(view, &inquiries)).await??)
}

struct Adoption {
    claim: Arc<Claim>,
    caller: Arc<Principal>,
    /// The caller cannot make an ordinary claim, so it gets only what its instance uses.
    is_unconfirmed: bool,
    confirm_within: Millis,
}

impl Adoption {
    fn check(&self, mut view: State, inquiries: &Inquiries) -> Result<(), Status> {
        let Placement::Worker(worker) = &self.claim.placement else {
            unreachable!("the claim was validated");
        };

        let is_retry = match self.apply_to(&view, Claim::clone(&self.claim)) {
            // The table checks the quota itself, because a preemptible request may exceed it.
            Err(Refusal::OverQuota(_)) => false,
            outcome => matches!(
                outcome.map_err(errors::refusal)?,
                Outcome::Allocated { repeated: true, .. }
            ),
        };
        if is_retry {
            return Ok(());
        }

        // An adoption needs no evidence if the caller could get the same resources with an ordinary
        // claim.
        let ordinary = Claim { adopt: None, ..Claim::clone(&self.claim) };
        let granted = self.apply_to(&view, ordinary.clone());
        if granted.is_ok() || !view.worker(worker).is_some_and(|worker| worker.has_agent()) {
            return granted.map(drop).map_err(errors::refusal);
        }

        let Some(finding) = inquiries.ask(worker, &self.caller.name, inquiry(&self.claim)) else {
            let why = format!("the agent of worker {worker} has not reported on the instance yet");
            return Err(errors::not_ready(&why));
        };
        if let Some(why) = self.objection(&finding) {
            let (caller, name) = (&self.caller.name, &self.claim.name);
            return Err(errors::denied(caller, format!("{caller} cannot adopt {name}: {why}")));
        }

        let unused = without_used(ordinary, &finding);
        if unused.ports.is_empty() && unused.gpus.is_none() {
            return Ok(());
        }

        // After a restore, a worker is unverified and refuses ordinary claims, because unknown
        // processes may use its ports and GPUs. The finding rules that out for this claim, so the
        // copy of the table treats the worker as verified.
        let is_restored = view.worker(worker).is_some_and(|on| on.phase == WorkerPhase::Unverified);
        let verify = Command::VerifyWorker { name: worker.clone(), by: Actor::Operator };
        table::apply(&mut view, &Origin::default(), &verify);

        match self.apply_to(&view, unused) {
            // The resources are free, and only a waiting request wants them. The instance had them
            // before the restore.
            Err(Refusal::Overloaded | Refusal::Reserved { .. }) if is_restored => Ok(()),
            outcome => outcome.map(drop).map_err(errors::refusal),
        }
    }

    /// Applies a claim to a copy of the table.
    #[expect(clippy::result_large_err, reason = "adoptions are rare")]
    fn apply_to(&self, view: &State, claim: Claim) -> Result<Outcome, Refusal> {
        if self.is_unconfirmed && claim.adopt.is_none() {
            return Err(denial(&self.caller));
        }

        let command = Command::allocate([claim], self.confirm_within);
        let origin = Origin { caller: Some(self.caller.clone()), ..Origin::default() };
        let outcome = table::apply(&mut view.clone(), &origin, &command).0.outcome;
        outcome
            .map_err(|refusal| convert::refusal_for(&Caller::Known(self.caller.clone()), refusal))
    }

    /// Returns why the finding forbids the adoption. A Unix user can adopt only its own processes.
    /// A caller with a token or a certificate has no processes of its own, so only its scope limits
    /// it.
    fn objection(&self, finding: &v1::Finding) -> Option<String> {
        let is_other = |user: &&String| self.caller.is_user() && **user != *self.caller.name;
        if !finding.alive {
            Some("the agent does not see its process".into())
        } else if let Some(user) = finding.users.iter().find(is_other) {
            Some(format!("it belongs to {user}; only this user or an operator can adopt it"))
        } else {
            Some(finding.conflict.clone()).filter(|conflict| !conflict.is_empty())
        }
    }
}

fn ports_of(request: &PortRequest) -> impl Iterator<Item = Port> {
    let Ports::Specific(first, count) = request.ports else {
        unreachable!("the claim was validated");
    };
    first.run_of(count)
}

fn inquiry(claim: &Claim) -> v1::Inquiry {
    let gpus = match claim.gpus.as_ref().map(|gpus| &gpus.which) {
        Some(GpuChoice::Indexes(shares)) => {
            shares.iter().map(|(index, share)| (*index, *share == GpuShare::Exclusive)).collect()
        }
        _ => Default::default(),
    };
    let ports = claim.ports.iter().flat_map(ports_of).map(|port| port.get().into()).collect();
    v1::Inquiry { handle: claim.adopt.as_deref().map(convert::liveness), ports, gpus }
}

/// Removes the ports and GPUs that the instance uses from a claim. It also removes CPUs and host
/// memory, which a finding does not cover.
fn without_used(mut claim: Claim, finding: &v1::Finding) -> Claim {
    let ports = claim.ports.iter().flat_map(ports_of);
    let unused: Vec<_> = ports.filter(|port| !finding.ports.contains(&port.get().into())).collect();
    let blocks = unused.chunk_by(|a, b| a.get().checked_add(1) == Some(b.get()));
    let blocks = blocks.map(|block| Ports::Specific(block[0], block.len() as u32));
    claim.ports = blocks.map(|ports| PortRequest { name: None, range: None, ports }).collect();
    if let Some(GpuChoice::Indexes(shares)) = claim.gpus.as_mut().map(|gpus| &mut gpus.which) {
        shares.retain(|index, _| !finding.gpus.contains(index));
    }
    Claim {
        gpus: claim.gpus.filter(|gpus| gpus.which.count() > 0),
        cpus: 0,
        memory_bytes: 0,
        ..claim
    }
}

#[cfg(test)]
mod tests {
    use portwarden_table::make::{self, Ask as _};
    use tonic::Code;

    use super::*;

    /// A worker with an agent, which has quarantined port 40001 and GPU 0.
    fn table() -> State {
        let spec = make::spec(&[("service", 40000, 40009)], &[8, 8]);
        let spec = make::with(spec, |spec| spec.identity = Some(make::booted("b")));
        let mut state = State::default();
        for command in [
            make::register("w", spec),
            make::observe("w", &[40001]),
            make::observe_gpus("w", &[0], ""),
        ] {
            table::apply(&mut state, &make::ORIGIN, &command).0.outcome.unwrap();
        }
        state
    }

    fn adoption(caller: &str, port: u16, gpu: u32) -> Adoption {
        let whole = GpuChoice::indexes([gpu], GpuShare::Exclusive);
        let claim = make::claim("a", "w").specific(port).gpus(whole).adopts("b").into();
        let caller = Principal::new(caller, Role::Scheduler, Default::default()).unwrap().into();
        Adoption { claim, caller, is_unconfirmed: false, confirm_within: make::CONFIRM_WITHIN }
    }

    /// Checks an adoption before and after the agent has sent this finding.
    fn check(state: &State, adoption: &Adoption, finding: &v1::Finding) -> Result<(), Status> {
        let (inquiries, worker) = (Inquiries::default(), make::worker("w"));
        let waits = adoption.check(state.clone(), &inquiries).unwrap_err();
        assert_eq!(waits.code(), Code::Unavailable, "{waits}");
        let inquiry = inquiries.exchange(&worker, &[]).pop();
        let findings = [v1::Finding { inquiry, ..finding.clone() }];
        assert_eq!(inquiries.exchange(&make::worker("other"), &findings), []);
        assert_eq!(inquiries.exchange(&worker, &[]).len(), 1, "only its own agent answers");
        assert_eq!(inquiries.exchange(&worker, &findings), []);
        adoption.check(state.clone(), &inquiries)
    }

    fn of_alice(ports: &[u32], gpus: &[u32]) -> v1::Finding {
        let (users, ports, gpus) = (vec!["unix:alice".into()], ports.into(), gpus.into());
        v1::Finding { alive: true, users, ports, gpus, ..Default::default() }
    }

    #[test]
    fn quarantine_is_passed_only_by_the_owner_of_the_process_that_has_caused_it() {
        let (state, cause) = (table(), of_alice(&[40001], &[0]));
        for caller in ["unix:alice", "a-token"] {
            check(&state, &adoption(caller, 40001, 0), &cause).unwrap();
        }
        let shared = v1::Finding { conflict: "process 9 uses GPU 0".into(), ..cause.clone() };
        for (caller, finding, says) in [
            ("unix:bob", cause, "it belongs to unix:alice"),
            ("a-token", v1::Finding::default(), "does not see its process"),
            ("unix:alice", shared, "process 9 uses GPU 0"),
            ("unix:alice", of_alice(&[], &[0]), "port 40001, which is quarantined"),
            ("unix:alice", of_alice(&[40001], &[]), "GPU 0"),
        ] {
            let refused = check(&state, &adoption(caller, 40001, 0), &finding).unwrap_err();
            assert!(refused.message().contains(says), "{refused}");
        }
    }

    #[test]
    fn free_ports_and_gpus_need_a_finding_only_on_an_unverified_worker() {
        let (state, idle) = (table(), adoption("unix:alice", 40002, 1));
        idle.check(state.clone(), &Inquiries::default()).unwrap();
        check(&state.restored(Millis(0)), &idle, &of_alice(&[], &[])).unwrap();
    }

    #[test]
    fn waiting_request_does_not_delay_an_adoption_after_a_restore() {
        let mut state = table().restored(Millis(0));
        table::apply(&mut state, &make::ORIGIN, &make::grant_lease(10_000)).0.outcome.unwrap();
        let lease = state.leases_after(None).next().unwrap().id;
        let wait = make::submit(&[make::claim("b", "w").gpus_alone(1)], make::waiting(lease));
        table::apply(&mut state, &make::ORIGIN, &wait).0.outcome.unwrap();
        assert_eq!(state.queue_len(), 1);

        check(&state, &adoption("unix:alice", 40002, 1), &of_alice(&[], &[])).unwrap();
    }

    #[test]
    fn unconfirmed_caller_adopts_only_what_its_instance_uses() {
        let adoption = Adoption { is_unconfirmed: true, ..adoption("ci", 40002, 1) };
        check(&table(), &adoption, &of_alice(&[40002], &[1])).unwrap();
        let refused = check(&table(), &adoption, &of_alice(&[40002], &[])).unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    }

    #[test]
    fn quota_is_passed_only_for_a_gpu_in_use() {
        let (mut state, adoption) = (table(), adoption("unix:alice", 40002, 1));
        let quota = make::set_quota(None, table::Quota { gpus: Some(0), ..Default::default() });
        table::apply(&mut state, &make::ORIGIN, &quota).0.outcome.unwrap();
        check(&state, &adoption, &of_alice(&[], &[1])).unwrap();
        let refused = check(&state, &adoption, &of_alice(&[], &[])).unwrap_err();
        assert!(refused.message().contains("quota"), "{refused}");
    }

    #[tokio::test(start_paused = true)]
    async fn inquiries_are_limited_and_expire() {
        let (inquiries, worker) = (Inquiries::default(), make::worker("w"));
        for caller in 0..=INQUIRIES_MAX / CALLER_INQUIRIES_MAX {
            for port in 0..=CALLER_INQUIRIES_MAX as u32 {
                let inquiry = v1::Inquiry { ports: vec![port], ..Default::default() };
                inquiries.ask(&worker, &caller.to_string().into(), inquiry);
            }
            let expected = INQUIRIES_MAX.min((caller + 1) * CALLER_INQUIRIES_MAX);
            assert_eq!(inquiries.0.lock().len(), expected);
        }
        assert_eq!(inquiries.exchange(&worker, &[]).len(), FINDINGS_MAX);
        tokio::time::advance(INQUIRY_TTL).await;
        assert_eq!(inquiries.exchange(&worker, &[]), []);
    }
}
