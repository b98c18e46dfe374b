//! Tests of the evidence after a boot, the end of a namespace, or a change of the agent.

use super::*;

#[tokio::test(start_paused = true)]
async fn boot_reclaims_confirmed_allocations() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.allocate_port("b", true);
    s.allocate_port("starting", false);
    s.reboot("b2");
    s.report(1).await;
    assert_eq!((s.is_held("a"), s.is_held("b")), (false, true), "only a's handle names its boot");
    s.report(2).await;
    assert_eq!((s.is_held("b"), s.is_held("starting")), (false, true));
}

/// A scheduler on another host keeps the lease. So the lease may expire or be replaced after the
/// worker has booted.
#[tokio::test(start_paused = true)]
async fn allocation_of_earlier_boot_is_reclaimed_after_later_changes() {
    let mut s = Scene::new();
    for name in ["expires", "attached"] {
        let Outcome::Lease(lease) = s.ok(Command::GrantLease { ttl: Millis(1_000) }) else {
            panic!("no lease")
        };
        s.allocate_port(name, false);
        let held = s.held(name).clone();
        s.confirm(&held, process("b"));
        s.attach(name, Some(lease.id));
    }
    s.reboot("b2");
    let id = s.held("expires").lease().unwrap();
    s.ok(Command::ExpireLease { id, under: LEADER });
    assert_eq!(s.held("expires").phase(), Phase::Lingering);
    s.attach("attached", None);
    s.report(1).await;
    assert!(!s.is_held("expires"), "its process ended when the worker booted");
    s.report(59).await;
    assert!(s.is_held("attached"));
    s.report(1).await;
    let reason = s.reclaim_reason("attached");
    assert!(reason.contains("closed for 1m"), "{reason}");
}

/// A scheduler reserves a port, the machine boots, and the instance is started after that.
#[tokio::test(start_paused = true)]
async fn unconfirmed_start_after_a_boot_keeps_its_deadline() {
    let mut s = Scene::new();
    let Outcome::Lease(lease) = s.ok(Command::GrantLease { ttl: Millis(1_000) }) else {
        panic!("no lease")
    };
    s.allocate_port("a", false);
    s.attach("a", Some(lease.id));
    s.reboot("b2");
    s.ok(Command::ExpireLease { id: lease.id, under: LEADER });
    s.report(100).await;
    assert!(s.is_held("a"), "its program may still be starting");
}

/// Field failure nomad-12216: a container that held a network namespace was restarted, and the
/// instances in it could not come back. Here the new agent takes over the worker, and every
/// allocation that ended with the old namespace is reclaimed.
#[tokio::test(start_paused = true)]
async fn allocation_of_ended_namespace_is_reclaimed_once_unused() {
    let mut s = Scene::new();
    for name in ["seen", "unseen", "open"] {
        s.allocate_port(name, false);
        let held = s.held(name).clone();
        s.confirm(&held, process("b"));
    }
    s.allocate_port("without-handle", true);
    s.change_identity(WorkerIdentity { cookie: 5, namespace: 8, ..identity("b") });
    assert_eq!(s.held("seen").phase(), Phase::Lingering);
    let seen = s.held("seen").clone();
    s.sample.handles.insert(seen.name().clone(), (seen.token, true));
    let open = s.held("open").ports[0].number;
    s.open(open, true);
    s.report(2).await;
    assert!(s.is_held("unseen"));
    s.report(1).await;
    assert!(!s.is_held("unseen") && !s.is_held("without-handle"));
    assert!(s.reclaim_reason("unseen").contains("has ended"), "{}", s.reclaim_reason("unseen"));
    s.report(100).await;
    assert!(s.is_held("seen") && s.is_held("open"), "the agent reports that they are in use");
    s.sample.handles.insert(seen.name().clone(), (seen.token, false));
    s.report(3).await;
    assert!(!s.is_held("seen"));
}

