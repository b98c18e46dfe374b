//! The behavior of a feature level never changes. The test applies a fixed list of commands, and
//! compares the results and the digests of the table with the recording of each level in `golden/`.
//!
//! Nodes of different versions apply the same log. If a digest changes here, the tables of such
//! nodes would differ. So a change of `apply` needs a new feature level, with a new recording.
//! [`UPDATE_COMMAND`] never overwrites a recording (decision 5).

use std::fmt::Write;
use std::path::PathBuf;

use super::*;

const UPDATE_COMMAND: &str = "UPDATE_GOLDENFILES=1 cargo test -p portwarden-table golden";

/// The file with the recording of a level.
fn recorded(level: u32) -> PathBuf {
    let file = format!("level-{level}.txt");
    [env!("CARGO_MANIFEST_DIR"), "tests/golden", &file].iter().collect()
}

/// The commands for all levels, in named groups. Later commands contain the tokens of earlier
/// grants, which are the revisions of these grants. A new command in the middle would change all
/// later tokens.
fn script() -> Vec<(&'static str, Vec<Command>)> {
    let gpu_worker = |uuid: &str, gib: &[u64]| {
        with(spec(&[("service", 40000, 40015), ("ray", 41000, 41007)], gib), |s| {
            s.labels = labels(&[("zone", "a"), ("gpu", "4090")]);
            s.reserved = [port(40003)].into();
            s.gpus[0].uuid = uuid.into();
            s.identity = Some(golden_identity("b-1"));
        })
    };
    let plain = |first| spec(&[("service", first, first + 7)], &[]);
    let binpack = |c: Claim, s: &str| c.select(s, Policy::Binpack);
    let spread = |c: Claim, s: &str| c.select(s, Policy::Spread);
    let any = |name: &str| claim(name, "w1");
    vec![
        (
            "workers",
            vec![
                register("w1", gpu_worker("GPU-1", &[24, 24])),
                register("w2", plain(40000)),
                register("w3", with(plain(50000), |s| s.labels = labels(&[("zone", "b")]))),
                register("w4", gpu_worker("GPU-1", &[8])),
                register("w1", gpu_worker("GPU-1", &[24, 24])),
            ],
        ),
        (
            "placement",
            vec![
                allocate(&[any("a").count(2).specific(40000).contiguous(3)]),
                allocate(&[binpack(any("b").count(1), "zone in (a,b)")]),
                allocate(&[spread(any("c").count(1), "zone!=a")]),
                allocate(&[spread(any("d").count(1), "zone")]),
                allocate(&[binpack(any("e").gpu_gib(1, 10), "")]),
                allocate(&[spread(any("f").gpu_gib(1, 10).count(1), "gpu=4090")]),
                allocate(&[binpack(any("g").gpus_alone(1), "")]),
                allocate(&[any("a").count(2).specific(40000).contiguous(3)]),
                allocate(&[any("a").count(2).specific(40000).contiguous(3).uid("u2")]),
            ],
        ),
        (
            "gangs",
            vec![
                allocate(&[claim("g1", "w2").count(3), claim("g2", "w2").contiguous(4)]),
                allocate(&[claim("g3", "w3").count(2), claim("g4", "w3").count(9)]),
                allocate(&[claim("g1", "w2").count(3), claim("g2", "w2").contiguous(4)]),
            ],
        ),
        (
            "life",
            vec![
                confirm("a", Token(4), 4),
                confirm("a", Token(4), 4),
                report("a", Token(4), 0, 40005),
                report("a", Token(4), 0, 40005),
                report("a", Token(4), 0, 40004),
                report("a", Token(4), 4, 40001),
                report("g2", Token(10), 10, 40004),
                confirm("g1", Token(10), 0),
                release("g1", Token(9)),
                release("g1", Token(10)),
                release("g1", Token(10)),
                force("e", "stuck"),
                report("a", Token(4), 0, 40000),
            ],
        ),
        (
            "quarantines and reuse",
            vec![
                quarantine("w1", &[40010, 40011, 40015]),
                quarantine("w1", &[40010, 40002]),
                lift("w1", &[40010, 40005, 40012]),
                allocate(&[claim("h", "w1").count(5)]),
                allocate(&[claim("i", "w1").contiguous(2).ask(Some("ray"), Ports::Contiguous(4))]),
                release("h", Token(21)),
                allocate(&[claim("j", "w1").count(3)]),
            ],
        ),
        (
            "changes of workers",
            vec![
                register(
                    "w1",
                    with(gpu_worker("GPU-1", &[24, 48]), |s| {
                        s.ranges = ranges(&[("ray", 41000, 41015), ("service", 39998, 40020)]);
                    }),
                ),
                report("j", Token(24), 0, 40001),
                allocate(&[claim("k", "w1").count(2).ask(Some("service"), Ports::Count(4))]),
                phase("w3", WorkerPhase::Draining),
                allocate(&[claim("l", "w3").count(1)]),
                allocate(&[spread(any("l").count(1), "zone=b")]),
                remove("w3"),
                force("d", "drained"),
                force("b", "drained"),
                remove("w3"),
                update("w1", WorkerPatch { gpus: Some(vec![]), ..WorkerPatch::default() }),
                allocate(&[with(spread(any("m").contiguous(3), ""), |c| c.bound = true)]),
            ],
        ),
        (
            "leases",
            vec![
                grant_lease(10_000),
                grant_lease(10_000),
                grant_lease(999),
                allocate(&[claim("n", "w1").count(1).on(LeaseId(33))]),
                allocate(&[
                    claim("o", "w2").count(1).on(LeaseId(33)),
                    claim("p", "w2").count(1).on(LeaseId(34)),
                ]),
                allocate(&[claim("q", "w2").count(1).on(LeaseId(35))]),
                confirm_with("n", Token(35), 35, process("b-1", 7), None),
                attach("p", Token(36), 36, Some(LeaseId(33))),
                attach("p", Token(36), 36, Some(LeaseId(33))),
                attach("p", Token(36), 0, None),
                Command::ExpireLease { id: LeaseId(33), under: DEPOSED },
                expire(LeaseId(33)),
                expire(LeaseId(33)),
                attach("n", Token(35), 0, Some(LeaseId(34))),
                confirm_with("n", Token(35), 37, None, Some(LeaseId(34))),
                confirm_with("n", Token(35), 37, None, Some(LeaseId(34))),
                revoke(LeaseId(34)),
            ],
        ),
        (
            "deadlines and evidence",
            vec![
                unconfirmed("n", 35, 42),
                unconfirmed("k", 27, 27),
                unconfirmed("p", 36, 39),
                seen_gone("k", 27, 43, 42),
                seen_gone("n", 35, 42, 99),
                confirm("k", Token(27), 27),
                confirm("k", Token(27), 27),
                reboot("w1", golden_identity("b-2")),
                seen_gone("n", 35, 42, 45),
                lose("w1"),
                reclaim_for("n", 35, 42, gone(golden_identity("b-2"), Revision(46))),
            ],
        ),
        (
            "what is seen in use",
            vec![
                find("w1"),
                reclaim_for("n", 35, 42, gone(golden_identity("b-2"), Revision(47))),
                observe("w2", &[40005, 40006]),
                quarantine("w2", &[40006]),
                clear("w2", &[40005, 40006], Revision(40)),
                clear("w2", &[40005, 40006], Revision(60)),
                observe("w1", &[40016, 40019]),
            ],
        ),
        (
            "the end of a worker",
            vec![
                lose("w2"),
                phase("w1", WorkerPhase::Cordoned),
                lose("w1"),
                phase("w1", WorkerPhase::Ready),
                report("k", Token(27), 0, 40016),
                evict("w1", "burned"),
                confirm("k", Token(27), 0),
                allocate(&[claim("k", "w2").count(1)]),
                remove("w1"),
            ],
        ),
        (
            "the feature level",
            [1, 0, u32::MAX].map(|level| Command::SetFeatureLevel { level }).to_vec(),
        ),
    ]
}

