//! Upgrades from an earlier release, the *baseline*, and rollbacks to it.
//!
//! `tests/upgrade/baseline` names the commit of that release. `scripts/upgrade-test` builds its
//! program, and runs these tests with the path of that program in [`BASELINE`]. `.ci/run` skips
//! those named `baseline_*`. The data that the releases have written is in
//! `tests/upgrade/VERSION.tar.gz`.
//!
//! Without that variable, this build is its own baseline.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use itertools::Itertools as _;
use portwarden_client::{Claim, Client};
use portwarden_proto::v1;
use portwarden_runner::backups::{restored, same_holdings};
use portwarden_runner::cli::binary;
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::json::assert_unique;
use portwarden_runner::load::{Load, failed_calls, under_load_of};
use portwarden_runner::releases::{
    RELEASES, baseline, content, includes, prepare_for_data, release_to_record, stored_content,
    tar, unpack,
};
use portwarden_runner::spawned::{Spawned, free_ports, server};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{get, wait_until_bound, worker_here};
use portwarden_table::FEATURE_LEVEL;
use serde_json::Value;
use tokio::runtime::Runtime;

const LEASE_TTL: &str = "10s";
const MIN_READY_MS: u64 = 1000;

/// Starts a node with one of the two programs.
fn start(cluster: &mut Cluster, at: usize, program: &Path) {
    let mut command = Command::new(program);
    command.args(cluster.serve_args(at));
    cluster.spawn_as(at, command);
}

fn status(cluster: &Cluster) -> Value {
    cluster.cli(&["status", "-o", "json"]).ok()
}

/// Reads the status, because the metrics are some entries behind.
fn highest_applied_index(cluster: &Cluster) -> f64 {
    let members = status(cluster)["members"].clone();
    let members = members.as_array().expect("members").iter();
    members.filter_map(|member| member["applied"].as_f64()).reduce(f64::max).expect("an index")
}

/// Three nodes are upgraded one at a time, rolled back to the baseline, and upgraded again. In
/// each mix of versions, a node of each version leads. Then the feature level is raised, and the
/// nodes restart once more. Clients, agents and programs of both versions continue without an
/// error, and no allocation is lost or granted twice.
#[test]
#[ignore = "needs the baseline: scripts/upgrade-test"]
fn baseline_upgrade_and_rollback_fail_no_request() {
    let (old, new) = (&*baseline(), Path::new(binary()));
    let mut cluster = Cluster::prepare(3);
    // With frequent snapshots, each node that was down gets one from the leader.
    cluster.flags = ["--snapshot-every", "20", "--checkpoint-every", "20"].map(String::from).into();
    // The clients do not confirm their allocations.
    cluster.add_flag("--confirm-within", "24h");
    (0..3).for_each(|at| start(&mut cluster, at, old));
    cluster.leader();
    under_load_of(&[old, new], &mut cluster, |cluster, load| {
        let first = free_ports(4);
        let range = format!("service={first}-{}", first + 3);
        let host = ["worker", "register", "host", "--address", "127.0.0.1", "--range", &range];
        cluster.cli(&host).ok();
        let mut agent = start_agent(cluster, old);
        let mut holders = [("old", old), ("new", new)]
            .map(|(version, program)| Holders::start(cluster, version, program));
        for (program, raise) in [(new, false), (old, false), (new, false), (new, true)] {
            if raise {
                raise_feature_level(cluster, load);
            }
            restart_all(cluster, program);
            agent.terminate();
            agent = start_agent(cluster, program);
            holders.iter_mut().for_each(|holders| holders.check(cluster));
            assert_eq!(failed_calls(load), 0, "every request must succeed");
        }
        // The worker has 20 000 ports, and grants none again while it has unused ones.
        let granted = load.granted().iter().take(5_000).cloned().collect_vec();
        assert_unique(&granted);
        println!("{} allocations were acknowledged", load.granted().len());
        holders.into_iter().for_each(|holders| holders.end(cluster));
    });
}

