//! Tests of the evidence that the instance of an allocation has ended, or has never started.

use super::*;

#[tokio::test(start_paused = true)]
async fn confirmed_allocation_is_reclaimed_after_its_ports_stay_closed() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    s.report(90).await;
    assert!(s.is_held("a"), "its port is in use");
    s.sample.in_use.clear();
    s.report(40).await;
    s.open(number, false);
    s.report(1).await;
    s.sample.in_use.clear();
    s.report(60).await;
    assert!(s.is_held("a"), "its port was in use once in between");
    s.report(1).await;
    assert!(!s.is_held("a"));
    assert!(s.reclaim_reason("a").contains("closed for 1m"), "{}", s.reclaim_reason("a"));
}

/// The instance may listen where the agent cannot see it, for example in another network namespace.
#[tokio::test(start_paused = true)]
async fn port_never_seen_open_does_not_count_as_closed() {
    let mut s = Scene::new();
    s.allocate_port("a", true);
    s.report(200).await;
    assert!(s.is_held("a"));
    // The agent saw the port in use under an earlier leader.
    s.sample.closed.insert("a".parse().unwrap());
    s.report(1).await;
    s.sample.closed.clear();
    s.report(59).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
    let number = s.allocate_port("b", true);
    s.open(number, true);
    s.report(1).await;
    s.sample.in_use.clear();
    s.report(61).await;
    assert!(!s.is_held("b"));
}

#[tokio::test(start_paused = true)]
async fn zombie_is_reclaimed_after_the_agent_and_the_leader_have_restarted() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[Claim { bound: true, ..make::claim("a", "w").count(1) }]));
    s.open(40_000, true);
    s.report(3).await;
    assert_eq!(s.done.len(), 1, "one mark is enough");
    (s.sweeps, s.sample) = (Sweeps::default(), Sample { run: "second".into(), ..sample() });
    s.report(61).await;
    assert!(!s.is_held("a"));
}

/// The program has crashed before the first sample. The scene's `confirm_within` is 600 s.
#[tokio::test(start_paused = true)]
async fn allocation_that_is_never_used_is_reclaimed_if_it_has_a_deadline() {
    let mut s = Scene::new();
    let Outcome::Lease(lease) = s.ok(make::grant_lease(1_000)) else { panic!("no lease") };
    let bound = |name| Claim { bound: true, ..make::claim(name, "w").count(1) };
    s.ok(make::allocate(&[bound("pulls")]));
    s.ok(make::allocate(&[Claim { confirm_within: Some(Millis(600_000)), ..bound("limited") }]));
    s.allocate_port("crashed", true);
    s.allocate_port("leased", true);
    s.attach("leased", Some(lease.id));
    s.ok(make::allocate(&[make::claim("loads", "w").count(1).gpus_alone(1)]));
    s.confirm(&s.held("loads").clone(), None);
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(600).await;
    assert_eq!(s.state.allocation_count(), 5);
    s.report(1).await;
    assert!(!s.is_held("limited"));
    assert_eq!(s.reclaim_reason("crashed"), "its ports and GPUs were not used within 10m");
    s.report(700).await;
    assert!(["leased", "loads", "pulls"].iter().all(|name| s.is_held(name)));
}

