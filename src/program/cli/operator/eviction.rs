//! The eviction of `portwarden worker drain --evict`.
//!
//! The planner moves the servers of a service off a draining worker, and starts each replacement
//! first if it can. An eviction would stop them before that. So it spares the servers of each
//! service that is not abandoned, unless it is forced.

use std::collections::BTreeSet;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_proto::v1;
use portwarden_proto::v1::obstacle::Kind;
use portwarden_proto::v1::service::State;
use tokio::time::{Instant, sleep};

use crate::operator::services::{POLL_INTERVAL, POLL_TIMEOUT};
use crate::operator::worker::{allocations_on, first_names};
use crate::output;

pub(crate) struct Eviction<'a> {
    client: &'a Client,
    worker: &'a str,
    reason: String,
    /// The revision at which the worker was draining.
    drained_at: u64,
    /// The servers that are left to the planner, until they have ended.
    spared: Vec<v1::Allocation>,
    /// The obstacles that were printed, each with the prefix of its service.
    printed: BTreeSet<(String, Kind)>,
}

impl<'a> Eviction<'a> {
    /// Evicts the allocations of a draining worker, and lists the servers that it spares.
    pub async fn begin(
        client: &'a Client,
        worker: &'a str,
        reason: String,
        force: bool,
    ) -> Result<Eviction<'a>, ClientError> {
        let request = v1::ListRequest { worker: worker.into(), ..Default::default() };
        let listing = client.list(request).await?;
        let may_move = |held: &v1::Allocation| !force && held.is_server_of_service();
        let (spared, others): (Vec<_>, Vec<_>) = listing.items.into_iter().partition(may_move);

        let (drained_at, printed) = (listing.revision, BTreeSet::new());
        let mut eviction = Eviction { client, worker, reason, drained_at, spared, printed };
        eviction.evict(&others).await?;

