//! The formats on disk and between peers must not change.
//!
//! `fixtures/values.txt` contains values that 0.2.0 writes, one per line: its name, and its bytes in hexadecimal. The
//! files of released versions never change.
//!
//! A new command, or a new field of a command, needs an example in [`later_commands`].
//!
//! `fixtures/level-N.txt` contains the snapshot records that exist since feature level N. A test whose line is missing
//! prints it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use portwarden_storage::SnapshotStore;
use portwarden_storage::codec::*;
use portwarden_table::make::{self, Ask as _};
use portwarden_table::{
    CertificateRecord, Claim, Command, FEATURE_LEVEL, FEATURE_LEVEL_MIN, GpuFilter, GpuLinks,
    Leader, LeaseId, Link, Millis, Placement, Ports, Quota, Revision, Sizing, State, Status, Terms,
    Token, WorkerPatch, WorkerSpec, digest,
};
use proptest::prelude::*;

use crate::samples;

/// Commands that need a format version above 2, each with the bytes of its log entry in hexadecimal. The bytes of a
/// released level never change.
fn later_commands() -> Vec<(Command, &'static str)> {
    let sizing = Sizing { voters: 5, replace_after: Millis(0) };
    let [register, update, allocate] = choice_of_gpus();
    let terms = Terms { priority: -1, preemptible: true, wait: Some(LeaseId(7)), time: None };
    let (name, under) = (make::instance("a"), Leader { term: 1, node: 2 });
    let (token, time) = (Token(7), Some(Millis(9)));
    let idle = vec![(make::instance("b"), token)];
    let stop_idle = Command::StopIdle { request: name.clone(), idle, under };
    let notice = Command::SetNotice { name: name.clone(), token, text: "n".into(), under };
    let new_terms = Command::Update { name: name.clone(), token, time, priority: Some(-1) };
    let tick = Command::Tick { from: Millis(8), elapsed: Millis(9), under };
    let overdue = Command::MarkOverdue { name, token, under };
    let times = Quota { max_time: time, max_grace: Some(Millis(8)), ..Quota::default() };
    let quota = Quota { gpus: Some(4), ..Quota::default() };
    vec![
        (Command::SetSizing { sizing, initial: false }, "450301fd0068e5cf8b010000011705000000"),
        (make::stop("a", Token(7), "r"), "450401fd0068e5cf8b0100000118016107017200"),
        (make::release_may_run("a", Token(7)), "450401fd0068e5cf8b01000001080161030700"),
        (make::release_exited("a", Token(7), 3), "450401fd0068e5cf8b010000010801610507010600"),
        (make::force_now("a", "r"), "450401fd0068e5cf8b0100000108016104017200"),
        (
            register,
            "450401fd0068e5cf8b01000001000177093132372e302e302e31000000020000025434fd0000000004000000000100025434fd000000000400000000000000000100010350495800",
        ),
        (make::mark_foreign_use("w", &[3]), "450501fd0068e5cf8b010000012201770103010100"),
        (update, "450401fd0068e5cf8b0100000101017700000000000000000001010001034e563200"),
        (
            allocate,
            "450401fd0068e5cf8b01000001050101610275310001770001000201000001025434090100000000000000fcc02709000000",
        ),
        (record_certificates(), "450401fd0068e5cf8b0100000119010161010177000001680001020000"),
        (Command::RevokeCertificates { name: "a".into() }, "450401fd0068e5cf8b010000011a016100"),
        (make::submit(&[], terms), "450401fd0068e5cf8b010000011b00fcc0270900000101010700"),
        (make::cancel(&[make::claim("a", "w")]), "450401fd0068e5cf8b010000011c01016102753100"),
        (Command::Dispatch, "450401fd0068e5cf8b010000011d00"),
        (overdue, "450401fd0068e5cf8b010000011e016107010200"),
        (make::set_quota(Some("a"), quota), "450401fd0068e5cf8b010000011f01016101040000000000"),
        (make::set_team("@t", &["a"]), "450401fd0068e5cf8b010000012002407401016100"),
        (make::release_ended("a", Token(7), true), "450501fd0068e5cf8b0100000108016106070100"),
        (make::replace("a", Token(7), 8, 9), "450501fd0068e5cf8b010000010901610708090100"),
        (make::mark_seen_open("a", Token(7), 8), "450501fd0068e5cf8b010000012101610708010100"),
        (make::unlist("a", Token(7)), "450501fd0068e5cf8b01000001240161070000"),
        (make::set_loopback_ports("a", Token(7), &[9]), "450501fd0068e5cf8b0100000123016107010900"),
        (
            make::submit(&[], Terms { time, ..terms }),
            "450501fd0068e5cf8b010000011b00fcc02709000001010107010900",
        ),
        (make::set_quota(None, times), "450501fd0068e5cf8b010000011f000000000000010900010800"),
        (tick, "450501fd0068e5cf8b01000001250809010200"),
        (new_terms, "450501fd0068e5cf8b01000001260161070109010100"),
        (notice, "450501fd0068e5cf8b0100000127016107016e010200"),
        (stop_idle, "450501fd0068e5cf8b0100000128016101016207010200"),
        (
            make::report_many("a", Token(7), 8, 9, false, &[10]),
            "450601fd0068e5cf8b0100000109016107080900010a00",
        ),
    ]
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

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn fixtures() -> BTreeMap<String, Vec<u8>> {
    read_fixtures("values.txt")
}

fn read_fixtures(file: &str) -> BTreeMap<String, Vec<u8>> {
    let text = std::fs::read_to_string(path(file)).unwrap_or_default();
    let line = |line: &str| {
        let (name, hex) = line.split_once(' ').expect("each line has a name and bytes");
        let byte = |i| u8::from_str_radix(&hex[i..i + 2], 16).expect("hex");
        (name.to_string(), (0..hex.len()).step_by(2).map(byte).collect())
    };
    text.lines().map(line).collect()
}

fn path(file: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "tests/storage/fixtures", file].iter().collect()
}

