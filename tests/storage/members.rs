//! The members in log entries and snapshots: their encoding, and malformed lists.

use portwarden_storage::codec::{self, *};
use portwarden_table::{State, digest};

fn membership() -> MembershipRecord {
    let member = Member {
        cluster_id: "c".into(),
        peer: "p".into(),
        client: "q".into(),
        incarnation: "i".into(),
        begins_at_level: 0,
        fingerprint: None,
        certificate: "n".into(),
    };
    MembershipRecord { configs: vec![[1].into()], nodes: [(1, member)].into() }
}

/// A single set of voters with the id 1, and a single member: id 1, `c`, `p`, `q`, `i`, level 0, `n`.
const MEMBERSHIP: &[u8] = b"\x01\x01\x01\x01\x01\x01c\x01p\x01q\x01i\x00\x01n";

#[test]
fn membership_contains_incarnations() {
    let entry = [b"E\x02\x02", MEMBERSHIP].concat();
    assert_eq!(codec::encode_payload(&Payload::Membership(membership())), entry);
    assert_eq!(codec::decode_payload(&entry.clone().into()), Ok(Payload::Membership(membership())));

    let head = SnapshotHead { membership: membership(), ..SnapshotHead::default() };
    let bytes = [b"H\x02\x00\x00", MEMBERSHIP].concat();
    assert_eq!(codec::encode_head(&head), bytes);
    assert_eq!(codec::decode_head(&bytes), Ok(head));
}

fn read(bytes: &[u8]) -> Result<State, String> {
    let mut decoder = StateDecoder::default();
    decoder.block(bytes).and_then(|()| decoder.finish()).map_err(|error| error.to_string())
}

#[test]
fn snapshot_contains_all_former_members() {
    let mut state = State::at_level(4);
    let written = |state: &State| {
        let mut bytes = Vec::new();
        let sink = |block: &[u8]| {
            bytes.extend_from_slice(block);
            Ok::<_, ()>(())
        };
        codec::encode_state(state, 1 << 20, sink).unwrap();
        bytes
    };
    let header = |lists: u8| [&b"R\x02\x00\x04\x00\x00\x00\x00\x00\x01"[..], &[lists]].concat();
    assert_eq!(written(&state), header(0), "no list of members if there are none");
    state.remember_member(7, "i");
    state.remember_member(8, "");
    let bytes = [&header(1)[..], b"\x05\x02\x07\x01i\x08\x00"].concat();
    assert_eq!(written(&state), bytes);
    let found = read(&bytes).unwrap();
    assert_eq!((digest(&found), &found), (digest(&state), &state));

    let twice = [&bytes[..], b"\x05\x01\x09\x00"].concat();
    assert!(read(&twice).unwrap_err().contains("out of place"));
    for wrong in [&b"\x05\x00"[..], b"\x05\x02\x08\x00\x07\x00", b"\x05\x02\x07\x00\x07\x00"] {
        let why = read(&[&header(1)[..], wrong].concat()).unwrap_err();
        assert!(why.contains("empty or out of order"), "{why}");
    }
}
