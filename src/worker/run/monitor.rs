//! Watches the allocation of a program, and decides when the program must stop (decision 22).
//!
//! | the cluster shows | result |
//! |---|---|
//! | a request to end, other ports, or the end of the allocation | the program must stop |
//! | no allocation with the program's uid | `run` claims the same ports and GPUs again, as an adoption |
//!
//! An allocation is missing if it has ended unnoticed, or if the cluster was restored from a backup
//! that is older. The adoption has the uid of the first claim, so its result tells the two apart:
//!
//! | the adoption is | result |
//! |---|---|
//! | granted | the program continues |
//! | refused, because the uid has ended | the program must stop, except after a restore: any caller may have used the uid since |
//! | refused, because another allocation fills the slot | `run` adopts without the slot |
//! | refused, because another allocation has the name, a port or a GPU | the program must stop if its rivals alone exclude it; otherwise `run` retries |
//! | refused for another reason, or without a response | `run` retries |
//!
//! A *rival* is an older allocation of the same owner that is alive on this host. For example, a
//! GPU has 80 GiB, and the program 40 GiB of it. The restored table lists a living neighbor and the
//! program's dead predecessor, with 40 GiB each. Only the neighbor is a rival, and it leaves enough
//! memory. So the program continues, and is adopted once the predecessor has been reclaimed.

use std::sync::Arc;
use std::time::Duration;

use itertools::{Itertools as _, iproduct};
use portwarden_client::{Client, ClientError, Refused, Watch};
use portwarden_probes::gpus::NoGpus;
use portwarden_probes::{Host as _, Linux, SampleRequest, boot_id, own_process, own_runner};
use portwarden_proto::v1::liveness::Handle;
use portwarden_proto::{Reason, ms, v1};
use portwarden_table::{Revision, limits};
use portwarden_util::{RepeatedWarning, spawn_blocking};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tracing::{debug, warn};

use super::deadlines::Deadlines;
use super::error::RunError;
use super::holder::{is_same_allocation, is_same_or_adopted};

/// Delay after a failed watch, lookup or adoption.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub struct Monitor {
    client: Client,
    /// The allocation with which the program was started, with its current token.
    held: v1::Allocation,
    /// Notified when the allocation has a new token.
    restored: Arc<Notify>,
    deadlines: Deadlines,
    adoption_failure: RepeatedWarning,
}

impl Monitor {
    pub fn new(
        client: Client,
        held: v1::Allocation,
        restored: Arc<Notify>,
        deadlines: Deadlines,
    ) -> Self {
        Monitor { client, held, restored, deadlines, adoption_failure: RepeatedWarning::default() }
    }

    /// Returns when the program must stop. A watch shows most changes at once. A lookup after each
    /// `interval`, and after each failure of the watch, finds the others.
    pub async fn run(mut self, interval: Duration) -> RunError {
        if let Some(reason) = stop_reason(&self.held, &self.held) {
            return reason;
        }

        let mut watch = self.watch_after(self.held.version);
        loop {
            let watched = timeout(interval, self.follow(&mut watch)).await;
            if let Ok(Ok(reason)) = watched {
                return reason;
            }

            let revision = loop {
                match self.look_up().await {
                    Ok(Some(revision)) => break revision,
                    Ok(None) => sleep(RETRY_DELAY).await,
                    Err(reason) => return reason,
                }
            };

            if let Ok(Err(error)) = watched {
                debug!(%error, "cannot watch the allocation");
                sleep(RETRY_DELAY).await;
                watch = self.watch_after(revision);
            }
        }
    }

    fn watch_after(&self, revision: u64) -> Watch {
        self.client.watch(v1::WatchRequest {
            from_revision: revision + 1,
            worker: self.held.worker.clone(),
            name_prefix: self.held.name.clone(),
            ..Default::default()
        })
    }

    /// Reads events until one of them shows that the program must stop.
    async fn follow(&self, watch: &mut Watch) -> Result<RunError, ClientError> {
        let reason_in = |event: &v1::WatchEvent| {
            let found = event.allocation.as_ref().filter(|found| self.is_own(found))?;
            self.deadlines.observe(found);
            if found.has_ended() {
                return Some(RunError::Gone(format!("{} was {}", found.name, event.reason)));
            }
            stop_reason(&self.held, found)
        };
        loop {
            if let Some(reason) = watch.next().await?.events.iter().find_map(reason_in) {
                return Ok(reason);
            }
        }
    }

    fn is_own(&self, found: &v1::Allocation) -> bool {
        is_same_allocation(&self.held, found)
    }

