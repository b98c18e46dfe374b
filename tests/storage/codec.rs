//! The format on disk and between peers: golden bytes, round trips, and damaged input.
//!
//! `golden.txt` has a line for each example: its name, and its bytes in hexadecimal. The encoding
//! is derived, so even a reordered field changes the format. A released value must keep its bytes
//! (decision 5), so an update of the file only adds lines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use itertools::Itertools as _;
use portwarden_storage::codec::*;
use portwarden_table::{
    Claim, Command, FEATURE_LEVEL, FEATURE_LEVEL_MIN, Millis, Placement, Ports, State, digest,
};
use proptest::prelude::*;

use crate::examples::{self, UPDATE_COMMAND, at, head, payloads};
use crate::samples;

static ENCODED: LazyLock<BTreeMap<String, Vec<u8>>> = LazyLock::new(examples::encoded);

fn blocks(state: &State) -> Vec<Vec<u8>> {
    examples::blocks_of(state, 600)
}

fn decode(blocks: &[Vec<u8>]) -> Result<State, CodecError> {
    let mut decoder = StateDecoder::default();
    blocks.iter().try_for_each(|block| decoder.block(block))?;
    decoder.finish()
}

#[test]
fn golden_bytes_are_unchanged() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/storage/golden.txt");
    let current = ENCODED
        .iter()
        .map(|(name, bytes)| format!("{name} {:02x}\n", bytes.iter().format("")))
        .join("");
    let golden = std::fs::read_to_string(path).unwrap();

    for recorded in golden.lines() {
        let (name, _) = recorded.split_once(' ').unwrap();
        assert!(
            current.lines().contains(&recorded),
            "the bytes of {name} have changed, which decision 5 forbids after a release; if the \
             example is unreleased, delete its line from {path}, and run `{UPDATE_COMMAND}`"
        );
    }

    if examples::is_updating() {
        std::fs::write(path, &current).unwrap();
    } else {
        assert!(current == golden, "there are new examples: run `{UPDATE_COMMAND}`");
    }
}

#[test]
fn every_command_has_an_example() {
    let kinds = BTreeSet::from_iter(examples::commands().iter().map(Command::kind));
    assert_eq!(kinds, Command::KINDS.iter().copied().collect());
}

#[test]
fn values_survive_a_round_trip() {
    for (name, payload) in payloads() {
        assert_eq!(decode_payload(&ENCODED[&name].clone().into()), Ok(payload), "{name}");
    }
    let vote = |committed| Ok(Ballot { term: 300, node: 2, committed });
    assert_eq!(decode_ballot(&ENCODED["vote"]), vote(false));
    assert_eq!(decode_ballot(&ENCODED["vote-committed"]), vote(true));
    assert_eq!(decode_position(&ENCODED["position"]), Ok(at(70_000)));
    assert_eq!(decode_head(&ENCODED["snapshot-head"]), Ok(head()));
    let nothing = decode_head(&ENCODED["snapshot-head-of-nothing"]);
    assert_eq!(nothing, Ok(SnapshotHead::default()));
}

#[test]
fn tables_survive_a_round_trip() {
    for (name, state) in examples::tables() {
        let decoded = decode(&blocks(&state)).unwrap();
        assert_eq!(decoded, state, "{name}");
        assert_eq!(digest(&decoded), digest(&state), "{name}");
    }
}

/// Replaces some bytes of an entry, and returns the error of decoding it.
fn error_after_replacing(name: &str, old: &[u8], new: &[u8]) -> String {
    let mut bytes = ENCODED[name].clone();
    let at = bytes.windows(old.len()).position(|window| window == old).expect("the old bytes");
    bytes.splice(at..at + old.len(), new.iter().copied());
    decode_payload(&bytes.into()).unwrap_err().to_string()
}

