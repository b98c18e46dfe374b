//! Jobs with `--nodes`. Ties between workers are broken by name, so an idle cluster has rank 0 on
//! w1, and rank 1 on w2.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_runner::json::text;
use portwarden_runner::machine::{Kind, Machine};
use portwarden_runner::wait::{wait_for, wait_within};

use super::install_torchrun;

const PAGE: &str = include_str!("../../../docs/guides/several-machines.md");
const GANG: &str = "--nodes 2 --gpus 2";

/// Records its start and its SIGTERM, and runs until the file `exit-RANK` has its exit code. On
/// NFS, appends need the lock, and opening the directory reveals a new file.
const RANK: &str = r#"
record() { flock events sh -c "echo $1 $NODE_RANK >>events"; }
trap 'record saved; exit 3' TERM
trap 'echo interrupted; exit 130' INT
echo $PPID >run-$NODE_RANK
echo "on $(cat /etc/machine-id) with $MASTER_ADDR:$MASTER_PORT over $GLOO_SOCKET_IFNAME"
record started
until : <.; [ -s exit-$NODE_RANK ]; do sleep 0.1; done
exit $(cat exit-$NODE_RANK)
"#;

/// Serves only after the other rank has connected, as vLLM does.
const VLLM: &str = r#"#!/usr/bin/python3
import http.server, os, signal, socket, sys, time
flag = lambda name: sys.argv[sys.argv.index(name) + 1]
master = flag("--master-addr"), int(flag("--master-port"))
if "--headless" in sys.argv:
    while socket.socket().connect_ex(master):
        time.sleep(0.1)
    signal.pause()
socket.create_server(master).accept()
open("health_generate", "w")
address = os.environ["VLLM_HOST_IP"], int(flag("--port"))
http.server.socketserver.TCPServer(address, http.server.SimpleHTTPRequestHandler).serve_forever()
"#;

/// Each user's processes hold their rendezvous until those of both users have one.
const TRAIN: &str = r#"
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
open("met", "w")
while not all(os.path.exists(f"/home/{user}/met") for user in ("alice", "bob")):
    time.sleep(0.1)
total = torch.tensor([dist.get_rank() + 1])
dist.all_reduce(total)
os.write(1, f"sum {total.item()} at {os.environ['MASTER_ADDR']}\n".encode())
dist.barrier()
"#;

/// The shell code of the page that contains this word.
fn recipe(word: &str) -> &'static str {
    let mut blocks = PAGE.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks
        .find(|code| code.contains(word))
        .expect("a recipe")
        .trim()
        .trim_start_matches("portwarden ")
}

fn wait_for_events(machine: &Machine, count: usize) -> Vec<String> {
    let events = || Some(machine.lines("alice", "events")).filter(|lines| lines.len() >= count);
    wait_within(Duration::from_secs(180), "the events of the ranks", events)
}

/// Waits until nothing is held, and returns the sorted events since the last call.
fn settle(machine: &Machine) -> String {
    wait_for("an empty cluster", || {
        (machine.count("list") + machine.count("queue") == 0).then_some(())
    });
    let events = machine.lines("alice", "events").iter().sorted().join(", ");
    machine.sh("alice", "rm -f events exit-* run-*").ok();
    events
}

/// Makes the `ssh` sessions on w2 fail once this many have succeeded.
fn break_ssh_after(machine: &Machine, sessions: usize) {
    let cut = "kill -9 $PPID $(ps -o ppid= -p $(ps -o sid= -p $$)) $(ps -o sid= -p $$)";
    let rc = format!(
        "grep -q w2 /etc/machine-id || exit; echo >>logins; [ $(wc -l <logins) -le {sessions} \
         ] || {cut}"
    );
    machine.write("alice", ".ssh/rc", &rc);
}