    /// Looks the allocation up, and adopts the program if it is missing. Returns a revision at
    /// which the allocation was in order, or `None` if the caller has to try again.
    async fn look_up(&mut self) -> Result<Option<u64>, RunError> {
        let missing = match self.client.get(&self.held.name, None).await {
            Ok(v1::GetResponse { allocation: Some(found), revision })
                if matches!(
                    is_same_or_adopted(&self.client, &self.held, &found).await,
                    Ok(true)
                ) =>
            {
                self.held.granted_by.clone_from(&found.granted_by);
                self.deadlines.observe(&found);
                if found.token != self.held.token {
                    self.held.token = found.token;
                    self.restored.notify_one();
                }
                return stop_reason(&self.held, &found).map_or(Ok(Some(revision)), Err);
            }
            Ok(_) => format!("{} now belongs to another instance", self.held.name),
            Err(error) if error.code() == Some(Code::NotFound) => error.to_string(),
            Err(error) => {
                debug!(%error, "cannot look up the allocation");
                return Ok(None);
            }
        };
        self.adopt(missing).await.map(|()| None)
    }

    /// Tries once to claim the ports and GPUs of the program again. `missing` describes the failed
    /// lookup.
    async fn adopt(&mut self, missing: String) -> Result<(), RunError> {
        let handle = self.handle().map_err(|why| RunError::Gone(format!("{missing}; {why}")))?;
        let claim = v1::Claim { adopt: Some(handle), ..claim_of(&self.held) };
        let mut result = self.submit(claim.clone()).await;

        // The slot is filled, or this caller may not replace its occupant on a lost worker. The
        // ports and GPUs must be in the table anyway.
        let may_lack_slot = |error: &ClientError| {
            error.reason() == Some(Reason::NameTaken)
                || error.code() == Some(Code::PermissionDenied)
        };
        if !claim.slot.is_empty() && result.as_ref().is_err_and(may_lack_slot) {
            result = self.submit(v1::Claim { slot: String::new(), ..claim }).await;
        }

        let error = match result {
            Ok(mut granted) => {
                // After a restore, this client may have a new certificate, and so another name as a
                // caller.
                self.held.granted_by = granted.allocations.pop().unwrap_or_default().granted_by;
                warn!("the cluster had lost the allocation, as after a restore; claimed it again");
                return Ok(());
            }
            Err(error) => error,
        };

        let rivals = match (&error, error.reason()) {
            (ClientError::Refused(why), Some(Reason::UidExpired)) => {
                let now = Revision(why.uid_expired_at().unwrap_or(0));
                if !now.is_restored_since(Revision(self.held.token)) {
                    return Err(RunError::Gone(missing));
                }
                Vec::new()
            }
            (_, Some(Reason::NameTaken)) => Vec::from_iter(self.find_rival(&self.held.name).await),
            (ClientError::Refused(why), Some(Reason::Capacity)) => self.excluding_rivals(why).await,
            _ => Vec::new(),
        };
        if !rivals.is_empty() {
            let names = rivals.iter().map(|rival| &rival.name).join(" and ");
            let verb = if rivals.len() == 1 { "is" } else { "are" };
            return Err(RunError::Gone(format!("{error}, and {names} {verb} running")));
        }

        self.adoption_failure.warn(&format!(
            "the cluster has lost the allocation; the program continues, and cannot claim it again \
             yet: {error}"
        ));
        Ok(())
    }

    /// Requests an adoption with the settings of the allocation, and the rest of its time limit.
    async fn submit(&self, claim: v1::Claim) -> Result<v1::AllocateResponse, ClientError> {
        let (claims, preemptible) = (vec![claim], self.held.preemptible);
        let time_ms =
            self.deadlines.remaining().map_or(0, |left| ms(left).max(limits::SPAN_MIN_MS));
        let request = v1::AllocateRequest { claims, preemptible, time_ms, ..Default::default() };

        match self.client.submit(request.clone()).await {
            // The quota in the backup may allow less time. Without a time, the allocation gets that
            // maximum.
            Err(error) if error.code() == Some(Code::PermissionDenied) => {
                self.client.submit(v1::AllocateRequest { time_ms: 0, ..request }).await
            }
            result => result,
        }
    }

    /// The handle for an adoption. The processes of a container or a cgroup do not descend from
    /// this one.
    fn handle(&self) -> std::io::Result<v1::Liveness> {
        let is_contained =
            |liveness: &v1::Liveness| !matches!(liveness.handle, Some(Handle::Process(_)));
        self.held.liveness.clone().filter(is_contained).map_or_else(own_handle, Ok)
    }

