//! Submitted jobs and `run --anywhere`, on machines with real accounts, sshd and a shared `/home`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_runner::json::text;
use portwarden_runner::machine::Machine;
use portwarden_runner::random::number_from_env;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::{wait_for, wait_within};
use serde_json::Value;

use super::JOB;

/// Fills the disk, and also each block that becomes free, until it is stopped or the file `filler`
/// is deleted.
const FILL: &str =
    "sh -c 'exec >filler 2>&-; while [ -e filler ]; do cat /dev/zero; sleep 0.1; done'";

fn wait_until_full(machine: &Machine) {
    wait_for("a full disk", || {
        (machine.sh("root", "stat -f -c %a .").stdout() == "0\n").then_some(())
    });
}

/// Waits until `jobs` reports the full disk. A scheduler tests the disk with a temporary file, so a
/// block can become free just after the disk was filled.
fn wait_for_note_of_full_disk(machine: &Machine, user: &str, filler: &str) {
    wait_for("the note about the full disk", || {
        machine.sh("root", &format!("cat /dev/zero >>{filler}"));
        let jobs = machine.cli(user, "jobs");
        jobs.ok();
        jobs.stderr().contains("cannot write to the disk /home,").then_some(())
    });
}

#[test]
fn array_avoids_a_faulty_gpu_while_another_one_works_and_stops_after_max_fails() {
    let [machine] = Machine::cluster::<1>(&[]);
    let alice = |line: &str| machine.cli("alice", line);
    let count = |state: &str| {
        machine.jobs("alice", "sweep").iter().filter(|job| job["state"] == state).count()
    };
    let notes = || machine.cli("root", "status -o json").ok()["notes"].to_string();
    let program = "sh -c '[ $CUDA_VISIBLE_DEVICES = 0 ] && [ ! -e repaired ] && exit 1
        until [ -e go ]; do sleep 0.2; done'";
    alice(&format!("submit sweep --gpus 1 --array 1-100 --max-fails 50 -- {program}")).ok();
    wait_for("the note", || notes().contains("GPU 0 of worker w1").then_some(()));
    assert!(alice("jobs").stdout().contains("avoids GPU 0 of w1"));
    machine.cli("bob", "run --gpu 0 -- false").refused(1, "GPU 0");

    // The faulty GPU is now the last one that fits.
    machine.cli("root", "worker quarantine w1 --gpu 1").ok();
    wait_within(Duration::from_secs(180), "all jobs to end, except the one on GPU 1", || {
        (count("failed") + count("stopped") == 99).then_some(())
    });
    assert!(count("failed") >= 50 && count("stopped") > 0 && count("running") == 1);
    assert!(!notes().contains("GPU 0"));
    assert!(text(&machine.jobs("alice", "sweep-100")[0]["reason"]).contains("--max-fails 50"));

    machine.sh("alice", "touch repaired go").ok();
    alice("jobs sweep-100 --retry=stopped").ok();
    machine.wait_for_states("sweep-100", "succeeded");
}

#[test]
fn short_fault_of_a_gpu_costs_few_jobs_and_an_array_that_fails_everywhere_ends() {
    // On GPU 1, the first job fails 20 s after the start on GPU 0, and later ones after 1 s.
    const PROGRAM: &str = "sh -c '[ -e broken ] && exit 1
        if [ $CUDA_VISIBLE_DEVICES = 1 ] && [ ! -e repaired ]; then
            until [ -e runs-0 ]; do sleep 0.2; done
            mkdir first && sleep 19; sleep 1; exit 1
        fi
        touch runs-$CUDA_VISIBLE_DEVICES; until [ -e broken ]; do sleep 0.2; done; exit 1'";
    const LIMIT: Duration = Duration::from_secs(180);
    let [machine] = Machine::cluster(&[]);
    let failed =
        || machine.jobs("alice", "sweep").iter().filter(|job| job["state"] == "failed").count();
    machine.cli("alice", &format!("submit sweep --gpus 1 --array 1-16 -- {PROGRAM}")).ok();

    wait_within(LIMIT, "the avoidance", || {
        assert!(failed() <= 4, "{} jobs have failed", failed());
        machine.cli("alice", "jobs").stdout().contains("avoids GPU 1").then_some(())
    });
    machine.sh("alice", "touch repaired").ok();
    wait_within(LIMIT, "the probe", || {
        (machine.sh("alice", "ls runs-1").code() == 0).then_some(())
    });

    machine.sh("alice", "touch broken").ok();
    wait_within(LIMIT, "the end of the array", || (failed() == 16).then_some(()));
}