/// The commands that follow after [`script`]. A new group goes at the end.
fn features() -> Vec<(&'static str, Vec<Command>)> {
    let at = |address: &str, first| {
        with(spec(&[("service", first, first + 7)], &[]), |s| s.address = address.into())
    };
    let named = |prefix: &str| {
        with(spec(&[("service", 40000, 40015)], &[24, 24, 0]), |s| {
            s.gpus.iter_mut().for_each(|gpu| gpu.uuid = format!("{prefix}{}", gpu.index));
        })
    };
    let spread = |c: Claim| {
        with(c, |c| c.gpus.iter_mut().for_each(|gpus| gpus.policy = Some(Policy::Spread)))
    };
    vec![
        (
            "addresses",
            vec![
                register("x1", at("10.9.9.9", 40000)),
                register("x2", at("::ffff:10.9.9.9", 40007)),
                register("x2", at("10.9.9.9", 40008)),
                update(
                    "x2",
                    WorkerPatch { ranges: Some(at("", 40001).ranges), ..Default::default() },
                ),
            ],
        ),
        (
            "late copies",
            vec![
                allocate_knowing(60, &[claim("late", "x1").count(1)]),
                force("late", "over"),
                allocate_knowing(60, &[claim("late", "x1").count(1)]),
                allocate(&[claim("late", "x1").count(1)]),
                allocate(&[claim("other", "x1").count(1), claim("late", "x1").count(1)]),
                allocate(&[claim("late", "x1").count(1).uid("u2")]),
            ],
        ),
        (
            "GPUs",
            vec![
                register("g", named("GPU-")),
                allocate(&[claim("ga", "g").gpu_gib(1, 1)]),
                allocate(&[spread(claim("gb", "g").gpu_gib(1, 1))]),
                quarantine_gpus("g", &[0]),
                observe_gpus("g", &[1], "GPU-1"),
                observe_gpus("g", &[2], "GPU-replaced"),
                allocate(&[claim("gc", "g").gpu_gib(1, 1)]),
                allocate(&[claim("gc", "g").gpus_alone(1)]),
                force("gb", "broken"),
                update("g", WorkerPatch { gpus: Some(vec![]), ..WorkerPatch::default() }),
                clear_gpus("g", &[0, 1], Revision(0)),
                lift_gpus("g", &[0, 9]),
                lift_gpus("g", &[0, 1]),
            ],
        ),
        ("the size", vec![size(3, true), size(5, true), size(5, false), size(2, false)]),
        ("the choice of GPUs", choice_of_gpus()),
        ("the queue", queue()),
        ("stops and adoptions", stops_and_adoptions()),
        ("certificates", certificates()),
        ("stated ends, kept ports and replacements", ends_and_kept_ports()),
        ("foreign use", foreign_use()),
        ("discovery", discovery()),
        ("time", time()),
        ("excluded workers, and reservations within a quota", exclusions_and_quota()),
        ("ports in use", ports_in_use()),
    ]
}