fn at(index: u64) -> Position {
    Position { term: 3, node: 2, index }
}

fn membership() -> MembershipRecord {
    let member = |id: u64| Member {
        cluster_id: "5be0a9a1".into(),
        peer: format!("node{id}:7701"),
        client: format!("node{id}:7601"),
        incarnation: if id == 5 { String::new() } else { format!("incarnation-{id}") },
        begins_at_level: 0,
        fingerprint: None,
        certificate: String::new(),
    };
    MembershipRecord {
        configs: vec![[1, 2, 3].into(), [2, 3, 4].into()],
        nodes: (1..=5).map(|id| (id, member(id))).collect(),
    }
}

fn head() -> SnapshotHead {
    SnapshotHead { last: Some(at(300)), membership_at: Some(at(7)), membership: membership() }
}

fn batch(commands: &[Command]) -> Payload {
    Payload::Batch(Batch::new(samples::ORIGIN.at, commands.to_vec()))
}

fn payloads() -> Vec<(String, Payload)> {
    let commands = samples::commands();
    let callers = vec![(2, Some(samples::caller())), (1, None)];
    let with_callers = Batch::with_callers(samples::ORIGIN.at, commands[..3].to_vec(), callers);
    let mut all = vec![
        ("entry-blank".to_string(), Payload::Blank),
        ("entry-membership".into(), Payload::Membership(membership())),
        ("entry-two-commands".into(), batch(&commands[..2])),
        ("entry-callers".into(), Payload::Batch(with_callers)),
    ];
    for (i, command) in commands.into_iter().enumerate() {
        let name = format!("entry-{i:02}-{}", command.kind());
        all.push((name, batch(&[command])));
    }
    all
}

fn blocks(state: &State) -> Vec<Vec<u8>> {
    let mut blocks = Vec::new();
    encode_state(state, 600, |block| {
        blocks.push(block.to_vec());
        Ok::<_, ()>(())
    })
    .unwrap();
    blocks
}