#[test]
fn preempted_job_is_requeued_after_max_fails() {
    let [machine] = Machine::cluster::<1>(&[]);
    let program = "sh -c 'case {i}.$PORTWARDEN_ATTEMPT in
        1.1) touch started; exec sleep 1000;;
        2.1) until [ -e started ]; do sleep 0.1; done; exit 1;;
        esac'";
    let flags = "--gpus 1 --array 1-3%2 --max-fails 1 --preemptible --requeue";
    machine.cli("alice", &format!("submit sweep {flags} -- {program}")).ok();
    machine.wait_for_states("sweep", "running failed stopped");
    machine.cli("bob", "run --gpus 2 -- true").ok();
    machine.wait_for_states("sweep", "succeeded failed stopped");
}

#[test]
fn jobs_without_gpus_wait_for_cpus_and_one_above_its_memory_is_the_first_victim() {
    let [machine] = Machine::cluster::<1>(&[]);
    let alice = |line: &str| machine.cli("alice", line);
    let threads = |flags: &str| alice(&format!("run {flags} -- printenv OMP_NUM_THREADS")).stdout();
    assert_eq!(threads("--cpus 1 --memory 1MiB"), "1\n", "the agent has detected both");
    machine.cli("root", "worker apply w1 --cpus 4").ok();
    assert_eq!(threads("--cpus 3 -- portwarden run"), "1\n");
    let own = "OMP_NUM_THREADS=9 portwarden run --cpus 2 -- printenv OMP_NUM_THREADS";
    assert_eq!(machine.sh("alice", own).stdout(), "9\n");

    alice(&format!("submit cpu --array 1-5 -- {JOB}")).ok();
    machine.wait_for_states("cpu", "running running running running waiting");
    assert_eq!(threads("--gpus 2 --cpus 4"), "2\n");
    machine.sh("alice", "touch go").ok();
    machine.wait_for_states("cpu-5", "succeeded");

    // `tail` keeps its input in memory until the input ends.
    let score = "until [ $(cat /proc/self/oom_score_adj) $1 1000 ]; do sleep 0.2; done";
    let script = format!(
        "score() {{ {score}; }}
        (head -c 64M /dev/zero; until [ -e seen ]; do sleep 0.2; done) | tail >/dev/null &
        score -eq; wait; score -ne"
    );
    machine.sh("alice", &format!("echo '{script}' >hog")).ok();
    let mut run = machine.spawn("alice", "run hog --memory 32MiB -- sh hog");
    run.wait_for_stderr("--memory is 32 MiB");
    let used = || alice("get hog -o json").ok()["memory_used_bytes"].as_u64();
    wait_for("the measurement", || used().filter(|bytes| *bytes > 60 << 20));
    machine.sh("alice", "touch seen").ok();
    assert_eq!(run.ended(), 0);
}

