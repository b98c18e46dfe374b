//! Commands change only the jobs that they mean: those of their cluster, their machine and their
//! selection.

use portwarden_runner::json::text;
use portwarden_runner::machine::{Kind, Machine};
use portwarden_runner::wait::wait_for;
use serde_json::json;

use super::JOB;

const PLAYGROUND: &str =
    "PORTWARDEN_ENDPOINTS=127.0.0.1:9601 PORTWARDEN_CLIENT_CONFIG=/dev/null portwarden";

#[test]
fn jobs_belong_to_their_cluster_and_its_successor() {
    let [mut machine] = Machine::cluster(&[]);
    let lab = |line: &str| machine.cli("alice", line);
    let playground = |line: &str| machine.sh("alice", &format!("{PLAYGROUND} {line}"));
    let mut dev = machine.spawn(
        "bob",
        "dev --nodes 1 --data-dir /tmp/dev --listen 127.0.0.1:9601 --listen-peer 127.0.0.1:9701 \
         --listen-http 127.0.0.1:9801",
    );
    playground("worker register toy --address 127.0.0.1 --gpu memory=1GiB --timeout 60s").ok();
    lab(&format!("submit sweep --gpus 2 --array 1-2 -- {JOB}")).ok();
    machine.wait_for_states("sweep", "running waiting");

    assert_eq!(playground("stop --mine --yes").stdout(), "no allocation is selected\n");
    for line in ["stop sweep", "update sweep --time 1h", "jobs sweep --retry"] {
        playground(line).refused(4, "this command uses another one");
    }
    let listed = playground("jobs sweep -o json").ok();
    assert!(text(&listed[1]["reason"]).contains("submitted to cluster"), "{listed}");
    machine.wait_for_states("sweep", "running waiting");

    // The playground disappears with one running job and two waiting ones.
    playground(&format!("submit toy --worker toy --gpus 1 --array 1-3 -- {JOB}")).ok();
    machine.wait_for_states("toy", "running waiting waiting");
    machine.sh("bob", "kill $(cat /tmp/bob)").ok();
    dev.ended();
    playground("stop --mine --yes").refused(6, "nothing was changed");
    playground("stop sweep").refused(6, "nothing was changed");
    playground("stop toy-3").refused(0, "giving up");
    lab("stop toy --wait 0s").refused(0, "giving up");

    machine.cli("root", "snapshot save backup").ok();
    machine.stop_up();
    machine.restore("backup");
    assert_eq!(
        machine.cli("alice", "stop --mine --yes").stdout(),
        "stopped 2 jobs of alice/sweep\n"
    );
    machine.wait_for_states("", &["stopped"; 5].join(" "));
}

/// Field failure k3s-6335: a machine got a new host name, and was taken for another one.
#[test]
fn renamed_machine_is_recognised_and_a_clone_is_not_taken_for_a_reboot() {
    let [mut machine, clone] = Machine::boot_all(Kind::Rebootable);
    Machine::form_cluster(std::slice::from_mut(&mut machine), &[]);
    let with_old_name =
        |line: &str| format!("unshare --uts sh -c 'hostname old; exec env \"$@\"' sh {line}");
    let has_started =
        |machine: &Machine, times| (machine.lines("root", "starts").len() == times).then_some(());
    machine
        .sh("root", &with_old_name(&format!("portwarden submit train --requeue --gpus 1 -- {JOB}")))
        .ok();
    wait_for("the start", || has_started(&machine, 1));

    clone.sh("root", "echo w1 >/etc/machine-id").ok();
    let seen =
        clone.sh("root", &with_old_name("PORTWARDEN_WORKER=w1 portwarden jobs -o json")).ok();
    assert_eq!((&seen[0]["state"], &seen[0]["stale"]), (&json!("running"), &json!(true)));

    machine.power_off();
    machine.power_on();
    machine.cli("root", "jobs").ok();
    wait_for("the second start", || has_started(&machine, 2));

    // The clone has no cluster, and cannot end the program.
    clone.cli("root", "stop train").refused(6, "root/train may still run");
    assert_eq!(machine.cli("root", "stop train").stdout(), "stopped root/train\n");
    assert_eq!(machine.count("list"), 0);
}

#[test]
fn operator_updates_only_the_jobs_in_the_queue_and_filters_by_owner() {
    let [machine] = Machine::cluster(&[]);
    let root = |line: &str| machine.cli("root", line);
    machine.cli("bob", "hold --name blocker --gpus 2").ok();
    machine.cli("alice", "submit sweep --gpus 1 --array 1-30%12 -- true").ok();
    root("submit own --gpus 1 --array 1-2%1 -- true").ok();
    wait_for("the requests", || (machine.count("queue") == 13).then_some(()));

    root("update alice/sweep --priority 3").refused(0, "only the jobs 1-12 of alice/sweep");
    root("update --prefix alice/sweep-1 --priority 3 --yes").refused(0, "only the jobs 1,10-12 of");
    for names in ["alice/sweep-2", "own"] {
        assert_eq!(
            root(&format!("update {names} --priority 3 -o json")).ok()["unreached"],
            json!([])
        );
    }
    root("stop alice/sweep-1").ok();
    let next = wait_for("the next job", || {
        root("queue --prefix alice/sweep-13 -o json").ok().get(0).cloned()
    });
    assert_eq!(next["priority"], 0);

    root("stop --owner alice --yes").ok();
    assert!(machine.jobs("root", "own").iter().all(|job| job["state"] == "waiting"));
    assert_eq!(root("stop --owner root --yes").stdout(), "stopped 2 jobs of root/own\n");
    for (filter, count) in
        [("--owner bob", 1), ("--prefix bob/", 1), ("--prefix x", 0), ("--mine", 0)]
    {
        for command in ["list", "history"] {
            assert_eq!(machine.count(&format!("{command} {filter}")), count, "{command} {filter}");
        }
    }
    assert_eq!(machine.cli("bob", "history --mine -o json").ok()[0]["name"], "bob/blocker");
}
