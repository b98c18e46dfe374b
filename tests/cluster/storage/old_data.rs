//! Data of an older format is refused with advice, and no file changes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use portwarden_runner::releases::{RELEASES, unpack};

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
fn old_directory_and_backup_are_refused_untouched() {
    let cluster = unpack(&Path::new(RELEASES).join("refused/0.5.0.tar.gz"));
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
        for text in ["has format version", "to start anew", "`portwarden adopt`"] {
            ran.refused(code, text);
        }
        assert!(files(cluster.dir()) == before, "`{line}` has changed a file");
        assert!(!cluster.dir().join("new").exists(), "{line}");
    }
}
