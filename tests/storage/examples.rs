//! Examples of every stored value, by name. The golden bytes, the round trips and the fuzzers use
//! them.

use std::collections::BTreeMap;

use portwarden_storage::codec::*;
use portwarden_storage::write_snapshot;
use portwarden_table::make::{self, Ask as _};
use portwarden_table::{
    Actor, CertificateRecord, Claim, Command, GpuFilter, GpuLinks, Holder, Leader, LeaseId, Link,
    Millis, Policy, Quota, RANKS_LEVEL, RECONCILED_LABEL, ROLLOUTS_LEVEL, RequestKind, RequestOptions, Revision,
    SERVICES_LEVEL, Sizing, State, Status, Token, WorkerPatch, WorkerPhase, WorkerSpec,
};

use crate::samples;

/// The command that writes the golden bytes and the initial inputs of the fuzzers.
pub const UPDATE_COMMAND: &str = "UPDATE_GOLDENFILES=1 cargo test golden";

pub fn is_updating() -> bool {
    std::env::var_os("UPDATE_GOLDENFILES").is_some()
}

/// Every kind of command at least once.
pub fn commands() -> Vec<Command> {
    [samples::commands(), other_commands()].concat()
}

fn other_commands() -> Vec<Command> {
    let sizing = Sizing { voters: 5, replace_after: Millis(0) };
    let [register, update, allocate] = choice_of_gpus();
    let options = RequestOptions {
        priority: -1,
        preemptible: true,
        wait: Some(LeaseId(7)),
        time: None,
        extensions: Default::default(),
    };
    let (name, under) = (make::instance("a"), Leader { term: 1, node: 2 });
    let (token, time) = (Token(7), Some(Millis(9)));
    let idle = vec![(make::instance("b"), token)];
    let stop_idle = Command::StopIdle { request: name.clone(), idle, under };
    let notice = Command::SetNotice { name: name.clone(), token, text: "n".into(), under };
    let new_options = Command::Update { name: name.clone(), token, time, priority: Some(-1) };
    let tick = Command::Tick { from: Millis(8), elapsed: Millis(9), under };
    let overdue = Command::MarkOverdue { name, token, under };
    let times = Quota { max_time: time, max_grace: Some(Millis(8)), ..Quota::default() };
    let quota = Quota { gpus: Some(4), ..Quota::default() };
    let holders = [Holder::Run(make::runner(9)), Holder::Hold, make::job_of_sweep(3)];
    vec![
        Command::SetSizing { sizing, initial: false },
        make::stop("a", Token(7), "r"),
        make::take_over("a", Token(7), LeaseId(8), true),
        make::release_may_run("a", Token(7)),
        make::release_exited("a", Token(7), 3),
        make::force_now("a", "r"),
        register,
        make::mark_foreign_use("w", &[3]),
        update,
        allocate,
        record_certificates(),
        Command::RevokeCertificates { name: "a".into() },
        make::submit(&[], options),
        make::cancel(&[make::claim("a", "w")]),
        Command::Dispatch,
        overdue,
        make::set_quota(Some("a"), quota),
        make::set_team("@t", &["a"]),
        make::release_ended("a", Token(7), true),
        make::replace("a", Token(7), 8, 9),
        make::mark_seen_open("a", Token(7), 8),
        make::unlist("a", Token(7)),
        make::set_health("a", Token(7), Some("r")),
        make::set_loopback_ports("a", Token(7), &[9]),
        make::submit(&[], RequestOptions { time, ..options }),
        make::set_quota(None, times),
        tick,
        new_options,
        notice,
        stop_idle,
        make::report_many("a", Token(7), 8, 9, false, &[10]),
        make::allocate(&[make::claim("a", "w").select("@worker notin (v,w)", Policy::Spread)]),
        make::allocate(&[make::claim("a", "w").specific(1).adopts("b")]),
        make::collect("a", Token(7), LeaseId(8), 9),
        make::allocate(&holders.map(|holder| Claim { holder, ..make::claim("a", "w") })),
        handover(),
        make::with_readiness(make::confirm("a", Token(7), 8), Some(true)),
        adoption_of_loading_server(),
        make::for_good(make::release("a", Token(7))),
        make::for_good(make::stop("a", Token(7), "r")),
        make::succeed("web.a", Token(7), server("web.b", "w"), LeaseId(8), -1),
        make::set_team("@t", &[]).guarded(portwarden_table::Guard { call: 7, seen: 8 }),
        Command::ConfirmCredentials { names: Some(vec!["a".into()]) },
        make::collect_rank("a", Token(7), LeaseId(8), true),
        placeholder_with_preference(),
    ]
}

