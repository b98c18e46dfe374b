//! The history with real processes: restarts, new nodes, damage, backups and gaps.

use std::fs;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use portwarden_history::{IndexTerm, Record, Retention, Span, Store, Tag};
use portwarden_runner::backups::restored;
use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::port;
use portwarden_runner::spawned::{Spawned, free_ports};
use portwarden_runner::wait::{wait_for, wait_within};
use serde_json::Value;

/// With these, a new node gets a snapshot, and a restart does not apply the whole log again.
const SHORT_LOG: [&str; 2] = ["--snapshot-every", "10"];

fn cli(cluster: &Cluster, line: &str) -> CliOutput {
    cluster.cli(&line.split(' ').chain(["--timeout", "60s"]).collect::<Vec<_>>())
}

/// Asks one node for its history.
fn history_at(cluster: &Cluster, at: usize, flags: &str) -> CliOutput {
    let line = format!("history -o json --only-endpoints --timeout 60s {flags}");
    cluster.cli_at(&cluster.nodes[at].client(), &line.split_whitespace().collect::<Vec<_>>())
}

/// Returns the records of one node, unless it reports a gap.
fn complete_history(cluster: &Cluster, at: usize) -> Option<Value> {
    let ran = history_at(cluster, at, "");
    (ran.code() == 0 && ran.stderr().is_empty()).then(|| ran.ok())
}

fn names(records: &Value) -> Vec<&str> {
    records.as_array().unwrap().iter().map(|record| record["name"].as_str().unwrap()).collect()
}

fn allocate_and_release(cluster: &Cluster, name: &str) {
    let held = cli(cluster, &format!("allocate {name} --worker w --ports 1 -o json")).ok();
    cli(cluster, &format!("release {name} --token {}", held["token"])).ok();
}

/// Ends allocations until every started node has deleted the log entries of the first one.
fn outlast_the_log(cluster: &Cluster) {
    let started = || (0..cluster.nodes.len()).filter(|at| cluster.nodes[*at].is_started());
    allocate_and_release(cluster, "job-1");
    let first = wait_for("the index of the release", || {
        let indexes = started().map(|at| cluster.metric(at, "portwarden_log_last_index"));
        indexes.collect::<Option<Vec<_>>>()?.into_iter().reduce(f64::max)
    });
    let mut count = 1;
    wait_for("a purge of the log", || {
        count += 1;
        allocate_and_release(cluster, &format!("job-{count}"));
        started()
            .all(|at| cluster.metric(at, "portwarden_log_purged_index") > Some(first))
            .then_some(())
    });
}

/// Waits until the removal of member 1 is refused for this reason. It must never succeed.
fn refuses_removal(cluster: &Cluster, why: &str) {
    wait_for(why, || {
        let ran = cli(cluster, "member remove 1");
        assert_ne!(ran.code(), 0);
        let stderr = ran.stderr();
        (stderr.contains("the leader has not copied") && stderr.contains(why)).then_some(())
    });
}

#[test]
fn history_shows_ports_and_ends() {
    let cluster = Cluster::start(1);
    let first = free_ports(4);
    let range = format!("service={first}-{}", first + 3);
    cli(
        &cluster,
        &format!("worker register w --address 127.0.0.1 --range {range} --gpu memory=8GiB"),
    )
    .ok();
    let run = ["run", "job", "--worker", "w", "--gpus", "1", "--", "sh", "-c", "exit 7"];
    assert_eq!(cluster.cli(&run).code(), 7);
    let held = cli(&cluster, "allocate web --worker w --ports 1 --label app=web -o json").ok();
    let (token, old) = (&held["token"], port(&held));
    cli(&cluster, &format!("report-conflict web --token {token} --port {old}")).ok();

    let records = cli(&cluster, "history -o json").ok();
    assert_eq!(names(&records), ["web", "job"]);
    let (web, job) = (&records[0], &records[1]);
    assert_eq!((&job["end"]["exit_code"], &job["program"]), (&7.into(), &"sh".into()));
    assert_eq!((&web["end"], &web["ports"][0]["number"]), (&Value::Null, &old.into()));
    assert_eq!(web["ports"][0]["until_ms"], web["ports"][1]["from_ms"]);

    cli(&cluster, "release web --force --reason stuck").ok();
    let by_port = format!("--worker w --port {old}");
    for (flags, name) in
        [(&*by_port, "web"), ("--selector app", "web"), ("--gpu 0", "job"), ("--name job", "job")]
    {
        assert_eq!(names(&history_at(&cluster, 0, flags).ok()), [name], "{flags}");
    }
    let table = cli(&cluster, "history").stdout();
    assert!(table.contains("forced out: stuck") && table.contains("exit code 7"), "{table}");
    assert!(!table.contains('≤'), "both ends were reported: {table}");
    let sums = cli(&cluster, "history --sum worker -o csv").stdout();
    assert!(
        sums.starts_with("worker,allocations,gpu_hours,") && sums.contains("\nw,2,0.0"),
        "{sums}"
    );
    cli(&cluster, "get job").refused(3, "`portwarden history --name job`");
    // With a placeholder in its name, the program fails only after the grant.
    assert_eq!(cli(&cluster, "run typo --worker w --ports 1 -- /no/such/{port}").code(), 127);
    assert_eq!(cli(&cluster, "history --name typo -o json").ok()[0]["end"]["exit_code"], 127);
    let nobody = history_at(&cluster, 0, "--at 2020-01-01");
    assert!(names(&nobody.ok()).is_empty() && nobody.stderr().contains("no allocation matched"));
    cli(&cluster, "list -o csv").refused(2, "only `history` prints csv");
}

