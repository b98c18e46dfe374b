//! The answers of real machines, replayed through `doctor`, `up`, `run` and `hold`.
//!
//! Each file in `profiles/` has the facts of a published capture, and its source. To add a machine,
//! save the `profile` of `portwarden doctor -o json` there, and add a row to [`MACHINES`].

use std::process::Command;
use std::{fs, thread};

use portwarden_probes::stand_in::StandIn;
use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::machine::Machine;
use portwarden_runner::wait::wait_for;
use serde_json::{Value, json};

/// The number of machines that run at the same time. They mostly wait for the reports of their
/// agents.
const MACHINES_AT_ONCE: usize = 5;

/// The behaviour that a machine must show.
struct Expected {
    profile: &'static str,
    /// The index of the GPU that the programs use. `None` if the machine has no usable GPU.
    gpu: Option<u32>,
    /// A share that this GPU grants, and one that it does not.
    shares: (&'static str, &'static str),
    /// A part of the output of `doctor`.
    doctor: &'static str,
    /// A part of the only problem in `status`.
    problem: Option<&'static str>,
    /// The driver lists no processes, so only a release ends a hold.
    needs_release: bool,
}

const fn works(
    profile: &'static str,
    shares: (&'static str, &'static str),
    doctor: &'static str,
) -> Expected {
    Expected { profile, gpu: Some(0), shares, doctor, problem: None, needs_release: false }
}

/// A machine whose first GPU is not offered.
const fn second_works(profile: &'static str, reason: &'static str) -> Expected {
    Expected { gpu: Some(1), problem: Some(reason), ..works(profile, ("79GiB", "80GiB"), reason) }
}

const MACHINES: [Expected; 14] = [
    works("a10g-xorg", ("22GiB", "23GiB"), "GPU 0: ok: NVIDIA A10G"),
    works("rtx-3080-desktop", ("8GiB", "9GiB"), "a desktop uses 1128 MiB"),
    works("rtx-4080-compositor", ("15GiB", "15.5GiB"), "drives a display"),
    Expected {
        gpu: Some(16),
        ..works("h200-mig", ("34GiB", "36GiB"), "MIG 2c.3g.71gb, 35712 MiB")
    },
    works("gb200-numa", ("184GiB", "185GiB"), "GPU 0: ok"),
    works("gb10-unified", ("256MiB", "8TiB"), "of the host's memory"),
    works("driver-470", ("15GiB", "16GiB"), "a desktop uses 22"),
    works("driver-535-wide-entries", ("79GiB", "80GiB"), "a desktop uses 40"),
    Expected {
        needs_release: true,
        ..works("wsl2", ("8GiB", "9GiB"), "cannot list its processes")
    },
    works("slow", ("79GiB", "80GiB"), "GPU 0: ok"),
    second_works("needs-reset", "nvidia-smi -r -i 0"),
    second_works("uncorrectable-errors", "uncorrectable errors"),
    second_works("lost-before-start", "fell off the bus"),
    Expected { gpu: None, ..second_works("version-mismatch", "library and kernel module differ") },
];

const PROFILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/gpus/profiles");

impl Expected {
    fn driver(&self) -> StandIn {
        let text = fs::read_to_string(format!("{PROFILES}/{}.json", self.profile)).unwrap();
        StandIn::play(&serde_json::from_str(&text).unwrap())
    }
}

/// Runs a check for each machine, on a thread with the name of its profile.
fn on_each_machine(check: impl Fn(&Expected) + Sync) {
    assert_eq!(fs::read_dir(PROFILES).unwrap().count(), MACHINES.len(), "a profile has no row");
    for machines in MACHINES.chunks(MACHINES_AT_ONCE) {
        thread::scope(|scope| {
            for expected in machines {
                let named = thread::Builder::new().name(expected.profile.into());
                named.spawn_scoped(scope, || check(expected)).unwrap();
            }
        });
    }
}

fn doctor(driver: &StandIn, format: &str) -> CliOutput {
    let mut command = Command::new(binary());
    command.env("LD_LIBRARY_PATH", driver.path().parent().unwrap());
    CliOutput::of(&["doctor"], command.args(["doctor", "-o", format]))
}

