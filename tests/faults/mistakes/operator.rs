//! The correct procedures of an operator: the check, restarts, and the replacement of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use portwarden_harness::caller::{Caller, Credentials};
use portwarden_harness::history::Record;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use crate::nemesis::complete_membership;
use crate::rig::{Rig, succeed};
use crate::run::AVAILABLE_WITHIN;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Its functions identify a node by the index in the rig.
pub struct Operator<'a> {
    pub rig: &'a mut Rig,
    pub admin: &'a Credentials,
    /// The number of grants that each scheduler has received.
    pub grants: Vec<Arc<AtomicU32>>,
    pub rng: StdRng,
}

impl Operator<'_> {
    pub fn id(&self, node: usize) -> u64 {
        self.rig.nodes[node].server.id
    }

    /// The running nodes except these, in a random order.
    pub fn others(&mut self, except: &[usize]) -> Vec<usize> {
        let mut others = self.rig.running();
        others.retain(|node| !except.contains(node));
        others.shuffle(&mut self.rng);
        others
    }

    /// Repeats an attempt until it succeeds, or returns its last error after [`AVAILABLE_WITHIN`].
    pub async fn retry<T>(
        &mut self,
        mut attempt: impl AsyncFnMut(&mut Rig) -> Result<T, String>,
    ) -> Result<T, String> {
        let began = Instant::now();
        loop {
            self.rig.detect_exits();
            match attempt(self.rig).await {
                Ok(value) => return Ok(value),
                Err(why) if began.elapsed() > AVAILABLE_WITHIN => {
                    return Err(format!("{why} (for {AVAILABLE_WITHIN:?})"));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub async fn wait_until(
        &mut self,
        what: &str,
        mut condition: impl AsyncFnMut(&mut Rig) -> bool,
    ) -> Result<(), String> {
        let failure = || format!("waited in vain until {what}");
        self.retry(async |rig| condition(rig).await.then_some(()).ok_or_else(failure)).await
    }

    /// Waits until each scheduler has a grant that it has requested after this call. The next one
    /// may be in flight already.
    pub async fn wait_for_grants(&mut self) -> Result<(), String> {
        let count = |grants: &AtomicU32| grants.load(Ordering::Acquire);
        let wanted: Vec<_> = self.grants.iter().map(|own| (own.clone(), count(own) + 2)).collect();
        let are_served = async |_: &mut Rig| wanted.iter().all(|(own, min)| count(own) >= *min);
        self.wait_until("each scheduler gets a grant", are_served).await
    }

    pub async fn wait_for_check(&mut self) -> Result<(), String> {
        self.retry(async |rig| check(rig)).await
    }

    /// Restarts one node after the other, for as long as the check passes.
    pub async fn restart_unless_warned(&mut self) -> Result<(), String> {
        for node in self.others(&[]) {
            if let Err(why) = check(self.rig) {
                self.rig.recorder.fault(why);
                break;
            }
            self.restart(node).await?;
        }
        Ok(())
    }

    /// Waits until the check passes, and restarts a random node. Then waits for the check again.
    pub async fn restart_after_repair(&mut self) -> Result<(), String> {
        self.wait_for_check().await?;
        let node = self.rng.random_range(0..self.rig.nodes.len());
        self.restart(node).await?;
        self.wait_for_check().await
    }

    async fn restart(&mut self, node: usize) -> Result<(), String> {
        let outage = self.serve_through_restart(node).await.err();
        let (node, has_failed) = (self.id(node), outage.is_some());
        self.rig.recorder.put(|at| Record::Restarted { at, node, outage });
        if has_failed { Err(format!("the restart of node {node} has failed")) } else { Ok(()) }
    }

    /// The other nodes must serve while this one is down, and it must serve afterwards.
    async fn serve_through_restart(&mut self, node: usize) -> Result<(), String> {
        if self.rng.random() {
            self.rig.stop(node);
        } else {
            self.rig.kill(node, None);
        }
        self.wait_for_grants().await?;

        self.rig.start(node);
        let endpoints = self.admin.connect(&[self.rig.nodes[node].server.client()]);
        let caller = Caller::new(self.rig.recorder.clone(), 0, endpoints, 0);
        let mut caller = caller.with_credentials(self.admin);
        self.wait_until("the node serves again", async |_| caller.serves().await).await
    }

    /// Removes a member, lets an empty node with a new id join in its place, and promotes that one.
    pub async fn replace(&mut self, node: usize) -> Result<(), String> {
        let id = self.id(node);
        self.rig.nodes[node].leaving = true;
        self.retry(async |rig| {
            // An earlier attempt may have succeeded without a response.
            if rig.members().is_some_and(|members| !members.contains_key(&id)) {
                return Ok(());
            }
            succeed(&mut rig.cli(&["member", "remove", &id.to_string()]))
        })
        .await?;
        complete_membership(self.rig)
    }
}

/// Succeeds if `status --check --members` passes for three or more voters.
fn check(rig: &Rig) -> Result<(), String> {
    let output = rig.cli(&["status", "--check", "--members", "-o", "json"]).output();
    let output = output.map_err(|error| format!("cannot start the check: {error}"))?;
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    if !output.status.success() {
        return Err(format!("the check fails with {}: {}", output.status, status["problems"]));
    }

    let members = status["members"].as_array().into_iter().flatten();
    let voters = members.filter(|member| member["role"] == "voter").count();
    if voters < 3 {
        return Err(format!("the check passes, but for only {voters} voters"));
    }
    Ok(())
}
