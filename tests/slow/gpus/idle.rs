//! Time limits, idle GPUs and holds, with three nodes and an agent. The worker `w` has one
//! simulated GPU.

use std::time::{Duration, Instant};

use portwarden_probes::stand_in::StandIn;
use portwarden_runner::cli::CliOutput;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::spawned::Spawned;
use portwarden_runner::tls;
use portwarden_runner::tls::Certificates;
use portwarden_runner::wait::wait_for;
use serde_json::Value;

const UNUSED: &str = "gpu GPU-a 8192 0\n";
const BUSY: &str = "gpu GPU-a 8192 500 4000000 500 90\n";
const WARNING: &str = "its GPUs are idle, and a request waits for them";

struct Site {
    _agent: Spawned,
    cluster: Cluster,
    certificates: Certificates,
    library: StandIn,
}

impl Site {
    fn new() -> Site {
        let (certificates, library) = (Certificates::new(), StandIn::new(UNUSED));
        for user in ["alice", "bob"] {
            certificates.create(&format!("client {user} --role scheduler"));
        }
        let cluster = tls::cluster(&certificates);
        let admin = certificates.flags("admin");
        tls::call(&cluster, &admin, "worker register w --address 127.0.0.1").ok();
        let line =
            format!("agent --worker w --interval 1s --nvidia-library {}", library.path().display());
        let site = Site { _agent: spawn(&cluster, &admin, &line), cluster, certificates, library };
        site.wait_for_utilization(0);
        site
    }

    fn cli(&self, user: &str, line: &str) -> CliOutput {
        tls::call(&self.cluster, &self.certificates.flags(user), &format!("--timeout 60s {line}"))
    }

    fn run(&self, user: &str, name: &str, program: &str) -> Spawned {
        let line = format!("run {name} --worker w --gpus 1 --timeout 60s -- {program}");
        spawn(&self.cluster, &self.certificates.flags(user), &line)
    }

    fn wait_for_utilization(&self, percent: u32) {
        wait_for(&format!("a utilization of {percent} %"), || {
            let shown = self.cli("admin", "gpus --all -o json").json()?;
            (shown["gpus"][0]["utilization_percent"] == percent).then_some(())
        });
    }

    fn status(&self) -> Value {
        self.cli("admin", "status -o json").json().unwrap_or_default()
    }

    /// The only allocation, or `null`.
    fn allocation(&self) -> Value {
        self.cli("admin", "list -o json").ok()[0].clone()
    }

    fn kill_leader(&mut self) {
        let leader = wait_for("a leader", || {
            let id = self.status()["leader"].as_u64()?;
            self.cluster.nodes.iter().position(|node| node.id == id)
        });
        self.cluster.kill(leader);
    }

    fn history_of(&self, name: &str) -> String {
        self.cli("admin", &format!("history --name {name} -o wide")).stdout()
    }
}

fn spawn(cluster: &Cluster, flags: &[String], line: &str) -> Spawned {
    let args: Vec<_> = flags.iter().map(String::as_str).chain(line.split(' ')).collect();
    Spawned::cli(cluster, &args)
}

/// Field failures TensorHive-336, Determined-1585 and dstack-2374: a forgotten session held its
/// GPUs for days.
#[test]
fn idle_notebook_is_reported_and_then_stopped_for_a_waiting_job() {
    let site = Site::new();
    site.cli("admin", "quota set token:alice --max-idle 2s").ok();
    let mut notebook = site.run("alice", "nb", "sleep 1000");
    wait_for("the grant", || (site.allocation()["phase"] == "BOUND").then_some(()));

    // A request of the same owner stops nothing, so the report stays.
    let mut own = site.run("alice", "own", "true");
    notebook.wait_for_stderr(WARNING);
    let reported = || problems::of_kind(&site.status(), Kind::GpuIdle).pop();
    let problem = wait_for("the problem", reported);
    assert_eq!(problem["subject"]["allocation"], "nb");
    wait_for("the metric", || {
        let metrics = site.certificates.metrics(&site.cluster.nodes[0], Some("admin"), "");
        metrics.contains("portwarden_queue_awaited_idle_gpus{node=\"1\"} 1").then_some(())
    });
    site.library.shows(BUSY);
    wait_for("the end of the problem", || reported().is_none().then_some(()));
    assert_eq!(site.allocation()["stop"], Value::Null);
    own.terminate();

    site.library.shows(UNUSED);
    let mut job = site.run("bob", "job", "true");
    notebook.wait_for_stderr("it will be stopped after 2s without use");
    notebook.ended();
    assert_eq!(job.ended(), 0, "{}", job.stderr());
    assert!(site.history_of("nb").contains("idle"), "{}", site.history_of("nb"));
}

#[test]
fn hold_ends_across_a_change_of_the_leader_and_keeps_its_gpu_while_that_is_in_use() {
    let (mut site, began) = (Site::new(), Instant::now());
    site.cli("alice", "hold --name ide --worker w --gpus 1 --time 4s").ok();
    site.library.shows(BUSY);
    site.wait_for_utilization(90);
    site.kill_leader();
    let mut job = site.run("bob", "job", "true");
    wait_for("the end", || (!site.allocation()["stop"].is_null()).then_some(()));
    assert!(began.elapsed() >= Duration::from_secs(4), "the end is early");

    // Three reports would end an unused hold.
    for percent in 1..=4 {
        site.library.shows(&format!("gpu GPU-a 8192 500 4000000 500 {percent}\n"));
        site.wait_for_utilization(percent);
    }
    assert_eq!(site.allocation()["name"], "ide");
    site.library.shows(UNUSED);
    assert_eq!(job.ended(), 0, "{}", job.stderr());
    assert!(site.history_of("ide").contains("out of time"), "{}", site.history_of("ide"));
}

#[test]
fn stopped_run_does_not_free_the_gpu_of_another_program_in_its_hold() {
    let site = Site::new();
    site.cli("alice", "hold --name ide --worker w --gpus 1").ok();
    site.library.shows(BUSY);
    site.wait_for_utilization(90);
    let mut run = site.run("alice", "ide", "sleep 600");
    wait_for("the program", || (!site.allocation()["lease"].is_null()).then_some(()));
    site.cli("alice", "stop ide --wait 0s").ok();
    run.ended();
    assert_eq!(site.allocation()["phase"], "LINGERING");
    site.library.shows(UNUSED);
    wait_for("the end", || site.allocation().is_null().then_some(()));
}