/// Raises the feature level, and uses the queue and the history.
fn raise_feature_level(cluster: &mut Cluster, load: &Load) {
    cluster.cli(&["member", "set-feature-level", &FEATURE_LEVEL.to_string()]).ok();
    assert_eq!(status(cluster)["feature_level"], FEATURE_LEVEL);
    load.wait_for_progress(20);

    cluster.worker("small", 40_000);
    let first = ["allocate", "first", "--worker", "small", "--ports", "1", "-o", "json"];
    let token = cluster.cli(&first).ok()["token"].to_string();
    let second = ["allocate", "second", "--worker", "small", "--ports", "1", "--wait", "10m"];
    let mut second = Spawned::cli(cluster, &second);
    wait_for("the request to wait", || {
        cluster.cli(&["queue"]).stdout().contains("second").then_some(())
    });
    cluster.cli(&["release", "first", "--token", &token]).ok();
    assert_eq!(second.ended(), 0, "{}", second.stderr());
    let ended = cluster.cli(&["history", "--worker", "small", "-o", "json", "--timeout", "60s"]);
    assert!(ended.ok().as_array().expect("a list").iter().any(|record| record["name"] == "first"));
    cluster.cli(&["worker", "remove", "small", "--force", "--yes"]).ok();
    wait_until_compared(cluster);
}

/// Restarts all nodes with a program, one at a time and the leader last.
fn restart_all(cluster: &mut Cluster, program: &Path) {
    let last = cluster.leader();
    for at in (0..3).filter(|at| *at != last).chain([last]) {
        assert_eq!(cluster.terminate(at), Some(0), "{}", cluster.log(at));
        let leader = cluster.leader();
        let had = highest_applied_index(cluster);
        wait_for("the leader to purge entries that the node needs", || {
            (cluster.metric(leader, "portwarden_log_purged_index") > Some(had)).then_some(())
        });
        start(cluster, at, program);
        wait_for_healthy_members(cluster);
        wait_for("the node to get a snapshot", || {
            (cluster.metric(at, "portwarden_snapshots_installed_total") >= Some(1.0)).then_some(())
        });
        for leader in [at, last].into_iter().dedup() {
            make_leader(cluster, leader);
            wait_until_compared(cluster);
        }
    }
}

/// Ignores the problems of the table, such as a feature level that has not been raised yet.
fn wait_for_healthy_members(cluster: &Cluster) {
    wait_for("the members to be healthy", || {
        (cluster.cli(&["status", "--check", "--members"]).code() == 0).then_some(())
    });
}

/// Waits until all replicas have compared their tables. A replica with another table exits.
fn wait_until_compared(cluster: &mut Cluster) {
    let revision = status(cluster)["revision"].as_f64();
    for at in 0..3 {
        wait_for("the replicas to compare their tables", || {
            cluster.assert_running();
            (cluster.metric(at, "portwarden_checkpoint_revision") > revision).then_some(())
        });
    }
}

/// Starts a subcommand of one of the two programs.
fn start_cli(cluster: &Cluster, program: &Path, args: &[&str]) -> Spawned {
    let mut command = Command::new(program);
    command.args(["--endpoints", &cluster.endpoints()]).args(args);
    Spawned::start(cluster, format!("{} {}", program.display(), args.join(" ")), command)
}

fn start_agent(cluster: &Cluster, program: &Path) -> Spawned {
    let agent = start_cli(cluster, program, &["agent", "--worker", "host", "--interval", "1s"]);
    agent.wait_for_stderr("listed the worker's allocations");
    agent
}

/// Processes of one version that hold allocations, or wait for one, during the whole test.
struct Holders {
    lease: String,
    /// Renews the lease. Its worker has no agent, so the cluster frees the ports as soon as the
    /// lease expires.
    keeper: Spawned,
    /// Runs a program on the worker with the agent.
    run: Spawned,
    /// Waits in the queue for the port of `run`.
    waiting: Spawned,
    held: [Value; 2],
}

