//! Opens the submitted jobs and the history that each release has left in `tests/upgrade/jobs`.
//!
//! A submission records paths, a user, a host name and an address. So the data is written and
//! opened on a machine, where these never differ. Its node has no TLS, because certificates expire.

use std::fs::{self, File};
use std::path::Path;
use std::thread;

use portwarden_runner::cli::CliOutput;
use portwarden_runner::machine::{Kind, Machine};
use portwarden_runner::releases::{RELEASES, baseline, includes, release_to_record};
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;
use portwarden_table::FEATURE_LEVEL;
use serde_json::{Value, json};

use super::install;

/// The records of an archive must not become too old for the history.
const SERVE: &str = "serve --data-dir /var/node --id 1 --initial-cluster 1=127.0.0.1:7701 \
    --history-age 36500d";
const HISTORY: &str = "history --since 2020-01-01T00:00:00Z -o json";

const SET_UP: &str = "set -e
    portwarden worker register w1 --address 127.0.0.1 --range service=40000-40099 \
        --gpu memory=1GiB --gpu memory=1GiB
    portwarden quota set --default --gpus 2";

/// These jobs end in three different states.
const SUBMIT_ENDING: &str = "set -e
    portwarden submit done --ports 1 --time 1h -- echo output of done
    portwarden submit sweep --gpus 1 --array 1-3 -- sh -c 'echo output {i}; exit $(({i} / 3))'
    portwarden submit dropped --after sweep-1 --gpus 1 -- sleep 3600";

/// These jobs wait for the cordoned worker. Their script exists only as the submission's copy.
const SUBMIT_WAITING: &str = r#"set -e
    echo 'echo "$GREETING $1 $(umask)" >result' >job.sh
    (umask 027; GREETING=hello portwarden submit scripted --gpus 2 --script job.sh -- world)
    portwarden submit last --after scripted -- sh -c 'cat result >>results'
    rm job.sh"#;

fn start_node(machine: &Machine) -> Spawned {
    machine.sh("root", "hostname w1").ok();
    let node = machine.spawn("root", SERVE);
    wait_for("the node", || (machine.cli("root", "list").code() == 0).then_some(()));
    node
}

/// The jobs, their output, the history and the quotas, as the command line shows them.
fn content(machine: &Machine) -> Value {
    // These come first, because `jobs` resumes the waiting jobs.
    let history = machine.cli("root", HISTORY).ok();
    let quotas = machine.cli("root", "quota list -o json").ok();

    // The reason for a wait is not stored.
    let mut jobs = machine.jobs("alice", "done sweep dropped scripted last");
    for job in jobs.iter_mut().filter(|job| job["state"] == "waiting") {
        job["reason"].take();
    }
    let output = machine.output("alice", "cat .local/state/portwarden/jobs/*/*.log");
    json!({ "history": history, "quotas": quotas, "jobs": jobs, "output": output })
}

/// Lets a program run and submit jobs, cuts the power of its machine, and archives what is left.
fn write_archive(program: &Path, archive: &Path) {
    let [mut machine] = Machine::boot_all(Kind::Rebootable);
    machine.sh("root", "umount /run/bin/portwarden").ok();
    install(&machine, program, "/run/bin/portwarden");
    let _node = start_node(&machine);
    machine.sh("root", SET_UP).ok();
    let _agent = machine.spawn("root", "agent --worker w1");

    machine.sh("alice", SUBMIT_ENDING).ok();
    machine.wait_for_states("done sweep dropped", "succeeded succeeded succeeded failed running");
    machine.cli("alice", "stop dropped").ok();
    machine.wait_for_states("dropped", "stopped");
    wait_for("the release of all", || (machine.count("list") == 0).then_some(()));

    machine.cli("root", "worker cordon w1").ok();
    machine.sh("alice", SUBMIT_WAITING).ok();
    wait_for("the request", || (machine.count("queue") == 1).then_some(()));
    machine.write("root", "/var/content.json", &content(&machine).to_string());

    machine.power_off();
    machine.power_on_without_up();
    // The node creates the disk reserve again.
    let pack = "tar --sort=name --exclude=reserve -cz -C / var/node var/content.json \
        home/alice/.local";
    let file = File::create(archive).expect("the archive");
    CliOutput::of(&[pack], machine.command("root", pack).stdout(file)).ok();
}

/// Compares the content of an archive, and lets its waiting jobs run.
fn continue_with(archive: &Path) {
    let [machine] = Machine::boot_all(Kind::Rebootable);
    install(&machine, archive, "/tmp/archive");
    machine.sh("root", "tar -xzf /tmp/archive -C /").ok();
    let before = machine.sh("root", "cat /var/content.json").ok();

    let _node = start_node(&machine);
    let now = content(&machine);
    assert!(includes(&now, &before), "{before}\n{now}");

    machine.cli("root", &format!("member set-feature-level {FEATURE_LEVEL}")).ok();
    let _agent = machine.spawn("root", "agent --worker w1");
    machine.cli("root", "worker uncordon w1").ok();
    machine.wait_for_states("scripted last", "succeeded succeeded");
    assert_eq!(machine.lines("alice", "results"), ["hello world 0027"]);

    machine.cli("alice", "jobs sweep --retry").ok();
    wait_for("the second failure", || {
        let job = &machine.jobs("alice", "sweep-3")[0];
        (job["state"] == "failed" && *job != before["jobs"][3]).then_some(())
    });
}

/// The archives are opened at once, because each waits for the lease of its crashed scheduler.
#[test]
fn jobs_and_history_of_every_release_can_be_used() {
    thread::scope(|scope| {
        for archive in fs::read_dir(format!("{RELEASES}/jobs")).expect("the directory") {
            let archive = archive.expect("an entry").path();
            let thread = thread::Builder::new().name(archive.display().to_string());
            thread.spawn_scoped(scope, move || continue_with(&archive)).expect("a thread");
        }
    });
}

/// With `UPDATE_GOLDENFILES=1`, the baseline's archive is kept.
#[test]
fn jobs_and_history_of_the_baseline_can_be_used() {
    let scratch = tempfile::tempdir().expect("a directory");
    let archive = match release_to_record() {
        Some(version) => format!("{RELEASES}/jobs/{version}.tar.gz").into(),
        None => scratch.path().join("archive"),
    };
    write_archive(&baseline(), &archive);
    continue_with(&archive);
}