fn placeholder_with_preference() -> Command {
    let mut claim = server("web.next", "w");
    claim.extensions.prefer = Some([make::worker("v"), make::worker("w")].into());
    claim.extensions.replaces = Some(make::instance("web.a"));
    make::allocate(&[claim])
}

fn adoption_of_loading_server() -> Command {
    let mut claim = make::claim("a", "w").specific(1).adopts("b");
    claim.extensions.is_ready = Some(false);
    make::allocate(&[claim])
}

fn handover() -> Command {
    make::allocate(&[Claim { holder: Holder::Handover, ..make::claim("a", "w").count(1) }])
}

fn record_certificates() -> Command {
    let (name, machine, host) = ("a".into(), "w".parse().ok(), "h".into());
    let record = CertificateRecord { name, machine, host, member: Some(2), ..Default::default() };
    Command::RecordCertificates { records: vec![record] }
}

/// Commands with links between GPUs, and with conditions on GPUs.
fn choice_of_gpus() -> [Command; 3] {
    let links = |link| GpuLinks::new([(0, 1, link)]).unwrap();
    let spec = WorkerSpec { gpu_links: links(Link::Pix), ..make::machine(&[(2, "T4", 16)]) };
    let patch = WorkerPatch { gpu_links: Some(links(Link::NvLink(2))), ..WorkerPatch::default() };
    let filter = GpuFilter { min_memory_bytes: 9, linked: true, ..make::models("T4") };
    let claim = make::claim("a", "w").gpus_alone(2).filter(filter);
    [make::register("w", spec), make::update("w", patch), make::allocate(&[claim])]
}

pub fn at(index: u64) -> Position {
    Position { term: 3, node: 2, index }
}

fn membership() -> MembershipRecord {
    let member = |id: u64| Member {
        cluster_id: "5be0a9a1".into(),
        peer: format!("node{id}:7701"),
        client: format!("node{id}:7601"),
        incarnation: if id == 5 { String::new() } else { format!("incarnation-{id}") },
        begins_at_level: 0,
        fingerprint: (id == 1).then_some([7; 32]),
        certificate: format!("node{id}"),
    };
    MembershipRecord {
        configs: vec![[1, 2, 3].into(), [2, 3, 4].into()],
        nodes: (1..=5).map(|id| (id, member(id))).collect(),
    }
}

pub fn head() -> SnapshotHead {
    SnapshotHead { last: Some(at(300)), membership_at: Some(at(7)), membership: membership() }
}

pub fn batch(commands: &[Command]) -> Payload {
    Payload::Batch(Batch::new(samples::ORIGIN.at, commands.to_vec()))
}

pub fn payloads() -> Vec<(String, Payload)> {
    let commands = commands();
    let callers = vec![(2, Some(samples::caller())), (1, None)];
    let with_callers = Batch::with_callers(samples::ORIGIN.at, commands[..3].to_vec(), callers);
    let mut all = vec![
        ("entry-blank".to_string(), Payload::Blank),
        ("entry-membership".into(), Payload::Membership(membership())),
        ("entry-callers".into(), Payload::Batch(with_callers)),
    ];
    // Recorded names must not change, so add a new example after the others of its kind.
    let mut counts = BTreeMap::new();
    for command in commands {
        let count = counts.entry(command.kind()).or_insert(0);
        *count += 1;
        all.push((format!("entry-{}-{count}", command.kind()), batch(&[command])));
    }
    all
}