/// `PORTWARDEN_TEST_JOBS=200` sets the size of each user's array.
#[test]
fn each_job_runs_once_despite_a_cut_connection_a_killed_leader_a_dead_submitter_and_a_full_home() {
    const USERS: [&str; 2] = ["alice", "bob"];
    let count = number_from_env("PORTWARDEN_TEST_JOBS").unwrap_or(8);
    let limit = Duration::from_secs(180 + 3 * count);
    let mut machines = Machine::cluster::<3>(&["node", "node"]);
    let first = &machines[0];
    let leader = wait_within(limit, "three voters", || {
        let status = first.cli("root", "status -o json").json()?;
        let members = status["members"].as_array()?;
        let leader = members.iter().find(|member| member["id"] == status["leader"])?;
        let votes = |member: &Value| !text(&member["role"]).eq_ignore_ascii_case("learner");
        members.iter().all(votes).then(|| text(&leader["endpoint"]))
    });
    // Three connections after the two probes are cut, and their commands continue after that. At
    // most two are for standbys, so one is a start.
    let cut = "for n in 1 2 3 4 5 6; do mkdir login-$n 2>&- && break; done
        [ $n -ge 3 ] && [ $n -le 5 ] || exit
        kill -9 $(ps -o ppid= -p $(ps -o sid= -p $$)) && echo yes >>cut";
    first.sh("alice", &format!("echo '{cut}' >.ssh/rc")).ok();
    for user in USERS {
        let submit =
            format!("submit sweep --gpus 1 --array 1-{count} --anywhere --timeout 3m -- {JOB}");
        assert_eq!(first.cli(user, &submit).stdout(), format!("{user}/sweep\n"));
    }
    let starts = |machine: &Machine| USERS.map(|user| machine.lines(user, "starts"));
    wait_within(limit, "a job on each GPU", || (starts(first).concat().len() == 6).then_some(()));
    wait_for("the cuts", || (first.lines("alice", "cut").len() == 3).then_some(()));
    let jobs = |machine: &Machine| USERS.map(|user| machine.jobs(user, "")).concat();
    let on_first = jobs(first).into_iter().filter(|job| job["worker"] == "w1");
    let expected: BTreeMap<_, _> =
        on_first.map(|job| (text(&job["name"]), "interrupted".to_string())).collect();
    assert_eq!(expected.len(), 2);

    let leader = machines
        .iter_mut()
        .find(|machine| leader.contains(&format!(".{}:", machine.number())))
        .unwrap();
    leader.sh("root", "kill -9 $(cat /tmp/root)").ok();
    leader.up.take().unwrap().ended();
    leader.start_up("");
    wait_for("the requests", || (machines[1].count("queue") > 0).then_some(()));

    // The jobs on the other machines end on a full disk, and their GPUs go to the requests of the
    // dead schedulers.
    machines[0].power_off();
    let other = &machines[1];
    let _filler = Spawned::start(&other.files, "the filler".into(), other.command("root", FILL));
    wait_until_full(other);
    other.sh("root", "touch ../alice/go ../bob/go").ok();
    let listing = |flags: &str| {
        Some(other.cli("root", &format!("list {flags}"))).filter(|ran| ran.code() == 0)
    };
    wait_for("a grant for nobody", || listing("--phase RESERVED -o json")?.ok().get(0).cloned());
    for worker in ["w2", "w3"] {
        let is_free =
            || listing(&format!("--worker {worker} -o json"))?.ok().get(0).is_none().then_some(());
        wait_within(limit, "the return of the grants", is_free);
    }
    machines[0].power_on();
    for user in USERS {
        wait_for_note_of_full_disk(&machines[0], user, "filler");
    }
    machines[0].sh("root", "rm filler").ok();
    let other = &machines[1];
    wait_within(limit, "all starts", || {
        (starts(other).concat().len() as u64 >= 2 * count).then_some(())
    });
    let ended = wait_for("all ends", || {
        Some(jobs(other)).filter(|jobs| jobs.iter().all(|job| job["ended_at_ms"].is_u64()))
    });
    let unsuccessful = ended.iter().filter(|job| job["state"] != "succeeded");
    let unsuccessful = unsuccessful.map(|job| (text(&job["name"]), text(&job["state"])));
    assert_eq!(unsuccessful.collect::<BTreeMap<_, _>>(), expected);
    assert_eq!(ended.iter().map(|job| text(&job["worker"])).collect::<BTreeSet<_>>().len(), 3);
    for (user, starts) in USERS.into_iter().zip(starts(other)) {
        itertools::assert_equal(
            starts.iter().map(|index| index.parse::<u64>().unwrap()).sorted(),
            1..=count,
        );
        let logs = other.cli(user, "logs sweep").stdout();
        let outputs =
            logs.lines().filter_map(|line| line.strip_prefix("output ")?.parse::<u64>().ok());
        itertools::assert_equal(outputs, 1..=count);
        other.cli(user, "jobs sweep --retry").ok();
        other.sh(user, "timeout 180 portwarden logs sweep --follow").ok();
    }
    assert_eq!(starts(other).concat().len() as u64, 2 * count + 2);
}

