//! Programs that use the whole grace of a stop, and services in a hold.

use portwarden_probes::stand_in::StandIn;
use portwarden_runner::gpus::{SURVIVES_SIGTERM, UNUSED_GPU, one_gpu, one_watched_gpu, run_on_gpu};
use portwarden_runner::spawned::{child_of, send};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{run_server, wait_for_reports, wait_until_bound};

#[test]
fn save_after_the_time_limit_has_the_whole_grace_unless_the_job_asks_for_less() {
    let cluster = one_gpu();
    cluster.line("quota set --default --max-grace 7m").ok();
    let saves = "trap 'sleep 12; echo saved; exit' TERM; echo torchrun waits \
                 $TORCH_ELASTIC_SHUTDOWN_TIMEOUT s; while :; do sleep 0.1; done";
    for (flags, output) in [
        ("job", "torchrun waits 420 s\nsaved\n"),
        ("job --stop-timeout 1s", "torchrun waits 30 s\n"),
    ] {
        let mut job = run_on_gpu(&cluster, flags, saves);
        job.wait_for_stdout("torchrun");
        cluster.line("update job --time 1s").ok();
        assert_eq!((job.ended(), &*job.stdout()), (124, output));
    }
}

/// A user can begin a stop of 24 hours in three ways before the cluster asks for its own.
#[test]
fn grace_also_ends_a_stop_that_has_already_begun() {
    let cluster = one_gpu();
    cluster.line("quota set --default --max-grace 1s").ok();
    let flags = "--stop-timeout 24h --time 1h";
    let expire = |name: &str| drop(cluster.line(&format!("update {name} --time 1s")).ok());

    let mut delayed =
        run_on_gpu(&cluster, &format!("delayed --stop-delay 24h {flags}"), SURVIVES_SIGTERM);
    wait_until_bound(&cluster, "delayed");
    delayed.signal("TERM");
    delayed.wait_for_stderr("forwarding it in");
    expire("delayed");
    assert_eq!(delayed.ended(), 124);

    let orphan = "trap '' TERM; sleep 1000 & exit 7";
    let mut orphaned = run_on_gpu(&cluster, &format!("orphaned {flags}"), orphan);
    orphaned.wait_for_stderr("stopping its orphaned child processes");
    expire("orphaned");
    assert_eq!(orphaned.ended(), 7);

    let mut stopped =
        run_on_gpu(&cluster, "stopped --stop-timeout 24h --preemptible", SURVIVES_SIGTERM);
    stopped.wait_for_stdout("started");
    cluster.line("stop stopped --wait 0s").ok();
    stopped.wait_for_stdout("SIGTERM");
    let mut next = run_on_gpu(&cluster, "next", "true");
    assert_eq!((stopped.ended(), next.ended()), (143, 0));
}

#[test]
fn service_in_a_hold_keeps_its_gpu_through_a_crash() {
    let library = StandIn::new(UNUSED_GPU);
    let (cluster, _agent) = one_watched_gpu(&library);
    let held = cluster.line("hold --name llm --worker w --gpus 1 --ports 1 -o json").ok();
    let mut sweep = run_on_gpu(&cluster, "sweep", "true");
    sweep.wait_for_stderr("in the queue");
    let is_listed = || cluster.line("resolve llm").code() == 0;
    let start = || {
        assert!(!is_listed());
        let service =
            run_server(&cluster, "llm", &["--gpus", "1", "--ports", "1", "--lease-ttl", "3s"]);
        wait_for("the service to be listed", || is_listed().then_some(()));
        assert_eq!(wait_until_bound(&cluster, "llm")["token"], held["token"]);
        service
    };

    let mut service = start();
    cluster
        .line("run llm --worker w --gpus 1 --ports 1 --wait 0s -- true")
        .refused(4, "may still run");
    send(child_of(service.pid()), "KILL");
    assert_eq!(service.ended(), 137);
    // The agent would need three reports to reclaim another allocation.
    wait_for_reports(&cluster, 5.0);

    start().kill();
    wait_for("the lease of the killed run to expire", || (!is_listed()).then_some(()));

    let mut service = start();
    sweep.assert_running();
    cluster.line("stop llm").ok();
    assert_eq!((service.ended(), sweep.ended()), (143, 0));
}

/// The program has half of the grace to report its SIGTERM, which must outlast a stall.
#[test]
fn grace_ends_the_stop_delay_and_the_stop_timeout() {
    let cluster = one_gpu();
    cluster.line("quota set --default --max-grace 12s").ok();
    let flags = "greedy --preemptible --stop-delay 24h --stop-timeout 24h";
    let mut greedy = run_on_gpu(&cluster, flags, SURVIVES_SIGTERM);
    greedy.wait_for_stdout("started");
    let mut next = run_on_gpu(&cluster, "next", "true");
    assert_eq!((greedy.ended(), next.ended()), (75, 0));
    assert_eq!(greedy.stdout(), "started\nSIGTERM\n");
    greedy.wait_for_stderr("the program ended with 137 after SIGKILL");
}