        for service in eviction.evict_abandoned().await? {
            eviction.print_spared(&service);
        }
        Ok(eviction)
    }

    /// Waits for the next call of each spared service, and prints the obstacles that it has found.
    pub async fn await_plans(&mut self, deadline: Instant) -> Result<(), ClientError> {
        let deadline = deadline.min(Instant::now() + POLL_TIMEOUT);
        loop {
            let silent = self.check().await?;
            if silent.is_empty() {
                return Ok(());
            }
            if Instant::now() + POLL_INTERVAL >= deadline {
                output::note(&format!(
                    "no scheduler has called for {} since the drain began, so no server moves yet; \
                     --force evicts them",
                    first_names(&silent)
                ));
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`Eviction::await_plans`], but then keeps printing new obstacles, and evicts each
    /// service that becomes abandoned.
    pub async fn supervise(&mut self, deadline: Instant) -> Result<!, ClientError> {
        let mut result = self.await_plans(deadline).await;
        loop {
            match result {
                // The cluster may be electing a leader. Evictions are idempotent.
                Ok(())
                | Err(ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. }) => {}
                Err(error) => return Err(error),
            }
            sleep(POLL_INTERVAL).await;
            result = self.check().await.map(drop);
        }
    }

    /// Whether one of these allocations was left to the planner.
    pub fn spares_any(&self, left: &[v1::Allocation]) -> bool {
        left.iter().any(|held| self.spared.iter().any(|spared| spared.name == held.name))
    }

    /// Returns the names of the spared services that have had no call since the drain.
    async fn check(&mut self) -> Result<Vec<String>, ClientError> {
        if !self.spared.is_empty() {
            let left = allocations_on(self.client, self.worker).await?;
            let left: BTreeSet<_> = left.iter().map(|held| &held.name).collect();
            self.spared.retain(|spared| left.contains(&spared.name));
        }

        let mut silent = Vec::new();
        for service in self.evict_abandoned().await? {
            if service.call_revision < self.drained_at {
                silent.push(service.name);
            } else {
                self.print_obstacles(&service);
            }
        }
        Ok(silent)
    }

    /// Evicts the spared servers that no scheduler will move. Returns the services of the others.
    async fn evict_abandoned(&mut self) -> Result<Vec<v1::Service>, ClientError> {
        if self.spared.is_empty() {
            return Ok(Vec::new());
        }
        let client = self.client.with_timeout(POLL_TIMEOUT).failing_fast();
        let mut services = client.services(None).await?.items;
        services.retain(|service| self.spared.iter().any(|held| service.has_server(held)));
        let (abandoned, called): (Vec<_>, Vec<_>) =
            services.into_iter().partition(|service| service.state() == State::Abandoned);

        // An allocation that only has the label of a server belongs to no service.
        let moves = |held: &v1::Allocation| called.iter().any(|service| service.has_server(held));
        let (spared, stranded): (Vec<_>, Vec<_>) = self.spared.iter().cloned().partition(moves);
        self.evict(&stranded).await?;
        self.spared = spared;

        for v1::Service { name, .. } in abandoned {
            output::note(&format!("the service {name} is abandoned, so its servers are evicted"));
        }
        Ok(called)
    }

    async fn evict(&self, held: &[v1::Allocation]) -> Result<(), ClientError> {
        let eviction = |held: &v1::Allocation| v1::StopRequest {
            name: held.name.clone(),
            token: held.token,
            reason: self.reason.clone(),
            kind: v1::stop_request::Kind::Evict.into(),
            for_good: false,
        };
        portwarden_jobs::mark_to_stop(self.client, held, eviction, output::note).await?;
        Ok(())
    }

    fn print_spared(&self, service: &v1::Service) {
        let own = self.spared.iter().filter(|held| service.has_server(held));
        let names = first_names(&own.map(|held| held.name.clone()).collect_vec());
        output::note(&format!("the service {} moves its servers itself: {names}", service.name));
    }

    /// Prints each kind of obstacle once, because its text can count down.
    fn print_obstacles(&mut self, service: &v1::Service) {
        for obstacle in &service.obstacles {
            // The other kinds also occur while servers move.
            let is_blocking = match obstacle.kind() {
                Kind::NoRoom | Kind::Refused => true,
                Kind::Settling => false,
                _ => matches!(service.state(), State::Stuck | State::Degraded),
            };
            if is_blocking && self.printed.insert((service.server_prefix.clone(), obstacle.kind()))
            {
                output::note(&format!(
                    "the service {} cannot move now: {}; --force evicts its servers too",
                    service.name, obstacle.message
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use portwarden_client::{Claim, Options};
    use portwarden_grpc::testing::TestNode;
    use tokio::time::{advance, pause, resume};

    use super::*;

    /// Starts a node whose worker `w` has the allocation `a`, and the only server of `llm`.
    async fn node_with_server() -> (Client, v1::Allocation) {
        let address = TestNode::start().await.listen().await;
        let options = Options { timeout: Duration::from_secs(60), ..Options::default() };
        let client = Client::connect(vec![address], options).unwrap();
        let service = client.reconcile("llm", 1, "v1", Claim::for_service().port("http")).await;
        let server = service.unwrap().to_start.remove(0);
        (client, server)
    }

    async fn running(client: &Client) -> Vec<String> {
        let held = allocations_on(client, "w").await.unwrap();
        held.into_iter().filter(|held| held.stop.is_none()).map(|held| held.name).collect()
    }

    #[tokio::test]
    async fn server_is_spared_until_its_service_is_abandoned() {
        let (client, server) = node_with_server().await;
        client.confirm(&server).await.unwrap();
        let mut eviction = Eviction::begin(&client, "w", "reboot".into(), false).await.unwrap();
        assert_eq!(eviction.check().await.unwrap(), ["llm"]);
        assert_eq!(running(&client).await, [server.name]);

        pause();
        advance(Duration::from_secs(300)).await;
        resume();
        eviction.check().await.unwrap();
        assert_eq!((eviction.spared.len(), running(&client).await.len()), (0, 0));
    }

    /// Only an eviction sets a deadline for a program that ignores its own request to stop.
    #[tokio::test]
    async fn label_of_a_server_and_own_stop_evade_no_eviction() {
        let (client, _) = node_with_server().await;
        let claim = Claim::new("job").worker("w").port("http").label("portwarden/service", "job");
        let v1::Allocation { name, token, .. } =
            client.allocate([claim]).await.unwrap().allocations.remove(0);
        let own_stop = v1::StopRequest { name, token, ..Default::default() };
        client.stop_with(own_stop).await.unwrap();

        Eviction::begin(&client, "w", "reboot".into(), false).await.unwrap();
        let left = allocations_on(&client, "w").await.unwrap();
        let job = left.into_iter().find(|held| held.name == "job").unwrap();
        assert_eq!(job.stop.unwrap().grace_ms, 300_000);
    }

    #[tokio::test]
    async fn force_spares_nothing() {
        let (client, _) = node_with_server().await;
        Eviction::begin(&client, "w", "reboot".into(), true).await.unwrap();
        assert_eq!(running(&client).await.len(), 0);
    }
}
