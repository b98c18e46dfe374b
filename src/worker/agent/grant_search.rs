//! Finds the programs that only their variables identify, so that the leader keeps their ports and
//! GPUs. Such a program may still be loading, and use neither.
//!
//! | the table has | the report lists the program in |
//! |---|---|
//! | its allocation, without a handle | `shown` |
//! | no allocation with its ports and GPUs, after a restore | `lost` |
//!
//! Any user can set the variables, and a lost grant withholds resources until its program adopts
//! them. So the agent accepts new lost grants only right after a restore. A restarted agent takes
//! over those whose resources are still quarantined.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use portwarden_probes::{AllocationId, Host, Seen, ShownGrant, is_instance};
use portwarden_proto::v1;
use portwarden_table::Revision;

use super::worker_view::WorkerView;

/// Maximum number of grants in each list of a report. It is the limit of a node, too.
const GRANTS_MAX: usize = 1024;

/// The part of a report that follows from the environments of the processes.
#[derive(Debug, Default, PartialEq)]
pub struct Found {
    pub shown: Vec<v1::ShownGrant>,
    pub lost: Vec<v1::ShownGrant>,
    pub may_miss_lost: bool,
}

#[derive(Default)]
pub struct GrantSearch {
    /// The revision of the last search. 0 before the first one.
    searched_at: u64,
    lost: BTreeMap<AllocationId, v1::ShownGrant>,
}

/// The resources of which a search accepts new lost grants.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Accepts {
    All,
    Quarantined,
    Nothing,
}

impl GrantSearch {
    /// Reads the environments if an allocation or a restore needs that, and adds the users of
    /// unread processes to the sample. This blocks.
    pub fn run(
        &mut self,
        host: &dyn Host,
        view: &WorkerView,
        seen: &mut Seen,
    ) -> io::Result<Found> {
        let accepts = self.accepts(view);
        self.searched_at = view.revision;

        let in_use = seen.sockets.iter().map(|(socket, _)| socket.port).collect();
        let unhandled = view.in_fair_order().filter(|held| needs_search(held, &in_use));
        let unhandled = Vec::from_iter(unhandled);
        if accepts == Accepts::Nothing && self.lost.is_empty() && unhandled.is_empty() {
            return Ok(Found::default());
        }

        let mut all = host.shown_grants()?;
        let worker = view.worker.as_ref().map(|worker| &worker.name);
        all.grants.retain(|grant| grant.worker.is_none() || grant.worker.as_ref() == worker);
        let is_complete = all.unread_users.is_empty();
        seen.unread_users.append(&mut all.unread_users);

        self.update_lost(view, &all.grants, accepts, is_complete);
        Ok(Found {
            shown: shown(&unhandled, &all.grants, seen),
            lost: self.lost.values().cloned().collect(),
            may_miss_lost: !is_complete || self.lost.len() == GRANTS_MAX,
        })
    }

    fn accepts(&self, view: &WorkerView) -> Accepts {
        let phase = view.worker.as_ref().map(v1::Worker::phase);
        // An operator can verify the worker before the agent has seen it unverified.
        let has_jumped = Revision(view.revision).is_restored_since(Revision(self.searched_at));

        if phase == Some(v1::WorkerPhase::Unverified) || (has_jumped && self.searched_at != 0) {
            Accepts::All
        } else if has_jumped {
            Accepts::Quarantined
        } else {
            Accepts::Nothing
        }
    }

    fn update_lost(
        &mut self,
        view: &WorkerView,
        grants: &[ShownGrant],
        accepts: Accepts,
        is_complete: bool,
    ) {
        let pids: BTreeMap<_, _> =
            grants.iter().rev().map(|grant| (&grant.id, grant.pid)).collect();
        self.lost.retain(|id, _| pids.contains_key(id) || !is_complete);

        let is_old =
            |grant: &&ShownGrant| Revision(view.revision).is_restored_since(Revision(grant.id.1));
        for grant in grants.iter().filter(is_old) {
            if accepts != Accepts::Nothing && self.lost.len() < GRANTS_MAX {
                let lost = self.lost.entry(grant.id.clone());
                lost.or_insert_with(|| resources_of(grant, view, accepts));
            }
        }

        self.lost.retain(|id, lost| {
            lost.pid = pids.get(id).copied().unwrap_or(lost.pid);
            // The backup may have an earlier allocation of the same name, with other resources.
            if let Some(held) = view.allocations.get(&id.0).filter(|held| is_instance(id, held)) {
                lost.ports.retain(|port| held.ports.iter().all(|own| own.number != *port));
                lost.gpus.retain(|index| !held.has_gpu(*index));
            }
            !lost.ports.is_empty() || !lost.gpus.is_empty()
        });
    }
}