fn decode(blocks: &[Vec<u8>]) -> Result<State, CodecError> {
    let mut decoder = StateDecoder::default();
    blocks.iter().try_for_each(|block| decoder.block(block))?;
    decoder.finish()
}

/// Checks that the snapshot of a table has the bytes of this fixture of its level, and restores the table.
fn assert_snapshot_matches(name: &str, state: &State) {
    let (file, blocks) = (format!("level-{}.txt", state.feature_level), blocks(state));
    let bytes = blocks.concat();
    assert!(read_fixtures(&file).get(name) == Some(&bytes), "{file} lacks: {name} {}", hex(&bytes));
    assert_eq!(decode(&blocks).as_ref(), Ok(state));
}

fn snapshot_file() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(dir.path()).unwrap();
    std::fs::read(store.write(&head(), &State::at_level(4)).unwrap().path()).unwrap()
}

fn state_with_size() -> State {
    let sizing = Sizing { voters: 3, replace_after: Millis(600_000) };
    samples::state_of(&[Command::SetSizing { sizing, initial: false }])
}

/// Examples of everything that this program writes, by name.
fn written() -> BTreeMap<String, Vec<u8>> {
    let mut all = BTreeMap::new();
    all.extend(
        payloads().iter().map(|(name, payload)| (name.clone(), encode_payload(payload).to_vec())),
    );
    let vote = |committed| encode_ballot(&Ballot { term: 300, node: 2, committed });
    all.insert("vote".into(), vote(false));
    all.insert("vote-committed".into(), vote(true));
    all.insert("position".into(), encode_position(&at(70_000)));
    all.insert("snapshot-head".into(), encode_head(&head()));
    all.insert("snapshot-head-of-nothing".into(), encode_head(&SnapshotHead::default()));
    for (i, block) in blocks(&samples::state()).into_iter().enumerate() {
        all.insert(format!("snapshot-records-{i}"), block);
    }
    all.insert("snapshot-with-size".into(), blocks(&state_with_size()).concat());
    all.insert("snapshot-file".into(), snapshot_file());
    all
}

#[test]
fn encoded_bytes_match_the_fixtures() {
    let written = written();
    let fixtures = fixtures();
    for (name, bytes) in &written {
        assert_eq!(Some(bytes), fixtures.get(name), "{name} {}", hex(bytes));
    }
    assert_eq!(written.len(), fixtures.len());
}

#[test]
fn later_commands_match_their_bytes() {
    for (command, expected) in later_commands() {
        let entry = batch(std::slice::from_ref(&command));
        let bytes = encode_payload(&entry);
        assert_eq!(hex(&bytes), expected, "{command:?}");
        // Otherwise the leader would propose the command while older nodes cannot decode it.
        assert_eq!(u32::from(bytes[1]), command.properties().feature_level, "{command:?}");
        assert_eq!(decode_payload(&bytes), Ok(entry));
    }
}

#[test]
fn excluded_workers_are_stored_and_need_level_5() {
    let selector = portwarden_table::Selector::parse("@worker notin (v,w)").unwrap();
    let placement =
        portwarden_table::Placement::Select { selector, policy: portwarden_table::Policy::Spread };
    let claims = [Claim { placement, ..make::claim("a", "w") }];
    for command in [make::allocate(&claims), make::submit(&claims, Terms::default())] {
        let entry = batch(&[command]);
        let bytes = encode_payload(&entry);
        assert_eq!((bytes[1], decode_payload(&bytes)), (5, Ok(entry)));
    }
}

#[test]
fn snapshot_keeps_links_filters_and_demand() {
    let state = samples::state_of(&choice_of_gpus());
    assert_eq!(state.demand().by_model.len(), 1);
    assert_snapshot_matches("gpus", &state);
}

