//! A backup is stored, or its failure is reported. It replaces nothing but an earlier backup.

use std::io::{self, Read as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::{FileTypeExt as _, symlink};
use std::process::Command;
use std::{fs, thread};

use portwarden_runner::cli::{binary, must_run, path_text};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;

#[test]
fn only_an_earlier_backup_is_replaced() {
    let cluster = Cluster::start(1);
    let [file, link, pipe] = ["file", "ca.crt", "pipe"].map(|name| cluster.dir().join(name));
    fs::write(&file, "precious").unwrap();
    symlink(&file, &link).unwrap();
    must_run(Command::new("mkfifo").arg(&pipe));

    for path in [&link, &pipe, cluster.dir()] {
        cluster.cli(&["snapshot", "save", &path_text(path)]).refused(2, "must be a regular file");
    }
    cluster.cli(&["snapshot", "save", &path_text(&file)]).refused(4, "exists and is no backup");
    cluster.line("snapshot save -").refused(2, "cannot go to stdout");
    let create_ca = format!("certs init --force --dir {}", cluster.dir().display());
    cluster.line(&create_ca).refused(2, "must be a regular file");

    assert!(link.is_symlink() && pipe.metadata().unwrap().file_type().is_fifo());
    assert_eq!(fs::read_to_string(&file).unwrap(), "precious");

    // The first backup replaces an empty file, such as `mktemp` creates.
    fs::write(&file, "").unwrap();
    let [first, second] = [(); 2].map(|()| {
        let saved = cluster.cli(&["snapshot", "save", &path_text(&file), "-o", "json"]).ok();
        saved["written_at_ms"].as_u64().unwrap()
    });
    assert!(first <= second);
}

/// Starts a proxy that closes each connection after this many bytes from the node. Returns its
/// address.
fn cutting_proxy(node: String, bytes: u64) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let relay = move |client: TcpStream| -> io::Result<()> {
        let node = TcpStream::connect(&node)?;
        thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut &client, &mut &node));
            let _ = io::copy(&mut (&node).take(bytes), &mut &client);
            client.shutdown(Shutdown::Both)
        })
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let relay = relay.clone();
            thread::spawn(move || relay(client));
        }
    });
    address
}

/// gardener/etcd-backup-restore-45
#[test]
fn transfer_that_always_begins_anew_times_out() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 49_999);
    cluster.large_gang("w", "a").ok();
    let file = path_text(&cluster.dir().join("backup"));
    let bytes = cluster.cli(&["snapshot", "save", &file, "-o", "json"]).ok()["bytes"].as_u64();
    fs::remove_file(&file).unwrap();

    let proxy = cutting_proxy(cluster.nodes[0].client(), bytes.unwrap() * 3 / 4);
    let mut command = Command::new(binary());
    command.args(["snapshot", "save", &file, "--timeout", "3s"]);
    command.args(["--endpoints", &proxy, "--only-endpoints"]);
    let mut save = Spawned::start(&cluster, "snapshot save".into(), command);
    assert_eq!(save.ended(), 6, "{}", save.stderr());
    assert!(!fs::exists(&file).unwrap());
}

/// gardener/etcd-backup-restore-62
#[test]
fn failing_backups_of_a_follower_are_a_problem_until_one_succeeds() {
    let mut cluster = Cluster::start(3);
    let follower = (cluster.leader() + 1) % 3;
    let obstacle = cluster.dir().join("obstacle");
    fs::write(&obstacle, "").unwrap();
    let dir = path_text(&obstacle.join("backups"));
    let flags = ["--backup-dir", &dir, "--backup-every", "1s"];
    cluster.node_flags.insert(follower, flags.map(String::from).into());
    cluster.terminate(follower);
    cluster.spawn(follower);

    let leader = cluster.nodes[cluster.leader()].client();
    let problem = wait_for("the problem", || {
        let status = cluster.cli_at(&leader, &["status", "-o", "json"]).json()?;
        let mut problems = status["problem_details"].as_array()?.iter();
        problems.find(|problem| problem["kind"] == "BACKUP_FAILS").cloned()
    });
    assert_eq!(problem["subject"]["member"], cluster.nodes[follower].id);
    let text = problem["text"].as_str().unwrap();
    assert!(text.contains(&dir) && text.contains("Not a directory"), "{text}");
    wait_for("a check of the members to pass", || {
        (cluster.line("status --check --members").code() == 0).then_some(())
    });
    assert_eq!(cluster.line("status --check").code(), 1);

    fs::remove_file(&obstacle).unwrap();
    cluster.wait_until_healthy();
}
