//! Restores backups, and copies data directories.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::cli::path_text;
use crate::cluster::Cluster;

/// Restores a backup for the first node of a new cluster, and starts all its nodes.
pub fn restored(from: &Cluster, file: &Path, nodes: usize) -> Cluster {
    let mut new = Cluster::prepare(nodes);
    let dir = path_text(&new.data_dir(0));
    let list = new.initial_cluster();
    let args = [
        "snapshot",
        "restore",
        &path_text(file),
        "--data-dir",
        &dir,
        "--id",
        "1",
        "--initial-cluster",
    ];
    from.cli(&[&args[..], &[list.as_str()]].concat()).ok();
    for at in 0..new.nodes.len() {
        new.spawn(at);
    }
    new.leader();
    new
}

/// Asserts that two tables are equal except for tokens and versions, which change in a restore.
pub fn same_holdings(a: &[Value], b: &[Value]) {
    let plain = |list: &[Value]| {
        let bare = |a: &Value| {
            let mut a = a.clone();
            let fields = a.as_object_mut().expect("an object");
            fields.remove("token");
            fields.remove("first_token");
            fields.remove("version");
            a
        };
        list.iter().map(bare).collect::<Vec<_>>()
    };
    assert_eq!(plain(a), plain(b));
}

/// Copies a data directory.
pub fn copy_dir(from: &Path, to: &Path) {
    let copied = Command::new("cp").args(["-a"]).args([from, to]).status().expect("cp runs");
    assert!(copied.success());
}