pub fn tables() -> Vec<(&'static str, State)> {
    vec![
        ("table-sample", samples::state()),
        ("table-gpu-choice", with_gpu_choice()),
        ("table-foreign-use", with_foreign_use()),
        ("table-stops", with_stops()),
        ("table-loopback-ports", with_loopback_ports()),
        ("table-queue", with_queue()),
        ("table-replaced-ports", with_replaced_ports()),
        ("table-kept-ports", with_kept_ports()),
        ("table-time-limits", with_time_limits()),
        ("table-overdue-victim", with_overdue_victim()),
        ("table-members", with_members()),
        ("table-handover", with_handover()),
        ("table-vacancy", with_vacancy()),
        ("table-horizon", with_horizon()),
        ("table-waiting-slot", with_waiting_slot()),
        ("table-successors", with_successors()),
        ("table-fallback", with_fallback()),
        ("table-service", with_service()),
        ("table-deadlines", with_deadlines()),
        ("table-ranks", with_ranks()),
    ]
}

/// The table after a rise of the feature level, which has used one revision, and these commands.
fn state_after_rise(commands: &[Command]) -> State {
    let mut raised = samples::empty_state();
    raised.revision = Revision(1);
    samples::state_after(raised, commands)
}

fn server(name: &str, worker: &str) -> Claim {
    let slot = name.split_once('.').map(|(slot, _)| make::instance(slot));
    Claim { slot, ..make::claim(name, worker).gpus_alone(1) }
}

/// One successor has a guarantee, and another one has exempted an unreachable server.
fn with_successors() -> State {
    let spec = WorkerSpec { identity: Some(make::booted("b")), ..make::spec(&[], &[24]) };
    let state = state_after_rise(&[
        Command::SetFeatureLevel { level: SERVICES_LEVEL },
        make::register("w", make::spec(&[], &[24, 24])),
        make::register("lost", spec),
        make::grant_lease(10_000),
        make::allocate(&[server("web.a", "w")]),
        make::allocate(&[server("api.a", "lost")]),
        make::set_quota(None, Quota { gpus: Some(2), ..Quota::default() }),
        Command::SetWorkerPhase {
            name: make::worker("lost"),
            phase: WorkerPhase::Lost,
            by: Actor::Leader(samples::ORIGIN.leader),
        },
        make::allocate(&[server("api.b", "w")]),
        make::succeed("web.a", Token(6), server("web.b", "w"), LeaseId(5), 0),
    ]);
    assert!(state.requests().next().unwrap().guarantee().is_some());
    assert!(state.allocation(&make::instance("api.a")).unwrap().is_exempt());
    state
}

/// The second version of a service has only one of the GPUs of the first.
fn with_fallback() -> State {
    let version = |name, gpus| {
        let labels = make::labels(&[(RECONCILED_LABEL, "web"), ("version", name)]);
        [Claim { labels, ..server(name, "w").gpus_alone(gpus) }]
    };
    let state = state_after_rise(&[
        Command::SetFeatureLevel { level: ROLLOUTS_LEVEL },
        make::register("w", make::spec(&[], &[24, 24])),
        make::allocate(&version("web.a", 2)),
        make::release("web.a", Token(4)),
        make::allocate(&version("web.b", 1)),
    ]);
    assert!(state.allocation(&make::instance("web.b")).unwrap().fallback().is_some());
    state
}

/// A server has just crashed. The other one blocks a request, whose scan is pending.
fn with_service() -> State {
    let labels = make::labels(&[(RECONCILED_LABEL, "web")]);
    let web = |name| [Claim { labels: labels.clone(), ..make::claim(name, "w").gpus_alone(1) }];
    let state = state_after_rise(&[
        Command::SetFeatureLevel { level: ROLLOUTS_LEVEL },
        make::register("w", make::spec(&[], &[24, 24])),
        make::grant_lease(10_000),
        make::allocate(&web("web-3fa9c1-0.a")),
        make::allocate(&web("web-3fa9c1-1.a")),
        make::set_quota(None, Quota { gpus: Some(2), ..Quota::default() }),
        make::submit(&[make::claim("large", "w").gpus_alone(2)], make::waiting(LeaseId(4))),
        Command::Dispatch,
        make::release_exited("web-3fa9c1-0.a", Token(5), 137),
    ]);
    assert_eq!(state.requests().next().unwrap().status, Status::BlockedByServers);
    assert!(state.service_records_from(None).next().unwrap().last_failure.is_some());
    state
}

