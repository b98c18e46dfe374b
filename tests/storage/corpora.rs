//! Runs the fuzz targets on their stored inputs (`fuzz/corpus`). This needs neither a fuzzer nor a
//! nightly compiler.

use std::fs;
use std::path::{Path, PathBuf};

use crate::examples::{self, UPDATE_COMMAND};

fn corpus(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target)
}

/// Runs a target on an input, and on damaged copies: truncated at about 64 positions, and with one
/// changed bit at each.
fn run_with_damage(target: portwarden_fuzzing::Target, name: &str, bytes: &[u8]) {
    let ran = std::panic::catch_unwind(|| {
        target(bytes);
        for at in (0..bytes.len()).step_by((bytes.len() / 64).max(1)) {
            target(&bytes[..at]);
            let mut changed = bytes.to_vec();
            changed[at] ^= 1 << (at % 8);
            target(&changed);
        }
    });
    assert!(ran.is_ok(), "{name}");
}

#[test]
fn targets_accept_stored_inputs() {
    for (name, target) in portwarden_fuzzing::TARGETS {
        let files: Vec<_> = fs::read_dir(corpus(name)).expect("a corpus").collect();
        assert!(!files.is_empty(), "{name} has no inputs");
        for file in files {
            let path = file.expect("an entry").path();
            run_with_damage(*target, &path.to_string_lossy(), &fs::read(&path).expect("a file"));
        }
    }
}

#[test]
fn targets_accept_each_example() {
    for (name, bytes) in examples::encoded() {
        run_with_damage(portwarden_fuzzing::log_entries, &name, &bytes);
        run_with_damage(portwarden_fuzzing::peer_messages, &name, &seeds::peer_message(&bytes));
        run_with_damage(portwarden_fuzzing::snapshot_blocks, &name, &bytes);
    }
}

/// A target returns at once for an input that it cannot decode, so an outdated input gives a fuzzer
/// nothing to start from.
#[test]
fn golden_inputs_have_the_current_format() {
    let keep = |target: &str, name: &str, bytes: &[u8]| {
        let path = corpus(target).join(name);
        if examples::is_updating() {
            fs::create_dir_all(corpus(target)).expect("a directory");
            fs::write(&path, bytes).expect("a file");
        }
        let is_current = fs::read(&path).is_ok_and(|stored| stored == bytes);
        assert!(is_current, "{} is outdated: run `{UPDATE_COMMAND}`", path.display());
    };
    seeds::stored_values(&keep);
    seeds::requests(&keep);
    seeds::texts(&keep);
}

/// The initial inputs of the fuzzers.
mod seeds {
    use portwarden_proto::{peer, v1};
    use portwarden_storage::codec::encode_payload;
    use prost::Message;

    use crate::examples;

    type Keep<'a> = dyn Fn(&str, &str, &[u8]) + 'a;

    /// A log entry as a peer sends it.
    pub fn peer_message(payload: &[u8]) -> Vec<u8> {
        let leader = Some(peer::LeaderId { term: 3, node: 1 });
        let id = Some(peer::LogId { leader, index: 7 });
        peer::Entry { id, payload: payload.to_vec().into() }.encode_to_vec()
    }

    /// Log entries and snapshots. One entry has all commands, so a change of the format rewrites
    /// few files.
    pub fn stored_values(keep: &Keep) {
        let encoded = examples::encoded();
        let all_commands = encode_payload(&examples::batch(&examples::commands()));
        keep("log_entries", "entry-all-commands", &all_commands);
        for name in ["entry-blank", "entry-membership", "entry-callers"] {
            keep("log_entries", name, &encoded[name]);
            keep("peer_messages", name, &peer_message(&encoded[name]));
        }
        for name in ["table-sample", "table-queue", "table-members"] {
            keep("snapshot_blocks", name, &encoded[name]);
        }
        keep("snapshot_files", "snapshot-file", &encoded["snapshot-file"]);
    }

    /// A request in the format of the target `requests`: one byte for its type, two for its length,
    /// and the message.
    fn framed(kind: u8, message: &impl Message) -> Vec<u8> {
        let bytes = message.encode_to_vec();
        let length = u16::try_from(bytes.len()).expect("a short message");
        [&[kind][..], &length.to_be_bytes(), &bytes].concat()
    }