#[test]
fn jobs_and_their_names_belong_to_their_user() {
    let [machine] = Machine::cluster(&[]);
    let alice = |line: &str| machine.cli("alice", line);
    let sweep = format!("submit sweep --gpus 1 --label batch=1 --array 1-4 -- {JOB}");
    let at_once =
        machine.sh("alice", &format!("for n in 1 2 3; do portwarden {sweep} & done; wait"));
    assert_eq!(at_once.stdout(), "alice/sweep\n", "{}", at_once.stderr());
    alice(&sweep).refused(4, "alice/sweep still waits or runs");
    alice("submit --gpus 3 -- true").refused(5, "GPUs");
    alice("submit eval --after sweep --gpus 1 -- touch evaluated").ok();
    machine.wait_for_states("", "running running waiting waiting waiting");
    wait_for("one row", || alice("queue").stdout().contains("alice/sweep (2 jobs)").then_some(()));
    assert_eq!(alice("get sweep-1 -o json").ok()["name"], "alice/sweep-1");
    machine.cli("root", "get alice/eval").refused(3, "sudo -iu alice portwarden jobs");

    machine.cli("bob", "allocate alice/x --ports 1").refused(1, "belongs to that user");
    machine.sh("bob", "ls ../alice/.local/state/portwarden/jobs").refused(2, "Permission denied");
    machine.sh("root", "HOME=/home/alice portwarden jobs").refused(1, "belongs to another user");
    machine.cli("bob", &sweep).ok();
    assert_eq!(machine.cli("bob", "stop --selector batch=1 --yes --reason typo").code(), 0);
    for job in machine.jobs("bob", "") {
        assert!(job["state"] == "stopped" && job["reason"] == "typo", "{job}");
    }
    assert_eq!(machine.cli("root", "stop --mine --yes").stdout(), "no allocation is selected\n");

    machine.cli("root", "stop alice/sweep-4").ok();
    alice("stop sweep-1 sweep-2").ok();
    machine.sh("alice", "touch go").ok();
    machine.wait_for_states("sweep eval", "stopped stopped succeeded stopped failed");
    machine.sh("alice", "test ! -e evaluated").ok();
    alice("jobs sweep --retry").ok();
    machine.wait_for_states("sweep", "stopped stopped succeeded stopped");
    alice("jobs sweep eval --retry=stopped,failed").ok();
    machine.wait_for_states("sweep eval", &["succeeded"; 5].join(" "));

    let script = "[ -e pid ] && exit 7; echo $PPID >pid; sleep 300";
    alice(&format!("submit again --requeue --gpus 1 -- sh -c '{script}'")).ok();
    let run = wait_for("the first start", || machine.lines("alice", "pid").pop());
    machine.sh("alice", &format!("kill -HUP {run}")).ok();
    machine.wait_for_states("again", "failed");
    let logs = alice("logs again --follow");
    assert_eq!((logs.code(), logs.stdout().matches("alice/again on").count()), (7, 2));
}

#[test]
fn job_from_another_job_inherits_only_the_torchrun_timeout_that_the_user_has_set() {
    let [machine] = Machine::cluster(&[]);
    let alice = |line: &str| machine.cli("alice", line);
    let variable = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT";
    let inner = format!("--gpus 1 --stop-timeout 90s -- printenv {variable}");
    let script = format!("portwarden submit a {inner}; {variable}=7 portwarden submit b {inner}");
    alice(&format!("submit outer --gpus 1 --stop-timeout 40s -- sh -c '{script}'")).ok();
    machine.wait_for_states("", "succeeded succeeded succeeded");

    for (name, seconds) in [("a", "90"), ("b", "7")] {
        assert_eq!(alice(&format!("logs {name}")).stdout().lines().last(), Some(seconds));
    }
}

#[test]
fn program_on_another_machine_has_its_environment_pipes_signals_and_exit_code() {
    const RUN: &str = "run --worker w2 --gpus 1 --";
    let [first, second] = Machine::cluster(&["worker"]);
    let program = "sh -c 'cat /etc/machine-id -; echo $SECRET $DISPLAY; exit 255'";
    let ran =
        first.sh("alice", &format!("echo in | SECRET=s DISPLAY=:0 portwarden {RUN} {program}"));
    assert_eq!((ran.code(), &*ran.stdout()), (255, "w2\nin\ns\n"), "{}", ran.stderr());
    let mut run = first.spawn(
        "alice",
        &format!("{RUN} sh -c 'trap \"exit 9\" TERM; echo trapped >&2; sleep 300'"),
    );
    run.wait_for_stderr("trapped");
    first.sh("alice", "kill $(cat /tmp/alice)").ok();
    assert_eq!(run.ended(), 9, "{}", run.stderr());

    let flags = "--ports 1 --label portwarden/private=true";
    let held = first.cli("alice", &format!("hold --name h --worker w2 {flags} -o json")).ok();
    let port = &held["ports"][0]["number"];
    let program = "sh -c 'echo $PORT $HOST $(ulimit -n) $(nice)'";
    let line = format!(
        "ulimit -Sn 99; HOST=:: nice -n 19 portwarden run h --anywhere {flags} -- {program}"
    );
    let ran = first.sh("alice", &line);
    ran.refused(0, &format!("ssh -L {port}:127.0.0.1:{port} 10.65.0.2"));
    assert_eq!(ran.stdout(), format!("{port} :: 99 19\n"));
    assert_eq!(first.cli("alice", "get h -o json").ok()["token"], held["token"]);

    // The recipe of docs/guides/users.md needs no other key.
    first.sh("alice", "mv .ssh/id_ed25519 .ssh/portwarden").ok();
    second.cli("alice", "submit --anywhere --gpus 1 -- true").refused(1, "joined as a worker");
    let denied = first.cli("alice", "submit --anywhere --priority 9 --gpus 1 -- true").stderr();
    assert!(denied.contains("--max-priority") && !denied.contains("joined"), "{denied}");
    first.sh("alice", &format!("cd /tmp; portwarden {RUN} true")).refused(4, "does not share /tmp");
    first.sh("bob", &format!("rm .ssh/known_hosts; portwarden {RUN} true")).refused(4, "Host key");

    // The jobs avoid a machine that would kill them, until that has changed.
    second.sh("root", "echo KillUserProcesses=yes >/etc/systemd/logind.conf").ok();
    let submit = first
        .cli("alice", &format!("submit --timeout 3m --anywhere --gpus 2 --array 1-2 -- {JOB}"));
    assert!(submit.stderr().contains("cannot use w2: a logout kills"), "{}", submit.stderr());
    first.wait_for_states("", "running waiting");
    second.sh("root", "rm /etc/systemd/logind.conf").ok();
    first.wait_for_states("", "running running");
}