/// A replaced server has a deadline for its quota, and a placeholder has one for its turn.
fn with_deadlines() -> State {
    let spec = WorkerSpec { identity: Some(make::booted("b")), ..make::spec(&[], &[24]) };
    let extensions = RequestKind::Placeholder { is_move: false }.into();
    let placeholder = RequestOptions { extensions, ..make::waiting(LeaseId(5)) };
    let state = state_after_rise(&[
        Command::SetFeatureLevel { level: ROLLOUTS_LEVEL },
        make::register("w", make::spec(&[], &[24, 24])),
        make::register("lost", spec),
        make::grant_lease(10_000),
        make::allocate(&[server("api.a", "lost")]),
        make::set_quota(None, Quota { gpus: Some(1), ..Quota::default() }),
        Command::SetWorkerPhase {
            name: make::worker("lost"),
            phase: WorkerPhase::Lost,
            by: Actor::Leader(samples::ORIGIN.leader),
        },
        make::allocate(&[server("api.b", "w")]),
        make::submit(&[make::claim("next", "w").gpus_alone(1)], placeholder),
        Command::Dispatch,
    ]);
    let replaced = state.allocation(&make::instance("api.a")).unwrap();
    assert!(replaced.extensions.quota_deadline.is_some());
    assert!(state.requests().next().unwrap().extensions.turn_ends.is_some());
    state
}

/// Rank 0 of a server has final ports, and a successor has a guarantee for both ranks.
fn with_ranks() -> State {
    let first = |name| {
        let claim = server(name, "v").select("", Policy::Spread);
        make::with_ranks(Claim { holder: Holder::Handover, ..claim }, 2)
    };
    let state = state_after_rise(&[
        Command::SetFeatureLevel { level: RANKS_LEVEL },
        make::register("v", make::spec(&[], &[24])),
        make::register("w", make::spec(&[], &[24])),
        make::grant_lease(10_000),
        make::allocate(&make::ranks(first("llm.a"))),
        make::collect_rank("llm.a", Token(6), LeaseId(5), true),
        make::collect_rank("llm.rank1.a", Token(6), LeaseId(5), false),
        make::succeed("llm.a", Token(6), first("llm.b"), LeaseId(5), 0),
    ]);
    assert_eq!(state.requests().next().unwrap().extensions.replaced_ranks, Some(2));
    state
}

/// The old server of the request has just ended, and the scan for its restart is pending.
fn with_waiting_slot() -> State {
    let state = state_after_rise(&[
        make::register("w", make::spec(&[], &[24])),
        make::grant_lease(10_000),
        make::allocate(&[server("web.a", "w")]),
        make::stop("web.a", Token(4), "outdated"),
        make::submit(&[server("web.b", "w")], make::waiting(LeaseId(3))),
        Command::Dispatch,
        make::release("web.a", Token(4)),
    ]);
    assert_eq!(state.requests().next().unwrap().status, Status::AwaitsOutgoing);
    state
}

/// The end of a job of two hours has raised the horizon of a waiting request.
fn with_horizon() -> State {
    let job = |name, gpus| [make::claim(name, "w").gpus_alone(gpus)];
    let under = samples::ORIGIN.leader;
    state_after_rise(&[
        make::grant_lease(10_000),
        make::register("w", make::spec(&[], &[24, 24])),
        make::allocate(&job("long", 1)),
        make::allocate(&job("server", 1)),
        make::submit(&job("large", 2), make::waiting(LeaseId(2))),
        Command::Tick { from: Millis(0), elapsed: Millis(7_200_000), under },
        make::release("long", Token(4)),
    ])
}

/// The ended allocation was itself a restart, and its owner has stopped it.
fn with_vacancy() -> State {
    let slot = Some(make::instance("web"));
    let server = |name| [Claim { slot: slot.clone(), ..make::claim(name, "w").gpus_alone(1) }];
    let state = state_after_rise(&[
        make::register("w", make::spec(&[], &[24])),
        make::allocate(&server("web.a")),
        make::release("web.a", Token(3)),
        make::allocate(&server("web.b")),
        make::stop("web.b", Token(5), "outdated"),
        make::release("web.b", Token(5)),
    ]);
    assert_eq!(state.vacancies().count(), 1);
    state
}

fn with_gpu_choice() -> State {
    let state = samples::state_of(&choice_of_gpus());
    assert_eq!(state.demand().by_model.len(), 1);
    state
}

