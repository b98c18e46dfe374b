//! A phase of some runs: the leader fails while it serves a long queue.
//!
//! The workloads never cause more work than one log entry may do. Here a worker becomes ready for
//! so many requests that the leader must continue in further entries. No client writes meanwhile,
//! because each command serves the queue too.

use std::time::Duration;

use portwarden_grpc::replay::Request;
use portwarden_harness::workload::hot_claim;
use portwarden_proto::v1;

use crate::background::until_answered;
use crate::plan::AVAILABLE_WITHIN;
use crate::sim::{Failure, Sim};

const WORKER: &str = "backlog";
/// Each request has its own shape, so each grant moves the turns of all others. The grants need
/// several log entries.
const REQUESTS: u32 = 200;
/// Neither the lease nor a grant expires during the phase.
const TTL: Duration = Duration::from_secs(3600);

impl Sim {
    /// Kills the leader, or all nodes, after the first grants. The next leader must grant the
    /// remaining requests.
    pub fn check_backlog(&mut self) -> Result<(), Failure> {
        let lease = self.queue_at_cordoned_worker()?;
        let caller = self.operator_caller();
        self.spawn_as_operator(until_answered(caller, set_phase(v1::WorkerPhase::Ready)));
        let began = self.now();
        while self.reference().queue_len() == REQUESTS as usize {
            if self.now() - began > AVAILABLE_WITHIN {
                return Err("backlog: no request is granted on the ready worker".into());
            }
            self.step()?;
        }
        if !self.reference().needs_dispatch() {
            return Err("backlog: the requests are too few to leave work for the leader".into());
        }
        let killed: Vec<_> = match self.cluster.leader() {
            Some(leader) if self.plan.seed.is_multiple_of(2) => vec![leader],
            _ => self.cluster.running().collect(),
        };
        self.fault(format!("{} nodes restart while the queue is served", killed.len()));
        for at in killed {
            self.kill(at, 0, false);
            self.start(at);
        }
        self.run_until_empty("the backlog is granted", AVAILABLE_WITHIN, |sim| {
            Ok(sim.reference().requests().map(|request| request.name().to_string()).collect())
        })?;
        self.wait_until_available()?;
        self.call_until_answered(Request::RevokeLease(v1::RevokeRequest { id: lease })).map(drop)
    }

    /// Submits the requests, and returns their lease.
    fn queue_at_cordoned_worker(&mut self) -> Result<u64, Failure> {
        let range = v1::PortRange { name: "service".into(), first: 1_000, last: 1_000 + REQUESTS };
        let (address, ranges) = (format!("{WORKER}.example"), vec![range]);
        let spec =
            Some(v1::WorkerSpec { address, ranges, memory_bytes: 1 << 40, ..Default::default() });
        self.call_until_answered(Request::Register(v1::RegisterRequest {
            name: WORKER.into(),
            spec,
        }))?;
        self.call_until_answered(set_phase(v1::WorkerPhase::Cordoned))?;
        let ttl_ms = TTL.as_millis() as u64;
        let lease = self.grant_lease(ttl_ms)?;
        for number in 0..REQUESTS {
            let claim = v1::Claim {
                placement: Some(v1::claim::Placement::Worker(WORKER.into())),
                bound: false,
                lease,
                confirm_within_ms: ttl_ms,
                memory_bytes: u64::from(number + 1) << 20,
                ..hot_claim(format!("{WORKER}-{number}"), "first".into())
            };
            let request = v1::AllocateRequest {
                claims: vec![claim],
                wait_lease: lease,
                ..Default::default()
            };
            self.call_until_answered(Request::Allocate(request))?;
        }
        Ok(lease)
    }
}

fn set_phase(phase: v1::WorkerPhase) -> Request {
    Request::SetPhase(v1::SetPhaseRequest { name: WORKER.into(), phase: phase.into() })
}
