//! The last phase of some runs: restores a backup from the middle of the run as a new cluster.
//!
//! The new cluster lacks all changes after the backup, so it grants the same names and ports again.
//! It must not reuse the tokens: otherwise a holder from the old cluster could release an
//! allocation of the new one.
//!
//! The agents stay silent at first. Their workers remain unverified, and their allocations are
//! marked as lost until an agent reports again.
//!
//! Then the old nodes return. The new cluster must report them, and its client must refuse them.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use portwarden_client::{Client, ClientError};
use portwarden_harness::workload::HOT;
use portwarden_proto::v1;
use portwarden_proto::v1::problem::Kind;
use portwarden_table::{Allocation, Millis, State, WorkerPhase};

use crate::cluster::Cluster;
use crate::plan::AVAILABLE_WITHIN;
use crate::sim::{Failure, Sim};

/// Id of the first node of the new cluster. The old cluster never uses such high ids.
const FIRST_ID: u64 = 101;
const NODES: u64 = 3;
const RESTORED: &str = "it is restored";
/// The new cluster has this short `worker_lost_after`, because the run waits for a multiple of it.
const WORKER_LOST_AFTER: Duration = Duration::from_secs(1);
/// How long the agent of an unverified worker may be silent.
const REJOIN_WITHIN: Duration = WORKER_LOST_AFTER.saturating_mul(20);

impl Sim {
    /// Replaces the cluster by one that is restored from `backup`. Checks that it contains the same
    /// allocations and that all its tokens are above the last revision of the old cluster.
    pub fn restore(&mut self, backup: &State) -> Result<(), Failure> {
        let old = self.reference().revision.0;
        let leader = self.cluster.leader().and_then(|at| self.cluster.nodes[at].node());
        let members = leader
            .ok_or("restore: the old cluster has no leader")?
            .raft_metrics()
            .membership_config;
        let predecessor = portwarden_raft::predecessor(members.nodes().map(|(_, member)| member));
        let returning: Vec<_> = self.cluster.running().collect();
        for at in &returning {
            self.kill(*at, 0, false);
        }

        let restored_at = self.now();
        let mut old_cluster =
            self.start_restored_cluster(backup.successor(predecessor, Millis(0)))?;
        let client = self.operator_of([self.cluster.endpoints(), old_cluster.endpoints()].concat());
        let asked = client.clone();
        let listed = self.until_answered("the first listing", move || {
            let client = asked.clone();
            async move { client.list(v1::ListRequest::default()).await }
        })?;
        let held = |held: &Allocation| {
            let ports = held.ports.iter().map(|port| u32::from(port.number)).collect();
            (held.name().to_string(), ports)
        };
        let wanted: BTreeMap<String, Vec<u32>> =
            backup.allocations_after(None).map(|allocation| held(allocation)).collect();
        let ports = |held: &v1::Allocation| held.ports.iter().map(|port| port.number).collect();
        let found = listed.items.iter().map(|held| (held.name.clone(), ports(held))).collect();
        if wanted != found {
            return Err(format!("restore: the backup holds {wanted:?}, the new cluster {found:?}"));
        }
        let granted = self.grant(client.clone())?;
        for held in listed.items.iter().chain(&granted) {
            if held.token <= old {
                return Err(format!(
                    "restore: {} has token {}, but the old cluster reached revision {old}",
                    held.name, held.token
                ));
            }
        }

        self.check_silent_workers(backup, restored_at)?;
        self.check_returning_agent()?;

        for at in returning {
            if old_cluster.nodes[at].may_end.is_none() {
                old_cluster.start(&mut self.world, at);
            }
        }
        self.check_predecessor(&old_cluster, client)
    }

    /// Checks that exactly the allocations with a silent agent are marked as lost, and not early.
    fn check_silent_workers(
        &mut self,
        backup: &State,
        restored_at: Duration,
    ) -> Result<(), Failure> {
        let what = "the allocations of silent workers are lost";
        self.run_until_empty(what, REJOIN_WITHIN + AVAILABLE_WITHIN, |sim| {
            let (table, silence) = (sim.restored_table()?, sim.now() - restored_at);
            let mut unmarked = Vec::new();
            for worker in table.workers_after(None) {
                if worker.has_agent() && worker.phase != WorkerPhase::Unverified {
                    return Err(format!("restore: {} is no longer unverified", worker.name));
                }

                let may_be_lost = worker.has_agent() && silence >= REJOIN_WITHIN;
                for held in table.allocations_on(worker, None) {
                    let was_lost = backup
                        .allocation(held.name())
                        .is_some_and(|saved| saved.observed.worker_lost);
                    if held.observed.worker_lost && !was_lost && !may_be_lost {
                        return Err(format!("restore: {} is lost after {silence:?}", held.name()));
                    }
                    if !held.observed.worker_lost && worker.has_agent() {
                        unmarked.push(held.name().to_string());
                    }
                }
            }
            Ok(unmarked)
        })
    }

