//! The default of torchrun's master port in jobs without `--nodes`.

use std::time::Duration;

use portwarden_runner::machine::{Kind, Machine};
use portwarden_runner::wait::wait_within;
use serde_json::json;

use super::install_torchrun;

/// Listens on the port that torchrun would choose, and runs the script once.
const STAND_IN: &str = r#"#!/usr/bin/python3
import os, socket, sys
store = socket.create_server(("", int(os.environ.get("PET_MASTER_PORT", 29500))))
exec(open(sys.argv[-1]).read())
"#;

const RENDEZVOUS: &str = r#"
import torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
"#;

const WAIT_FOR_GO: &str = r#"
import os, time
if os.environ.get("RANK", "0") == "0":
    print("met", file=open("met", "a"), flush=True)
while not os.path.exists("go"):
    time.sleep(0.1)
"#;

/// Runs an array of two trainings and a `run` at the same time.
fn train_side_by_side(machine: &Machine, script: &str) {
    const LIMIT: Duration = Duration::from_secs(300);
    const JOB: &str = "--gpus 2 -- torchrun --nproc_per_node 2 x.py";
    machine.cli("root", &format!("worker apply w1 {}", "--gpu memory=1GiB ".repeat(6))).ok();
    machine.write("alice", "x.py", script);

    machine.cli("alice", &format!("submit t --array 1-2 {JOB}")).ok();
    let mut run = machine.spawn("alice", &format!("run {JOB}"));
    wait_within(LIMIT, "three trainings", || {
        run.assert_running();
        let jobs = machine.jobs("alice", "t");
        assert!(jobs.iter().all(|job| job["state"] != "failed"), "{jobs:?}");
        (machine.lines("alice", "met").len() == 3).then_some(())
    });

    machine.sh("alice", "touch go").ok();
    assert_eq!(run.ended(), 0, "{}", run.stderr());
    machine.wait_for_states("t", "succeeded succeeded");
}

/// Field failure torchdr-249: two torchruns on one machine collided on port 29500.
#[test]
fn torchdr_249() {
    let [machine] = Machine::cluster_with(&[], Kind::Enforced);
    machine.write("root", "/run/bin/torchrun", STAND_IN);
    train_side_by_side(&machine, WAIT_FOR_GO);
}

#[test]
#[ignore = "needs torchrun: .ci/run torchrun"]
fn real_torchrun_needs_no_flag_to_share_a_machine() {
    let [machine] = Machine::cluster(&[]);
    install_torchrun(&machine);
    train_side_by_side(&machine, &[RENDEZVOUS, WAIT_FOR_GO].concat());
}

#[test]
fn master_port_yields_to_the_user_and_is_neither_inherited_nor_granted() {
    const RUN: &str = "portwarden run --gpus 1";
    let [machine] = Machine::cluster(&[]);
    let output = |line: &str| machine.output("alice", line);
    machine.write("alice", "show", "#!/bin/sh\necho ${PET_MASTER_PORT-none}");

    assert_eq!(output(&format!("PET_MASTER_PORT=7 {RUN} -- ./show")), "7");
    assert_eq!(output(&format!("{RUN} -- env PET_MASTER_PORT=7 {RUN} -- ./show")), "7");
    assert_eq!(output(&format!("PET_NNODES=2 {RUN} -- ./show")), "none");
    assert_eq!(output(&format!("{RUN} --nodes 1 -- {RUN} -- ./show --nnodes 2")), "[0] none");

    machine.write("alice", "job.sh", "./show --nnodes 2 >spans");
    output("portwarden submit spans --script job.sh");
    machine.wait_for_output("alice", "cat spans", "none");

    // torchrun gives its workers the port in another variable.
    let worker = format!("MASTER_PORT=$PET_MASTER_PORT {RUN} -- printenv MASTER_PORT || echo $?");
    assert_eq!(output(&format!("{RUN} -- sh -c '{worker}'")), "1");

    let nested = format!(
        "./show >>ports; {RUN} -- ./show >>ports
        portwarden submit inner --gpus 1 -- sh -c './show >>ports'
        portwarden logs inner --follow"
    );
    machine.write("alice", "nested", &nested);
    output("portwarden submit outer --gpus 1 -- sh nested");
    machine.wait_for_states("outer", "succeeded");
    let ports = machine.lines("alice", "ports");
    assert!(ports.len() == 3 && ports.iter().all(|port| port != "none"), "{ports:?}");
    assert!(!ports[1..].contains(&ports[0]), "{ports:?}");

    // The outer job has the only port of the worker.
    machine.cli("root", "worker apply w1 --range service=21000-21000").ok();
    let outer = format!("{RUN} --ports 1 --listens none --");
    assert_eq!(output(&format!("{outer} sh -c 'echo $PORT $PORTS {{port}}'")), "21000 21000 21000");
    let check = "[ $PET_MASTER_PORT ] && [ -z $PORT ] && portwarden get $PORTWARDEN_NAME -o json";
    let held = machine.sh("alice", &format!("{outer} {RUN} -- sh -c '{check}'")).ok();
    assert_eq!(held["ports"], json!([]));
}