#[test]
fn submit_and_stop_wait_for_neither_a_hanging_machine_nor_the_scheduler() {
    let [first, _second] = Machine::cluster(&["worker"]);
    first.sh("alice", "echo 'sleep 600' >.ssh/rc").ok();
    let submit = first.cli("alice", "submit job --worker w2 --gpus 1 -- true");
    assert!(submit.stderr().contains("the check of w2 takes over"), "{}", submit.stderr());
    submit.refused(0, "no other machine is known to take the jobs over");
    wait_for("the grant", || (first.count("list") == 1).then_some(()));
    // The scheduler is the only orphan of this user on the machine.
    first.sh("alice", "kill -9 $(ps -o pid= --ppid 1 -o user= | sed -n s/alice//p)").ok();
    assert_eq!(first.cli("alice", "stop job --wait 0s").stdout(), "stopped alice/job\n");
    assert_eq!(first.count("list"), 0);
}

#[test]
fn full_home_neither_prevents_a_stop_nor_keeps_a_gpu_nor_repeats_a_job() {
    let [machine] = Machine::cluster(&[]);
    let alice = |line: &str| machine.cli("alice", line);
    let finishes = "sh -c 'echo $PPID >>runs; until [ -e finish ]; do sleep 0.2; done'";
    alice(&format!("submit done --requeue --gpus 1 -- {finishes}")).ok();
    let fills = format!("sh -c 'until [ -e fill ]; do sleep 0.2; done; exec \"$@\"' sh {FILL}");
    alice(&format!("submit fills --gpus 1 -- {fills}")).ok();
    for name in ["sweep --array 1-3%1", "next", "later --after next"] {
        alice(&format!("submit {name} --gpus 1 -- true")).ok();
    }
    let run = wait_for("the start", || machine.lines("alice", "runs").pop());
    machine.wait_for_states("fills", "running");
    machine.sh("alice", "touch fill").ok();
    wait_until_full(&machine);
    alice("stop sweep").ok();
    machine.wait_for_states("sweep", "stopped stopped stopped");

    // From here on, the disk takes no symbolic link either.
    machine.sh("root", "chmod a-w ../alice/.local/state/portwarden/jobs/*/records").ok();
    alice("stop fills later").refused(1, "alice/later may start later");
    machine.sh("alice", "touch finish").ok();
    wait_for("the free GPUs", || {
        (machine.count("queue") + machine.count("list") == 0).then_some(())
    });
    machine.sh("alice", &format!("kill -9 {run}"));
    wait_for_note_of_full_disk(&machine, "alice", "../alice/filler");

    machine.sh("alice", "chmod u+w .local/state/portwarden/jobs/*/records; rm filler").ok();
    machine.wait_for_states("done fills next", "interrupted stopped succeeded");
    assert_eq!(machine.lines("alice", "runs"), [run]);
}