    /// Returns the rivals among the holders that a refusal names, unless the program fits beside
    /// all of them.
    async fn excluding_rivals(&self, refused: &Refused) -> Vec<v1::Allocation> {
        let mut rivals = Vec::new();
        for name in refused.holders() {
            rivals.extend(self.find_rival(name).await);
        }

        let has_conflict = rivals.iter().any(|rival| cannot_coexist(&self.held, rival));
        let lacks_memory = refused.full_gpu().is_some_and(|(index, capacity_bytes)| {
            let gpus = rivals.iter().chain([&self.held]).flat_map(|holder| &holder.gpus);
            let shares = gpus.filter(|gpu| gpu.index == index).map(|gpu| gpu.memory_bytes);
            shares.sum::<u64>() > capacity_bytes
        });
        if has_conflict || lacks_memory { rivals } else { Vec::new() }
    }

    /// Returns the allocation `name` if it is older, has the same owner, and certainly runs on this
    /// host. So another caller cannot end the program by taking its resources after a restore.
    ///
    /// A cgroup handle does not prove that the other instance runs, because this program may be in
    /// the same cgroup.
    async fn find_rival(&self, name: &str) -> Option<v1::Allocation> {
        let found = self.client.get(name, None).await.ok()?.allocation?;
        let precedes = !self.is_own(&found)
            && found.granted_by == self.held.granted_by
            && found.granted_at_ms <= self.held.granted_at_ms;
        if !precedes {
            return None;
        }

        let liveness = found.liveness.clone();
        let liveness = liveness.filter(|its| boot_id().is_ok_and(|boot| boot == its.boot_id))?;
        let handle @ (Handle::Process(_) | Handle::Container(_)) = liveness.handle? else {
            return None;
        };
        let wanted = SampleRequest { ports: Vec::new(), handles: vec![handle] };
        let seen = spawn_blocking(move || Linux::new(Box::new(NoGpus)).look(&wanted)).await;
        matches!(seen, Ok(Ok(seen)) if seen.alive == [Some(true)]).then_some(found)
    }
}

/// Whether two allocations on one worker have the same port, or the same GPU of which one has all.
fn cannot_coexist(one: &v1::Allocation, other: &v1::Allocation) -> bool {
    let mut ports = iproduct!(&one.ports, &other.ports);
    let mut gpus = iproduct!(&one.gpus, &other.gpus);
    ports.any(|(a, b)| a.number == b.number)
        || gpus.any(|(a, b)| a.index == b.index && (a.exclusive || b.exclusive))
}

/// Returns why a program that was started with `held` must stop, now that its allocation is
/// `found`.
pub fn stop_reason(held: &v1::Allocation, found: &v1::Allocation) -> Option<RunError> {
    use v1::stop::Cause;
    let name = &held.name;
    if let Some(stop) = found.request_to_end() {
        return Some(match stop.cause() {
            Cause::Released | Cause::Forced => RunError::Gone(format!("{name} was {stop}")),
            Cause::Preempted | Cause::Evicted => RunError::Preempted(format!("{name} was {stop}")),
            Cause::Expired => RunError::Expired(format!("{name} was {stop}")),
            Cause::Requested | Cause::Idle | Cause::Unlisted | Cause::Unspecified => {
                RunError::Requested(format!("{name} was {stop}"))
            }
        });
    }
    // With other ports in the allocation, clients would connect to the wrong ones.
    let [had, has] = [held, found].map(|of| of.port_numbers().into_iter().join(", "));
    (had != has).then(|| {
        RunError::Gone(format!("{name} now has ports {has}, and its program was given ports {had}"))
    })
}

/// The handle of `run` itself. An adoption uses it in place of the program's, because the program
/// may still be starting, or run as another user. The next confirmation replaces it.
pub(super) fn own_handle() -> std::io::Result<v1::Liveness> {
    Ok(v1::Liveness { boot_id: boot_id()?, handle: Some(Handle::Process(own_process()?)) })
}

