//! The program and the data of earlier releases.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::cli::binary;
use crate::cluster::Cluster;

/// The environment variable with the path of the program of the baseline.
const BASELINE: &str = "PORTWARDEN_BASELINE";
/// The directory with the data of the releases.
pub const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../upgrade");

pub fn baseline() -> PathBuf {
    std::env::var_os(BASELINE).map_or(binary().into(), PathBuf::from)
}

/// The version of the baseline, if `UPDATE_GOLDENFILES` asks for archives of its data.
pub fn release_to_record() -> Option<String> {
    std::env::var_os("UPDATE_GOLDENFILES")?;
    let output = Command::new(std::env::var_os(BASELINE)?).arg("--version").output();
    let version = String::from_utf8(output.expect("the program runs").stdout).expect("text");
    Some(version.trim().trim_start_matches("portwarden ").into())
}

/// The peer address of the node in the data of the releases. It has no port of this machine, so the
/// data can be opened on each one.
const PEER: &str = "node-1:7701";

/// Prepares the node of a cluster whose directory has the data of a release, or will have it.
pub fn prepare_for_data() -> Cluster {
    let mut cluster = Cluster::prepare(1);
    cluster.nodes[0].entry[1] = format!("1={PEER}");
    cluster.flags = ["--advertise-peer", PEER, "--snapshot-every", "20"].map(String::from).into();
    cluster
}

pub fn tar(command: &mut Command) {
    let ran = command.status().expect("tar runs");
    assert!(ran.success(), "tar ended with {ran}");
}

/// Prepares a cluster whose directory has the files of an archive.
pub fn unpack(archive: &Path) -> Cluster {
    let cluster = prepare_for_data();
    tar(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(cluster.dir()));
    cluster
}

/// Everything that the table contains, as the command line shows it.
pub fn content(cluster: &Cluster) -> Value {
    let list = |of: &[&str]| cluster.cli(&[of, &["list", "-o", "json"]].concat()).ok();
    serde_json::json!([list(&[]), list(&["worker"]), list(&["lease"])])
}

/// Whether a value has everything that an earlier version returned. Later versions can add fields.
pub fn includes(now: &Value, before: &Value) -> bool {
    match (now, before) {
        (Value::Object(now), Value::Object(before)) => before
            .iter()
            .all(|(name, before)| now.get(name).is_some_and(|now| includes(now, before))),
        (Value::Array(now), Value::Array(before)) => {
            now.len() == before.len()
                && now.iter().zip(before).all(|(now, before)| includes(now, before))
        }
        _ => now == before,
    }
}

/// The [`content`] that the release has recorded in its archive.
pub fn stored_content(cluster: &Cluster) -> Value {
    let json = std::fs::read(cluster.dir().join("content.json")).expect("the content");
    serde_json::from_slice(&json).expect("JSON")
}