#[test]
fn end_while_the_node_is_down_is_an_upper_bound() {
    let mut cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    let done = cluster.dir().join("done");
    let script = format!("until [ -e {} ]; do sleep 0.1; done; exit 3", done.display());
    let line = "run job --worker w --gpus 1 --lease-ttl 6s --timeout 2s -- sh -c";
    let mut run = Spawned::cli(&cluster, &line.split(' ').chain([&*script]).collect::<Vec<_>>());
    wait_for("the confirmation", || {
        (cli(&cluster, "get job -o json").json()?["phase"] == "BOUND").then_some(())
    });
    cluster.kill(0);
    fs::write(done, "").unwrap();
    // `run` retries for a minute, which is also the limit of `wait_for`.
    wait_within(Duration::from_secs(120), "`run` to give up", || {
        run.stderr().contains("cannot release the allocation").then_some(())
    });
    assert_eq!(run.ended(), 3);
    cluster.spawn(0);
    let end = wait_for("the end", || {
        Some(complete_history(&cluster, 0)?[0]["end"].take()).filter(|end| !end.is_null())
    });
    assert_eq!((&end["is_upper_bound"], &end["exit_code"]), (&true.into(), &Value::Null));
    for line in ["history", "history --sum worker"] {
        let table = cli(&cluster, line).stdout();
        let csv = cli(&cluster, &format!("{line} -o csv")).stdout();
        assert!(table.contains('≤'), "{table}");
        assert!(csv.contains(",upper_bound\n") && csv.ends_with(",true\n"), "{csv}");
        assert!(!csv.contains('≤'), "{csv}");
    }
}

#[test]
fn step_of_the_clock_never_yields_nobody() {
    let mut cluster = Cluster::prepare(1);
    let [library, clock] = ["clock.so", "clock"].map(|name| cluster.dir().join(name));
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", &format!("-DCLOCK_FILE={clock:?}"), "-o"]).arg(&library);
    compile.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/slow/allocation/slow_clock.c"));
    assert!(compile.status().expect("cc runs").success());
    let mut serve = Command::new(binary());
    serve.args(cluster.serve_args(0)).env("LD_PRELOAD", library);
    cluster.spawn_as(0, serve);
    cluster.leader();
    cluster.worker("w", 40_063);

    let held = cli(&cluster, "allocate across --worker w --ports 1 -o json").ok();
    fs::write(&clock, [0; 3600]).unwrap();
    cli(&cluster, &format!("release across --token {}", held["token"])).ok();
    allocate_and_release(&cluster, "behind");
    assert_eq!(names(&history_at(&cluster, 0, "--at 30m").ok()), ["across"]);
    let check = |cluster: &Cluster| {
        history_at(cluster, 0, "--name behind --since 10m").refused(1, "a clock was stepped");
        assert!(names(&history_at(cluster, 0, "--at 5h").ok()).is_empty());
    };
    check(&cluster);
    // The clock is right again after this restart.
    cluster.kill(0);
    cluster.spawn(0);
    check(&cluster);
}

/// A single node has no other source than its own store and its log.
#[test]
fn history_survives_a_crash_and_reports_its_loss() {
    let mut cluster = Cluster::start_with(1, &SHORT_LOG);
    cluster.worker("w", 40_063);
    outlast_the_log(&cluster);
    let before = complete_history(&cluster, 0).unwrap();
    // A snapshot waits only briefly for a slow writer, so none may include the next record.
    cluster.kill(0);
    cluster.flags.clear();
    cluster.spawn(0);
    // The node has usually not written this record yet.
    allocate_and_release(&cluster, "last");
    cluster.kill(0);
    cluster.spawn(0);
    let after = complete_history(&cluster, 0).unwrap();
    assert_eq!(after[0]["name"], "last");
    assert_eq!(after.as_array().unwrap()[1..], before.as_array().unwrap()[..]);

    cluster.kill(0);
    let file = cluster.data_dir(0).join("history.redb");
    let mut damaged = fs::read(&file).unwrap();
    // This byte of the header is the version of redb's format.
    damaged[64] ^= 1;
    fs::write(&file, damaged).unwrap();
    cluster.spawn(0);
    allocate_and_release(&cluster, "new");
    history_at(&cluster, 0, "--name job-1")
        .refused(1, "it is unknown whether an allocation matched");
    let partial = history_at(&cluster, 0, "");
    assert_eq!(partial.ok()[0]["name"], "new");
    assert!(
        partial.stderr().contains("lacks the allocations that ended before"),
        "{}",
        partial.stderr()
    );
    assert!(cluster.data_dir(0).join("history.damaged").exists());
}

