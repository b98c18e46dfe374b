//! Programs that only their variables identify: those of a scheduler without liveness handles, and
//! those whose grants a restore has lost. The agents see the processes of all tests, so each test
//! has its own name for the worker.

use std::process::Command;

use portwarden_client::{Claim, Client, ClientError, Gpus};
use portwarden_probes::stand_in::StandIn;
use portwarden_proto::v1;
use portwarden_runner::cli::binary;
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::json::port;
use portwarden_runner::problems::{Kind, wait_for_problem};
use portwarden_runner::spawned::{Spawned, child_of, free_ports, wait_for_exec};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{get, wait_for_reports};
use serde_json::Value;

/// A node, and the agent of a worker with two ports and one GPU.
struct Site {
    cluster: Cluster,
    driver: StandIn,
    worker: &'static str,
    _agent: Spawned,
}

impl Site {
    fn start(worker: &'static str) -> Site {
        let (cluster, driver) = (Cluster::start(1), StandIn::new("gpu GPU-a 24576 0\n"));
        let first = free_ports(2);
        let mut agent = Command::new(binary());
        agent.args(["--endpoints", &cluster.endpoints(), "agent", "--worker", worker]);
        agent.args(["--address=127.0.0.1", "--interval=1s"]);
        agent.arg(format!("--range=service={first}-{}", first + 1));
        agent.arg("--nvidia-library").arg(driver.path());
        let agent = Spawned::start(&cluster, "the agent".into(), agent);
        agent.wait_for_stderr("listed the worker's allocations");
        Site { cluster, driver, worker, _agent: agent }
    }

    /// Starts a program that has the variables of its grant, and never uses it.
    fn start_program(&self, held: &Value) -> Spawned {
        let mut sleep = Command::new("sleep");
        sleep.arg("600").env("PORTWARDEN_WORKER", self.worker);
        sleep.env("PORTWARDEN_NAME", held["name"].as_str().expect("a name"));
        sleep.env("PORTWARDEN_TOKEN", held["token"].to_string());
        sleep.env("PORT", port(held).to_string()).env("CUDA_VISIBLE_DEVICES", "GPU-a");
        let program = Spawned::start(&self.cluster, "sleep".into(), sleep);
        wait_for_exec(program.pid(), "sleep");
        program
    }

    fn save_backup(&self) {
        self.cluster.line(&format!("snapshot save {}/backup", self.cluster.dir().display())).ok();
    }

    fn restore_backup(&mut self) {
        let cluster = &mut self.cluster;
        cluster.kill(0);
        std::fs::remove_dir_all(cluster.data_dir(0)).unwrap();
        let (file, dir) = (cluster.dir().join("backup"), cluster.data_dir(0));
        let (file, dir, list) = (file.display(), dir.display(), cluster.initial_cluster());
        let restore =
            format!("snapshot restore {file} --data-dir {dir} --id 1 --initial-cluster {list}");
        cluster.line(&restore).ok();
        cluster.spawn(0);
        cluster.leader();
    }

    fn wait_until_ready(&self) {
        let get = format!("worker get {} -o json", self.worker);
        wait_for("a ready worker", || {
            (self.cluster.line(&get).ok()["phase"] == "READY").then_some(())
        });
    }

    fn wait_for_gpu(&self) {
        let is_granted = || self.cluster.line("allocate next --gpus 1").code() == 0;
        wait_for("the GPU", || is_granted().then_some(()));
    }
}

async fn allocate_gpu(client: &Client, name: &str) -> Result<v1::Allocation, ClientError> {
    let claim = Claim::new(name).gpus(Gpus::count(1));
    Ok(client.allocate([claim]).await?.allocations.remove(0))
}

#[test]
fn program_that_loads_beyond_its_confirm_deadline_keeps_its_grant() {
    let site = Site::start("late");
    let cluster = &site.cluster;
    let claim = "--slot web --ports 2 --gpus 1 --confirm-within 3s";
    let held = cluster.line(&format!("allocate web.1 {claim} -o json")).ok();
    let mut program = site.start_program(&held);

    wait_for_problem(cluster, Kind::AllocationKeptByProcess, &format!("process {}", program.pid()));
    wait_for_reports(cluster, 4.0);
    assert_eq!(get(cluster, "web.1").expect("it is kept")["state"], "STOPPING");
    cluster.line("allocate other --ports 1").refused(5, "");
    cluster.line("allocate web.2 --slot web --gpus 1").refused(5, "");

    program.kill();
    wait_for("its end", || get(cluster, "web.1").is_none().then_some(()));
}