impl Holders {
    fn start(cluster: &Cluster, version: &str, program: &Path) -> Holders {
        let [leased, served] = ["leased", "served"].map(|kind| format!("{version}-{kind}"));
        let lease = cluster.cli(&["lease", "grant", "--ttl", LEASE_TTL, "-o", "json"]).ok()["id"]
            .to_string();
        let allocate = ["allocate", &leased, "--worker", "w", "--ports", "1", "--bound"];
        cluster.cli(&[&allocate[..], &["--lease", &lease]].concat()).ok();
        let keeper = start_cli(cluster, program, &["lease", "keep-alive", &lease]);
        let run = ["run", &served, "--worker", "host", "--ports", "1", "--lease-ttl", LEASE_TTL];
        let server = server();
        let server: Vec<_> = server.iter().map(String::as_str).collect();
        let run = start_cli(cluster, program, &[&run[..], &["--"], &server].concat());
        let held = [leased, served].map(|name| wait_until_bound(cluster, &name));
        let (name, port) =
            (format!("{version}-waiting"), held[1]["ports"][0]["number"].to_string());
        let waiting = format!(
            "run {name} --worker host --port {port} --lease-ttl {LEASE_TTL} --listens none --wait \
             1h -- true"
        );
        let waiting = start_cli(cluster, program, &waiting.split(' ').collect_vec());
        waiting.wait_for_stderr("in the queue");
        Holders { lease, keeper, run, waiting, held }
    }

    fn check(&mut self, cluster: &Cluster) {
        self.keeper.assert_running();
        self.run.assert_running();
        self.waiting.assert_running();
        for before in &self.held {
            let name = before["name"].as_str().expect("a name");
            let now = get(cluster, name).unwrap_or_else(|| panic!("{name} was released"));
            assert_eq!(
                (&now["token"], &now["ports"]),
                (&before["token"], &before["ports"]),
                "{name}"
            );
        }
    }

    /// Ends the processes, and releases what they hold.
    fn end(mut self, cluster: &Cluster) {
        assert_eq!(self.run.terminate(), 128 + 15, "{}", self.run.stderr());
        assert_eq!(self.waiting.ended(), 0, "{}", self.waiting.stderr());
        assert!(!self.waiting.stderr().contains("lost its place"), "{}", self.waiting.stderr());
        assert_eq!(self.keeper.terminate(), 0, "{}", self.keeper.stderr());
        cluster.cli(&["lease", "revoke", &self.lease]).ok();
    }
}

/// Two services begin on the baseline: `steady` is complete, and `rolling` is in the middle of a
/// rollout. Both keep their servers through an upgrade, a downgrade and the rise of the feature
/// level, whichever version leads. The rollout then completes.
#[test]
#[ignore = "needs the baseline: scripts/upgrade-test"]
fn baseline_services_keep_their_servers_and_finish_their_rollout() {
    let (old, new) = (&*baseline(), Path::new(binary()));
    let mut cluster = Cluster::prepare(3);
    (0..3).for_each(|at| start(&mut cluster, at, old));
    cluster.wait_until_healthy();
    worker_here(&cluster, 16);

    let mut steady = Scheduler::new(&cluster, "steady");
    let mut rolling = Scheduler::new(&cluster, "rolling");
    steady.reconcile_until(&cluster, |service| progress(service).complete);
    rolling.reconcile_until(&cluster, |service| progress(service).complete);

    // The rollout pauses after its first server, because that one must stay healthy for an hour.
    rolling.request.version = "v2".into();
    let offer = rolling.reconcile_until(&cluster, |service| !service.to_start.is_empty());
    rolling.request.min_ready_ms = 3_600_000;
    rolling.reconcile_until(&cluster, |service| progress(service).up_to_date == 1);

    let list_servers = |cluster: &Cluster| {
        let fields = |held: &Value| ["uid", "token", "state"].map(|field| held[field].clone());
        cluster.list().iter().map(fields).collect_vec()
    };
    let servers = list_servers(&cluster);
    let mut assert_unchanged = |cluster: &Cluster| {
        for (scheduler, up_to_date) in [(&mut steady, 2), (&mut rolling, 1)] {
            let progress = progress(&scheduler.reconcile_until(cluster, |_| true));
            assert_eq!(progress.up_to_date, up_to_date, "{}", progress.summary);
        }
        assert_eq!(list_servers(cluster), servers);
    };

    for (program, at) in [new, old, new].into_iter().cartesian_product(0..3) {
        assert_eq!(cluster.terminate(at), Some(0), "{}", cluster.log(at));
        start(&mut cluster, at, program);
        wait_for_healthy_members(&cluster);
        make_leader(&cluster, at);
        assert_unchanged(&cluster);
    }
    cluster.line(&format!("member set-feature-level {FEATURE_LEVEL}")).ok();
    assert_unchanged(&cluster);

    rolling.request.min_ready_ms = MIN_READY_MS;
    let done = rolling.reconcile_until(&cluster, |service| progress(service).complete);
    let first = &offer.to_start[0];
    assert!(done.servers.iter().any(|server| server.token == first.token), "{done:?}");

    steady.reconcile_until(&cluster, |service| progress(service).complete);
    assert_eq!(steady.runs.len(), 2);
    steady.runs.values_mut().for_each(Spawned::assert_running);
}