/// Each new node gets a snapshot, so it must copy the history from a node that is removed right
/// afterwards.
#[test]
fn history_survives_the_replacement_of_every_node() {
    let mut cluster = Cluster::start_with(1, &SHORT_LOG);
    cluster.worker("w", 40_063);
    outlast_the_log(&cluster);
    for id in 2..=3 {
        allocate_and_release(&cluster, &format!("before-{id}"));
        let old = cluster.nodes.len() - 1;
        let expected = complete_history(&cluster, old).unwrap();
        let new = cluster.add_joining(id);
        cluster.nodes[new].entry = ["--join".into(), cluster.nodes[old].peer()];
        cluster.spawn(new);
        for change in [format!("promote {id}"), format!("remove {}", id - 1)] {
            wait_for(&change, || {
                (cli(&cluster, &format!("member {change}")).code() == 0).then_some(())
            });
        }
        cluster.kill(old);
        assert_eq!(complete_history(&cluster, new), Some(expected));
        wait_for("the log line of the copy", || {
            cluster.log(new).contains("copied revisions of the history").then_some(())
        });
    }
}

#[test]
fn node_copies_what_it_has_missed_and_the_last_copy_is_not_removed() {
    let mut cluster = Cluster::start_with(2, &SHORT_LOG);
    cluster.worker("w", 40_063);
    outlast_the_log(&cluster);
    let expected = wait_for("a complete history", || complete_history(&cluster, 0));
    // Node 2 cannot open its store, and still votes.
    let file = cluster.data_dir(1).join("history.redb");
    cluster.kill(1);
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    cluster.spawn(1);
    wait_for("a note in the status", || {
        cli(&cluster, "status").stdout().contains("member 2 cannot write its history").then_some(())
    });
    refuses_removal(&cluster, "history.redb");
    cluster.kill(1);
    fs::remove_dir(&file).unwrap();
    cluster.node_flags.insert(1, vec!["--history-size".into(), "0".into()]);
    cluster.spawn(1);
    refuses_removal(&cluster, "member 2 runs with --history-size 0");
    cluster.kill(1);
    cluster.node_flags.clear();
    cluster.spawn(1);
    assert_eq!(wait_for("a complete history", || complete_history(&cluster, 1)), expected);
}

#[test]
fn last_copy_of_an_oversized_segment_is_not_removed() {
    let mut cluster = Cluster::start_with(2, &SHORT_LOG);
    cluster.worker("w", 40_063);
    outlast_the_log(&cluster);
    for at in 0..2 {
        wait_for("a complete history", || complete_history(&cluster, at));
    }
    let [first, second] = [0, 1].map(|at| cluster.data_dir(at).join("history.redb"));
    // Only member 1 gets revision 1, in a segment above 20 MiB.
    cluster.kill(0);
    fs::remove_file(&first).unwrap();
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let span = Span { first: 1, last: 1, from_ms: now_ms, until_ms: now_ms };
    let huge = Record {
        revision: 1,
        granted_ms: now_ms,
        ended_ms: now_ms,
        worker: Tag::of("w"),
        owner: Tag::of("alice"),
        terms: vec![IndexTerm::name("huge")].into(),
        data: vec![0; 20 << 20].into(),
    };
    Store::open(&first).unwrap().write(span, &[huge], Retention::default(), now_ms).unwrap();
    cluster.spawn(0);
    cluster.kill(1);
    fs::remove_file(&second).unwrap();
    cluster.spawn(1);
    refuses_removal(&cluster, "too large to copy");
}

#[test]
fn backup_can_have_the_history() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    allocate_and_release(&cluster, "old");
    let file = cluster.dir().join("saved.snap");
    let save = |flags: &str| {
        cli(&cluster, &format!("snapshot save {} -o json{flags}", file.display())).ok()
    };
    assert_eq!(save("")["history_bytes"], 0);
    assert_ne!(save(" --history")["history_bytes"], 0);
    allocate_and_release(&cluster, "lost");

    let new = restored(&cluster, &file, 2);
    cli(&new, "worker verify w").ok();
    allocate_and_release(&new, "new");
    // The second node has started empty.
    let found = wait_for("the records of the backup and of the new cluster", || {
        let ran = history_at(&new, 1, "");
        (ran.code() == 0 && names(&ran.ok()) == ["new", "old"]).then_some(ran)
    });
    assert!(
        found.stderr().contains("lacks the allocations that ended between"),
        "{}",
        found.stderr()
    );
    history_at(&new, 1, "--name lost").refused(1, "it is unknown");
    // The gap is permanent, and no reason to keep a voter.
    wait_for("the removal", || (cli(&new, "member remove 1").code() == 0).then_some(()));
}

#[test]
fn limits_of_the_history_cause_gaps() {
    for (size, gap) in [("1", "have expired"), ("0", "ended at any time")] {
        let cluster = Cluster::start_with(1, &["--history-size", size]);
        cluster.worker("w", 40_063);
        allocate_and_release(&cluster, "a");
        history_at(&cluster, 0, "").refused(1, gap);
    }
}