fn discovery() -> Vec<Command> {
    // The token of the allocation.
    const TOKEN: Token = Token(113);
    vec![
        allocate(&[claim("da", "x2").count(2)]),
        set_loopback_ports("da", TOKEN, &[40009, 1]),
        set_loopback_ports("da", TOKEN, &[40009]),
        unlist("da", TOKEN),
        stop("da", TOKEN, "enough"),
    ]
}

fn choice_of_gpus() -> Vec<Command> {
    let gpu_links = GpuLinks::new([(1, 3, Link::NvLink(12)), (1, 2, Link::Pix)]).unwrap();
    let any = |name: &str| claim(name, "any").select("pool", Policy::Binpack);
    let pooled = |gpus: &[_]| WorkerSpec { labels: labels(&[("pool", "")]), ..machine(gpus) };
    vec![
        register("p1", WorkerSpec { gpu_links, ..pooled(&[(1, "T400", 4), (4, "A100", 80)]) }),
        register("p2", pooled(&[(3, "T4", 16)])),
        allocate(&[any("pa").gpu_gib(1, 8).filter(models("T4"))]),
        allocate(&[any("pb").gpus_alone(1)]),
        allocate(&[any("pc").gpu_gib(1, 8), any("pd").gpus_alone(2), any("pe").gpus_alone(2)]),
        allocate(&[any("pf").gpus_alone(2)]),
    ]
}

fn queue() -> Vec<Command> {
    // The revision of the first command.
    const LEASE: u64 = 61;
    let job =
        |name: &str, gpus| [claim(name, "any").select("queue", Policy::Binpack).gpus_alone(gpus)];
    let wait = waiting(LeaseId(LEASE));
    let labels = labels(&[("queue", "")]);
    vec![
        grant_lease(10_000),
        register("q1", WorkerSpec { labels, ..machine(&[(4, "H100", 80)]) }),
        submit(&job("qa", 1), wait),
        submit(&job("qb", 2), RequestOptions { preemptible: true, ..wait }),
        submit(&job("qc", 4), wait),
        submit(&job("qd", 1), wait),
        allocate(&job("qe", 1)),
        submit(&job("qf", 5), wait),
        submit(&job("qg", 2), RequestOptions { priority: 1, ..wait }),
        mark_overdue("qb", Token(LEASE + 3)),
        force_now("qb", "stuck"),
        cancel(&job("qc", 4)),
        submit(&job("qh", 3), wait),
        set_team("@team", &["ann"]),
        set_quota(None, Quota { gpus: Some(4), ..Quota::default() }),
        force_now("qg", "done"),
    ]
}