#[test]
fn snapshot_keeps_foreign_use() {
    let register = make::register("w", make::spec(&[], &[8, 8]));
    let mut state = State::default();
    for command in [register, make::mark_foreign_use("w", &[1])] {
        portwarden_table::apply(&mut state, &make::ORIGIN, &command).0.outcome.unwrap();
    }
    assert_eq!(decode(&blocks(&state)), Ok(state));
}

#[test]
fn every_command_has_an_example() {
    let later = later_commands().into_iter().map(|(command, _)| command);
    let kinds = samples::commands().into_iter().chain(later).map(|command| command.kind());
    assert_eq!(BTreeSet::from_iter(kinds), Command::KINDS.iter().copied().collect());
}

#[test]
fn adoptions_and_stop_marks_are_stored() {
    use make::Ask as _;
    let spec = make::spec(&[("s", 1, 9)], &[8]);
    let spec = make::with(spec, |spec| spec.identity = Some(make::booted("b")));
    let adopted = make::claim("a", "w").specific(1).adopts("b");
    let commands = [
        make::register("w", spec),
        make::allocate(&[Claim { program: Some("vllm".into()), ..adopted }]),
        make::stop("a", Token(2), "enough"),
        make::allocate(&[make::claim("b", "w").gpus_alone(1)]),
        make::force("b", "stuck"),
    ];
    let entry = batch(&commands);
    assert_eq!(decode_payload(&encode_payload(&entry)), Ok(entry));
    let state = samples::state_of(&commands);
    assert_eq!(state.allocations_after(None).filter(|held| held.stop.is_some()).count(), 2);
    assert_snapshot_matches("stops", &state);
}

#[test]
fn snapshot_keeps_loopback_ports_and_the_mark_of_an_unlisted_instance() {
    let state = samples::state_of(&[
        make::register("w", make::spec(&[("s", 1, 9)], &[])),
        make::allocate(&[make::claim("a", "w").count(2)]),
        Command::SetFeatureLevel { level: 5 },
        make::set_loopback_ports("a", Token(2), &[2]),
        make::unlist("a", Token(2)),
    ]);
    assert_eq!(*state.allocation(&make::instance("a")).unwrap().loopback_ports, [2]);
    assert_eq!(decode(&blocks(&state)), Ok(state));
}

#[test]
fn snapshot_keeps_the_queue_and_the_quotas() {
    let gpus = |name, count| [make::claim(name, "w").count(1).gpus_alone(count)];
    let wait = make::waiting(LeaseId(2));
    let commands = [
        make::register("w", make::spec(&[("s", 1, 9)], &[16; 4])),
        make::grant_lease(10_000),
        make::set_team("@team", &["a", "b"]),
        make::set_quota(None, Quota { gpus: Some(4), ..Quota::default() }),
        make::submit(&gpus("victim", 2), Terms { preemptible: true, ..wait }),
        make::submit(&gpus("preempting", 3), wait),
        make::submit(&gpus("parked", 2), wait),
        Command::Dispatch,
        Command::Dispatch,
        make::set_quota(Some("a"), Quota { max_priority: Some(-1), ..Quota::default() }),
    ];
    let mut state = samples::state_of(&commands);
    let statuses: Vec<_> = state.requests().map(|request| &request.status).collect();
    assert!(matches!(statuses[..], [Status::Reserved(_), Status::OverQuota(_)]), "{statuses:?}");
    assert!(state.needs_dispatch());
    assert_snapshot_matches("queue", &state);

    let overdue = make::mark_overdue("victim", Token(5));
    portwarden_table::apply(&mut state, &make::ORIGIN, &overdue).0.outcome.unwrap();
    assert_snapshot_matches("overdue", &state);
}

#[test]
fn snapshot_keeps_waiting_times_and_replaced_ports() {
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
    assert_eq!((held.waited, held.replaced.len()), (Millis(500), 1));
    assert_snapshot_matches("waited", &state);
}

