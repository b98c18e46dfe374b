//! The nodes of a replaced cluster return. Clients of the successor refuse them, and `status`
//! reports them.

use std::fs;
use std::path::Path;
use std::process::Command;

use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;

/// A command of a user who saves the replaced clusters in `cache`.
fn command(cache: &Path, endpoints: &str, line: &str) -> Command {
    let mut command = Command::new(binary());
    command.env("XDG_CACHE_HOME", cache).args(["--endpoints", endpoints]).args(line.split(' '));
    command
}

fn cli(cache: &Path, endpoints: &str, line: &str) -> CliOutput {
    CliOutput::of(&[line], &mut command(cache, endpoints, line))
}

/// The flags with which `recover` and `snapshot restore` create this cluster.
fn flags_of(new: &Cluster) -> String {
    format!(
        "--data-dir {} --id 1 --initial-cluster {}",
        new.data_dir(0).display(),
        new.initial_cluster()
    )
}

#[test]
fn clients_of_a_recovered_cluster_refuse_the_old_nodes() {
    let mut old = Cluster::start(3);
    old.worker("w", 40_063);
    let survivor = old.leader();
    let old_id = old.cli(&["status", "-o", "json"]).ok()["cluster_id"].clone();
    let old_id = old_id.as_str().expect("an id");
    old.terminate(survivor);
    old.kill_all();
    let mut new = Cluster::prepare(1);
    let cache = new.dir().join("cache");
    let (old_nodes, both) = (old.endpoints(), format!("{},{}", old.endpoints(), new.endpoints()));
    let from = old.data_dir(survivor);
    let recovered =
        cli(&cache, &both, &format!("recover --from {} {}", from.display(), flags_of(&new)));
    recovered.ok();
    new.spawn(0);
    cli(&cache, &both, "worker verify w --timeout 60s").ok();
    let (runtime, client) = connect_client(&new);
    runtime.block_on(client.status()).expect("the status");

    let returning = [(survivor + 1) % 3, (survivor + 2) % 3];
    for at in returning {
        old.spawn(at);
    }
    old.leader();
    let allocate = "allocate a --worker w --ports 1";
    let file = cache.join("portwarden/members/replaced").join(old_id);
    cli(&cache, &old_nodes, allocate).refused(6, &format!("delete {}", file.display()));
    cli(&cache, &both, allocate).ok();
    assert!(old.list().is_empty());
    assert!(recovered.stderr().contains("must stay off"), "{}", recovered.stderr());

    let agent = command(&cache, &old_nodes, "agent --worker w --timeout 1s");
    Spawned::start(&new, "agent".into(), agent).wait_for_stderr("belongs to the replaced cluster");
    // This client has no directory, and gets the old endpoints while it runs.
    let (_runtime, of_old) = connect_client(&old);
    client.switch_to(&of_old);
    let error = runtime.block_on(client.failing_fast().status()).expect_err("a refusal");
    assert!(error.is_replaced(), "{error}");

    wait_for("both old nodes in the metric", || {
        (new.metric(0, "portwarden_replaced_nodes_alive")? == 2.0).then_some(())
    });
    let status = cli(&cache, &both, "status --check -o json");
    let problem = format!("{old_id} is running at {}", old.nodes[returning[0]].peer());
    assert!(status.code() == 1 && status.stdout().contains(&problem), "{}", status.stdout());

    fs::remove_file(file).expect("the file in the error");
    let status = cli(&cache, &old_nodes, "status -o json").ok();
    assert!(status["problems"].to_string().contains("has replaced this cluster"), "{status}");
    old.kill_all();
    wait_for("a healthy successor", || {
        (cli(&cache, &both, "status --check").code() == 0).then_some(())
    });
}

#[test]
fn restore_replaces_the_old_cluster_only_on_request() {
    let old = Cluster::start(1);
    let cache = old.dir().join("cache");
    let backup = old.dir().join("backup").display().to_string();
    old.cli(&["snapshot", "save", &backup]).ok();
    let use_restored = |flag: &str| {
        let mut new = Cluster::prepare(1);
        cli(
            &cache,
            &old.endpoints(),
            &format!("snapshot restore {backup} {}{flag}", flags_of(&new)),
        )
        .ok();
        new.spawn(0);
        cli(&cache, &new.endpoints(), "list --timeout 60s").ok();
    };
    use_restored("");
    cli(&cache, &old.endpoints(), "status --check").ok();
    use_restored(" --replace --force");
    cli(&cache, &old.endpoints(), "status --check").refused(6, "belongs to the replaced cluster");
}

#[test]
fn restore_of_one_node_locks_no_client_out_of_the_others() {
    let mut cluster = Cluster::start(3);
    let cache = cluster.dir().join("cache");
    let backup = cluster.dir().join("backup").display().to_string();
    cluster.cli(&["snapshot", "save", &backup]).ok();
    cluster.kill(0);

    let mut new = Cluster::prepare(3);
    let (old_nodes, restored) = (cluster.endpoints(), new.nodes[0].client());
    let restore = format!("snapshot restore {backup} {} --replace", flags_of(&new));
    cli(&cache, &old_nodes, &restore).refused(4, "2 of its 3 voters answer");
    assert!(!new.data_dir(0).exists());

    cli(&cache, &old_nodes, &format!("{restore} --force")).ok();
    new.spawn(0);
    let status = cli(&cache, &restored, "status -o json --timeout 60s").ok();
    assert!(!status["problems"].to_string().contains("replaced"), "{status}");
    cli(&cache, &old_nodes, "list --timeout 60s").ok();

    // A minority does not prevent a restore.
    cluster.kill(1);
    new.kill(0);
    fs::remove_dir_all(new.data_dir(0)).expect("the restored directory");
    cli(&cache, &old_nodes, &restore).ok();
}
