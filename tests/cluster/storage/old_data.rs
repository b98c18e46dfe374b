//! Data of an older format or a retired feature level is refused with advice, and no file changes.
//! The backups of the retired levels are restored.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use portwarden_runner::backups::restored;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::releases::{RELEASES, content, includes, stored_content, unpack};
use portwarden_runner::wait::wait_for;
use portwarden_table::FEATURE_LEVEL;
use serde_json::Value;

/// The content of all files below a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            all.extend(files(&path));
        } else {
            all.insert(path.clone(), fs::read(path).expect("a file"));
        }
    }
    all
}

fn unpack_refused(release: &str) -> Cluster {
    unpack(&Path::new(RELEASES).join(format!("refused/{release}.tar.gz")))
}

#[test]
fn data_of_an_older_format_is_refused_untouched() {
    let cluster = unpack_refused("0.5.0");
    let lines = [lines_with_directory(&cluster), lines_with_backup(&cluster)].concat();
    assert_refused(&cluster, lines, &["has format version", "to start anew", "`portwarden adopt`"]);
}

#[test]
fn directory_of_a_retired_level_is_refused_untouched() {
    for (release, level) in [("0.6.0", "feature level 9"), ("0.7.0", "feature level 10")] {
        let cluster = unpack_refused(release);
        let advice = [level, "with version 0.8.0", "set-feature-level 11"];
        assert_refused(&cluster, lines_with_directory(&cluster), &advice);
    }
}

#[test]
fn backup_of_a_retired_level_is_restored() {
    for (release, level) in [("0.6.0", 9), ("0.7.0", 10)] {
        let old = unpack_refused(release);
        let backup = old.dir().join("backup.snap");
        let summary = old.line(&format!("snapshot inspect {} -o json", backup.display())).ok();
        assert_eq!(summary["feature_level"], level);

        let new = restored(&old, &backup, 1);

        let (mut before, now) = (stored_content(&old), content(&new));
        forget_what_a_restore_changes(&mut before);
        assert!(includes(&now, &before), "{release}: {before}\n{now}");
        new.line(&format!("member set-feature-level {FEATURE_LEVEL}")).ok();
    }
}

/// A restore gives new tokens and versions, and each worker must be verified again.
fn forget_what_a_restore_changes(content: &mut Value) {
    let mut forget = |list: usize, fields: &[&str]| {
        for item in content[list].as_array_mut().expect("a list") {
            let item = item.as_object_mut().expect("an object");
            item.retain(|field, _| !fields.contains(&field.as_str()));
        }
    };
    let (allocations, workers) = (0, 1);
    forget(allocations, &["token", "version"]);
    forget(workers, &["phase", "phase_before", "version"]);
}

const NODE: &str = "--id 1 --initial-cluster 1=127.0.0.1:7701";

/// Each command that reads a data directory, with its exit code if it refuses that.
fn lines_with_directory(cluster: &Cluster) -> Vec<(String, i32)> {
    let dir = cluster.dir().display();
    vec![
        (format!("serve --data-dir {dir}/node-1"), 1),
        (format!("serve --data-dir {dir}/node-1 {NODE}"), 1),
        (format!("up --client-config {dir}/client.toml --data-dir {dir}/node-1"), 1),
        (format!("recover --from {dir}/node-1 --data-dir {dir}/new {NODE}"), 2),
    ]
}

fn lines_with_backup(cluster: &Cluster) -> Vec<(String, i32)> {
    let dir = cluster.dir().display();
    let up = format!("up --client-config {dir}/client.toml");
    vec![
        (format!("snapshot inspect {dir}/backup.snap"), 2),
        (format!("snapshot restore {dir}/backup.snap --data-dir {dir}/new {NODE}"), 2),
        (format!("{up} --data-dir {dir}/new --restore {dir}/backup.snap"), 2),
    ]
}

fn assert_refused(cluster: &Cluster, lines: Vec<(String, i32)>, advice: &[&str]) {
    let before = files(cluster.dir());
    for (line, code) in lines {
        let ran = cluster.cli(&line.split(' ').collect_vec());
        for text in advice {
            ran.refused(code, text);
        }
        assert!(files(cluster.dir()) == before, "`{line}` has changed a file");
        assert!(!cluster.dir().join("new").exists(), "{line}");
    }
}

#[test]
fn new_node_records_its_level_before_the_next_start() {
    let cluster = Cluster::start(1);
    let record = cluster.data_dir(0).join("oldest-level");
    wait_for("the record of the level", || record.exists().then_some(()));
}

/// The node then replays entries under the rules of both levels.
#[test]
fn snapshot_of_an_earlier_level_still_replaces_a_damaged_one() {
    let mut cluster = unpack(&Path::new(RELEASES).join("0.8.0.tar.gz"));
    cluster.spawn(0);
    cluster.leader();
    let allocations = cluster.list();
    cluster.line(&format!("member set-feature-level {FEATURE_LEVEL}")).ok();
    cluster.kill(0);

    let snapshots = cluster.data_dir(0).join("snapshots");
    let (newest, _) = files(&snapshots).pop_last().expect("a snapshot");
    fs::write(newest, "damaged").expect("the snapshot");
    cluster.spawn(0);
    cluster.leader();
    assert_eq!(cluster.list(), allocations);
}