    /// Starts the agent of the first site. Its report must remove the marks, before further reports
    /// prove that the instances have ended.
    fn check_returning_agent(&mut self) -> Result<(), Failure> {
        let site = self.sites[0].clone();
        let marks = |table: &State| -> Vec<bool> {
            let all = table.allocations_after(None);
            let on_site = all.filter(|held| held.worker.as_str() == site.worker);
            on_site.map(|held| held.observed.worker_lost).collect()
        };

        // After a reboot, the first report would already end the allocations.
        let lost = marks(&self.restored_table()?).len();
        if lost == 0 || site.kernel.has_rebooted() {
            return Ok(());
        }

        self.start_agent(0);
        self.run_until_empty("a report has removed the marks", AVAILABLE_WITHIN, |sim| {
            let marks = marks(&sim.restored_table()?);
            if marks.is_empty() {
                return Err(format!("restore: the allocations of {} ended as lost", site.worker));
            }
            Ok(Vec::from_iter(marks.contains(&true).then(|| site.worker.clone())))
        })?;

        site.agent.into_iter().for_each(|host| self.world.kill(host));
        self.reached.push(format!("an unverified worker with {lost} lost allocations returns"));
        Ok(())
    }

    fn restored_table(&self) -> Result<State, Failure> {
        let node = self.cluster.nodes[0].node().ok_or("restore: the first node does not run")?;
        Ok(node.table().state.clone())
    }

    /// Checks that the new cluster reports the old one, and that its client does not fail over to
    /// the old one.
    fn check_predecessor(&mut self, old: &Cluster, client: Client) -> Result<(), Failure> {
        let grant_lease = async |client: Client| client.lease_grant(Duration::from_secs(10)).await;
        let unaware = self.operator_of(old.endpoints());
        self.until_answered("a client of only the old cluster", || grant_lease(unaware.clone()))?;
        self.run_until_empty("the status reports the old cluster", AVAILABLE_WITHIN, |sim| {
            let status = sim.until_answered("the status", || {
                let client = client.clone();
                async move { client.status().await }
            })?;
            let is_reported = status
                .problem_details
                .iter()
                .any(|problem| problem.kind() == Kind::PredecessorRuns);
            Ok(if is_reported { Vec::new() } else { vec![format!("{:?}", status.problems)] })
        })?;
        for at in 0..self.cluster.nodes.len() {
            self.kill(at, 0, false);
        }
        // The read finds the broken connections, on which a write would have an unknown outcome.
        let client = client.failing_fast();
        let read_then_write =
            async move { [client.status().await.map(drop), grant_lease(client).await.map(drop)] };
        match self.run_as_operator(read_then_write)? {
            [Err(read), Err(write)] if read.is_replaced() && write.is_replaced() => Ok(()),
            other => {
                Err(format!("restore: a client of the new cluster got {other:?} from the old one"))
            }
        }
    }

    /// Kills all old hosts, writes the table to the disk of the first new node, and starts the new
    /// nodes. Returns the old cluster.
    fn start_restored_cluster(&mut self, table: State) -> Result<Cluster, Failure> {
        for host in (0..self.world.hosts()).filter(|host| *host != self.operator) {
            self.world.kill(host);
        }
        self.checks_invariants = false;
        let ids = FIRST_ID..FIRST_ID + NODES;
        let mut settings = self.plan.settings.clone();
        settings.lifecycle.worker_lost_after = WORKER_LOST_AFTER;
        let new = Cluster::new(&mut self.world, &self.dir, ids, settings);
        let old = std::mem::replace(&mut self.cluster, new);
        let members: BTreeMap<_, _> =
            self.cluster.nodes.iter().map(|slot| (slot.id, slot.peer())).collect();
        let slot = &self.cluster.nodes[0];
        let (host, disk, dir) = (slot.host, slot.disk.clone(), slot.dir().to_path_buf());
        self.world.start(host, || {
            Box::pin(async move {
                let restored = Cluster::restore(dir, FIRST_ID, disk, table, members).await;
                restored.map_or_else(|why| why, |_| RESTORED.into())
            })
        });
        let exit = loop {
            if let Some(exit) = self.world.step().pop() {
                break exit;
            }
        };
        self.world.kill(host);
        if exit.why != RESTORED {
            return Err(format!("restore: {}", exit.why));
        }
        (0..self.cluster.nodes.len()).for_each(|at| self.start(at));
        Ok(old)
    }

    /// Repeats a request until it succeeds. Fails after [`AVAILABLE_WITHIN`].
    fn until_answered<T: 'static, F>(
        &mut self,
        what: &str,
        ask: impl Fn() -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, ClientError>> + 'static,
    {
        let began = self.now();
        loop {
            match self.run_as_operator(ask())? {
                Ok(answer) => return Ok(answer),
                Err(why) if self.now() - began > AVAILABLE_WITHIN => {
                    return Err(format!("restore: no response to {what}: {why}"));
                }
                Err(_) => {}
            }
        }
    }

    /// Verifies the hot worker and allocates a port on it. Workers grant nothing after a restore
    /// until they are verified. The result is empty if the worker has no free port.
    fn grant(&mut self, client: Client) -> Result<Vec<v1::Allocation>, Failure> {
        let asked = client.clone();
        self.until_answered("the verification of a worker", move || {
            let client = asked.clone();
            async move { client.worker_verify(HOT).await }
        })?;
        let ports = Some(v1::port_request::Ports::Count(1));
        let claim = v1::Claim {
            name: "after-the-restore".into(),
            placement: Some(v1::claim::Placement::Worker(HOT.into())),
            ports: vec![v1::PortRequest { ports, ..Default::default() }],
            ..Default::default()
        };
        match self.run_as_operator(async move { client.allocate(vec![claim]).await })? {
            Ok(granted) => Ok(granted.allocations),
            Err(ClientError::Refused(_)) => Ok(Vec::new()),
            Err(why) => Err(format!("restore: the allocation failed: {why}")),
        }
    }
}