fn with_foreign_use() -> State {
    let register = make::register("w", make::spec(&[], &[8, 8]));
    let mut state = samples::empty_state();
    for command in [register, make::mark_foreign_use("w", &[1])] {
        portwarden_table::apply(&mut state, &make::ORIGIN, &command).0.outcome.unwrap();
    }
    state
}

fn with_stops() -> State {
    let spec = make::spec(&[("s", 1, 9)], &[8]);
    let spec = make::with(spec, |spec| spec.identity = Some(make::booted("b")));
    let adopted = make::claim("a", "w").specific(1).adopts("b");
    let commands = [
        make::register("w", spec),
        make::allocate(&[Claim { program: Some("vllm".into()), ..adopted }]),
        make::set_health("a", Token(2), Some("r")),
        make::unlist("a", Token(2)),
        make::stop("a", Token(2), "enough"),
        make::allocate(&[make::claim("b", "w").gpus_alone(1)]),
        make::force("b", "stuck"),
    ];
    let state = samples::state_of(&commands);
    assert_eq!(state.allocations_after(None).filter(|held| held.marks().stop.is_some()).count(), 2);
    state
}

fn with_loopback_ports() -> State {
    let state = samples::state_of(&[
        make::register("w", make::spec(&[("s", 1, 9)], &[])),
        make::allocate(&[make::claim("a", "w").count(2)]),
        make::set_loopback_ports("a", Token(2), &[2]),
        make::unlist("a", Token(2)),
    ]);
    assert_eq!(*state.allocation(&make::instance("a")).unwrap().observed.loopback_ports, [2]);
    state
}

fn with_queue() -> State {
    let gpus = |name, count| [make::claim(name, "w").count(1).gpus_alone(count)];
    let wait = make::waiting(LeaseId(2));
    let commands = [
        make::register("w", make::spec(&[("s", 1, 9)], &[16; 4])),
        make::grant_lease(10_000),
        make::set_team("@team", &["a", "b"]),
        make::set_quota(None, Quota { gpus: Some(4), ..Quota::default() }),
        make::submit(&gpus("victim", 2), RequestOptions { preemptible: true, ..wait }),
        make::submit(&gpus("preempting", 3), wait),
        make::submit(&gpus("parked", 2), wait),
        Command::Dispatch,
        Command::Dispatch,
        make::set_quota(Some("a"), Quota { max_priority: Some(-1), ..Quota::default() }),
    ];
    let state = samples::state_of(&commands);
    let statuses: Vec<_> = state.requests().map(|request| &request.status).collect();
    assert!(matches!(statuses[..], [Status::Reserved(_), Status::OverQuota(_)]), "{statuses:?}");
    assert!(state.needs_dispatch());
    state
}

fn with_overdue_victim() -> State {
    let mut state = with_queue();
    let overdue = make::mark_overdue("victim", Token(5));
    portwarden_table::apply(&mut state, &make::ORIGIN, &overdue).0.outcome.unwrap();
    state
}

fn with_replaced_ports() -> State {
    let claim = |name| [make::claim(name, "w").count(1).gpus_alone(1)];
    let commands = [
        make::register("w", make::spec(&[("s", 1, 9)], &[16])),
        make::grant_lease(10_000),
        make::allocate(&claim("a")),
        make::submit(&claim("b"), make::waiting(LeaseId(2))),
        make::release("a", Token(3)),
    ];
    let mut state = samples::state_of(&commands);
    let at = Millis(state.requests().next().unwrap().requested_at.0 + 500);
    let later = portwarden_table::Origin { at, ..make::ORIGIN };
    portwarden_table::settle(&mut state, &later);
    let granted = state.allocation(&make::instance("b")).unwrap().clone();
    let report = make::report("b", granted.token, 0, granted.ports[0].number);
    portwarden_table::apply(&mut state, &later, &report).0.outcome.unwrap();
    let held = state.allocation(&make::instance("b")).unwrap();
    assert_eq!((held.grant.waited, held.conflicts.replaced.len()), (Millis(500), 1));
    state
}

