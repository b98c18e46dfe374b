//! Kills a restore and a recovery with `strace`, after they have written the table.

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;

use portwarden_runner::cli::{binary, path_text};
use portwarden_runner::cluster::Cluster;
use portwarden_storage::HISTORY_FILE;

/// Runs a command, and kills it when it opens a history in the data directory.
fn kill_at_history(data_dir: &Path, args: &[&str]) {
    let mut strace = Command::new("strace");
    strace.args(["-f", "-e", "trace=openat", "-e", "inject=openat:signal=KILL"]);
    for dir in [data_dir, &data_dir.join(".restore")] {
        strace.arg("-P").arg(dir.join(HISTORY_FILE));
    }

    let output = strace.arg(binary()).args(args).output().expect("strace runs");
    assert!(output.status.signal().is_some(), "{output:?}");
}

#[test]
fn restore_that_is_killed_at_the_history_can_be_repeated() {
    let history = ["history", "-o", "json", "--timeout", "60s"];
    let mut old = Cluster::start(1);
    old.worker("w", 40_063);
    old.cli(&["allocate", "ended", "--worker", "w", "--ports", "1", "--bound"]).ok();
    old.cli(&["release", "ended", "--force"]).ok();
    assert_eq!(old.cli(&history).ok()[0]["end"]["cause"], "forced");

    let backup = path_text(&old.dir().join("backup.snap"));
    old.cli(&["snapshot", "save", &backup, "--history"]).ok();
    assert_eq!(old.terminate(0), Some(0));
    let survivor = path_text(&old.data_dir(0));

    for command in [["snapshot", "restore", &backup], ["recover", "--from", &survivor]] {
        let mut new = Cluster::prepare(1);
        let (dir, members) = (path_text(&new.data_dir(0)), new.initial_cluster());
        let flags = ["--data-dir", &dir, "--id", "1", "--initial-cluster", &members];
        let args = [&command[..], &flags[..]].concat();

        kill_at_history(&new.data_dir(0), &args);
        new.cli(&args).ok();

        new.spawn(0);
        new.leader();
        assert_eq!(new.cli(&history).ok()[0]["end"]["cause"], "forced", "{command:?}");
    }
}
