//! The steps in which `run --grant` differs for one rank of a server on several machines
//! (decision 61).
//!
//! The ranks share no directory, so they meet in the table. With two ranks:
//!
//! ```text
//! rank 0                                rank 1
//! finds port `master` in use            declares its ports final
//! gets another, and declares it final   waits for that, and reads the new port
//! starts its program                    starts its program, and confirms at once
//! passes its checks, and confirms
//! ```
//!
//! If one rank ends, the cluster gives all others a stop mark. So no rank watches the others while
//! its program runs. A further rank outlasts rank 0, which needs it for the open requests.

use std::time::Duration;

use portwarden_client::{Client, ClientError};
use portwarden_proto::{MASTER_PORT, v1};
use portwarden_util::RepeatedWarning;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tracing::info;

use super::deadlines::STOP_TIMEOUT;
use super::error::RunError;
use super::position::Position;
use super::spec::{JobSpec, Ready, SUMMARY_TARGET};

/// Pause between two lookups of another rank.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);
/// Shortest limit of the wait for the other ranks. It outlasts a grant that nobody collects, so
/// that the cluster blames the failed start on the worker of that grant.
const MEETING_TIMEOUT_MIN: Duration = Duration::from_secs(90);

#[derive(Clone)]
pub struct ServerRank {
    client: Client,
    uid: String,
    rank: v1::Rank,
}

impl ServerRank {
    /// Returns `None` unless the allocation is a rank of a server.
    pub fn of(client: &Client, held: &v1::Allocation) -> Option<Self> {
        let rank = held.rank.clone()?;
        Some(ServerRank { client: client.clone(), uid: held.uid.clone(), rank })
    }

    /// Declares the ports of this rank final, and waits until all ranks have done so.
    pub async fn meet(&self, job: &JobSpec, held: &v1::Allocation) -> Result<Position, RunError> {
        let request = v1::CollectRequest {
            name: held.name.clone(),
            token: held.token,
            lease: held.lease,
            runner: held.runner.clone(),
            as_rank: true,
            ports_final: true,
        };
        self.client.with_timeout(MEETING_TIMEOUT_MIN).collect_with(request).await?;

        let v1::Rank { number, nodes, ref server, .. } = self.rank;
        info!(target: SUMMARY_TARGET, "rank {number} of {server} waits for the other ranks");
        let is_final = |found: &v1::Allocation| found.rank.as_ref().is_some_and(|r| r.ports_final);
        let all_final = async {
            for other in (1..nodes).filter(|other| *other != number) {
                self.wait_for(other, |found| found.filter(is_final)).await;
            }
            self.wait_for(0, |found| found.filter(is_final)).await
        };

        let within = job.start_timeout.max(MEETING_TIMEOUT_MIN);
        let first = timeout(within, all_final).await;
        let first = first.map_err(|_| RunError::RanksMissing { within })?;
        Ok(position(held, &self.rank, &first))
    }

    /// On rank 0, waits until the programs of all other ranks have started. Its confirmation puts
    /// the whole server into service discovery.
    pub async fn wait_until_confirmable(&self) {
        if self.rank.number == 0 {
            for other in 1..self.rank.nodes {
                self.wait_for(other, |found| found.filter(|found| found.confirmed)).await;
            }
        }
    }

    /// Waits until rank 0 has ended, or has lost its `run` and so cannot be expected to end.
    pub async fn wait_for_end_of_first(&self) {
        let is_supervised = |first: &v1::Allocation| first.supervised;
        self.wait_for(0, |found| found.filter(is_supervised).is_none().then_some(())).await;
    }

    /// Looks a rank up until `result_of` returns something. It gets `None` if that rank has ended.
    async fn wait_for<T>(
        &self,
        number: u32,
        result_of: impl Fn(Option<v1::Allocation>) -> Option<T>,
    ) -> T {
        let mut failure = RepeatedWarning::default();
        loop {
            match self.find(number).await.map(&result_of) {
                Ok(Some(result)) => return result,
                Ok(None) => {}
                Err(error) => failure.warn(&format!("cannot look up rank {number} yet: {error}")),
            }
            sleep(LOOKUP_INTERVAL).await;
        }
    }

    async fn find(&self, number: u32) -> Result<Option<v1::Allocation>, ClientError> {
        match self.client.get(&self.rank.name_of(number), None).await {
            Ok(found) => Ok(found.allocation.filter(|found| found.uid == self.uid)),
            Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Adapts the job of a rank, which has the same flags and the same command as all others.
pub fn adapt_job(job: &mut JobSpec, held: &v1::Allocation) {
    if !held.is_further_rank() {
        return;
    }

    // Only rank 0 serves requests.
    (job.ready, job.ready_path, job.ready_command) = (Ready::Started, None, None);
    // The command may name the port that this rank gets from rank 0.
    job.grant.claim.ports.push(v1::PortRequest { name: MASTER_PORT.into(), ..Default::default() });
}

/// The longest time from the notice to SIGTERM. A further rank also waits for as long as rank 0 may
/// take after its own SIGTERM.
pub fn longest_stop_delay(job: &JobSpec, held: &v1::Allocation) -> Duration {
    if held.is_further_rank() {
        job.stop_delay + job.stop_grace.unwrap_or(STOP_TIMEOUT)
    } else {
        job.stop_delay
    }
}

/// A rank has its own ports, except that the port `master` is always that of rank 0.
fn position(held: &v1::Allocation, rank: &v1::Rank, first: &v1::Allocation) -> Position {
    let own = held.ports.iter().filter(|port| port.name != MASTER_PORT);
    let master = first.ports.iter().filter(|port| port.name == MASTER_PORT);
    Position {
        rank: rank.number,
        count: rank.nodes,
        address: first.address.clone(),
        ports: own.chain(master).cloned().collect(),
    }
}