/// Protobuf skips unknown fields, so a node could grant a single rank of a larger server.
#[test]
#[ignore = "needs the baseline: scripts/upgrade-test"]
fn baseline_refuses_ranks_and_preferred_workers() {
    let mut cluster = Cluster::prepare(1);
    start(&mut cluster, 0, &baseline());
    cluster.leader();
    worker_here(&cluster, 4);

    let Scheduler { runtime, client, request, .. } = Scheduler::new(&cluster, "llm");
    let plain = Claim::for_service().port("http");
    for claim in [plain.clone().nodes(2), plain.prefer(["w"])] {
        let request = v1::ReconcileRequest { claim: Some(claim.into()), ..request.clone() };
        let error = runtime.block_on(client.reconcile_with(request)).expect_err("a refusal");
        assert!(error.to_string().contains("field"), "{error}");
    }
    assert_eq!(cluster.list().len(), 0);
}

/// Requests two servers, and starts them with the baseline's `run`.
struct Scheduler {
    runtime: Runtime,
    client: Client,
    request: v1::ReconcileRequest,
    /// All processes that it has started, by the tokens of their grants.
    runs: BTreeMap<u64, Spawned>,
}

impl Scheduler {
    fn new(cluster: &Cluster, service: &str) -> Scheduler {
        let (runtime, client) = connect_client(cluster);
        let request = v1::ReconcileRequest {
            service: service.into(),
            count: 2,
            version: "v1".into(),
            claim: Some(Claim::for_service().port("http").into()),
            min_ready_ms: MIN_READY_MS,
            ..Default::default()
        };
        Scheduler { runtime, client, request, runs: BTreeMap::new() }
    }

    /// Returns the first response that meets the condition.
    fn reconcile_until(
        &mut self,
        cluster: &Cluster,
        condition: impl Fn(&v1::ReconcileResponse) -> bool,
    ) -> v1::ReconcileResponse {
        wait_for(&format!("the progress of {}", self.request.service), || {
            let call = self.client.reconcile_with(self.request.clone());
            let service = self.runtime.block_on(call).ok()?;

            for grant in &service.to_start {
                let (token, server) = (grant.token.to_string(), server());
                let mut run = vec!["run", &grant.name, "--grant", &token, "--"];
                run.extend(server.iter().map(String::as_str));
                let start = || start_cli(cluster, &baseline(), &run);
                self.runs.entry(grant.token).or_insert_with(start);
            }
            condition(&service).then_some(service)
        })
    }
}

fn progress(service: &v1::ReconcileResponse) -> v1::Progress {
    service.progress.clone().expect("each response has the progress")
}

fn make_leader(cluster: &Cluster, at: usize) {
    cluster.cli(&["member", "transfer-leader", &cluster.nodes[at].id.to_string()]).ok();
}