fn stops_and_adoptions() -> Vec<Command> {
    // The token of the first allocation.
    const TOKEN: u64 = 86;
    let job = |name: &str| [claim(name, "e1").count(1).gpus_alone(1)];
    let identity = Some(golden_identity("b-1"));
    vec![
        set_quota(None, Quota::default()),
        register("e1", WorkerSpec { identity, ..spec(&[("service", 42000, 42007)], &[24, 24]) }),
        allocate(&job("ea")),
        allocate(&job("eb")),
        confirm_with("ea", Token(TOKEN), TOKEN, process("b-1", 7), None),
        stop("ea", Token(TOKEN), "enough"),
        force("ea", "stuck"),
        allocate(&job("ec")),
        release_exited("eb", Token(TOKEN + 1), 3),
        observe("e1", &[42005]),
        allocate(&[claim("ed", "e1").specific(42005).adopts("b-2")]),
        allocate(&[claim("ed", "e1").specific(42005).adopts("b-1")]),
    ]
}

fn ends_and_kept_ports() -> Vec<Command> {
    // The token of the first allocation.
    const TOKEN: u64 = 97;
    let server = |name: &str, uid: &str| [claim(name, "k1").specific(43000).gpus_alone(1).uid(uid)];
    let identity = Some(golden_identity("b-5"));
    vec![
        register("k1", WorkerSpec { identity, ..spec(&[("service", 43000, 43001)], &[24]) }),
        allocate(&server("ka", "u1")),
        confirm_with("ka", Token(TOKEN), TOKEN, process("b-5", 7), None),
        release_closed("ka", Token(TOKEN)),
        release_ended("ka", Token(TOKEN), false),
        allocate(&server("ka", "u2")),
        clear("k1", &[43000], Revision(TOKEN + 3)),
        allocate(&server("kb", "u1")),
        allocate(&server("ka", "u2")),
        allocate(&[claim("kc", "k1").count(1)]),
        replace("kc", Token(TOKEN + 6), 0, 43001),
        mark_seen_open("kc", Token(TOKEN + 6), TOKEN + 6),
        release("ka", Token(TOKEN + 5)),
        clear("k1", &[43000], Revision(TOKEN + 8)),
        clear("k1", &[43000], Revision(TOKEN + 9)),
    ]
}

fn foreign_use() -> Vec<Command> {
    vec![
        register("f1", machine(&[(3, "L4", 24)])),
        mark_foreign_use("f1", &[0, 1, 9]),
        mark_foreign_use("f1", &[0, 1]),
        allocate(&[claim("fa", "f1").gpus_alone(1)]),
        allocate(&[claim("fb", "f1").gpus_alone(1)]),
        mark_foreign_use("f1", &[1]),
    ]
}

fn time() -> Vec<Command> {
    // The revision of the lease.
    const LEASE: u64 = 117;
    let job = |name: &str, gpus, minutes: Option<u64>| {
        let time = minutes.map(|minutes| Millis(minutes * 60_000));
        submit(
            &[claim(name, "t1").gpus_alone(gpus)],
            RequestOptions { time, ..waiting(LeaseId(LEASE)) },
        )
    };
    let tick = |from, elapsed| Command::Tick {
        from: Millis(from),
        elapsed: Millis(elapsed),
        under: LEADER,
    };
    let (request, idle) = (instance("tb"), vec![(instance("ta"), Token(LEASE + 2))]);
    vec![
        grant_lease(10_000),
        register("t1", machine(&[(2, "L4", 24)])),
        job("ta", 1, None),
        job("tb", 2, None),
        job("tc", 1, Some(20)),
        update_options("tc", Token(LEASE + 5), Some(Millis(600_000)), None),
        tick(0, 5000),
        tick(0, 5000),
        tick(1000, 1000),
        tick(2000, 4_000_000),
        set_notice("ta", Token(LEASE + 2), "idle"),
        set_quota(None, Quota { max_time: Some(Millis(1000)), ..Quota::default() }),
        Command::StopIdle { request, idle, under: LEADER },
    ]
}

