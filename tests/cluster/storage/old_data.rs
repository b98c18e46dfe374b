//! Data of an older format or a retired feature level is refused with advice, and no file changes.
//! After a rise of the level, a node drops the data that a later release would refuse.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use portwarden_runner::releases::{RELEASES, unpack};
use portwarden_runner::wait::wait_for;
use portwarden_storage::DataDir;
use portwarden_table::FEATURE_LEVEL;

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

#[test]
fn data_of_an_older_format_is_refused_untouched() {
    assert_refused("0.5.0", &["has format version", "to start anew", "`portwarden adopt`"]);
}

#[test]
fn data_of_a_retired_level_is_refused_untouched() {
    assert_refused("0.7.0", &["feature level 10", "with version 0.8.0", "set-feature-level 11"]);
}

/// Passes the data directory and the backup of a release to each command that reads them.
fn assert_refused(release: &str, advice: &[&str]) {
    let cluster = unpack(&Path::new(RELEASES).join(format!("refused/{release}.tar.gz")));
    let before = files(cluster.dir());
    let dir = cluster.dir().display();
    let (old, backup) = (format!("{dir}/node-1"), format!("{dir}/backup.snap"));
    let node = "--id 1 --initial-cluster 1=127.0.0.1:7701";
    let up = format!("up --client-config {dir}/client.toml");
    for (line, code) in [
        (format!("serve --data-dir {old}"), 1),
        (format!("serve --data-dir {old} {node}"), 1),
        (format!("{up} --data-dir {old}"), 1),
        (format!("recover --from {old} --data-dir {dir}/new {node}"), 2),
        (format!("snapshot inspect {backup}"), 2),
        (format!("snapshot restore {backup} --data-dir {dir}/new {node}"), 2),
        (format!("{up} --data-dir {dir}/new --restore {backup}"), 2),
    ] {
        let ran = cluster.cli(&line.split(' ').collect_vec());
        for text in advice {
            ran.refused(code, text);
        }
        assert!(files(cluster.dir()) == before, "`{line}` has changed a file");
        assert!(!cluster.dir().join("new").exists(), "{line}");
    }
}

/// In a version without a new level, this shows only that the data is still usable afterwards.
#[test]
fn rise_of_the_level_drops_all_older_data_even_across_a_crash() {
    let mut cluster = unpack(&Path::new(RELEASES).join("0.8.0.tar.gz"));
    let dir = cluster.data_dir(0);
    let record = dir.join("oldest-level");
    cluster.spawn(0);
    cluster.leader();
    let allocations = cluster.list();

    cluster.line(&format!("member set-feature-level {FEATURE_LEVEL}")).ok();
    cluster.kill(0);
    cluster.spawn(0);
    wait_for("the node to record the new level", || {
        (fs::read_to_string(&record).ok()? == format!("{FEATURE_LEVEL}\n")).then_some(())
    });
    cluster.kill(0);

    // Without the record, the level comes from the log and the snapshots themselves.
    fs::remove_file(&record).expect("the record");
    let oldest = DataDir::open(&dir, 0).expect("the directory").oldest_level();
    assert_eq!(oldest.expect("its data"), Some(FEATURE_LEVEL));

    // The node still has a fallback for its newest snapshot.
    let (newest, _) = files(&dir.join("snapshots")).pop_last().expect("a snapshot");
    fs::write(newest, "damaged").expect("the snapshot");
    cluster.spawn(0);
    cluster.leader();
    assert_eq!(cluster.list(), allocations);
}