#[test]
fn ranks_of_a_run_start_and_end_together() {
    let [first, second, _third] = Machine::cluster_with(&["worker", "worker"], Kind::Watched);
    first.write("alice", "rank.sh", RANK);
    let start = |flags: &str| {
        let run = first.spawn("alice", &format!("run t {GANG} {flags} -- sh rank.sh"));
        wait_for_events(&first, 2);
        run
    };
    first.cli("alice", "run --nodes 4 --gpus 1 -- true").refused(5, "distinct workers");
    first.cli("alice", "run --nodes 2 --worker w1 --gpus 1 -- true").refused(2, "--selector");

    // A rank that ends with 0 ends nothing. After a failure, the job has that code, and not that of
    // the stopped rank.
    let mut run = start("");
    first.sh("alice", "echo 0 >exit-0").ok();
    wait_for("the release of rank 0", || (first.count("list") == 1).then_some(()));
    first.sh("alice", "echo 0 >exit-1").ok();
    assert_eq!(run.ended(), 0, "{}", run.stderr());
    let lines =
        ["[0] on w1 with 10.65.0.1:20000 over eth0", "[1] on w2 with 10.65.0.1:20000 over eth0"];
    assert_eq!(run.stdout().lines().sorted().collect_vec(), lines);
    assert_eq!(settle(&first), "started 0, started 1");

    // An outage of the cluster ends nothing, and does not keep a failure from the other rank.
    let mut run = start("--lease-ttl 3s");
    wait_for("the confirmations", || {
        (first.cli("alice", "list -o json").stdout().matches("BOUND").count() == 2).then_some(())
    });
    first.sh("root", "kill -STOP $(cat /tmp/root)").ok();
    wait_for("both leases", || {
        (run.stderr().matches("was not renewed").count() >= 2).then_some(())
    });
    first.sh("alice", "echo 7 >exit-1").ok();
    wait_for_events(&first, 3);
    first.sh("root", "kill -CONT $(cat /tmp/root)").ok();
    assert_eq!(run.ended(), 7, "{}", run.stderr());
    run.wait_for_stderr("rank 1 on w2 has ended with exit code 7");
    assert_eq!(settle(&first), "saved 0, started 0, started 1");

    let mut run = start("");
    first.sh("alice", "kill -INT $(cat /tmp/alice)").ok();
    assert_eq!(run.ended(), 130, "{}", run.stderr());
    assert_eq!(run.stdout().matches("] interrupted").count(), 2, "{}", run.stdout());
    assert_eq!(settle(&first), "started 0, started 1");

    let mut run = start("--lease-ttl 3s");
    second.sh("alice", "kill -9 $(cat run-1)").ok();
    assert_eq!(run.ended(), 6, "{}", run.stderr());
    run.wait_for_stderr("rank 1 on w2: w2 has rebooted, or the job's `run` was killed");
    assert_eq!(settle(&first), "saved 0, started 0, started 1");

    first.write("bob", "vllm", VLLM);
    first.sh("root", "ln -s /home/bob/vllm /run/bin").ok();
    second.sh("root", "ln -s /home/bob/vllm /run/bin").ok();
    let mut run = first.spawn("bob", recipe("vllm"));
    let found = first.cli("bob", "resolve llm --wait --timeout 60s").stdout();
    assert!(found.starts_with("10.65.0.1:"), "{found}: {}", run.stderr());
    assert_eq!(first.cli("bob", "stop llm").stdout(), "stopped bob/llm\n");
    assert_eq!(run.ended(), 143, "{}", run.stderr());
    settle(&first);

    // Both probes succeed, and the start fails. Rank 0 starts only once, together with a rank on
    // w3.
    break_ssh_after(&first, 2);
    first.sh("alice", "echo 0 | tee exit-0 >exit-1").ok();
    let ran = first.cli("alice", &format!("run {GANG} --timeout 3m -- sh rank.sh"));
    ran.refused(0, "cannot use w2: the start has failed");
    assert!(ran.stdout().contains("[1] on w3"), "{}", ran.stdout());
    assert_eq!(settle(&first), "started 0, started 1");
}