fn exclusions_and_quota() -> Vec<Command> {
    // The revision of the lease.
    const LEASE: u64 = 132;
    let blocked = |name: &str, index, port| {
        let gpu = GpuChoice::indexes([index], GpuShare::Exclusive);
        submit(&[claim(name, "r1").specific(port).gpus(gpu)], waiting(LeaseId(LEASE)))
    };
    vec![
        grant_lease(10_000),
        register("r1", spec(&[("service", 44000, 44001)], &[24, 24])),
        allocate(&[claim("ra", "any").select("@worker!=r1", Policy::Spread).specific(44000)]),
        allocate(&[claim("ra", "r1").count(2)]),
        set_quota(None, Quota { gpus: Some(64), ..Quota::default() }),
        blocked("rb", 0, 44000),
        blocked("rc", 1, 44001),
    ]
}

/// Conflict reports with further ports: one that moves all requests except a specific port, and one
/// that lists too many.
fn ports_in_use() -> Vec<Command> {
    let token = Token(141);
    let all: Vec<u16> = (45000..45016).collect();
    vec![
        register("u1", spec(&[("service", 45000, 45015)], &[])),
        allocate(&[claim("ua", "u1").count(2).contiguous(2).specific(45000)]),
        report_many("ua", token, 0, 45003, false, &all[..8]),
        report_many("ua", token, 0, 45008, false, &all),
    ]
}

fn certificates() -> Vec<Command> {
    let record = |name: &str, member| CertificateRecord {
        name: name.into(),
        machine: Some(worker(name)),
        member: Some(member),
        ..Default::default()
    };
    let revoke = |name: &str| Command::RevokeCertificates { name: name.into() };
    let records = vec![record("e1", 1), record("e2", 2)];
    vec![Command::RecordCertificates { records }, revoke("e1"), revoke("e1"), revoke("e2")]
}

/// Three handovers: one expires, one is stopped, and one is collected. The table is at revision
/// `now`.
fn handovers(now: u64) -> Vec<Command> {
    let (lease, token) = (LeaseId(now + 1), Token(now + 3));
    let handed = |name| Claim { holder: Holder::Handover, ..claim(name, "h1").count(1) };
    vec![
        grant_lease(10_000),
        register("h1", spec(&[("service", 46000, 46003)], &[])),
        allocate(&["ha", "hb", "hc"].map(handed)),
        unconfirmed("ha", token.0, token.0),
        stop("hb", token, "surplus"),
        collect("hc", token, lease, 7),
        collect("hc", token, lease, 8),
        take_over("hc", token, lease, true),
        stop("hc", token, "surplus"),
    ]
}

/// Two slots on a lost worker. Only the one without a `run` gets a replacement. The table is at
/// revision `now`.
fn slots_on_a_lost_worker(now: u64) -> Vec<Command> {
    let (lease, token) = (LeaseId(now + 1), Token(now + 3));
    let identity = Some(golden_identity("b-8"));
    let replica = |slot: &str, worker: &str| Claim {
        slot: Some(instance(slot)),
        holder: Holder::Handover,
        ..claim(&format!("{slot}.{worker}"), worker).count(1)
    };
    vec![
        grant_lease(10_000),
        register("s1", WorkerSpec { identity, ..spec(&[("service", 47000, 47003)], &[]) }),
        allocate(&[replica("sa", "s1"), replica("sb", "s1")]),
        collect("sa.s1", token, lease, 7),
        lose("s1"),
        allocate(&[replica("sa", "h1")]),
        allocate(&[replica("sb", "h1")]),
    ]
}

/// A replacement stops the server on a lost worker only once it is confirmed and healthy. The table
/// is empty.
fn replacement() -> Vec<Command> {
    let (old, new) = (Token(3), Token(6));
    let identity = Some(golden_identity("b-9"));
    let replica =
        |name, worker| [Claim { slot: Some(instance("va")), ..claim(name, worker).count(1) }];
    vec![
        register("v1", WorkerSpec { identity, ..spec(&[("service", 48000, 48003)], &[]) }),
        register("v2", spec(&[("service", 49000, 49003)], &[])),
        allocate(&replica("va.old", "v1")),
        confirm("va.old", old, 0),
        lose("v1"),
        allocate(&replica("va.new", "v2")),
        set_health("va.new", new, Some("loading")),
        confirm("va.new", new, 0),
        set_health("va.new", new, None),
    ]
}