#[test]
fn bare_name_never_changes_or_resolves_that_of_another_user() {
    let [machine] = Machine::cluster(&[]);
    for user in ["alice", "bob"] {
        let held = machine.cli(user, "hold --name code --ports 1 -o json").ok();
        assert_eq!(held["name"], format!("{user}/code"));
        assert_eq!(machine.cli(user, "get code -o json").ok()["uid"], held["uid"]);
    }
    for line in ["get code", "history --name code"] {
        machine.cli("root", line).refused(4, "alice/code or bob/code");
    }
    for line in ["stop code", "update code --time 1h", "release code --force --yes"] {
        machine.cli("root", line).refused(3, "type the full name: alice/code or bob/code");
    }

    let mut run = machine.spawn("bob", "run train --ports 1 --listens none -- sleep 600");
    machine.cli("bob", "resolve train --wait --timeout 60s").ok();
    machine.cli("alice", "resolve train").refused(3, "bob/train");
    machine.cli("alice", "resolve bob/train").ok();
    assert_eq!(machine.cli("alice", "get train -o json").ok()["name"], "bob/train");
    machine.sh("root", "portwarden submit train --gpus 1 -- true && portwarden logs train -f").ok();
    machine.cli("root", "stop train").refused(3, "type the full name: bob/train");
    run.assert_running();
    machine.cli("root", "stop bob/train").ok();
    assert_eq!(
        machine.cli("alice", "history --name train --owner bob -o json").ok()[0]["name"],
        "bob/train"
    );

    // The name of a scheduler stays as it is, but an ordinary user cannot take the traffic of
    // others with it.
    machine.cli("bob", "allocate web --ports 1 --bound").ok();
    machine.cli("alice", "resolve web").refused(3, "belongs to unix:bob");
    machine.cli("alice", "resolve web --owner unix:bob").ok();
    machine.cli("root", "run web --gpus 1 -- true").ok();
    machine.cli("root", "stop web").refused(3, "root/web has ended");
    machine.cli("bob", "allocate train --ports 1").ok();
    assert_eq!(machine.cli("root", "get train -o json").ok()["name"], "root/train");
    machine.cli("root", "allocate api --ports 1 --bound").ok();
    machine.cli("alice", "resolve api").ok();
}

#[test]
fn label_that_contradicts_a_flag_is_refused() {
    let [machine] = Machine::cluster(&[]);
    for command in ["run", "submit"] {
        let start = |flags: &str| machine.cli("alice", &format!("{command} {flags} -- true"));
        start("--private --label portwarden/private=false").refused(2, "contradicts --private");
        start("--nodes 1 --label portwarden/private=true").refused(2, "contradicts --nodes");
        start("--nodes 1 --label portwarden/rank=3").refused(2, "contradicts --nodes");
        start("--private --label portwarden/private=true").ok();
    }
}

