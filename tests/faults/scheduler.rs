//! The client of the runs that can have two clusters. It uses the client library, which tells them
//! apart.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::caller::{Credentials, Ended, LibraryCaller};
use portwarden_harness::history::Recorder;
use portwarden_harness::workload::{hot_claim, release};
use portwarden_proto::v1;
use tokio::time::{sleep, timeout};

use crate::run::AVAILABLE_WITHIN;

/// The schedulers together hold up to 12 of the 24 ports. So both clusters would soon grant the
/// same one.
pub const SCHEDULERS_MAX: u32 = 3;
const HELD_MAX: usize = 4;
pub const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// Whether each scheduler must get a grant during a phase.
#[derive(Clone, Copy, PartialEq)]
pub enum Service {
    Required,
    Optional,
}

/// A client that keeps its newest allocations.
pub struct Scheduler {
    pub library: LibraryCaller,
    process: u32,
    pub grants: u32,
    held: VecDeque<v1::Claim>,
    /// An allocation whose release has no definite outcome yet.
    releasing: Option<v1::Allocation>,
}

impl Scheduler {
    pub fn new(
        recorder: Arc<Recorder>,
        addresses: &[String],
        credentials: &Credentials,
        process: u32,
    ) -> Scheduler {
        let mut endpoints = credentials.connect(addresses);
        endpoints.rotate_left(process as usize % addresses.len());
        let seed = process.into();
        let library = LibraryCaller::new(recorder, process, endpoints, seed, credentials);
        Scheduler { library, process, grants: 0, held: VecDeque::new(), releasing: None }
    }

    pub async fn work(&mut self, phase: Duration, service: Service) -> Result<(), String> {
        let (began, grants_before) = (Instant::now(), self.grants);
        loop {
            self.round().await;
            let is_served = service == Service::Optional || self.grants > grants_before;
            if is_served && began.elapsed() >= phase {
                return Ok(());
            }
            if !is_served && began.elapsed() > AVAILABLE_WITHIN {
                let process = self.process;
                return Err(format!("process {process} got no grant within {AVAILABLE_WITHIN:?}"));
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Gets this many grants, and releases them.
    pub async fn use_up_tokens(mut self, count: u32) -> Result<(), String> {
        while self.grants < count {
            self.work(Duration::ZERO, Service::Required).await?;
        }
        let release_all = async {
            while !self.held.is_empty() {
                self.release_oldest().await;
            }
        };
        let released = timeout(AVAILABLE_WITHIN, release_all).await;
        released.map_err(|_| format!("the releases took more than {AVAILABLE_WITHIN:?}"))
    }

    /// Allocates a port, and releases the oldest one. The next round retries a request that fails.
    pub async fn round(&mut self) -> Option<()> {
        if self.held.len() < HELD_MAX {
            let name = format!("c{}-{}", self.process, self.grants);
            // The checker expects that a bound allocation keeps its token, but `recover` replaces
            // all tokens.
            let claim = v1::Claim { bound: false, ..hot_claim(name.clone(), name) };
            self.allocate(&claim).await?;
            self.held.push_back(claim);
            self.grants += 1;
        }
        if self.held.len() == HELD_MAX {
            self.release_oldest().await?;
        }
        Some(())
    }

    async fn release_oldest(&mut self) -> Option<()> {
        let oldest = match self.releasing.take() {
            Some(oldest) => oldest,
            // A retry of the claim returns its current token.
            None => self.allocate(&self.held[0]).await?,
        };
        if let Ended::Lost = self.library.call(release(&oldest)).await {
            self.releasing = Some(oldest);
            return None;
        }
        self.held.pop_front();
        Some(())
    }

    async fn allocate(&self, claim: &v1::Claim) -> Option<v1::Allocation> {
        let request = v1::AllocateRequest { claims: vec![claim.clone()], ..Default::default() };
        match self.library.call(Request::Allocate(request)).await.ok()? {
            Response::Allocate(mut response) => response.allocations.pop(),
            _ => None,
        }
    }
}