/// A job of 20 hours ends before a request arrives, which then waits behind a holder of 29 hours.
/// The table is empty.
fn horizon() -> Vec<Command> {
    let job = |name, gpus| submit(&[claim(name, "z1").gpus_alone(gpus)], waiting(LeaseId(1)));
    let hours = |count: u64| Millis(count * 3_600_000);
    let tick =
        |from, to| Command::Tick { from: hours(from), elapsed: hours(to - from), under: LEADER };
    vec![
        grant_lease(10_000),
        register("z1", machine(&[(2, "L4", 24)])),
        job("za", 1),
        tick(0, 20),
        force_now("za", "done"),
        job("zb", 1),
        tick(20, 49),
        job("zc", 2),
        job("zd", 1),
        tick(49, 51),
    ]
}

/// The end of a long job lets a request reserve behind a holder of 70 minutes. The table is empty.
fn growing_horizon() -> Vec<Command> {
    let job = |name, gpus| submit(&[claim(name, "z1").gpus_alone(gpus)], waiting(LeaseId(1)));
    vec![
        grant_lease(10_000),
        register("z1", machine(&[(2, "L4", 24)])),
        job("za", 1),
        job("zb", 1),
        job("zc", 2),
        Command::Tick { from: Millis(0), elapsed: Millis(70 * 60_000), under: LEADER },
        force_now("za", "done"),
        job("zd", 1),
    ]
}

/// A slot has one waiting request. That leaves when another claim fills the slot, and gets the
/// vacancy of its old server before an earlier job. The table is empty.
fn waiting_slots() -> Vec<Command> {
    let (wait, token) = (waiting(LeaseId(1)), Token(3));
    let replica = |slot, name| Claim { slot: Some(instance(slot)), ..claim(name, "y1").count(1) };
    vec![
        grant_lease(10_000),
        register("y1", spec(&[("service", 48000, 48007)], &[24])),
        allocate(&[replica("ya", "ya.old").gpus_alone(1)]),
        confirm("ya.old", token, 0),
        submit(&[replica("yb", "yb.first").gpus_alone(1)], wait),
        submit(&[replica("yb", "yb.second").gpus_alone(1)], wait),
        allocate(&[replica("yb", "yb.small")]),
        submit(&[claim("job", "y1").gpus_alone(1)], wait),
        stop("ya.old", token, "outdated"),
        submit(&[replica("ya", "ya.new").gpus_alone(1)], wait),
        release_exited("ya.old", token, 0),
    ]
}

/// Two servers crash while a job waits. One restarts, and a higher priority takes the vacancy of
/// the other. After a second crash, the job gets the GPU once the vacancy has expired. The table is
/// empty.
fn vacancies() -> Vec<Command> {
    let (wait, token) = (waiting(LeaseId(1)), Token(3));
    let job = |name| claim(name, "x1").gpus_alone(1);
    let replica = |slot, name| Claim { slot: Some(instance(slot)), ..job(name) };
    let tick = |second: u64| Command::Tick {
        from: Millis(second * 1000),
        elapsed: Millis(1000),
        under: LEADER,
    };
    let mut commands = vec![
        grant_lease(10_000),
        register("x1", machine(&[(2, "L4", 24)])),
        allocate(&[replica("xa", "xa.old"), replica("xb", "xb.old")]),
        release_exited("xa.old", token, 1),
        allocate(&[replica("xa", "xa.new")]),
        submit(&[job("patient")], wait),
        release_exited("xb.old", token, 1),
        submit(&[job("urgent")], RequestOptions { priority: 1, ..wait }),
        allocate(&[replica("xb", "xb.new")]),
        release_exited("xa.new", Token(5), 1),
    ];
    commands.extend((0..32).map(tick));
    commands.push(allocate(&[replica("xa", "xa.late")]));
    commands
}

/// Two servers spread. One keeps its place while a larger version waits, and is rolled back with
/// the time that an operator has given it. The table is empty.
fn one_server() -> Vec<Command> {
    let replica = |slot, name| Claim {
        slot: Some(instance(slot)),
        ..claim(name, "any").select("", Policy::Spread).gpus_alone(1)
    };
    let tick = |from| Command::Tick { from: Millis(from), elapsed: Millis(60_000), under: LEADER };
    let (token, hour) = (Token(5), Millis(3_600_000));
    let short = RequestOptions { time: Some(Millis(10_000)), ..RequestOptions::default() };
    vec![
        grant_lease(10_000),
        register("v1", machine(&[(4, "L4", 24)])),
        register("v2", machine(&[(1, "L4", 24)])),
        allocate(&[replica("va", "va.old")]),
        allocate(&[replica("vb", "vb.old")]),
        update_options("vb.old", token, Some(hour), None),
        release_exited("vb.old", token, 0),
        submit(&[replica("vb", "vb.large").gpus_alone(4)], waiting(LeaseId(1))),
        tick(0),
        tick(1000),
        tick(2000),
        submit(&[replica("vb", "vb.new")], short),
    ]
}

