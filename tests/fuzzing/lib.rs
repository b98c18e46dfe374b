//! The fuzz targets: one function for each, which accepts any bytes. A target must never panic, and
//! everything that it accepts must be valid. `tests/storage/corpora.rs` also runs the targets on
//! the stored inputs, without a fuzzer.

use portwarden_grpc::replay::Request;
use portwarden_proto::{peer, v1};
use portwarden_storage::codec;
use portwarden_table::{Millis, Origin, State, apply, check_invariants, settle};
use prost::Message;

/// A fuzz target.
pub type Target = fn(&[u8]);

/// All targets, by the name of their corpus.
pub const TARGETS: &[(&str, Target)] = &[
    ("requests", requests),
    ("peer_messages", peer_messages),
    ("log_entries", log_entries),
    ("snapshot_blocks", snapshot_blocks),
    ("snapshot_files", snapshot_files),
    ("config", config),
    ("command_lines", command_lines),
    ("values", values),
];

/// Applies client requests to an empty table, one after the other. Each is one byte for its type,
/// two for its length, and the message. The invariants of the table must hold afterwards.
pub fn requests(mut bytes: &[u8]) {
    let mut state = State::default();
    while let Some((request, rest)) = next_request(bytes) {
        bytes = rest;
        let Some(request) = request else { continue };
        match request.command(Millis(60_000)) {
            Ok(Some(command)) => {
                let (applied, _) = apply(&mut state, &Origin::default(), &command);
                let _ = request.answer(applied, &state); // a refusal is a valid response
                settle(&mut state, &Origin::default());
            }
            Ok(None) => drop(request.read(&state)),
            Err(_) => {}
        }
    }
    check_invariants(&state).expect("the invariants");
}

/// Splits off the next request. The inner value is `None` if the message is not valid protobuf, and
/// the result is `None` at the end of the input.
fn next_request(bytes: &[u8]) -> Option<(Option<Request>, &[u8])> {
    let (kind, rest) = bytes.split_first()?;
    let (length, rest) = rest.split_first_chunk::<2>()?;
    let (message, rest) = rest.split_at(rest.len().min(u16::from_be_bytes(*length).into()));
    macro_rules! kinds {
        ($($name:ident: $message:ident,)*) => {{
            let kinds: &[fn(&[u8]) -> Option<Request>] =
                &[$(|bytes| v1::$message::decode(bytes).ok().map(Request::$name),)*];
            kinds[usize::from(*kind) % kinds.len()](message)
        }};
    }
    let request = kinds! {
        Register: RegisterRequest,
        Allocate: AllocateRequest,
        Confirm: ConfirmRequest,
        Attach: AttachRequest,
        Release: ReleaseRequest,
        ReportConflict: ReportConflictRequest,
        GrantLease: GrantRequest,
        RevokeLease: RevokeRequest,
        Update: UpdateRequest,
        SetPhase: SetPhaseRequest,
        Remove: RemoveRequest,
        Quarantine: QuarantineRequest,
        LiftQuarantine: LiftQuarantineRequest,
        Get: GetRequest,
        List: ListRequest,
        GetWorker: GetWorkerRequest,
        GetLease: GetLeaseRequest,
        KeepAlive: KeepAliveRequest,
        Stop: StopRequest,
        Cancel: CancelRequest,
        SetQuota: SetQuotaRequest,
        Await: AwaitRequest,
        ListQueue: ListQueueRequest,
        UpdateAllocation: UpdateAllocationRequest,
        TakeOver: TakeOverRequest,
    };
    Some((request, rest))
}

/// Decodes a log entry as a peer sends it. Encoding and decoding it again must not change it.
pub fn peer_messages(bytes: &[u8]) {
    if let Ok(entry) = peer::Entry::decode(bytes)
        && let Ok(again) = portwarden_raft::reread_entry(entry)
    {
        let once_more = portwarden_raft::reread_entry(again.clone());
        assert_eq!(once_more, Ok(again), "encoding and decoding must not change it");
    }
}

/// Decodes a log entry as it is on disk, encodes it again, and applies it to an empty table.
pub fn log_entries(bytes: &[u8]) {
    let Ok(payload) = codec::decode_payload(&bytes.to_vec().into()) else { return };
    let codec::Payload::Batch(batch) = &payload else {
        let written = codec::encode_payload(&payload);
        assert_eq!(codec::decode_payload(&written).as_ref(), Ok(&payload));
        return;
    };
    // A new batch, so that the commands are really encoded. The decoded one still has its original
    // bytes.
    let callers = batch.callers().map(|caller| (1, caller.cloned())).collect();
    let written = codec::Batch::with_callers(batch.at(), batch.commands().to_vec(), callers);
    let read = codec::decode_payload(written.payload());
    assert_eq!(read, Ok(codec::Payload::Batch(written)));
    let mut state = State::default();
    let origin = Origin { at: batch.at(), ..Origin::default() };
    for command in batch.commands() {
        apply(&mut state, &origin, command);
    }
    check_invariants(&state).expect("the invariants");
}

/// Decodes one block of a snapshot. The result must be an error or a valid table, which survives
/// encoding and decoding.
pub fn snapshot_blocks(bytes: &[u8]) {
    let mut decoder = codec::StateDecoder::default();
    if decoder.block(bytes).is_err() {
        return;
    }
    let Ok(state) = decoder.finish() else { return };
    let mut again = codec::StateDecoder::default();
    let written = codec::encode_state(&state, 1 << 16, |block| again.block(block));
    written.expect("an encoded table can be decoded");
    assert_eq!(again.finish().as_ref(), Ok(&state), "encoding and decoding must not change it");
}

/// Loads a snapshot file as a peer sends it. The checksum always fits, so the fuzzer reaches the
/// code behind it.
pub fn snapshot_files(bytes: &[u8]) {
    let dir = tempfile::tempdir().expect("a directory");
    let store = portwarden_storage::SnapshotStore::open(dir.path()).expect("a store");
    let mut incoming = store.receive().expect("a file");
    incoming.write(bytes).expect("a write");
    let crc32 = crc32fast::hash(bytes);
    if let Ok(file) = incoming.finish(bytes.len() as u64, crc32)
        && let Ok(state) = file.load()
    {
        check_invariants(&state).expect("the invariants");
    }
}

/// Parses configuration files and gang files.
pub fn config(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        portwarden_cli::fuzz::config(text);
        portwarden_cli::fuzz::gang(text);
    }
}

/// Parses the arguments of the command line.
pub fn command_lines(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        portwarden_cli::fuzz::command_line(text);
    }
}

/// Parses the values of flags.
pub fn values(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        portwarden_cli::fuzz::value(text);
    }
}
