//! The clients of the benchmark: one type for each workload.
//!
//! The callers for allocations alternate between two requests: one that allocates, and one that
//! releases.

use std::sync::Arc;

use futures::future::join_all;
use portwarden_client::{Client, v1};

use super::load::{Caller, Done};

/// Prepares claims for their next use, after they were granted. Each claim gets a new uid and the
/// next worker in turn. Without workers, the placement stays the same.
#[derive(Clone)]
pub struct Turns {
    workers: Arc<[String]>,
    next: usize,
}

impl Turns {
    pub fn new(workers: Arc<[String]>, first: usize) -> Turns {
        Turns { workers, next: first }
    }

    pub fn place(&mut self, claims: &mut [v1::Claim]) {
        for claim in claims {
            let random = claim.uid.split_once('/').map_or(&*claim.uid, |(random, _)| random);
            claim.uid = format!("{random}/{}", self.next);
            if let Some(worker) = self.workers.get(self.next % self.workers.len().max(1)) {
                claim.placement = Some(v1::claim::Placement::Worker(worker.clone()));
            }
            self.next += 1;
        }
    }
}

/// Allocates one instance or a gang with one request, and then releases each allocation with a
/// request of its own.
pub struct Pairs {
    pub client: Client,
    pub claims: Vec<v1::Claim>,
    pub turns: Turns,
    pub held: Vec<v1::Allocation>,
}

#[tonic::async_trait]
impl Caller for Pairs {
    async fn call(&mut self) -> Result<Done, String> {
        if let Some(held) = self.held.pop() {
            let released = self.client.release(&held.name, held.token).await;
            return released.map(|_| Done::one("release")).map_err(|e| e.to_string());
        }
        let granted = self.client.allocate(self.claims.clone()).await.map_err(|e| e.to_string())?;
        self.turns.place(&mut self.claims);
        self.held = granted.allocations;
        let ports = self.held.iter().map(|held| held.ports.len() as u64).sum();
        Ok(Done { kind: "allocate", operations: self.claims.len() as u64, ports })
    }
}

/// Allocates many instances or gangs with concurrent calls, and then releases them in the same way.
pub struct Batches {
    pub client: Client,
    pub gangs: Vec<Vec<v1::Claim>>,
    pub turns: Turns,
    pub held: Vec<v1::Allocation>,
}

#[tonic::async_trait]
impl Caller for Batches {
    async fn call(&mut self) -> Result<Done, String> {
        let held = std::mem::take(&mut self.held);
        if !held.is_empty() {
            let calls = held.iter().map(|held| self.client.release(&held.name, held.token));
            let failed = join_all(calls).await.into_iter().find_map(Result::err);
            let done = Done { kind: "release", operations: held.len() as u64, ports: 0 };
            return failed.map_or(Ok(done), |error| Err(error.to_string()));
        }

        let calls = self.gangs.iter().map(|claims| self.client.allocate(claims.clone()));
        let answers = join_all(calls).await;
        let mut failed = None;
        for (answer, claims) in answers.into_iter().zip(&mut self.gangs) {
            match answer {
                Ok(granted) => {
                    self.turns.place(claims);
                    self.held.extend(granted.allocations);
                }
                Err(error) => failed = Some(error.to_string()),
            }
        }

        let ports = self.held.iter().map(|held| held.ports.len() as u64).sum();
        failed.map_or(Ok(Done { kind: "allocate", operations: self.held.len() as u64, ports }), Err)
    }
}

/// Reads one allocation repeatedly.
pub struct Reads {
    pub client: Client,
    pub name: String,
    pub stale: bool,
}

#[tonic::async_trait]
impl Caller for Reads {
    async fn call(&mut self) -> Result<Done, String> {
        let read = v1::ReadOptions { stale: self.stale, min_revision: 0 };
        let got = self.client.get(&self.name, Some(read)).await;
        got.map(|_| Done::one("get")).map_err(|e| e.to_string())
    }
}