/// One server has crashed, and another still runs. Their owner ends both for good, so that two
/// waiting jobs get the GPUs at once. The table is empty.
fn ends_for_good() -> Vec<Command> {
    let (wait, token) = (waiting(LeaseId(1)), Token(3));
    let job = |name| claim(name, "z1").gpus_alone(1);
    let replica = |slot, name| Claim { slot: Some(instance(slot)), ..job(name) };
    vec![
        grant_lease(10_000),
        register("z1", machine(&[(2, "L4", 24)])),
        allocate(&[replica("za", "za.old"), replica("zb", "zb.old")]),
        submit(&[job("first")], wait),
        submit(&[job("second")], wait),
        release_exited("za.old", token, 1),
        for_good(release("za.old", Token(2))),
        for_good(release("za.old", token)),
        for_good(stop("zb.old", token, "scaled down")),
        release_exited("zb.old", token, 0),
    ]
}

/// Only an adoption or a first confirmation marks an instance as starting. The table is empty.
fn readiness() -> Vec<Command> {
    let identity = Some(golden_identity("b-9"));
    let confirm_as = |is_ready| with_readiness(confirm("ya", Token(2), 0), Some(is_ready));
    let mut loading = claim("yb", "y1").specific(48003).adopts("b-9");
    loading.extensions.is_ready = Some(false);
    vec![
        register("y1", WorkerSpec { identity, ..spec(&[("service", 48000, 48003)], &[]) }),
        allocate(&[claim("ya", "y1").specific(48000)]),
        confirm_as(false),
        confirm_as(true),
        confirm_as(false),
        allocate(&[loading]),
    ]
}

fn golden_identity(boot: &str) -> WorkerIdentity {
    let (machine_id, boot_id) = ("m-1".into(), boot.into());
    WorkerIdentity { machine_id, boot_id, namespace: 4026531840, cookie: 0 }
}

/// The command with which the leader reclaims an allocation.
fn reclaim_for(name: &str, token: u64, version: u64, ground: ReclaimReason) -> Command {
    let (name, token, version) = (instance(name), Token(token), Revision(version));
    Command::Reclaim { name, token, version, ground, under: LEADER }
}

/// Reclaims an allocation because its confirmation is overdue.
fn unconfirmed(name: &str, token: u64, version: u64) -> Command {
    reclaim_for(name, token, version, ReclaimReason::Unconfirmed)
}

/// Reclaims an allocation because its instance was gone at revision `seen`, on the first boot.
fn seen_gone(name: &str, token: u64, version: u64, seen: u64) -> Command {
    reclaim_for(name, token, version, gone(golden_identity("b-1"), Revision(seen)))
}

/// Applies all commands at a level. Returns the results, and the digest of the table after each
/// group.
fn play(level: u32) -> String {
    let mut state = State::at_level(level);
    let mut played = String::new();
    for (group, commands) in script().into_iter().chain(features()) {
        played += &play_group(&mut state, group, commands);
    }

    let commands = handovers(state.revision.0);
    played += &play_group(&mut state, "handovers", commands);
    let commands = slots_on_a_lost_worker(state.revision.0);
    played += &play_group(&mut state, "slots on a lost worker", commands);

    let moved = WorkerPatch { address: Some("10.8.8.8".into()), ..WorkerPatch::default() };
    played += &play_group(&mut state, "a new address", vec![update("h1", moved)]);

    state = state.restored(Millis(0));
    played += &play_group(&mut state, "a silent worker after a restore", vec![lose("s1")]);
    played += &play_group(&mut state, "its first report", vec![find("s1")]);

    played += &play_group(&mut State::at_level(level), "a replacement", replacement());
    played += &play_group(&mut State::at_level(level), "the horizon", horizon());
    played += &play_group(&mut State::at_level(level), "a growing horizon", growing_horizon());
    played += &play_group(&mut State::at_level(level), "waiting slots", waiting_slots());
    played += &play_group(&mut State::at_level(level), "readiness", readiness());
    played += &play_group(&mut State::at_level(level), "vacancies", vacancies());
    played += &play_group(&mut State::at_level(level), "one server", one_server());
    played += &play_group(&mut State::at_level(level), "ends for good", ends_for_good());
    if level >= SERVICES_LEVEL {
        played += &play_group(&mut State::at_level(level), "successors", successors());
    }
    if level >= ROLLOUTS_LEVEL {
        for (group, example) in level_13::EXAMPLES {
            let mut recording = Recording::new(group, State::at_level(level));
            example(&mut recording);
            played += &recording.finish();
        }
    }
    played
}

