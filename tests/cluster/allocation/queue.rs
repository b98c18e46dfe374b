//! The queue with real nodes and `portwarden run`.

use portwarden_runner::cluster::Cluster;
use portwarden_runner::queue::{Job, Site};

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