#[test]
fn validated_types_decode_through_their_constructors() {
    let cases: [(&str, &[u8], &[u8], &str); 6] = [
        ("entry-callers", b"w1", b"w!", "worker: \"w!\" must be"),
        ("entry-callers", b"team-a", b"team a", "name of a caller"),
        ("entry-callers", b"service\xfb\x40\x9c", b"service\0", "port: \"0\" must be"),
        ("entry-callers", b"zone", b"area", "keys of a map are out of order"),
        ("entry-set_team-1", b"@t", b"@@", "owner: \"@@\" must be"),
        ("entry-update_worker-5", b"NV2", b"NV0", "link: \"NV0\" must be"),
    ];
    for (name, old, new, expected) in cases {
        let error = error_after_replacing(name, old, new);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn repeated_or_unordered_members_are_an_error() {
    let mut state = State::default();
    state.remember_member(7, "i");
    state.remember_member(8, "");
    let mut blocks = blocks(&state);
    assert_eq!(decode(&blocks), Ok(state));
    let first_id = blocks[0].windows(3).position(|bytes| bytes == b"\x07\x01i").unwrap();
    for wrong in [8, 9] {
        blocks[0][first_id] = wrong;
        let error = decode(&blocks).unwrap_err().to_string();
        assert!(error.contains("out of order"), "{error}");
    }
}

#[test]
fn huge_length_fails_before_memory_is_reserved() {
    let huge = [&[0xfd][..], &(1_u64 << 40).to_le_bytes()].concat();
    // These are the lengths of a text, a map, a vector and a small list, each with the bytes after
    // it.
    let cases: [(&str, &[u8]); 4] = [
        ("entry-callers", b"\x0aw1.example"),
        ("entry-callers", b"\x02\x05empty"),
        ("entry-callers", b"\x02\x07service"),
        ("entry-allocate-1", b"\x01\x01\x04http"),
    ];
    for (name, old) in cases {
        let error = error_after_replacing(name, old, &huge);
        assert!(error.contains("LimitExceeded"), "{error}");
    }
}

/// The table keeps decoded claims, up to a million of them, so spare capacity would waste memory.
#[test]
fn decoded_lists_have_no_spare_capacity() {
    let exact = |claim: &Claim| assert_eq!(claim.ports.capacity(), claim.ports.len().max(1));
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
    let why = format!("this build reads {VERSION}");
    for version in (0..VERSION).chain([VERSION + 1]) {
        let changed = |name: &str| [&[ENCODED[name][0], version], &ENCODED[name][2..]].concat();
        for (what, error) in [
            ("log entry", decode_payload(&changed("entry-blank").into()).unwrap_err()),
            ("vote", decode_ballot(&changed("vote")).unwrap_err()),
            ("log position", decode_position(&changed("position")).unwrap_err()),
            ("snapshot head", decode_head(&changed("snapshot-head")).unwrap_err()),
            ("snapshot record", decode(&[changed("table-sample")]).unwrap_err()),
        ] {
            assert_eq!(error.to_string(), format!("{what} has format version {version}, {why}"));
        }
    }
    // A value of one kind is not accepted as another kind.
    assert!(decode_ballot(&ENCODED["position"]).is_err());
    assert!(decode_payload(&Vec::new().into()).is_err());
}

/// The error names the level and does not report damage, so the operator knows to upgrade.
#[test]
fn unsupported_feature_level_is_an_error() {
    let mut blocks = blocks(&samples::state());
    assert_eq!(blocks[0][2..4], [0, FEATURE_LEVEL_MIN as u8], "the header, and its level");
    let (found, known) = (FEATURE_LEVEL + 1, FEATURE_LEVEL);
    blocks[0][3] = found as u8;
    assert_eq!(decode(&blocks).unwrap_err(), CodecError::FeatureLevel { found, known });
    for found in 0..FEATURE_LEVEL_MIN {
        blocks[0][3] = found as u8;
        assert_eq!(decode(&blocks).unwrap_err(), CodecError::FeatureLevelTooOld { found });
    }
}

#[test]
fn restore_raises_only_the_levels_of_0_6_0_and_0_7_0() {
    let mut blocks = blocks(&samples::state());
    for level in 0..FEATURE_LEVEL_MIN {
        blocks[0][3] = level as u8;
        let mut decoder = StateDecoder::for_restore();
        let decoded = blocks.iter().try_for_each(|block| decoder.block(block));
        match level {
            9 | 10 => assert!(decoded.is_ok() && decoder.finish().unwrap() == samples::state()),
            found => assert_eq!(decoded, Err(CodecError::FeatureLevelTooOld { found })),
        }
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

/// The number of random inputs. All of them take half a minute, so only a full run has them.
fn cases() -> u32 {
    if std::env::var_os("PORTWARDEN_FULL").is_some() { 2000 } else { 200 }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: cases(),
        failure_persistence: None,
        ..Default::default()
    })]

    /// Peers and disks can deliver any bytes. Decoding them must return a value or an error, and
    /// never panic.
    #[test]
    fn decoding_damaged_values_never_panics(
        which in any::<prop::sample::Index>(),
        place in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        cut in proptest::option::of(any::<prop::sample::Index>()),
    ) {
        let all: Vec<Vec<u8>> = ENCODED.values().cloned().collect();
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

    /// The same for a whole table, whose records refer to each other. If it is accepted, all
    /// invariants hold.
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
