//! A waiting request keeps its reservation through an upgrade.

use portwarden_grpc::replay::Request;
use portwarden_harness::caller::Caller;
use portwarden_harness::workload::release;
use portwarden_proto::v1;

use super::requests::{
    Waiter, allocate, force_release, gpu_request, register_with_gpus, server_request,
};
use crate::run::{call_until_answered, call_until_definite};

const WORKER: &str = "contended";

/// A worker with two GPUs. A server with a slot holds one. A request waits for both, and has
/// reserved the other.
pub struct Reservation {
    server: v1::Allocation,
    job: Waiter,
}

impl Reservation {
    pub async fn create(caller: &mut Caller) -> Result<Reservation, String> {
        register_with_gpus(caller, WORKER, 2).await?;
        let server = allocate(caller, server_request("server.first", WORKER, &[0])).await?;
        let job = Waiter::enqueue(caller, gpu_request("undisturbed-pair", WORKER, &[0, 1])).await?;
        Ok(Reservation { server, job })
    }

    /// Checks that the request has its place and its reservation, and that the slot is filled.
    pub async fn check(&self, caller: &mut Caller) -> Result<(), String> {
        self.job.check(caller).await?;

        for (request, obstacle) in [
            (gpu_request("latecomer", WORKER, &[1]), self.job.name()),
            (server_request("server.rival", WORKER, &[1]), self.server.name.as_str()),
        ] {
            match call_until_definite(caller, Request::Allocate(request)).await? {
                Err(status) if status.message().contains(obstacle) => {}
                other => return Err(format!("expected a refusal for {obstacle}, got {other:?}")),
            }
        }
        Ok(())
    }

    /// The server keeps its GPU through a restart. The request is granted only after its end.
    pub async fn finish(self, caller: &mut Caller) -> Result<(), String> {
        call_until_answered(caller, release(&self.server)).await?;
        let server = allocate(caller, server_request("server.second", WORKER, &[0])).await?;

        force_release(caller, &server).await?;
        self.job.wait_for_grant(caller).await
    }
}