#[test]
fn doctor_describes_each_machine_and_prints_a_profile_that_replays_it() {
    on_each_machine(|expected| {
        let driver = expected.driver();
        let shown = doctor(&driver, "table");
        let text = shown.stdout().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains(expected.doctor), "{text}");
        assert_eq!(shown.code(), i32::from(expected.gpu.is_none()), "{text}");

        let report = doctor(&driver, "json").stdout().to_string();
        for private in ["GPU-0", "MIG-0", "plasma-keyboard", "msedge"] {
            assert!(!report.contains(private), "{report}");
        }
        let report: Value = serde_json::from_str(&report).unwrap();
        let replayed = doctor(&StandIn::play(&report["profile"]), "json");
        assert_eq!(
            serde_json::from_str::<Value>(&replayed.stdout()).unwrap()["checks"],
            report["checks"]
        );
    });
}

#[test]
fn each_machine_hands_its_gpu_over_under_load() {
    on_each_machine(|expected| check_day(expected, ""));
}

#[test]
fn each_enforced_machine_hands_its_gpu_over_under_load() {
    on_each_machine(|expected| check_day(expected, "--enforce"));
}

/// Takes a machine through a share, a time limit and a hold. Each of them must leave the GPU to the
/// next user.
fn check_day(expected: &Expected, flags: &str) {
    let machine = Machine::with_driver(expected.driver());
    let _up = machine.up("root", &format!("--worker w {flags}"));
    machine.output("alice", "portwarden run --ports 1 -- true");
    if let Some(problem) = expected.problem {
        machine.wait_for_status("bob", problem);
        machine.sh("alice", "portwarden run --gpu 0 -- true").refused(5, problem);
    }
    let Some(gpu) = expected.gpu else { return };
    wait_for("a report with the GPU", || {
        let gpus = machine.sh("bob", "portwarden gpus -o json").ok()["gpus"].take();
        (gpus[0]["index"] == gpu && !gpus[0]["used_bytes"].is_null()).then_some(())
    });

    let (fits, too_large) = expected.shares;
    let explain =
        format!("portwarden allocate probe --dry-run --gpu {gpu} --gpu-memory {too_large}");
    wait_for("the refusal of a share", || (machine.sh("bob", &explain).code() == 5).then_some(()));
    machine.output("alice", &format!("portwarden run --gpu {gpu} --gpu-memory {fits} -- true"));
    let limited = machine.sh("bob", &format!("portwarden run --gpu {gpu} --time 1s -- sleep 600"));
    limited.refused(124, "out of time");

    let held = machine.sh("alice", &format!("portwarden hold --name h --gpu {gpu} --time 1s"));
    held.refused(
        0,
        if expected.needs_release { "portwarden release h --force" } else { "holding" },
    );
    if expected.needs_release {
        machine.wait_for_status("bob", "the driver cannot list its processes");
        machine.output("alice", "portwarden release h --force");
    }
    machine.output("bob", &format!("portwarden run --gpu {gpu} --wait 2m -- true"));
    if flags.is_empty() {
        wait_for("no other problem", || {
            let status = machine.sh("bob", "portwarden status -o json").ok();
            (status["problems"].as_array()?.len() == expected.problem.iter().len()).then_some(())
        });
    }
}

#[test]
fn server_of_mps_keeps_a_gpu_only_through_its_clients() {
    let idle = "gpu GPU-a 1000 0\n";
    let machine = Machine::with_driver(StandIn::new(idle));
    let _up = machine.up("root", "--worker w --enforce");
    let checked = machine.output("alice", "portwarden doctor");
    assert!(checked.contains("GPUs: not checked: run as root"), "{checked}");
    let mut job = machine.spawn("alice", "run a --gpus 1 --listens none -- sleep 600");
    machine.wait_for_output("alice", "portwarden get a -o json | grep -o BOUND", "BOUND");
    let [server, client] = ["nvidia-cuda-mps-server", "python"]
        .map(|name| machine.driver().spawn(&json!({ "name": name })));
    let with_server = format!("{idle}process C {server} 28\n");
    machine.driver().shows(&format!("{with_server}process M {client} 100\n"));
    job.terminate();
    machine.wait_for_status(
        "bob",
        &format!("alice/a keeps GPU 0 after its end, because process {client}"),
    );
    machine.driver().shows(&format!("{with_server}error mps_processes 3\n"));
    machine.wait_for_status("bob", &format!("because process {server}"));
    machine.driver().shows(&with_server);
    machine.output("bob", "portwarden run --gpus 1 --wait 60s -- true");
}