#[test]
fn release_without_a_statement_frees_only_a_vacant_gpu() {
    let site = Site::start("released");
    let (runtime, client) = connect_client(&site.cluster);
    let allocate = |name: &str| runtime.block_on(allocate_gpu(&client, name));

    let held = allocate("crashed").unwrap();
    let engine = site.driver.spawn(&serde_json::json!({"name": "engine"}));
    site.driver.shows(&format!("gpu GPU-a 24576 20000 {engine} 20000\n"));
    assert!(runtime.block_on(client.release_allocation(&held)).unwrap().lingering);
    wait_for_reports(&site.cluster, 4.0);
    allocate("next").unwrap_err();

    site.driver.shows("gpu GPU-a 24576 0\n");
    site.wait_for_gpu();
}

#[test]
fn released_port_is_withheld_while_its_program_loads() {
    let site = Site::start("early");
    let cluster = &site.cluster;
    let held = cluster.line("allocate web --ports 2 -o json").ok();
    let mut program = site.start_program(&held);

    cluster.line(&format!("release web --token {}", held["token"])).ok();
    wait_for_reports(cluster, 8.0);
    let ranges = &cluster.line("worker get early -o json").ok()["ranges"];
    assert_eq!(ranges[0]["free"], 0, "{ranges}");

    program.kill();
    wait_for("the ports", || (cluster.line("allocate next --ports 2").code() == 0).then_some(()));
}

#[test]
fn conflict_without_a_replacement_frees_the_gpu_only_after_its_program() {
    let site = Site::start("conflict");
    let cluster = &site.cluster;
    let held = cluster.line("allocate web --ports 2 --gpus 1 -o json").ok();
    let mut program = site.start_program(&held);
    let _foreign = std::net::TcpListener::bind(format!("127.0.0.1:{}", port(&held))).unwrap();

    cluster.line(&format!("report-conflict web --token {} --port {}", held["token"], port(&held)));
    wait_for_reports(cluster, 4.0);
    assert_eq!(get(cluster, "web").expect("it is kept")["phase"], "LINGERING");

    program.kill();
    site.wait_for_gpu();
}

#[test]
fn vacant_gpu_is_free_when_its_release_returns() {
    let site = Site::start("vacant");
    let (runtime, client) = connect_client(&site.cluster);

    // On a busy machine, the agent's report can come too late for a release. That one lingers.
    let mut names = (0..).map(|round| format!("server-{round}"));
    let mut allocate = || runtime.block_on(allocate_gpu(&client, &names.next().unwrap()));
    wait_for("a release that does not linger", || {
        let held = allocate().ok()?;
        (!runtime.block_on(client.release_allocation(&held)).unwrap().lingering).then_some(())
    });
    allocate().unwrap();
}

#[test]
fn lost_grant_is_withheld_until_its_program_ends() {
    let mut site = Site::start("withheld");
    site.save_backup();
    let held = site.cluster.line("allocate web --ports 1 --gpus 1 -o json").ok();
    let mut program = site.start_program(&held);
    site.restore_backup();

    let cluster = &site.cluster;
    site.wait_until_ready();
    cluster.line("allocate next --gpus 1").refused(5, "");
    assert_ne!(port(&cluster.line("allocate other --ports 1 -o json").ok()), port(&held));
    cluster.line("allocate third --ports 1").refused(5, "");
    wait_for_problem(cluster, Kind::GrantLost, &format!("process {}", program.pid()));

    program.kill();
    site.wait_for_gpu();
}

#[test]
fn idle_program_of_a_paused_run_keeps_its_gpu_through_a_restore_although_a_request_waits() {
    let mut site = Site::start("paused");
    site.save_backup();
    let run = |site: &Site, name| {
        let flags = ["--worker", site.worker, "--gpus", "1", "--", "sleep", "600"];
        Spawned::cli(&site.cluster, &[&["run", name], &flags[..]].concat())
    };
    let mut first = run(&site, "first");
    wait_for("the start", || get(&site.cluster, "first").filter(|held| held["phase"] == "BOUND"));
    wait_for_exec(child_of(first.pid()), "sleep");

    first.signal("STOP");
    site.restore_backup();
    let second = run(&site, "second");
    site.wait_until_ready();
    second.wait_for_stderr("in the queue");
    assert_eq!(get(&site.cluster, "second"), None);

    first.signal("CONT");
    wait_for("the adoption", || get(&site.cluster, "first"));
    first.terminate();
    wait_for("the next grant", || get(&site.cluster, "second"));
}