/// A successor grows while a job waits, and a server on a lost worker is replaced at its quota.
fn successors() -> Vec<Command> {
    let server = |name: &str, worker, gpus| Claim {
        slot: name.split_once('.').map(|(slot, _)| instance(slot)),
        ..claim(name, worker).gpus_alone(gpus)
    };
    let with_agent = with(spec(&[], &[24]), |spec| spec.identity = Some(golden_identity("b-1")));
    vec![
        grant_lease(10_000),
        register("w", spec(&[], &[24, 24, 24])),
        register("lost", with_agent),
        allocate(&[server("web.a", "w", 1)]),
        allocate(&[server("api.a", "lost", 1)]),
        succeed("web.a", Token(4), server("web.b", "w", 4), LeaseId(1), 0),
        succeed("web.a", Token(4), server("web.b", "w", 2), LeaseId(1), 0),
        submit(&[claim("job", "w").gpus_alone(2)], waiting(LeaseId(1))),
        release("web.a", Token(4)),
        cancel(&[claim("job", "w")]),
        set_quota(None, Quota { gpus: Some(3), ..Quota::default() }),
        lose("lost"),
        allocate(&[server("api.b", "w", 1)]),
    ]
}

fn play_group(state: &mut State, group: &str, commands: Vec<Command>) -> String {
    let mut recording = Recording::new(group, state.clone());
    commands.into_iter().for_each(|command| recording.send(command));
    *state = recording.state.clone();
    recording.finish()
}

/// A table, and the results of the commands that one group has sent to it.
pub(super) struct Recording {
    pub state: State,
    text: String,
}

impl Recording {
    fn new(group: &str, state: State) -> Self {
        Recording { state, text: format!("# {group}\n") }
    }

    pub fn send(&mut self, command: Command) {
        let (applied, _) = apply(&mut self.state, &ORIGIN, &command);
        check_invariants(&self.state).unwrap();
        writeln!(self.text, "{}: {}", command.kind(), answer(&applied.outcome)).unwrap();
        for (applied, _) in settle(&mut self.state, &ORIGIN) {
            writeln!(self.text, "dispatch: revision {}", applied.revision).unwrap();
        }
    }

    /// Sends ticks until this much time has passed. A tick stops at the next deadline.
    pub fn wait_minutes(&mut self, minutes: u64) {
        let end = Millis(self.state.clock().now.0 + minutes * 60_000);
        while let left @ 1.. = end.since(self.state.clock().now).0 {
            self.send(tick(&self.state, left));
        }
    }

    pub fn token(&self, name: &str) -> Token {
        self.state.allocation(&instance(name)).expect(name).token
    }

    fn finish(self) -> String {
        let Recording { state, text } = self;
        format!("{text}revision {} digest {}\n\n", state.revision, digest(&state))
    }
}

#[test]
fn golden_levels_are_unchanged() {
    for level in FEATURE_LEVEL_MIN..=FEATURE_LEVEL {
        let (played, path) = (play(level), recorded(level));
        if !path.exists() {
            let is_updating = std::env::var_os("UPDATE_GOLDENFILES").is_some();
            assert!(is_updating, "feature level {level} has no recording: run `{UPDATE_COMMAND}`");
            std::fs::write(&path, &played).unwrap();
        }

        let recorded = std::fs::read_to_string(&path).unwrap();
        let problem = format!(
            "the behavior of feature level {level} has changed; if CHANGELOG.md lists it as \
             released, add a new level; otherwise delete {}, and run `{UPDATE_COMMAND}`",
            path.display()
        );
        for (now, then) in played.lines().zip(recorded.lines()) {
            assert_eq!(now, then, "{problem}");
        }
        assert_eq!(played.len(), recorded.len(), "{problem}");
    }
}