#[tokio::test(start_paused = true)]
async fn released_gpu_is_free_once_the_process_of_its_holder_is_gone() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[make::claim("a", "w").gpus_alone(1)]));
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.ok(make::force("a", "stuck"));
    s.sample.gpus.insert(0, gpu_use(0));
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.report(700).await;
    assert!(s.is_held("a"), "its process may use the GPU again");
    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(3).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn empty_cgroup_frees_a_gpu_with_the_first_sample_that_shows_it_vacant() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[make::claim("a", "w").gpus_alone(1)]));
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.sample.emptied.insert(held.token);
    s.sample.gpus_pending = true;
    s.report(5).await;
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(5).await;
    assert!(s.is_held("a"), "a process may have left the cgroup with the GPU open");
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn released_gpu_without_a_handle_is_free_once_it_is_vacant() {
    for (share, vacant) in [
        (GpuShare::Exclusive, Some(gpu_use(0))),
        (GpuShare::Exclusive, None),
        (GpuShare::MemoryBytes(10), Some(gpu_use(0))),
    ] {
        let mut s = Scene::new();
        s.ok(make::allocate(&[make::claim("a", "w").gpus(GpuChoice::Count(1, share))]));
        s.ok(make::release_may_run("a", s.held("a").token));
        s.sample.gpus.insert(0, gpu_use(1));
        s.report(700).await;
        (s.sample.gpus, s.sample.gpus_pending) = (BTreeMap::new(), true);
        s.report(10).await;
        assert!(s.is_held("a"), "a slow driver proves nothing");
        s.sample.gpus_pending = false;
        s.sample.gpus = vacant.clone().map(|seen| (0, seen)).into_iter().collect();
        s.report(2).await;
        assert!(s.is_held("a"), "{share:?}");
        s.report(1).await;
        assert!(!s.is_held("a"), "{vacant:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_start_is_reclaimed_only_after_its_deadline() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.report(200).await;
    assert!(s.is_held("a"), "it may still be starting");
    s.miss_deadline("a");
    s.report(2).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn liveness_handle_overrides_closed_ports() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.report(200).await;
    assert!(s.is_held("a"), "a live process with a closed port is only drift");
    s.sample.handles.clear();
    s.report(200).await;
    assert!(s.is_held("a"), "the agent cannot check the process");
    s.sample.handles.insert(held.name().clone(), (Token(99), false));
    s.report(200).await;
    assert!(s.is_held("a"), "the process belongs to an earlier allocation");
    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(2).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert_eq!(s.reclaim_reason("a"), "process 77 is gone");
}

/// A model loads for longer than the confirm deadline. Its server opens the port only after that.
#[tokio::test(start_paused = true)]
async fn process_on_its_own_gpu_keeps_an_allocation_with_closed_ports() {
    let mut s = Scene::new();
    let gpus = GpuRequest::from(GpuChoice::Count(1, GpuShare::Exclusive));
    let ports = vec![PortRequest { name: None, range: None, ports: Ports::Count(1) }];
    s.grant("a", ports, Some(gpus));
    s.miss_deadline("a");
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(100).await;
    assert!(s.is_held("a"));
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(3).await;
    assert!(!s.is_held("a"));
}

/// The scheduler died while the instance was loading its model. The instance may still confirm.
#[tokio::test(start_paused = true)]
async fn unconfirmed_start_survives_lease_expiry_until_its_deadline() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    let held = s.held("a").clone();
    let Outcome::Lease(lease) = s.ok(Command::GrantLease { ttl: Millis(1_000) }) else {
        panic!("no lease");
    };
    let (name, lease) = (held.name().clone(), Some(lease.id));
    s.ok(Command::Attach { name, token: held.token, version: Revision(0), lease });
    s.ok(Command::ExpireLease { id: lease.unwrap(), under: LEADER });
    assert_eq!(s.held("a").phase(), Phase::Lingering);
    s.report(600).await;
    assert!(s.is_held("a"), "its deadline is 10 minutes");
    s.report(1).await;
    assert!(!s.is_held("a"));
}

/// The queue can grant the request of a `run` that has just been killed.
#[tokio::test(start_paused = true)]
async fn unconfirmed_start_is_reclaimed_once_its_run_has_ended() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[make::claim("a", "w").gpus_alone(1)]));
    let held = s.held("a").clone();
    s.miss_deadline("a");
    for (is_alive, processes) in [(true, 0), (false, 1)] {
        s.sample.handles.insert(held.name().clone(), (held.token, is_alive));
        s.sample.gpus.insert(0, gpu_use(processes));
        s.report(4).await;
        assert!(s.is_held("a"), "{is_alive} {processes}");
    }
    s.sample.gpus.clear();
    s.report(3).await;
    assert!(!s.is_held("a"));
}

/// A container can continue to load after its `run` was killed.
#[tokio::test(start_paused = true)]
async fn released_start_that_the_agent_cannot_check_gets_its_time_to_confirm() {
    let mut s = Scene::new();
    let holder = portwarden_table::Holder::Handover;
    s.ok(make::allocate(&[Claim { holder, ..make::claim("web", "w").count(1) }]));
    let token = s.held("web").token;
    let Outcome::Lease(lease) = s.ok(make::grant_lease(1_000)) else { panic!("no lease") };
    s.ok(make::collect("web", token, lease.id, 7));
    s.ok(make::release("web", token));

    s.report(600).await;
    assert!(s.is_held("web"), "its deadline is 10 minutes");
    s.report(1).await;
    assert!(!s.is_held("web"));
}

/// A server that loads has opened neither its port nor its GPU.
#[tokio::test(start_paused = true)]
async fn living_run_keeps_its_allocation_after_the_deadline_and_after_a_release() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[make::claim("a", "w").count(1).gpus_alone(1)]));
    let held = s.held("a").clone();
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.sample.gpus.insert(0, gpu_use(0));

    s.miss_deadline("a");
    s.report(10).await;
    s.ok(make::release_may_run("a", held.token));
    s.report(10).await;
    assert!(s.is_held("a"));

    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(3).await;
    assert!(!s.is_held("a"));
}

/// The agent of a draining worker has closed the driver, and reports its GPUs as pending.
#[tokio::test(start_paused = true)]
async fn ended_run_without_gpus_does_not_wait_for_the_driver() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    let held = s.held("a").clone();
    s.miss_deadline("a");

    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.sample.gpus_pending = true;
    s.report(3).await;
    assert!(s.reclaim_reason("a").contains("`portwarden run` has ended"));
}

#[tokio::test(start_paused = true)]
async fn gpu_allocation_is_reclaimed_after_its_gpu_stays_idle() {
    let mut s = Scene::new();
    let gpus = GpuRequest::from(GpuChoice::Count(1, GpuShare::Exclusive));
    let held = s.grant("a", Vec::new(), Some(gpus));
    s.confirm(&held, None);
    s.report(200).await;
    assert!(s.is_held("a"), "without a driver, the use of the GPU is unknown");
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(200).await;
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(60).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

/// The holder has died before it could confirm a headless rank of vLLM, which opens no port.
#[tokio::test(start_paused = true)]
async fn own_process_on_a_shared_gpu_keeps_an_unconfirmed_allocation() {
    let mut s = Scene::new();
    let ports = vec![PortRequest { name: None, range: None, ports: Ports::Count(1) }];
    let held = s.grant("a", ports, Some(SHARED.into()));
    s.miss_deadline("a");

    let holders = [(held.name().clone(), 1 << 30)].into();
    s.sample.gpus.insert(0, GpuUse { holders, ..gpu_use(1) });
    s.report(9).await;
    assert!(s.is_held("a"));

    s.sample.gpus.insert(0, gpu_use(1));
    s.report(3).await;
    assert!(!s.is_held("a"), "the remaining process may belong to another holder");
}