/// Whether the leader could reclaim the allocation without a handle or a `run` to check. A hold is
/// exempt, because each later command of its shell has its variables.
fn needs_search(held: &v1::Allocation, in_use: &BTreeSet<u16>) -> bool {
    let may_be_reclaimed = match held.phase() {
        v1::Phase::Lingering => true,
        v1::Phase::Bound => !held.port_numbers().iter().any(|port| in_use.contains(port)),
        v1::Phase::Reserved | v1::Phase::Unspecified => held.stop_grace().is_some(),
    };
    may_be_reclaimed && held.liveness.is_none() && held.runner.is_none() && !held.is_hold()
}

/// The allocations of which a process shows the grant, or may show it.
fn shown(unhandled: &[&v1::Allocation], grants: &[ShownGrant], seen: &Seen) -> Vec<v1::ShownGrant> {
    let by_id: BTreeMap<_, _> = grants.iter().map(|grant| (grant.id.clone(), grant.pid)).collect();
    let entry = |held: &&v1::Allocation| {
        let mut named = by_id.range((held.name.clone(), 0)..=(held.name.clone(), u64::MAX));
        let pid = named.find(|(id, _)| is_instance(id, held)).map(|(_, pid)| *pid);
        let pid = pid.or(seen.may_miss_instance(held).then_some(0))?;
        Some(v1::ShownGrant {
            name: held.name.clone(),
            token: held.token,
            pid,
            ..Default::default()
        })
    };
    unhandled.iter().filter_map(entry).take(GRANTS_MAX).collect()
}

/// The ports and GPUs of a grant that the worker manages.
fn resources_of(grant: &ShownGrant, view: &WorkerView, accepts: Accepts) -> v1::ShownGrant {
    let ranges = view.worker.as_ref().map_or(&[][..], |worker| &worker.ranges);
    let has_port = |port: &u32| {
        ranges.iter().any(|range| match accepts {
            Accepts::All => (range.first..=range.last).contains(port),
            _ => range.quarantined.iter().any(|quarantine| quarantine.number == *port),
        })
    };

    let uses = view.worker.as_ref().map_or(&[][..], |worker| &worker.gpus);
    let is_quarantined =
        |index| uses.iter().any(|gpu| gpu.index == index && gpu.quarantine.is_some());
    let gpus = view.spec().map_or(&[][..], |spec| &spec.gpus);
    let has_gpu = |gpu: &&v1::GpuSpec| {
        let is_shown =
            grant.gpus.contains(&gpu.uuid) || grant.gpus.contains(&gpu.index.to_string());
        is_shown && (accepts == Accepts::All || is_quarantined(gpu.index))
    };

    v1::ShownGrant {
        name: grant.id.0.clone(),
        token: grant.id.1,
        pid: grant.pid,
        ports: grant.ports.iter().copied().map(u32::from).filter(has_port).collect(),
        gpus: gpus.iter().filter(has_gpu).map(|gpu| gpu.index).collect(),
    }
}

#[cfg(test)]
mod tests {
    use portwarden_probes::{LocalPorts, SampleRequest, ShownGrants};
    use portwarden_table::RESTORE_GAP;

    use super::*;

    struct FakeHost(ShownGrants);

    impl Host for FakeHost {
        fn identity(&self) -> io::Result<v1::Identity> {
            unreachable!("a search reads only the grants")
        }
        fn local_ports(&self) -> io::Result<LocalPorts> {
            unreachable!("a search reads only the grants")
        }
        fn blind_spots(&self) -> Vec<String> {
            Vec::new()
        }
        fn look(&self, _: &SampleRequest) -> io::Result<Seen> {
            unreachable!("a search reads only the grants")
        }
        fn user_of(&self, _: u32) -> Option<String> {
            None
        }
        fn shown_grants(&self) -> io::Result<ShownGrants> {
            Ok(self.0.clone())
        }
    }

    /// Process 50 shows the grant `web` with token 7, port 20001 and GPU 1.
    fn program() -> ShownGrants {
        let (ports, gpus) = ([20001, 30000].into(), ["GPU-1".into()].into());
        let grant = ShownGrant { pid: 50, id: ("web".into(), 7), worker: None, ports, gpus };
        ShownGrants { grants: vec![grant], ..ShownGrants::default() }
    }

    fn unread() -> ShownGrants {
        ShownGrants { unread_users: [None].into(), ..ShownGrants::default() }
    }