/// The leader learns of a boot only when the agent reports it.
#[tokio::test(start_paused = true)]
async fn allocation_of_current_boot_survives_late_boot_report() {
    let mut s = Scene::new();
    s.allocate_port("with-handle", false);
    let held = s.held("with-handle").clone();
    s.confirm_while_lost(&held, process("b2"));
    let number = s.allocate_port("listens", true);
    s.reboot("b2");
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.open(number, true);
    s.report(100).await;
    assert!(s.is_held("with-handle") && s.is_held("listens"));
}

#[tokio::test(start_paused = true)]
async fn released_gpu_of_current_boot_survives_late_boot_report() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[make::claim("a", "w").gpus_alone(1)]));
    let held = s.held("a").clone();
    s.confirm_while_lost(&held, process("b2"));
    s.reboot("b2");
    s.ok(make::force("a", "stuck"));
    // The agent cannot see the handle.
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(100).await;
    assert!(s.is_held("a"), "a process is on its GPU");
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(3).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn handle_of_unknown_boot_is_ignored() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    let held = s.held("a").clone();
    s.confirm_while_lost(&held, process("no boot of this worker"));
    s.open(number, true);
    s.report(100).await;
    assert!(s.is_held("a"), "its port is in use");
    s.sample.in_use.clear();
    s.report(60).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(s.reclaim_reason("a").contains("closed for 1m"), "{}", s.reclaim_reason("a"));
}

#[tokio::test(start_paused = true)]
async fn new_agent_keeps_existing_allocations() {
    let mut s = Scene::new();
    let mut spec = WorkerSpec::clone(&s.state.worker(&"w".parse().unwrap()).unwrap().spec);
    (spec.identity, spec.gpus) = (None, Vec::new());
    spec.address = "h2".into();
    s.ok(Command::RegisterWorker { name: "w2".parse().unwrap(), spec });
    s.sample.worker = "w2".parse().unwrap();
    s.sample.identity = WorkerIdentity { namespace: 8, ..identity("b") };
    let claim = Claim { bound: true, ..make::claim("a", "w2").uid("u").count(1) };
    s.ok(Command::allocate([claim], Millis(600_000)));
    let identity = Some(s.sample.identity.clone());
    let patch = portwarden_table::WorkerPatch { identity, ..Default::default() };
    s.ok(Command::UpdateWorker { name: "w2".parse().unwrap(), patch });
    let number = s.held("a").ports[0].number;
    s.open(number, true);
    s.report(100).await;
    assert!(s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn lingering_gpu_allocation_is_reclaimed_after_boot_without_driver() {
    let mut s = Scene::new();
    s.grant("a", Vec::new(), Some(SHARED.into()));
    s.miss_deadline("a");
    s.report(200).await;
    assert!(s.is_held("a"));
    s.reboot("b2");
    s.report(3).await;
    assert!(!s.is_held("a"));
}

/// A process of another holder runs on the shared GPU.
#[tokio::test(start_paused = true)]
async fn boot_does_not_delay_reclaim() {
    let mut s = Scene::new();
    let ports = vec![PortRequest { name: None, range: None, ports: Ports::Count(1) }];
    let held = s.grant("a", ports, Some(SHARED.into()));
    s.confirm(&held, None);
    s.reboot("b2");
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(60).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"), "the rule for closed ports still applies after a boot");
}

#[tokio::test(start_paused = true)]
async fn gpu_whose_data_is_pending_is_not_vacant() {
    let events: [fn(&mut Scene); 3] = [
        |s| s.reboot("b2"),
        |s| s.change_identity(WorkerIdentity { cookie: 5, namespace: 8, ..identity("b") }),
        |_| {}, // only the confirm deadline has passed
    ];
    for (number, event) in events.into_iter().enumerate() {
        let mut s = Scene::new();
        s.ok(make::allocate(&[make::claim("a", "w").count(1).gpus_alone(1)]));
        s.miss_deadline("a");
        event(&mut s);

        s.sample.gpus_pending = true;
        s.report(10).await;
        assert!(s.is_held("a"), "event {number}");

        s.sample.gpus.insert(0, gpu_use(0));
        s.report(3).await;
        assert!(!s.is_held("a"), "event {number}");
    }
}