#[test]
fn snapshot_keeps_kept_ports_and_ports_that_were_seen_open() {
    let spec = make::spec(&[("s", 1, 9)], &[]);
    let mut state = State::at_level(5);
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
    assert_snapshot_matches("kept", &state);
}

#[test]
fn snapshot_keeps_the_clock_time_limits_and_standings() {
    let gpus = |name, count| [make::claim(name, "w").gpus_alone(count)];
    let timed = |ms| Terms { time: Some(Millis(ms)), ..make::waiting(LeaseId(2)) };
    let mut state = State::at_level(5);
    let mut run = |command: &dyn Fn(&State) -> Command| {
        let command = command(&state);
        portwarden_table::apply(&mut state, &make::ORIGIN, &command).0.outcome.unwrap();
        portwarden_table::settle(&mut state, &make::ORIGIN);
        assert_eq!(decode(&blocks(&state)).as_ref(), Ok(&state), "after {command:?}");
    };
    run(&|_| make::register("w", make::spec(&[], &[16; 3])));
    run(&|_| make::grant_lease(10_000));
    run(&|state| make::tick(state, 5000));
    run(&|_| make::submit(&gpus("over", 1), timed(1000)));
    run(&|_| make::submit(&gpus("long", 1), Terms { priority: -1, ..timed(600_000) }));
    run(&|_| make::submit(&gpus("large", 3), timed(700_000)));
    run(&|_| make::submit(&gpus("short", 1), timed(60_000)));
    run(&|_| make::submit(&gpus("next", 2), timed(800_000)));
    for _ in 0..3 {
        run(&|state| make::tick(state, 1000));
    }
    let held = |state: &State, name| state.allocation(&make::instance(name)).unwrap().clone();
    run(&|state| make::set_notice("long", held(state, "long").token, "idle"));
    assert!(held(&state, "over").stop.as_ref().is_some_and(|stop| stop.grace.is_some()));
    assert!(held(&state, "short").backfilled);

    // The new quota leaves a scan unfinished.
    let quota = make::set_quota(None, Quota { max_idle: Some(Millis(9000)), ..Quota::default() });
    portwarden_table::apply(&mut state, &make::ORIGIN, &quota).0.outcome.unwrap();
    assert_snapshot_matches("time", &state);
}

#[test]
fn certificates_survive_snapshots_and_memberships() {
    let revoke = Command::RevokeCertificates { name: "b".into() };
    let state = samples::state_of(&[revoke, record_certificates()]);
    assert!(state.certificates().has_records());
    assert_snapshot_matches("certificates", &state);

    let mut record = membership();
    record.nodes.values_mut().for_each(|member| member.fingerprint = Some([7; 32]));
    let entry = Payload::Membership(record);
    assert_eq!(decode_payload(&encode_payload(&entry)), Ok(entry));
}

#[test]
fn released_values_can_be_decoded() {
    let fixtures = fixtures();
    for (name, payload) in payloads() {
        assert_eq!(decode_payload(&fixtures[&name].clone().into()), Ok(payload), "{name}");
    }
    let vote = |committed| Ok(Ballot { term: 300, node: 2, committed });
    assert_eq!(decode_ballot(&fixtures["vote"]), vote(false));
    assert_eq!(decode_ballot(&fixtures["vote-committed"]), vote(true));
    assert_eq!(decode_position(&fixtures["position"]), Ok(at(70_000)));
    assert_eq!(decode_head(&fixtures["snapshot-head"]), Ok(head()));
    let nothing = decode_head(&fixtures["snapshot-head-of-nothing"]);
    assert_eq!(nothing, Ok(SnapshotHead::default()));
}

#[test]
fn released_table_can_be_decoded() {
    let records = fixtures().into_iter().filter(|(name, _)| name.starts_with("snapshot-records-"));
    let records: Vec<_> = records.map(|(_, bytes)| bytes).collect();
    assert!((3..10).contains(&records.len()), "the names sort in the order of the blocks");
    assert_eq!(digest(&decode(&records).unwrap()), digest(&samples::state()));
    assert_eq!(decode(&[fixtures()["snapshot-with-size"].clone()]), Ok(state_with_size()));
}