    fn view(revision: u64, phase: v1::WorkerPhase) -> WorkerView {
        let gpu = |index| v1::GpuSpec { index, uuid: format!("GPU-{index}"), ..Default::default() };
        let worker = v1::Worker {
            phase: phase.into(),
            ranges: vec![v1::RangeUse { first: 20000, last: 20009, ..Default::default() }],
            spec: Some(v1::WorkerSpec { gpus: vec![gpu(0), gpu(1)], ..Default::default() }),
            ..Default::default()
        };
        WorkerView { revision, worker: Some(worker), ..WorkerView::default() }
    }

    fn with_web(mut view: WorkerView, held: v1::Allocation) -> WorkerView {
        view.allocations.insert("web".into(), v1::Allocation { name: "web".into(), ..held }.into());
        view
    }

    fn run(search: &mut GrantSearch, view: &WorkerView, grants: ShownGrants) -> Found {
        search.run(&FakeHost(grants), view, &mut Seen::default()).unwrap()
    }

    fn withheld(found: Found) -> Vec<(Vec<u32>, Vec<u32>)> {
        found.lost.into_iter().map(|lost| (lost.ports, lost.gpus)).collect()
    }

    #[test]
    fn allocation_without_a_handle_is_shown_unless_it_is_a_hold() {
        let phase = v1::Phase::Lingering.into();
        let held = v1::Allocation { first_token: 7, token: 9, phase, ..Default::default() };
        let pids = |held: &v1::Allocation, grants| {
            let view = with_web(view(10, v1::WorkerPhase::Ready), held.clone());
            let found = run(&mut GrantSearch::default(), &view, grants);
            Vec::from_iter(found.shown.iter().map(|shown| (shown.token, shown.pid)))
        };

        assert_eq!(pids(&held, program()), [(9, 50)]);
        assert_eq!(pids(&held, unread()), [(9, 0)]);
        assert_eq!(pids(&held, ShownGrants::default()), []);
        assert_eq!(pids(&v1::Allocation { first_token: 8, ..held.clone() }, program()), []);
        let hold = v1::Allocation { holder: Some(v1::Holder::HOLD), ..held };
        assert_eq!(pids(&hold, program()), []);
    }

    #[test]
    fn lost_grant_lasts_until_its_program_has_certainly_ended() {
        let mut search = GrantSearch::default();
        let unverified = view(RESTORE_GAP, v1::WorkerPhase::Unverified);
        assert!(run(&mut search, &unverified, unread()).may_miss_lost);
        assert_eq!(withheld(run(&mut search, &unverified, program())), [(vec![20001], vec![1])]);

        let ready = view(RESTORE_GAP + 1, v1::WorkerPhase::Ready);
        assert_eq!(run(&mut search, &ready, program()).lost.len(), 1);
        assert_eq!(run(&mut search, &ready, unread()).lost.len(), 1);
        assert_eq!(run(&mut search, &ready, ShownGrants::default()), Found::default());
        assert_eq!(run(&mut search, &ready, program()), Found::default(), "it has started later");
    }

    #[test]
    fn allocation_of_the_same_name_covers_only_its_own_resources() {
        let ports = vec![v1::Port { number: 20001, ..Default::default() }];
        let held = v1::Allocation { token: RESTORE_GAP, ports, ..Default::default() };
        let view = with_web(view(RESTORE_GAP, v1::WorkerPhase::Unverified), held);
        let found = run(&mut GrantSearch::default(), &view, program());
        assert_eq!(withheld(found), [(vec![], vec![1])]);
    }

    #[test]
    fn restore_is_noticed_although_the_worker_is_already_verified() {
        let mut search = GrantSearch::default();
        assert_eq!(
            run(&mut search, &view(10, v1::WorkerPhase::Ready), program()),
            Found::default()
        );
        let restored = view(RESTORE_GAP, v1::WorkerPhase::Ready);
        assert_eq!(withheld(run(&mut search, &restored, program())), [(vec![20001], vec![1])]);
    }

    #[test]
    fn restarted_agent_withholds_only_what_is_still_quarantined() {
        let mut view = view(RESTORE_GAP, v1::WorkerPhase::Ready);
        let quarantine = Some(Default::default());
        view.worker.as_mut().unwrap().gpus =
            vec![v1::GpuUse { index: 1, quarantine, ..Default::default() }];
        let found = run(&mut GrantSearch::default(), &view, program());
        assert_eq!(withheld(found), [(vec![], vec![1])]);
    }
}