/// Nodes of both versions bootstrap a cluster together, at the feature level that all support. Once
/// the level is raised, the baseline can neither continue nor join, and reports why. Its
/// clients still work. If this version has no new level, only the bootstrap is tested.
#[test]
#[ignore = "needs the baseline: scripts/upgrade-test"]
fn baseline_is_refused_after_the_feature_level_was_raised() {
    let old = baseline();
    let old_level = highest_feature_level(&old);
    for (old_at, has_snapshot) in [(0, true), (2, false)] {
        let mut cluster = Cluster::prepare(3);
        if has_snapshot {
            cluster.add_flag("--snapshot-every", "10");
        }
        for at in 0..3 {
            start(&mut cluster, at, if at == old_at { &old } else { Path::new(binary()) });
        }
        cluster.leader();
        cluster.worker("w", 40_063);
        assert_eq!(status(&cluster)["feature_level"], old_level);
        if old_level == FEATURE_LEVEL {
            cluster.wait_until_healthy();
            continue;
        }

        let mut watch = start_cli(&cluster, &old, &["watch", "-o", "json"]);
        let level = FEATURE_LEVEL.to_string();
        let raise = ["member", "set-feature-level", &level];
        cluster.cli(&raise).refused(4, "supports feature levels up to");
        assert_eq!(cluster.terminate(old_at), Some(0));
        cluster.spawn(old_at);
        wait_for("all members to support the level", || {
            (cluster.cli(&raise).code() == 0).then_some(())
        });
        cluster.cli(&["member", "size", "--voters", "3"]).ok();
        cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
        wait_for("the watch to print the allocation", || {
            watch.json_lines().iter().any(|event| event["name"] == "a").then_some(())
        });
        watch.assert_running();

        let end = highest_applied_index(&cluster);
        let stored =
            if has_snapshot { "portwarden_snapshot_index" } else { "portwarden_log_applied_index" };
        wait_for("the node to have stored the new level", || {
            // Only further entries lead to a snapshot.
            cluster.cli(&["member", "size", "--voters", "3"]).ok();
            (cluster.metric(old_at, stored)? >= end).then_some(())
        });
        assert_eq!(cluster.terminate(old_at), Some(0));

        // In the log, the baseline can stop at a new command before it has applied the new level.
        let error = refusal(&mut cluster, old_at, &old);
        let is_unreadable = !has_snapshot && error.contains("log entry cannot be read");
        assert!(names_level(&error) || is_unreadable, "{error}");

        cluster.spawn(old_at);
        cluster.wait_until_healthy();
        let joining = cluster.add_joining(4);
        assert_refused(&mut cluster, joining, &old);
        assert_eq!(cluster.list().len(), 1);
    }

    if old_level != FEATURE_LEVEL {
        assert_new_cluster_refuses(&old);
    }
}

/// Returns the level of a cluster that the program bootstraps alone.
fn highest_feature_level(program: &Path) -> Value {
    let mut cluster = Cluster::prepare(1);
    start(&mut cluster, 0, program);
    cluster.leader();
    status(&cluster)["feature_level"].clone()
}

/// A cluster that begins with this version has the new level from its first log entry on.
fn assert_new_cluster_refuses(old: &Path) {
    let mut cluster = Cluster::start(1);
    assert_eq!(cluster.terminate(0), Some(0));
    assert_refused(&mut cluster, 0, old);
}

/// Starts a node with the baseline, which must exit and name the level.
fn assert_refused(cluster: &mut Cluster, at: usize, old: &Path) {
    let error = refusal(cluster, at, old);
    assert!(names_level(&error), "{error}");
}

/// Starts a node with the baseline, which must exit. Returns its error.
fn refusal(cluster: &mut Cluster, at: usize, old: &Path) -> String {
    start(cluster, at, old);
    assert_eq!(cluster.ended(at), Some(1));
    let log = cluster.log(at);
    let error = log.lines().rfind(|line| line.starts_with("error: "));
    let error = error.unwrap_or_else(|| panic!("no error in {log}"));
    println!("{error}");
    error.into()
}

/// The new level may also have a new format.
fn names_level(error: &str) -> bool {
    error.contains(&format!("feature level {FEATURE_LEVEL}"))
        || error.contains("has format version")
}