#[test]
fn submitted_gang_is_one_job_and_is_requeued_as_a_whole() {
    let [first, second, _third] = Machine::cluster_with(&["worker", "worker"], Kind::Watched);
    let alice = |line: &str| first.cli("alice", line);
    let submit =
        |flags: &str| alice(&format!("submit {flags} {GANG} --timeout 3m -- sh rank.sh")).ok();
    first.write("alice", "rank.sh", RANK);

    submit("t --requeue --lease-ttl 3s");
    wait_for_events(&first, 2);
    submit("next");
    wait_for("one request", || {
        alice("queue").stdout().contains("alice/next (2 machines)").then_some(())
    });
    assert_eq!(first.count("queue"), 1);
    alice("stop next").ok();
    let row = alice("jobs t").stdout();
    assert!(row.lines().count() == 2 && row.contains("w1,w2"), "{row}");
    assert_eq!(
        alice("update t --time 9h -o json").ok()["allocations"].as_array().unwrap().len(),
        2
    );

    // A killed rank and an eviction each repeat both ranks, after both have ended.
    second.sh("alice", "kill -9 $(cat run-1)").ok();
    assert_eq!(wait_for_events(&first, 5)[2], "saved 0");
    first.wait_for_states("t", "running");
    let evicted = text(&first.jobs("alice", "t")[0]["ranks"][1]["worker"]);
    first.cli("root", &format!("worker drain {evicted} --evict --reason test")).ok();
    let events = wait_for_events(&first, 9);
    assert_eq!(events[5..7].iter().sorted().join(", "), "saved 0, saved 1");
    first.cli("root", &format!("worker uncordon {evicted}")).ok();

    first.sh("alice", "echo 7 >exit-1").ok();
    let logs = alice("logs t --follow");
    assert_eq!(
        (logs.code(), logs.stdout().matches("[1] on w").count()),
        (7, 3),
        "{}",
        logs.stdout()
    );
    assert!(text(&first.jobs("alice", "t")[0]["reason"]).starts_with("rank 1 on w"));
    settle(&first);

    submit("c --time 10s --continue 1 --stop-delay 0s");
    first.wait_for_states("c", "failed");
    let job = first.jobs("alice", "c").remove(0);
    assert_eq!([&job["attempt"], &job["exit_code"]], [2, 124]);
    assert_eq!(settle(&first).matches("saved").count(), 4);

    // The probe of `submit` succeeds, and the start on w2 fails. No worker can serve a gang.
    break_ssh_after(&first, 1);
    alice(&format!("submit u {GANG} --timeout 3m -- sh rank.sh"))
        .refused(0, "no other machine is known to take the jobs over");
    wait_for_events(&first, 2);
    assert_eq!(first.jobs("alice", "u")[0]["ranks"][1]["worker"], "w3");
    first.cli("root", "stop alice/u.rank1").ok();
    first.wait_for_states("u", "stopped");
    assert_eq!(settle(&first), "saved 0, saved 1, started 0, started 1");
}

#[test]
fn preemption_of_one_rank_requeues_the_whole_gang() {
    let [first, second] = Machine::cluster_with(&["worker"], Kind::Watched);
    first.write("alice", "rank.sh", RANK);
    let flags = "--preemptible --requeue --timeout 3m";
    first.cli("alice", &format!("submit t {GANG} {flags} -- sh rank.sh")).ok();
    wait_for_events(&first, 2);

    second.cli("bob", "run --gpus 1 -- true").ok();
    let events = wait_for_events(&first, 6);
    let steps = events.chunks(2).map(|pair| pair.iter().sorted().join(", ")).collect_vec();
    assert_eq!(steps, ["started 0, started 1", "saved 0, saved 1", "started 0, started 1"]);
    first.sh("alice", "echo 0 | tee exit-0 >exit-1").ok();
    first.wait_for_states("t", "succeeded");
    settle(&first);
}

