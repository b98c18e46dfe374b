//! The nodes of a replaced cluster return. Clients of the successor refuse them, and `status`
//! reports them.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::members::start_joining;
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::spawned::Spawned;
use portwarden_runner::tls::{self, Certificates};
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
    assert_eq!(status.code(), 1, "{}", status.stdout());
    let running = problems::of_kind(&status.json().expect("a status"), Kind::PredecessorRuns);
    let peer = old.nodes[returning[0]].peer();
    assert!(running.iter().any(|problem| problem.to_string().contains(&peer)), "{running:?}");

    fs::remove_file(file).expect("the file in the error");
    let status = cli(&cache, &old_nodes, "status -o json").ok();
    assert!(problems::has(&status, Kind::ClusterReplaced), "{status}");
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
    cli(&cache, &old_nodes, &restore).refused(4, "may still run");
    assert!(!new.data_dir(0).exists());

    cli(&cache, &old_nodes, &format!("{restore} --force")).ok();
    new.spawn(0);
    let status = cli(&cache, &restored, "status -o json --timeout 60s").ok();
    for kind in [Kind::PredecessorRuns, Kind::ClusterReplaced] {
        assert!(!problems::has(&status, kind), "{status}");
    }
    cli(&cache, &old_nodes, "list --timeout 60s").ok();

    // One member is enough, because it may serve with nodes that have joined after the backup.
    cluster.kill(1);
    new.kill(0);
    fs::remove_dir_all(new.data_dir(0)).expect("the restored directory");
    cli(&cache, &old_nodes, &restore).refused(4, &cluster.nodes[2].peer());
    cluster.pause(2);
    cli(&cache, &old_nodes, &restore).refused(4, "of node 3 accepts connections");
    cluster.kill(2);
    cli(&cache, &old_nodes, &restore).ok();
}

#[test]
fn empty_nodes_at_the_old_addresses_do_not_prevent_a_restore() {
    let certificates = Certificates::new();
    let mut cluster = tls::cluster(&certificates);
    let admin = certificates.flags("admin");
    let backup = cluster.dir().join("backup").display().to_string();
    tls::call(&cluster, &admin, &format!("snapshot save {backup}")).ok();

    cluster.kill_all();
    for at in 0..3 {
        fs::remove_dir_all(cluster.data_dir(at)).expect("the data directory");
    }
    for at in [1, 2] {
        cluster.spawn(at);
        wait_for("the empty node", || TcpStream::connect(cluster.nodes[at].peer()).ok());
    }

    let restore = format!("snapshot restore {backup} {} --replace", flags_of(&cluster));
    cluster.line(&restore).refused(4, "accepts connections");
    let node = certificates.flags(&tls::certificate_name(&cluster.nodes[0]));
    wait_for("both nodes to report that they are empty", || {
        (tls::call(&cluster, &node, &restore).code() == 0).then_some(())
    });
    cluster.spawn(0);
    tls::call(&cluster, &admin, "list --timeout 60s").ok();
}

/// The survivors are two spares, so no count of voters can protect the newer one.
#[test]
fn recovery_leads_to_the_survivor_with_the_newest_log() {
    let mut cluster = Cluster::start(1);
    let [current, stale] = [2, 3].map(|id| start_joining(&mut cluster, id));
    let grant_until_replicated = |cluster: &Cluster, name: &str, at: usize| {
        cluster.line(&format!("allocate {name} --worker w --ports 1")).ok();
        let list = ["list", "--stale", "--only-endpoints"];
        wait_for("the grant on the spare", || {
            cluster.cli_at(&cluster.nodes[at].client(), &list).stdout().contains(name).then_some(())
        });
    };
    cluster.worker("w", 40_063);
    grant_until_replicated(&cluster, "first", stale);
    cluster.kill(stale);
    grant_until_replicated(&cluster, "second", current);
    cluster.kill(0);

    let recover = |cluster: &Cluster, at: usize, flags: &str| {
        cluster.line(&format!("recover --data-dir {} {flags}", cluster.data_dir(at).display()))
    };
    let refused = recover(&cluster, stale, "-o table");
    refused.refused(4, "error: first find the survivor with the newest log");
    refused.refused(4, &cluster.nodes[current].peer());

    cluster.kill(current);
    let log_end = |at| {
        let end = recover(&cluster, at, "--inspect -o json").ok();
        ["term", "leader", "index"].map(|field| end[field].as_u64().expect("a number"))
    };
    assert!(log_end(current) > log_end(stale));

    // A node of another cluster is no survivor.
    fs::remove_dir_all(cluster.data_dir(0)).expect("the data directory");
    cluster.spawn(0);
    cluster.leader();
    let recovered = wait_for("the recovery", || recover(&cluster, current, "-o json").json());
    assert_eq!(recovered["allocations"], 2);

    // The successor prevents a second recovery.
    cluster.spawn(current);
    let successor = cluster.nodes[current].client();
    cluster.cli_at(&successor, &["list", "--timeout", "60s"]).ok();
    recover(&cluster, stale, "-o table").refused(4, &cluster.nodes[current].peer());
}