/// The table keeps decoded claims, up to a million of them, so spare capacity would waste memory.
#[test]
fn decoded_lists_have_no_spare_capacity() {
    let exact = |claim: &Claim| assert_eq!(claim.ports.capacity(), claim.ports.len());
    let mut claims = 0;
    for (_, payload) in payloads() {
        let Ok(Payload::Batch(batch)) = decode_payload(&encode_payload(&payload)) else { continue };
        for command in batch.commands() {
            let Command::Allocate { claims: all, .. } = command else { continue };
            all.iter().for_each(|claim| exact(claim));
            claims += all.len();
        }
    }
    assert!(claims > 0);
    let state = decode(&blocks(&samples::state())).unwrap();
    assert!(state.allocation_count() > 0);
    state.allocations_after(None).for_each(|held| exact(&held.claim));
    for worker in state.workers_after(None) {
        assert_eq!(worker.pools.capacity(), worker.pools.len());
        assert_eq!(worker.spec.ranges.capacity(), worker.spec.ranges.len());
    }
}

#[test]
fn unsupported_format_version_is_an_error() {
    let fixtures = fixtures();
    let why = format!("this build reads 2 to {FEATURE_LEVEL}");
    for version in [1, FEATURE_LEVEL as u8 + 1] {
        let changed = |name: &str| [&[fixtures[name][0], version], &fixtures[name][2..]].concat();
        for (what, error) in [
            ("log entry", decode_payload(&changed("entry-blank").into()).unwrap_err()),
            ("vote", decode_ballot(&changed("vote")).unwrap_err()),
            ("log position", decode_position(&changed("position")).unwrap_err()),
            ("snapshot head", decode_head(&changed("snapshot-head")).unwrap_err()),
            ("snapshot record", decode(&[changed("snapshot-records-0")]).unwrap_err()),
        ] {
            assert_eq!(error.to_string(), format!("{what} has format version {version}, {why}"));
        }
    }
    // A value of one kind is not accepted as another kind.
    assert!(decode_ballot(&fixtures["position"]).is_err());
    assert!(decode_payload(&Vec::new().into()).is_err());
}

/// An older node cannot read this entry, so it cannot continue with a cluster that began at a newer level.
#[test]
fn first_membership_has_the_feature_level_as_its_version() {
    for (level, version) in [(0, 2), (4, 4)] {
        let mut record = membership();
        record.nodes.values_mut().for_each(|member| member.begins_at_level = level);
        let payload = Payload::Membership(record);
        let bytes = encode_payload(&payload);
        assert_eq!(bytes[..2], [b'E', version]);
        assert_eq!(decode_payload(&bytes), Ok(payload));
    }
}

/// The error names the level and does not report damage, so the operator knows to upgrade.
#[test]
fn unsupported_feature_level_is_an_error() {
    let mut blocks = blocks(&samples::state());
    assert_eq!(blocks[0][2..4], [0, 4], "the header, and its level");
    let (found, known) = (FEATURE_LEVEL + 1, FEATURE_LEVEL);
    blocks[0][3] = found as u8;
    assert_eq!(decode(&blocks).unwrap_err(), CodecError::FeatureLevel { found, known });
    for found in 0..FEATURE_LEVEL_MIN {
        blocks[0][3] = found as u8;
        assert_eq!(decode(&blocks).unwrap_err(), CodecError::FeatureLevelTooOld { found });
    }
}

#[test]
fn incomplete_or_reordered_blocks_are_an_error() {
    let whole = blocks(&samples::state());
    let n = whole.len();
    assert!(n > 3);
    assert!(decode(&whole).is_ok());
    assert!(decode(&[]).is_err());
    assert!(decode(&whole[..n - 1]).is_err());
    assert!(decode(&whole[1..]).is_err());
    let mut twice = whole.clone();
    twice.push(whole[n - 1].clone());
    assert!(decode(&twice).is_err());
    let mut swapped = whole.clone();
    swapped.swap(n - 1, n - 2);
    assert!(decode(&swapped).is_err());
}