    /// Requests for the life of an allocation: a worker, a gang, a confirmation, a conflict report
    /// and a release.
    pub fn requests(keep: &Keep) {
        let spec = v1::WorkerSpec {
            address: "h".into(),
            labels: [("zone".to_string(), "a".to_string())].into(),
            ranges: vec![v1::PortRange { name: "s".into(), first: 40_000, last: 40_009 }],
            reserved: vec![40_001],
            gpus: vec![v1::GpuSpec { memory_bytes: 1 << 30, ..Default::default() }],
            ..Default::default()
        };
        let register = v1::RegisterRequest { name: "w".into(), spec: Some(spec) };
        let counted = |n| v1::PortRequest {
            ports: Some(v1::port_request::Ports::Count(n)),
            ..Default::default()
        };
        let claim = |name: &str, placement| v1::Claim {
            name: name.into(),
            uid: "u".into(),
            placement: Some(placement),
            ports: vec![counted(2)],
            gpus: Some(v1::GpuRequest {
                count: 1,
                share: Some(v1::gpu_request::Share::MemoryBytes(1 << 20)),
                ..Default::default()
            }),
            ..Default::default()
        };
        let select = v1::Selection { selector: "zone in (a,b), !x".into(), policy: 1 };
        let claims = vec![
            claim("a", v1::claim::Placement::Worker("w".into())),
            claim("b", v1::claim::Placement::Select(select)),
        ];
        let allocate = v1::AllocateRequest { claims, ..Default::default() };
        let name = || "a".to_string();
        let confirm = v1::ConfirmRequest { name: name(), token: 2, ..Default::default() };
        let conflict = v1::ReportConflictRequest {
            name: name(),
            token: 2,
            version: 0,
            port: 40_000,
            ..Default::default()
        };
        let release = v1::ReleaseRequest {
            name: name(),
            authority: Some(v1::release_request::Authority::Token(2)),
            ..Default::default()
        };
        let ports = vec![40_003, 40_004];
        let quarantine = v1::QuarantineRequest {
            worker: "w".into(),
            ports: ports.clone(),
            reason: "seen".into(),
            ..Default::default()
        };
        let lift = v1::LiftQuarantineRequest { worker: "w".into(), ports, ..Default::default() };
        let phase = v1::SetPhaseRequest { name: "w".into(), phase: 2 };
        let all = [
            framed(0, &register),
            framed(1, &allocate),
            framed(2, &confirm),
            framed(11, &quarantine),
            framed(5, &conflict),
            framed(14, &v1::ListRequest::default()),
            framed(12, &lift),
            framed(9, &phase),
            framed(4, &release),
            framed(6, &v1::GrantRequest { ttl_ms: 5_000 }),
            framed(7, &v1::RevokeRequest { id: 7 }),
        ];
        for (at, request) in all.iter().enumerate() {
            keep("requests", &format!("one-{at}"), request);
        }
        keep("requests", "story", &all.concat());
    }

    /// Configuration files, command lines and values of flags.
    pub fn texts(keep: &Keep) {
        let config = "id = 1\ndata-dir = \"./n1\"\nlisten = \"127.0.0.1:1\"\nsnapshot-every = 50\n\
                      low-space = \"8MiB\"\nquarantine = \"5m\"\ninsecure = true\n";
        keep("config", "node", config.as_bytes());
        let gang = "claims:\n- {name: a, worker: w, ports: [{count: 2}]}\n- name: b\n  selector: \
                    zone=a\n  gpus: {count: 1, memory: 8GiB}\n";
        keep("config", "gang", gang.as_bytes());
        let lines = [
            "allocate a --worker w --ports 2 --port http=40001 --gpus 1 --gpu-memory 8GiB",
            "worker register w --address h --range s=1-9 --reserve 3 --gpu memory=24GiB,uuid=U",
            "run a --selector zone=a,!x --ports 1 --lease-ttl 5s -- ./serve --port {port}",
            "serve --id 1 --data-dir d --initial-cluster 1=127.0.0.1:1,2=127.0.0.1:2",
            "report-conflict a --token 7 --port 40001 -o json --timeout 3s",
            "member add 4 --peer h:1 --client h:2",
        ];
        for (at, line) in lines.iter().enumerate() {
            keep("command_lines", &format!("line-{at}"), line.as_bytes());
        }
        let values = [
            "zone in (a,b), tier!=x, !y",
            "1h 30m",
            "8GiB",
            "http=40001",
            "40000-40063",
            "service=1-9",
            "k=v",
            "h:1",
            "memory=24GiB,model=RTX4090,uuid=GPU-1",
            "1=h:1,2=h:2",
        ];
        for (at, value) in values.iter().enumerate() {
            keep("values", &format!("value-{at}"), value.as_bytes());
        }
    }
}
