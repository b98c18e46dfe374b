//! The queue with real nodes and `portwarden run`.
//!
//! A job is a shell that runs until the test closes its standard input. So the test decides when
//! each job ends, and nothing depends on timing.

use std::collections::VecDeque;
use std::io::PipeWriter;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::spawned::Spawned;
use crate::support::{BINARY, CliOutput, Cluster, wait_for};
use crate::tls::{self, Certificates};

/// Appends the name and the GPUs of the job to the file `$0`, and waits for the end of the input.
const PROGRAM: &str = r#"echo "$PORTWARDEN_NAME $CUDA_VISIBLE_DEVICES" >> "$0"; read -r _; exit 0"#;

/// A cluster with the worker `w`, which has four GPUs.
struct Site {
    cluster: Cluster,
    /// Each user has a certificate. Without them, there is only one owner.
    certificates: Option<Certificates>,
}

struct Job {
    name: String,
    run: Spawned,
    input: PipeWriter,
}

impl Job {
    fn finish(mut self) {
        drop(self.input);
        assert_eq!(self.run.ended(), 0, "{}", self.name);
    }
}

impl Site {
    fn new(cluster: Cluster, certificates: Option<Certificates>) -> Site {
        let site = Site { cluster, certificates };
        let gpus = " --gpu memory=24GiB,vendor=nvidia".repeat(4);
        site.cli("admin", &format!("worker register w --address 127.0.0.1{gpus}")).ok();
        site
    }

    fn flags(&self, user: &str) -> Vec<String> {
        self.certificates.iter().flat_map(|certificates| certificates.flags(user)).collect()
    }

    fn cli(&self, user: &str, line: &str) -> CliOutput {
        tls::call(&self.cluster, &self.flags(user), &format!("--timeout 60s {line}"))
    }

    fn starts_file(&self) -> PathBuf {
        self.cluster.dir().join("starts")
    }

    /// Starts `run`, and returns once it has its allocation or its place in the queue.
    fn submit(&self, user: &str, name: &str, flags: &str) -> Job {
        let mut command = Command::new(BINARY);
        command.args(["--endpoints", &self.cluster.endpoints()]).args(self.flags(user));
        command.args(["run", name, "--worker", "w", "--timeout", "60s"]).args(flags.split(' '));
        command.args(["--", "sh", "-c", PROGRAM]).arg(self.starts_file());
        let (output, input) = std::io::pipe().expect("a pipe");
        let run = Spawned::with_stdin(&self.cluster, name.into(), command, output.into());
        run.wait_for_stderr(&format!("portwarden: {name} "));
        Job { name: name.into(), run, input }
    }

    /// Waits until programs have started `count` times. Returns the name and the GPUs of each
    /// start.
    fn starts(&self, count: usize) -> Vec<(String, String)> {
        let starts = wait_for(&format!("{count} starts"), || {
            let text = std::fs::read_to_string(self.starts_file()).ok()?;
            (text.matches('\n').count() >= count).then_some(text)
        });
        let fields = starts.lines().map(|line| line.split_once(' ').expect("two fields"));
        fields.map(|(name, gpus)| (name.into(), gpus.into())).collect()
    }

    /// Waits until the queue has these requests, in this order.
    fn wait_for_queue(&self, names: &[&str]) {
        wait_for(&format!("the queue to be {names:?}"), || {
            let queue = self.cli("admin", "queue -o json").ok();
            queue.as_array()?.iter().map(|request| &request["name"]).eq(names).then_some(())
        });
    }
}

#[test]
#[ignore = "slow"]
fn three_users_take_turns_while_the_leader_is_killed() {
    const USERS: [&str; 3] = ["alice", "bob", "carol"];
    let certificates = Certificates::new();
    USERS.iter().for_each(|user| certificates.create(&format!("client {user} --role scheduler")));
    let mut site = Site::new(tls::cluster(&certificates), Some(certificates));
    site.cli("admin", "allocate first --worker w --gpus 4 --bound").ok();
    let submit = |user, i| site.submit(user, &format!("{user}-{i}"), "--gpus 1 --lease-ttl 10m");
    let mut jobs = USERS.map(|user| (0..20).map(|i| submit(user, i)).collect::<VecDeque<_>>());
    let turns = (0..60).map(|turn| jobs[turn % 3].pop_front().expect("a job"));
    let jobs: Vec<Job> = turns.collect();
    let names: Vec<_> = jobs.iter().map(|job| job.name.clone()).collect();
    site.wait_for_queue(&names.iter().map(String::as_str).collect::<Vec<_>>());

    site.cli("admin", "release first --force").ok();
    // The first four jobs start at the same time.
    let mut starts = site.starts(4);
    starts.sort_by_key(|(name, _)| names.iter().position(|other| other == name));
    let mut gpus: Vec<_> = starts.iter().map(|(_, gpus)| gpus.clone()).collect();
    gpus.sort();
    assert_eq!(gpus, ["0", "1", "2", "3"]);
    for (turn, job) in jobs.into_iter().enumerate() {
        let leader = [15, 35].contains(&turn).then(|| {
            let status = || site.cli("admin", "status -o json").json()?["leader"].as_u64();
            wait_for("a leader", status) as usize - 1
        });
        leader.inspect(|leader| site.cluster.kill(*leader));
        assert_eq!(starts[turn].0, job.name);
        job.finish();
        if turn + 4 < names.len() {
            starts.push(site.starts(turn + 5).swap_remove(turn + 4));
            assert_eq!(starts[turn + 4].1, starts[turn].1, "only this GPU was free");
        }
        leader.inspect(|leader| site.cluster.spawn(*leader));
    }
    assert_eq!(site.starts(60).len(), 60);
    assert_eq!(site.cli("admin", "list -o json").ok(), Value::Array(Vec::new()));
}