/// A table with so many allocations that the encoding threads take turns.
fn large_state() -> State {
    let mut commands = samples::commands();
    for worker in 0..30 {
        commands.push(samples::register(&format!("many-{worker}"), 0));
        for i in 0..50 {
            let on = Placement::Worker(samples::worker(&format!("many-{worker}")));
            let claim = samples::claim(&format!("many-{i}-{worker}"), on, Ports::Count(1), None);
            commands.push(Command::allocate([claim], Millis(600_000)));
        }
    }
    let state = samples::state_of(&commands);
    assert!(state.allocation_count() > 1500);
    state
}

#[test]
fn parallel_encoding_is_deterministic() {
    let state = large_state();
    let first = blocks(&state);
    assert_eq!(decode(&first).unwrap(), state);
    for _ in 0..20 {
        assert!(blocks(&state) == first, "the blocks differ");
    }
}

#[test]
fn write_error_stops_the_encoding() {
    let state = large_state();
    let all = blocks(&state).len();
    for last in [0, 1, 5, 20, all / 2, all - 1] {
        let mut written = 0;
        let result = encode_state(&state, 600, |_| {
            written += 1;
            if written > last { Err("the disk is full") } else { Ok(()) }
        });
        assert_eq!((result, written), (Err("the disk is full"), last + 1));
    }
}

/// The encoded bytes contain the name of a port twice, in the claim and in the allocation. The table
/// stores it once, so both must be equal.
#[test]
fn port_name_must_match_the_claim() {
    let mut blocks = blocks(&samples::state());
    let name = b"http";
    let places = |block: &Vec<u8>| {
        let found = block.windows(name.len()).enumerate().filter(|(_, bytes)| bytes == name);
        found.map(|(at, _)| at).collect::<Vec<_>>()
    };
    let block = blocks.iter_mut().find(|block| places(block).len() >= 2).unwrap();
    let second = places(block)[1];
    block[second] = b'x';
    let error = decode(&blocks).unwrap_err().to_string();
    assert!(error.contains("does not match its request"), "{error}");
}

/// The number of random inputs. All of them take half a minute, so only CI has them.
fn cases() -> u32 {
    if std::env::var_os("CI").is_some() { 2000 } else { 200 }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), failure_persistence: None, ..Default::default() })]

    /// Peers and disks can deliver any bytes. Decoding them must return a value or an error, and never
    /// panic.
    #[test]
    fn decoding_damaged_values_never_panics(
        which in any::<prop::sample::Index>(),
        place in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        cut in proptest::option::of(any::<prop::sample::Index>()),
    ) {
        let all: Vec<Vec<u8>> = fixtures().into_values().collect();
        let mut bytes = which.get(&all).clone();
        let place = place.index(bytes.len());
        bytes[place] = byte;
        if let Some(cut) = cut {
            bytes.truncate(cut.index(bytes.len()));
        }
        let _ = decode_payload(&bytes.clone().into());
        let _ = decode_ballot(&bytes);
        let _ = decode_position(&bytes);
        let _ = decode_head(&bytes);
        let _ = decode(std::slice::from_ref(&bytes));
    }

    /// The same for a whole table, whose records refer to each other. If it is accepted, all invariants
    /// hold.
    #[test]
    fn decoding_a_damaged_table_keeps_the_invariants(
        place in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut blocks = blocks(&samples::state());
        let bytes: Vec<(usize, usize)> = blocks
            .iter()
            .enumerate()
            .flat_map(|(i, block)| (0..block.len()).map(move |j| (i, j)))
            .collect();
        let (block, place) = *place.get(&bytes);
        blocks[block][place] = byte;
        if let Ok(state) = decode(&blocks) {
            prop_assert!(portwarden_table::check_invariants(&state).is_ok());
        }
    }
}
