//! Two workers publish the same address and ports while the feature level rises.
//!
//! Only level 10 accepts such workers, so delete this file once the baseline has level 11.

use portwarden_grpc::replay::Request;
use portwarden_harness::caller::Caller;
use portwarden_harness::workload::release;
use portwarden_proto::v1;

use super::requests::{Waiter, allocate, check_unchanged, empty_claim};
use crate::run::call_until_answered;

const WORKERS: [&str; 2] = ["nat0", "nat1"];
const ADDRESS: &str = "203.0.113.5";
const PORT: u32 = 45_100;

/// Each worker has a server that publishes [`PORT`] at [`ADDRESS`]. A request waits for that port
/// on the first worker.
pub struct SharedAddress {
    servers: [v1::Allocation; 2],
    successor: Waiter,
}

impl SharedAddress {
    pub async fn create(caller: &mut Caller) -> Result<SharedAddress, String> {
        for worker in WORKERS {
            register(caller, worker).await?;
        }

        let servers = [
            allocate(caller, port_request("published-0", WORKERS[0])).await?,
            allocate(caller, port_request("published-1", WORKERS[1])).await?,
        ];
        if servers.iter().any(|server| server.address != ADDRESS) {
            return Err(format!("expected two servers at {ADDRESS}, got {servers:?}"));
        }

        let successor = port_request("undisturbed-successor", WORKERS[0]);
        Ok(SharedAddress { servers, successor: Waiter::enqueue(caller, successor).await? })
    }

    pub async fn check(&self, caller: &mut Caller) -> Result<(), String> {
        for server in &self.servers {
            check_unchanged(caller, server).await?;
        }
        self.successor.check(caller).await
    }

    /// At the new level, the request gets the port only when both workers have released it.
    pub async fn finish(self, caller: &mut Caller) -> Result<(), String> {
        for server in &self.servers {
            self.successor.check(caller).await?;
            call_until_answered(caller, release(server)).await?;
        }
        self.successor.wait_for_grant(caller).await
    }
}

/// The random clients use the first range of both workers, and never the second.
async fn register(caller: &mut Caller, name: &str) -> Result<(), String> {
    let spec = v1::WorkerSpec {
        address: format!("{name}.example"),
        advertise_address: ADDRESS.into(),
        ranges: vec![
            v1::PortRange { name: "service".into(), first: 45_000, last: 45_009 },
            v1::PortRange { name: "fixed".into(), first: PORT, last: PORT },
        ],
        ..Default::default()
    };
    let register = v1::RegisterRequest { name: name.into(), spec: Some(spec) };
    call_until_answered(caller, Request::Register(register)).await.map(drop)
}

fn port_request(name: &str, worker: &str) -> v1::AllocateRequest {
    let ports = Some(v1::port_request::Ports::Specific(PORT));
    let ports = vec![v1::PortRequest { ports, ..Default::default() }];
    let claim = v1::Claim { ports, ..empty_claim(name, worker) };
    v1::AllocateRequest { claims: vec![claim], ..Default::default() }
}