/// The stand-in for `systemd-run` applies the rule of systemd: an OOM kill stops a scope that is
/// not delegated.
#[test]
fn job_fails_once_after_an_oom_kill_in_its_scope() {
    const SYSTEMCTL: &str = r#"#!/bin/sh
        [ $2 = restart ] || exit 0
        line=$(sed -n s/^ExecStart=//p ~/.local/state/portwarden/jobs/$3.service)
        DBUS_SESSION_BUS_ADDRESS=bus setsid -f sh -c "$line" >/dev/null 2>&1"#;
    const SYSTEMD_RUN: &str = r#"#!/bin/sh
        export OOM_POLICY=stop
        while [ "${1#-}" != "$1" ]; do
            [ $1 = --property=Delegate=yes ] && OOM_POLICY=continue
            shift
        done
        exec "$@""#;
    let [machine] = Machine::cluster(&[]);
    machine.sh("root", "install -D /dev/null /var/lib/systemd/linger/alice").ok();
    machine.write("root", "/run/bin/systemctl", SYSTEMCTL);
    machine.write("root", "/run/bin/systemd-run", SYSTEMD_RUN);

    let program = "sh -c 'echo $OOM_POLICY >>starts
        [ $OOM_POLICY = stop ] && kill $PPID; kill -KILL $$'";
    machine.cli("alice", &format!("submit train --requeue --gpus 1 -- {program}")).ok();
    machine.wait_for_states("train", "failed");
    assert_eq!(machine.lines("alice", "starts"), ["continue"]);
}

#[test]
fn training_continues_behind_the_others_until_it_finishes_or_is_stopped() {
    // The program needs three attempts. It exits with 0 at SIGTERM, as soon as the file `slow` is
    // missing.
    const TRAIN: &str = r#"--gpus 2 --time 1h --stop-delay 0s -- sh -c '
        trap "echo saving; while [ -e slow ]; do sleep 0.1; done; exit 0" TERM
        echo $PORTWARDEN_NAME $PORTWARDEN_ATTEMPT | tee -a starts
        while [ $PORTWARDEN_ATTEMPT -lt 3 ]; do sleep 0.1; done'"#;
    let [machine] = Machine::cluster(&[]);
    let alice = |line: &str| machine.cli("alice", line);
    let expire = |name: &str, attempt: u32| {
        let start = format!("alice/{name} {attempt}");
        wait_for(&start, || machine.lines("alice", "starts").contains(&start).then_some(()));
        alice(&format!("update {name} --time 1s")).ok();
    };
    let other = "--gpus 2 --time 1h -- sh -c 'echo $PORTWARDEN_NAME >>starts'";
    alice(&format!("submit train --continue 2 {TRAIN}")).ok();
    machine.wait_for_states("train", "running");
    alice(&format!("submit eval --after train {other}")).ok();
    alice(&format!("submit other {other}")).ok();
    wait_for("the other request", || (machine.count("queue") == 1).then_some(()));
    expire("train", 1);
    expire("train", 2);
    machine.wait_for_states("train eval", "succeeded succeeded");
    let starts = "alice/train 1, alice/other, alice/train 2, alice/train 3, alice/eval";
    assert_eq!(machine.lines("alice", "starts").join(", "), starts);
    assert_eq!(alice("logs train").stdout().matches("saving").count(), 2);

    alice(&format!("submit short --continue 1 {TRAIN}")).ok();
    expire("short", 1);
    expire("short", 2);
    assert_eq!(alice("logs short --follow").code(), 124);
    assert_eq!(machine.jobs("alice", "short")[0]["attempt"], 2);

    // An operator cannot write the records, so this stop must reach the next attempt through the
    // cluster.
    machine.sh("alice", "touch slow").ok();
    alice(&format!("submit stopped --continue 9 {TRAIN}")).ok();
    expire("stopped", 1);
    wait_for("the save", || alice("logs stopped").stdout().contains("saving").then_some(()));
    machine.cli("root", "stop alice/stopped --wait 0s");
    machine.sh("alice", "rm slow").ok();
    machine.wait_for_states("stopped", "stopped");
    assert_eq!(machine.lines("alice", "starts").last().unwrap(), "alice/stopped 1");
}

#[test]
fn script_is_copied_and_input_that_would_be_lost_is_refused() {
    let [machine] = Machine::cluster(&[]);
    let sh = |line: &str| machine.sh("alice", line);
    sh(&format!("portwarden submit first --gpus 2 -- {JOB}")).ok();
    let script = r"printf '#!/bin/sh -u\necho %s $1 $PYTHONUNBUFFERED >>results' $n";
    let submit = "portwarden submit --after first --gpus 1 --script";
    let submitted = sh(&format!(
        "for n in 1 2; do {script} >j.sh; {submit} j.sh -- a; done; rm j.sh
        n=3; {script} | PYTHONUNBUFFERED= {submit} - --array 7 -- {{i}}; touch go"
    ));
    assert_eq!((submitted.stdout().matches("alice/j.sh-").count(), &*submitted.stderr()), (2, ""));
    machine.wait_for_states("", &["succeeded"; 4].join(" "));
    let results = machine.lines("alice", "results");
    itertools::assert_equal(results.iter().sorted(), ["1 a 1", "2 a 1", "3 7"]);

    let submit = "portwarden submit --gpus 1";
    let piped = sh(&format!("echo unread | {{ {submit} -- true; cat; }}"));
    piped.refused(0, "stays with your shell");
    assert!(piped.stdout().ends_with("\nunread\n"));
    assert_eq!(sh(&format!("true | {submit} -- true")).stderr(), "");
    sh(&format!("true | {submit} -- bash -s")).refused(2, "--script -");
    sh(&format!("true | {submit} --script -")).refused(2, "is empty");
    sh(&format!("echo 'echo {{i}}' | {submit} --array 1 --script -")).refused(2, "not replaced");
    sh(r"mkdir bin; printf '#!/bin/sh\necho $SLURM_ARRAY_TASK_ID' >bin/j.sh; chmod +x bin/j.sh")
        .ok();
    for command in ["--script bin/j.sh", "-- sh bin/j.sh", "-- j.sh"] {
        sh(&format!("PATH=$PATH:~/bin {submit} {command}"))
            .refused(2, "use $PORTWARDEN_ARRAY_INDEX");
    }
}

#[test]
fn job_has_the_context_of_its_shell_or_is_refused() {
    let [machine] = Machine::cluster(&[]);
    let alice = |line: &str| machine.cli("alice", line);
    let last_line = |name: &str| {
        machine.wait_for_states(name, "succeeded");
        alice(&format!("logs {name} --tail 1")).stdout()
    };
    alice("run --gpus 1 -- portwarden submit --gpus 1 -- true")
        .refused(4, "inside a `portwarden run`");
    assert!(machine.jobs("alice", "").is_empty());

    machine
        .sh(
            "alice",
            &format!(
                "ulimit -n 200; ulimit -St 999; nice portwarden submit first --gpus 1 -- {JOB}"
            ),
        )
        .ok();
    // Until its `exec`, a child of the scheduler has the same command line.
    let scheduler = machine.output("alice", "pgrep --oldest --full 'internal [s]chedule'");
    let limits = machine.output("alice", &format!("cat /proc/{scheduler}/limits"));
    assert!(limits.contains("Max cpu time") && !limits.contains(" 999 "), "{limits}");
    let show = "--gpus 1 -- sh -c 'echo $HOST $PORT $PORTWARDEN_X $(umask) $(ulimit -n) $(nice)'";
    let shell = "umask 27; ulimit -Sn 300; export HOST=:: PORT=80 PORTWARDEN_X=x; portwarden";
    let attached = machine.sh("alice", &format!("{shell} run {show}")).stdout();
    assert!(attached.starts_with(":: 80 x 0027 300 "), "{attached}");
    machine.sh("alice", &format!("{shell} submit second {show}")).ok();
    assert_eq!(last_line("second"), attached);

    let inner = "portwarden submit inner --gpus 1 -- sh -c 'echo \
                 $PORT$PORTS$PORT_HTTP$PORTWARDEN_ARRAY_INDEX.'";
    alice(&format!("submit outer --array 1 --port http=any -- {inner}")).ok();
    machine.wait_for_states("outer", "succeeded");
    assert_eq!(last_line("inner"), ".\n");

    alice("hold --name h --ports 1").ok();
    alice("run h --port http=20080 -- echo {port:http}").refused(4, "a hold with other resources");
    alice("submit h --ports 1 -- true").refused(4, "is a hold");
    machine
        .sh("alice", "touch job.sh; portwarden submit --gpus 1 -- ./job.sh")
        .refused(126, "chmod +x ./job.sh");
    alice("submit --array 7 --gpus 1 -- echo 'epoch {i}'").refused(0, "`epoch 7`; write {{i}}");

    alice("submit refused --after first --wait 1s --time 2h --gpus 1 -- true").ok();
    machine.cli("root", "quota set alice --max-time 1h").ok();
    machine.sh("alice", "touch go").ok();
    machine.wait_for_states("refused", "failed");
    assert!(text(&machine.jobs("alice", "refused")[0]["reason"]).contains("up to 1h"));
    assert!(!alice("jobs refused --retry --time 1h").stdout().contains("not seen"));
    machine.wait_for_states("refused", "succeeded");
}

#[test]
fn operator_evicts_jobs_and_stops_an_array_and_get_shows_each_state() {
    let [machine] = Machine::cluster(&[]);
    let get = |user, name: &str| machine.cli(user, &format!("get {name} -o json")).ok();
    for name in ["again --requeue", "once", "sweep --array 1-3%1"] {
        machine.cli("alice", &format!("submit {name} --gpus 1 -- {JOB}")).ok();
    }
    wait_for("the starts", || (machine.lines("alice", "starts").len() == 2).then_some(()));
    let own = get("alice", "once");
    assert_eq!(
        [&own["state"], &own["directory"], &own["command"][0]],
        ["running", "/home/alice", "sh"]
    );
    let public = get("bob", "once");
    assert!(
        public["gpus"] == own["gpus"] && public["command"].is_null() && public["log"].is_null()
    );

    machine.cli("root", "worker drain w1 --evict --reason 'new driver' --wait --timeout 60s").ok();
    machine.wait_for_states("", "waiting interrupted waiting waiting waiting");
    let shown = machine.cli("alice", "get once").stdout();
    for part in ["evicted by unix:root: new driver", "GPUS:", "0.log", "--retry"] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    assert_eq!(get("alice", "sweep")["jobs"][2]["state"], "waiting");
    assert_eq!(get("bob", "sweep")["waiting"][0]["name"], "alice/sweep-1");

    machine.cli("root", "worker uncordon w1").ok();
    machine.wait_for_states("again sweep", "running running waiting waiting");
    machine.cli("root", "stop alice/sweep").ok();
    machine.wait_for_states("sweep", "stopped stopped stopped");
}