#[test]
fn job_for_all_gpus_starts_although_small_jobs_keep_arriving() {
    let site = Site::new(Cluster::start(1), None);
    let small = |i| site.submit("", &format!("small-{i}"), "--gpus 1");
    let running: Vec<_> = (0..4).map(small).collect();
    site.starts(4);
    let large = site.submit("", "large", "--gpus 4");
    let mut later = Vec::new();
    for (i, job) in (4..).zip(running) {
        later.push(small(i));
        site.cli("", "allocate now --worker w --gpus 1").refused(5, "now");
        job.finish();
    }
    assert_eq!(site.starts(5)[4..], [("large".into(), "0,1,2,3".into())]);
    large.finish();
    site.starts(9);
    later.into_iter().for_each(Job::finish);
}

#[test]
fn preempted_job_exits_or_starts_again() {
    let site = Site::new(Cluster::start(1), None);
    let again = site.submit("", "again", "--gpus 2 --preemptible --requeue");
    let mut once = site.submit("", "once", "--gpus 2 --preemptible");
    site.starts(2);
    assert_eq!(site.cli("", "quota list -o json").ok()[1]["used"]["preemptible_gpus"], 4);
    let urgent = site.submit("", "urgent", "--gpus 4");
    assert_eq!(once.run.ended(), 75);
    once.run.wait_for_stderr("stopping the program: once was preempted");
    assert_eq!(site.starts(3)[2].0, "urgent");
    site.wait_for_queue(&["again"]);
    urgent.finish();
    assert_eq!(site.starts(4)[3].0, "again");
    again.finish();
    assert_eq!(site.cluster.metric(0, "portwarden_preemptions_total"), Some(2.0));
}

#[test]
fn request_above_the_quota_waits_until_it_is_raised() {
    let site = Site::new(Cluster::start(1), None);
    site.cli("", "quota set --default --gpus 1").ok();
    let changed = site.cli("", "quota set --default --max-priority 0 -o json").ok();
    assert_eq!(changed[0]["quota"]["gpus"], 1, "other limits stay");
    site.cli("", "allocate urgent --gpus 1 --priority 1").refused(1, "--max-priority");
    let jobs = ["first", "second"].map(|name| site.submit("", name, "--gpus 1"));
    jobs[1].run.wait_for_stderr("quota");
    assert_eq!(site.cli("", "quota list -o json").ok()[1]["used"]["waiting"], 1);
    site.cli("", "quota remove --default").ok();
    site.starts(2);
    jobs.into_iter().for_each(Job::finish);
}

#[test]
fn every_end_of_a_client_leaves_the_queue() {
    let site = Site::new(Cluster::start(1), None);
    site.cli("", "allocate first --worker w --gpus 4 --bound").ok();
    for line in ["run huge --worker w --gpus 5 -- true", "allocate huge --worker w --gpus 5"] {
        site.cli("", line).refused(5, "hint: request less, or use another worker");
    }
    let [mut signalled, mut stopped, mut replaced] = ["signalled", "stopped", "replaced"]
        .map(|name| site.submit("", name, "--gpus 1 --lease-ttl 10m"));
    site.cli("", "get stopped").refused(3, "stopped is number 2 in the queue");
    assert_eq!(signalled.run.terminate(), 143);
    signalled.run.wait_for_stderr("before the start of the program");
    site.cli("", "stop stopped").ok();
    assert_eq!(stopped.run.ended(), 143);
    stopped.run.wait_for_stderr("portwarden: stopped was removed from the queue");
    site.cli("", "run late --worker w --gpus 1 --wait 10ms -- true").refused(5, "not granted");
    site.cli("", "run typo --worker w --gpus 1 --wait 10ms -- pyhton").refused(127, "cannot start");
    site.cli("", "allocate later --gpus 1 --wait 10ms").refused(5, "not granted");
    site.wait_for_queue(&["replaced"]);

    // The successor of a killed `run` takes its name at once, and a dead one leaves with its lease.
    replaced.run.kill();
    site.submit("", "replaced", "--gpus 1 --lease-ttl 1s").run.kill();
    site.wait_for_queue(&[]);
    assert!(!site.starts_file().exists());
}