/// Field failure jade-hpc-gpu-59: two jobs got one GPU, on which CUDA admitted only one process.
#[test]
fn jade_hpc_gpu_59() {
    let prohibited = "gpu GPU-a 16384 0\nvalue compute_mode 2\n";
    let idle = format!("{prohibited}gpu GPU-b 16384 0\nvalue compute_mode 3\n");
    let machine = Machine::with_driver(StandIn::new(&idle));
    let _up = machine.up("root", "--worker w");
    let checked = machine.output("alice", "portwarden doctor -o json");
    assert!(checked.contains("exclusive process") && checked.contains("prohibited"), "{checked}");

    // The GPU in exclusive mode is granted only whole, and the other one is not offered.
    let share = |name| format!("portwarden allocate {name} --gpus 1 --gpu-memory 6GiB");
    machine.sh("alice", &share("a")).refused(5, "cannot share GPU 1");
    machine.output("alice", "portwarden allocate whole --gpus 1 --dry-run");
    machine.wait_for_status("bob", "nvidia-smi -c DEFAULT -i 0");

    // A share does not wait beside the idle GPU.
    for command in ["run", "submit", "submit --anywhere"] {
        let line = format!("portwarden {command} --gpus 1 --gpu-memory 6GiB --wait 20s -- true");
        machine.sh("alice", &line).refused(5, "cannot share GPU 1");
    }

    // Two shares fit once MPS serves the GPU.
    let server = machine.driver().spawn(&json!({ "name": "nvidia-cuda-mps-server" }));
    machine.driver().shows(&format!("{idle}process C {server} 28\n"));
    let first = format!("{} >/dev/null && echo granted", share("a"));
    machine.wait_for_output("alice", &first, "granted");
    machine.output("alice", &share("b"));
}

#[test]
fn small_foreign_process_withholds_a_gpu_in_exclusive_mode() {
    let machine = Machine::with_driver(StandIn::new(""));
    let pid = machine.driver().spawn(&json!({ "name": "python" }));
    machine.driver().shows(&format!("gpu GPU-a 16384 300 {pid} 300\nvalue compute_mode 3\n"));
    let _up = machine.up("root", "--worker w");

    machine.wait_for_status("bob", "occupies it");
    machine.sh("bob", "portwarden allocate a --gpu 0").refused(5, "quarantined");
}

/// Field failure nvidia-docker-1483: in a container, the driver listed the pids of the host.
#[test]
fn nvidia_docker_1483() {
    let machine = Machine::with_driver(StandIn::new("gpu GPU-a 1000 0\n"));
    let checked = machine.output("root", "unshare --pid --fork --mount-proc portwarden doctor");
    assert!(checked.contains("processes: warning") && checked.contains("--pid=host"), "{checked}");
}

#[test]
fn new_worker_is_registered_with_its_links_and_compute_modes() {
    let machine = Machine::with_driver(StandIn::new(
        "gpu GPU-a 1024 0\nvalue compute_mode 3\ngpu GPU-b 1024 0\nnvlink 12 0 1\n",
    ));
    let _up = machine.up("root", "--worker w");

    let worker = machine.sh("bob", "portwarden worker get w -o json").ok();
    assert_eq!(worker["version"], worker["created"]);
    assert_eq!(worker["gpu_links"][0]["link"], "NV12");
    assert_eq!(worker["gpus"][0]["resident_bytes"], 1 << 30);
}