fn with_kept_ports() -> State {
    let spec = make::spec(&[("s", 1, 9)], &[]);
    let mut state = samples::empty_state();
    for command in [
        make::register("w", WorkerSpec { identity: Some(make::booted("b")), ..spec }),
        make::allocate(&[make::claim("a", "w").count(2)]),
        make::release("a", Token(2)),
        make::clear("w", &[1], Revision(3)),
        make::allocate(&[make::claim("b", "w").count(1)]),
        make::mark_seen_open("b", Token(5), 5),
    ] {
        portwarden_table::apply(&mut state, &make::ORIGIN, &command).0.outcome.unwrap();
    }
    assert_eq!(state.worker(&make::worker("w")).unwrap().pools[0].kept().count(), 2);
    state
}

fn with_time_limits() -> State {
    let gpus = |name, count| [make::claim(name, "w").gpus_alone(count)];
    let timed = |ms| RequestOptions { time: Some(Millis(ms)), ..make::waiting(LeaseId(2)) };
    let mut state = samples::empty_state();
    let mut run = |command: &dyn Fn(&State) -> Command| {
        let command = command(&state);
        portwarden_table::apply(&mut state, &make::ORIGIN, &command).0.outcome.unwrap();
        portwarden_table::settle(&mut state, &make::ORIGIN);
        assert_eq!(make::rebuilt(&state).as_ref(), Ok(&state), "after {command:?}");
    };
    run(&|_| make::register("w", make::spec(&[], &[16; 3])));
    run(&|_| make::grant_lease(10_000));
    run(&|state| make::tick(state, 5000));
    run(&|_| make::submit(&gpus("over", 1), timed(1000)));
    run(&|_| make::submit(&gpus("long", 1), RequestOptions { priority: -1, ..timed(600_000) }));
    run(&|_| make::submit(&gpus("large", 3), timed(700_000)));
    run(&|_| make::submit(&gpus("short", 1), timed(60_000)));
    run(&|_| make::submit(&gpus("next", 2), timed(800_000)));
    for _ in 0..3 {
        run(&|state| make::tick(state, 1000));
    }
    let held = |state: &State, name| state.allocation(&make::instance(name)).unwrap().clone();
    run(&|state| make::set_notice("long", held(state, "long").token, "idle"));
    assert!(held(&state, "over").stop_grace().is_some());
    assert!(held(&state, "short").grant.backfilled);

    // The new quota leaves a scan unfinished.
    let quota = make::set_quota(None, Quota { max_idle: Some(Millis(9000)), ..Quota::default() });
    portwarden_table::apply(&mut state, &make::ORIGIN, &quota).0.outcome.unwrap();
    state
}

fn with_members() -> State {
    let revoke = Command::RevokeCertificates { name: "b".into() };
    let mut state = samples::state_of(&[make::size(3, false), revoke, record_certificates()]);
    assert!(state.certificates().has_records());
    state.remember_member(2, "incarnation-2");
    state
}

fn with_handover() -> State {
    let state =
        samples::state_of(&[make::register("w", make::spec(&[("s", 1, 9)], &[])), handover()]);
    assert_eq!(state.allocation_count(), 1);
    state
}

pub fn blocks_of(state: &State, block_bytes: usize) -> Vec<Vec<u8>> {
    let mut blocks = Vec::new();
    encode_state(state, block_bytes, |block| {
        blocks.push(block.to_vec());
        Ok::<_, ()>(())
    })
    .unwrap();
    blocks
}

/// The bytes of all examples. Each table is a single block.
pub fn encoded() -> BTreeMap<String, Vec<u8>> {
    let mut all = BTreeMap::new();
    for (name, payload) in payloads() {
        all.insert(name, encode_payload(&payload).to_vec());
    }
    for (name, state) in tables() {
        all.insert(name.into(), blocks_of(&state, 1 << 16).concat());
    }
    let vote = |committed| encode_ballot(&Ballot { term: 300, node: 2, committed });
    all.insert("vote".into(), vote(false));
    all.insert("vote-committed".into(), vote(true));
    all.insert("position".into(), encode_position(&at(70_000)));
    all.insert("snapshot-head".into(), encode_head(&head()));
    all.insert("snapshot-head-of-nothing".into(), encode_head(&SnapshotHead::default()));
    let mut file = Vec::new();
    write_snapshot(&mut file, &head(), &samples::empty_state()).unwrap();
    all.insert("snapshot-file".into(), file);
    all
}