#[test]
fn gang_does_not_succeed_silently_with_half_of_its_work() {
    let [first, _second] = Machine::cluster_with(&["worker"], Kind::Watched);
    let alice = |line: &str| first.cli("alice", line);

    // Each machine has its own /tmp.
    first.sh("alice", "mkdir /tmp/venv; cp /bin/true /tmp/venv").ok();
    for (setting, cause) in [
        ("PATH=/tmp/venv:$PATH", "it lacks /tmp/venv/true,"),
        ("VIRTUAL_ENV=/tmp/venv", "it lacks /tmp/venv,"),
        ("XDG_STATE_HOME=/tmp/state", "it does not share /tmp/state"),
    ] {
        let ran = first.sh("alice", &format!("{setting} portwarden run {GANG} -- true"));
        ran.refused(5, &format!("cannot use w2: {cause}"));
        ran.refused(5, "only 1 can start the job");
    }

    // Only rank 1 is evicted. Both ranks get the notice, and exit with 0.
    let script = "echo started >>events; [ $PORTWARDEN_ATTEMPT = 2 ] && exit
        until [ -e $PORTWARDEN_STOP_FILE ]; do sleep 0.1; done; echo saved >>events";
    first.write("alice", "job.sh", script);
    alice(&format!("submit t {GANG} --requeue --stop-delay 1h --timeout 3m --script job.sh"))
        .refused(0, "runs on each of the 2 machines");
    wait_for_events(&first, 2);
    first.cli("root", "worker drain w2 --evict --reason test").ok();
    assert_eq!(wait_for_events(&first, 4)[2..], ["saved", "saved"]);
    first.cli("root", "worker uncordon w2").ok();

    first.wait_for_states("t", "succeeded");
    for shown in [alice("logs t").stdout(), alice("get t").stdout()] {
        let shown = shown.split_whitespace().join(" ");
        for part in ["attempt 1 on w1,w2 has ended", "0 after the notice", "never seen open"] {
            assert!(shown.contains(part), "{part}: {shown}");
        }
    }
}

/// Alice runs the recipe, and Bob submits it. Only w1 has room for two ranks.
fn train_with_two_users(kind: Kind) {
    const LIMIT: Duration = Duration::from_secs(300);
    let machines = Machine::cluster_with::<3>(&["node", "node"], kind);
    for machine in &machines {
        install_torchrun(machine);
    }
    let first = &machines[0];
    first.cli("root", &format!("worker apply w1 {}", "--gpu memory=1GiB ".repeat(4))).ok();
    // Only w1 has free ports, so it gets both first ranks.
    for worker in ["w2", "w3"] {
        first.cli("root", &format!("worker apply {worker} --range service=20000-20000")).ok();
        first
            .cli("root", &format!("allocate taken-{worker} --worker {worker} --ports 1 --bound"))
            .ok();
    }
    for user in ["alice", "bob"] {
        first.write(user, "train.py", TRAIN);
    }
    let mut run = first.spawn("alice", recipe("torchrun"));
    first.cli("bob", &recipe("torchrun").replacen("run", "submit train", 1)).ok();
    let has_ended = || first.jobs("bob", "train")[0]["exit_code"].as_u64();
    let code = wait_within(LIMIT, "the end of Bob's job", has_ended);
    let logs = first.cli("bob", "logs train").stdout();
    assert_eq!((code, run.ended()), (0, 0), "{logs}\n{}", run.stderr());
    for output in [logs, run.stdout()] {
        for rank in 0..2 {
            assert_eq!(
                output.matches(&format!("[{rank}] sum 10 at 10.65.0.1")).count(),
                2,
                "{output}"
            );
        }
    }
    assert_eq!(first.count("list"), 2);
}

#[test]
#[ignore = "needs torchrun: .ci/run torchrun"]
fn real_torchrun_of_two_users_shares_a_machine() {
    train_with_two_users(Kind::Watched);
}

#[test]
#[ignore = "needs torchrun: .ci/run torchrun"]
fn real_torchrun_of_two_users_shares_an_enforced_machine() {
    train_with_two_users(Kind::Enforced);
}