/// The commands that fill the table. The lease gets the id 2, which is the revision of the table.
const FILL: &str = "\
worker register w --address 10.0.0.7 --advertise gpu1.example --range service=40000-40099 \
    --range ray=41000-41999 --reserve 40005 --memory 64GiB --gpu-overcommit 150 \
    --gpu memory=24GiB,model=RTX4090,uuid=GPU-1 --label zone=a
lease grant --ttl 24h
allocate leased --worker w --ports 2 --lease 2 --bound
allocate reserved --selector zone=a --port http=40010 --contiguous rpc=4 --memory 4GiB \
    --confirm-within 24h
allocate shared --worker w --range ray --ports 1 --gpus 1 --gpu-memory 8GiB --label team=ml --bound
allocate moved --worker w --ports 1 --confirm-within 24h --uid first-try
report-conflict moved --token 6 --port 40002
worker quarantine w --port 40020 --reason sshd
allocate released --worker w --ports 1
release released --force --reason test";
/// More allocations, so that there are two snapshots and entries after them.
const MORE: usize = 50;

/// The data directory of the node, a backup, and a list of the content. An archive has these files.
const DATA: [&str; 3] = ["node-1", "backup.snap", "content.json"];

/// Writes data with the baseline, and crashes its node.
fn write_data(program: &Path) -> Cluster {
    let mut cluster = prepare_for_data();
    start(&mut cluster, 0, program);
    cluster.leader();
    for line in FILL.lines() {
        cluster.cli(&line.split_whitespace().collect::<Vec<_>>()).ok();
    }
    for i in 0..MORE {
        let name = format!("more-{i}");
        cluster
            .cli(&["allocate", &name, "--worker", "w", "--range", "ray", "--ports", "1", "--bound"])
            .ok();
    }
    cluster
        .cli(&["snapshot", "save", &cluster.dir().join("backup.snap").display().to_string()])
        .ok();
    let content = content(&cluster).to_string();
    std::fs::write(cluster.dir().join("content.json"), content).expect("a file");
    cluster.kill(0);
    cluster
}

/// Continues with the data of a release.
fn continue_with_data(mut cluster: Cluster) {
    let before = stored_content(&cluster);
    let assert_kept = |cluster: &Cluster| {
        let now = content(cluster);
        assert!(includes(&now, &before), "{before}\n{now}");
    };
    cluster.spawn(0);
    cluster.leader();
    assert_kept(&cluster);
    let next = ["allocate", "next", "--worker", "w", "--ports", "1", "--handover", "-o", "json"];
    cluster.cli(&["member", "set-feature-level", &FEATURE_LEVEL.to_string()]).ok();
    let next = cluster.cli(&next).ok();
    cluster.kill(0);
    cluster.spawn(0);
    cluster.leader();
    cluster.cli(&["release", "next", "--token", &next["token"].to_string()]).ok();
    assert_kept(&cluster);
    let restored = restored(&cluster, &cluster.dir().join("backup.snap"), 1);
    same_holdings(&restored.list(), &cluster.list());
}

/// Opens the archive of each release, and data that the baseline has just written. With
/// `UPDATE_GOLDENFILES=1`, that data becomes a further archive.
#[test]
fn data_of_every_release_can_be_used() {
    let files =
        std::fs::read_dir(RELEASES).expect("the directory").flatten().map(|file| file.path());
    for archive in files.filter(|file| file.extension().is_some_and(|e| e == "gz")) {
        println!("{}", archive.display());
        continue_with_data(unpack(&archive));
    }

    let cluster = write_data(&baseline());
    if let Some(version) = release_to_record() {
        let mut command = Command::new("tar");
        // The node creates the disk reserve again.
        command.args(["--sort=name", "--owner=0", "--group=0", "--exclude=reserve", "-czf"]);
        tar(command
            .arg(format!("{RELEASES}/{version}.tar.gz"))
            .arg("-C")
            .arg(cluster.dir())
            .args(DATA));
    }
    continue_with_data(cluster);
}