/// The claim for exactly the ports and GPUs of an allocation. The cluster does not return the
/// original.
pub(super) fn claim_of(held: &v1::Allocation) -> v1::Claim {
    let mut ports: Vec<v1::PortRequest> = Vec::new();
    let follows = |a: &v1::Port, b: &v1::Port| {
        (&a.name, &a.range, a.number + 1) == (&b.name, &b.range, b.number)
    };
    for block in held.ports.chunk_by(follows) {
        let v1::Port { name, range, number: first } = block[0].clone();
        // Each name can occur in only one request.
        let name =
            if ports.iter().any(|earlier| earlier.name == name) { String::new() } else { name };
        let count = Some(v1::port_request::Ports::Contiguous(block.len() as u32));
        ports.push(v1::PortRequest { name, range, first, ports: count });
    }

    let gpus = held.gpus.first().map(|gpu| {
        if gpu.exclusive {
            v1::GpuRequest {
                indexes: held.gpus.iter().map(|gpu| gpu.index).collect(),
                share: Some(v1::gpu_request::Share::Exclusive(true)),
                ..Default::default()
            }
        } else {
            v1::GpuRequest {
                memory_by_index: held
                    .gpus
                    .iter()
                    .map(|gpu| (gpu.index, gpu.memory_bytes))
                    .collect(),
                ..Default::default()
            }
        }
    });

    // All fields are listed, so that a new one cannot get lost in a restore.
    v1::Claim {
        name: held.name.clone(),
        uid: held.uid.clone(),
        placement: Some(v1::claim::Placement::Worker(held.worker.clone())),
        ports,
        gpus,
        cpus: held.cpus,
        memory_bytes: held.memory_bytes,
        labels: held.labels.clone(),
        program: held.program.clone(),
        // The process that has requested the grant may be on another machine.
        holder: if held.requester().is_some() || held.is_handover() {
            let runner = held.runner.clone().or_else(|| own_runner().ok());
            runner.map(v1::Holder::from)
        } else {
            held.holder.clone()
        },
        slot: held.slot.clone(),
        adopt: None,
        // The program already has its place.
        exclude: Vec::new(),
        distinct_worker: false,
        // An adoption is bound from the start, and the holder attaches its lease later.
        bound: false,
        confirm_within_ms: 0,
        lease: 0,
        known_revision: 0,
        // The health check sets its own mark again. It would not remove the mark of this field.
        ready: None,
        // Only `Reconcile` accepts these. The labels show that the allocation is a rank.
        nodes: 0,
        prefer: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use portwarden_grpc::testing::{TestNode, claim, spec};

    use super::*;
    use crate::testing::{allocate_on_lease, start_node};

    /// Returns a monitor of an allocation that the cluster does not have, and another allocation
    /// that has its port.
    async fn monitor_after_restore() -> (Monitor, v1::Allocation) {
        let (_, client) = start_node().await;
        let (_, _, earlier) = allocate_on_lease(&client, Duration::from_secs(60)).await;
        let held = v1::Allocation { name: "late".into(), uid: "late".into(), ..earlier.clone() };
        (Monitor::new(client, held, Arc::default(), Deadlines::default()), earlier)
    }

    #[tokio::test]
    async fn stop_is_seen_without_a_lookup() {
        let (_, client) = start_node().await;
        let (_, _, held) = allocate_on_lease(&client, Duration::from_secs(60)).await;
        client.stop(&held.name, held.token, "enough").await.unwrap();
        let monitor = Monitor::new(client, held, Arc::default(), Deadlines::default());
        let reason = monitor.run(Duration::MAX).await;
        assert!(
            matches!(&reason, RunError::Requested(why) if why.ends_with(": enough")),
            "{reason:?}"
        );
    }

    #[tokio::test]
    async fn missing_allocation_is_claimed_again_unless_it_has_ended() {
        let (mut monitor, earlier) = monitor_after_restore().await;
        let client = monitor.client.clone();
        monitor.held.preemptible = true;
        let (time_ms, remaining_ms) = (7_200_000, Some(600_000));
        monitor.deadlines.observe(&v1::Allocation { time_ms, remaining_ms, ..Default::default() });
        assert_eq!(monitor.look_up().await.unwrap(), None, "the earlier holder may have ended");
        client.release(&earlier.name, earlier.token).await.unwrap();
        monitor.look_up().await.unwrap();
        assert!(monitor.look_up().await.unwrap().is_some());
        let found = client.get("late", None).await.unwrap().allocation.unwrap();
        assert_eq!((found.phase(), &found.ports), (v1::Phase::Bound, &earlier.ports));
        assert!(found.preemptible);
        assert_eq!(found.time_ms, 600_000);
        client.release("late", found.token).await.unwrap();
        assert!(matches!(monitor.look_up().await, Err(RunError::Gone(_))));
    }

    #[tokio::test]
    async fn adoption_keeps_its_slot_unless_that_is_filled() {
        let (_, client) = start_node().await;
        let template = client.get("a", None).await.unwrap().allocation.unwrap();
        for (name, number, expected_slot) in [("web.1", 40010, "web"), ("web.2", 40011, "")] {
            let mut held = v1::Allocation {
                name: name.into(),
                slot: "web".into(),
                holder: Some(v1::Holder::HANDOVER),
                ..template.clone()
            };
            held.ports[0].number = number;
            let mut monitor =
                Monitor::new(client.clone(), held, Arc::default(), Deadlines::default());
            monitor.look_up().await.unwrap();

            let found = client.get(name, None).await.unwrap().allocation.unwrap();
            assert_eq!(found.slot, expected_slot);
            assert_eq!(found.runner, Some(own_runner().unwrap()));
        }
    }

    #[tokio::test]
    async fn program_stops_only_for_an_earlier_holder_that_is_alive() {
        let (mut monitor, v1::Allocation { name, token, .. }) = monitor_after_restore().await;
        let alive = own_handle().unwrap();
        let ended = Handle::Process(v1::Process { pid: u32::MAX >> 1, start_ticks: 1 });
        let ended = v1::Liveness { handle: Some(ended), ..alive.clone() };
        for (handle, must_stop) in [(ended, false), (alive, true)] {
            let (name, liveness) = (name.clone(), Some(handle));
            let confirm = v1::ConfirmRequest { name, token, liveness, ..Default::default() };
            monitor.client.confirm_with(confirm).await.unwrap();
            assert_eq!(monitor.look_up().await.is_err(), must_stop);
        }
        let held = monitor.held.clone();
        let older = v1::Allocation { granted_at_ms: held.granted_at_ms - 1, ..held.clone() };
        for held in [older, v1::Allocation { granted_by: "unix:alice".into(), ..held }] {
            monitor.held = held;
            assert_eq!(monitor.look_up().await.unwrap(), None);
        }
    }

    /// Adopts a share of GPU 0, without ports.
    async fn adopt_share(
        client: &Client,
        name: &str,
        gib: u64,
        handle: v1::Liveness,
    ) -> v1::Allocation {
        let gpus =
            Some(v1::GpuRequest { memory_by_index: [(0, gib << 30)].into(), ..Default::default() });
        let claim = v1::Claim { ports: Vec::new(), gpus, adopt: Some(handle), ..claim(name) };
        client.allocate([claim]).await.unwrap().allocations.remove(0)
    }

    #[tokio::test]
    async fn program_stops_for_a_neighbor_on_its_gpu_only_if_both_do_not_fit() {
        let (_, client) = start_node().await;
        let gpus = vec![v1::GpuSpec { memory_bytes: 80 << 30, ..Default::default() }];
        client.worker_register("w", v1::WorkerSpec { gpus, ..spec() }).await.unwrap();
        let alive = own_handle().unwrap();
        let ended = Handle::Process(v1::Process { pid: u32::MAX >> 1, start_ticks: 1 });
        let ended = v1::Liveness { handle: Some(ended), ..alive.clone() };
        adopt_share(&client, "neighbor", 40, alive).await;
        let predecessor = adopt_share(&client, "predecessor", 40, ended).await;

        let monitor_of = |gib: u64, exclusive| {
            let gpu = v1::Gpu { memory_bytes: gib << 30, exclusive, ..predecessor.gpus[0].clone() };
            let (name, uid) = ("late".into(), "late".into());
            let held = v1::Allocation { name, uid, gpus: vec![gpu], ..predecessor.clone() };
            Monitor::new(client.clone(), held, Arc::default(), Deadlines::default())
        };
        for (gib, exclusive, must_stop) in [(40, false, false), (41, false, true), (80, true, true)]
        {
            assert_eq!(monitor_of(gib, exclusive).look_up().await.is_err(), must_stop, "{gib} GiB");
        }

        client.force_release("predecessor", "").await.unwrap();
        monitor_of(40, false).look_up().await.unwrap();
        client.get("late", None).await.expect("the program is adopted");
    }

    #[tokio::test]
    async fn program_continues_if_another_caller_uses_its_uid_after_a_restore() {
        let node = TestNode::restored(&TestNode::start().await.state()).await;
        let (name, by) = ("w".parse().unwrap(), portwarden_table::Actor::Operator);
        node.apply(portwarden_table::Command::VerifyWorker { name, by }).await;
        let client = Client::connect(vec![node.listen().await], Default::default()).unwrap();
        let taken = client.allocate(vec![claim("b")]).await.unwrap().allocations.remove(0);
        client.stop(&taken.name, taken.token, "").await.unwrap();
        let held = v1::Allocation { token: 9, granted_by: "unix:alice".into(), ..taken.clone() };
        let mut monitor = Monitor::new(client.clone(), held, Arc::default(), Deadlines::default());
        assert_eq!(monitor.look_up().await.unwrap(), None);
        client.release(&taken.name, taken.token).await.unwrap();
        assert_eq!(monitor.look_up().await.unwrap(), None);
    }
}
