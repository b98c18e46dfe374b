//! The commands and scripts that users pass to `run` and `submit`: each either has the result that
//! its author expects, or is refused with the cause.

use std::process::Command;
use std::{env, fs};

use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::spawned::free_ports;
use portwarden_runner::wait::wait_for;

fn one_worker() -> Cluster {
    let cluster = Cluster::start(1);
    let port = free_ports(1);
    let resources = format!("--range service={port}-{port} --gpu memory=24GiB --cpus 8");
    cluster.line(&format!("worker register w --address 127.0.0.1 {resources}")).ok();
    cluster
}

/// Runs a shell script in the cluster's directory, which also has the submitted jobs.
fn sh(cluster: &Cluster, script: &str) -> CliOutput {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("portwarden() {{ \"$0\" \"$@\"; }}\n{script}"), binary()]);
    shell.env_clear().env("PATH", env::var_os("PATH").unwrap_or_default());
    shell.env("HOME", cluster.dir()).current_dir(cluster.dir());
    shell.env("PORTWARDEN_ENDPOINTS", cluster.endpoints()).env("PORTWARDEN_WORKER", "w");
    CliOutput::of(&[script], &mut shell)
}

/// A job scheduler that loses both its cluster and its files would wait for them for ever.
fn wait_for_end_of_scheduler(cluster: &Cluster) {
    let locks = ".local/state/portwarden/jobs/portwarden-jobs-*";
    sh(cluster, &format!("for lock in {locks}; do flock -w 120 $lock true || exit; done")).ok();
}

fn write(cluster: &Cluster, file: &str, text: impl AsRef<[u8]>) {
    fs::write(cluster.dir().join(file), text).expect("a file");
}

#[test]
fn only_the_name_of_a_program_reaches_the_cluster() {
    let cluster = one_worker();
    sh(&cluster, "portwarden submit first -- true").ok();
    for (line, advice) in [
        ("run --ports 1 -- 'serve --port {port} --api-key SECRET'", "remove the quotes"),
        ("submit --after first -- 'serve --api-key SECRET'", "remove the quotes"),
        ("submit --after first -- HF_TOKEN=SECRET python", "HF_TOKEN=… portwarden"),
    ] {
        let output = sh(&cluster, &format!("portwarden {line}"));
        output.refused(127, advice);
        assert!(!output.stderr().contains("SECRET"), "{}", output.stderr());
    }

    let job = "portwarden logs --follow $(portwarden submit --after first -- --key=SECRET)";
    assert_eq!(sh(&cluster, job).code(), 127);
    let history = wait_for("both jobs in the history", || {
        let history = cluster.line("history -o json").ok();
        (history.as_array().expect("a list").len() == 2).then(|| history.to_string())
    });
    assert!(!history.contains("SECRET"), "{history}");
    wait_for_end_of_scheduler(&cluster);
}

#[test]
fn path_of_a_failed_health_check_does_not_reach_the_cluster() {
    let cluster = one_worker();
    let grant = cluster.line("allocate a --worker w --ports 1 --handover -o json").ok();
    let flags = "--listens none --start-timeout 1s --ready '/health?key=SECRET' --stop-timeout 1h";
    let program = r#"sh -c 'trap "exec $0 get a -o json" TERM; while :; do sleep 0.1; done' "$0""#;
    let line = format!("portwarden run a --grant {} {flags} -- {program}", grant["token"]);

    let shown = sh(&cluster, &line).stdout();
    assert!(shown.contains("--ready: ") && !shown.contains("SECRET"), "{shown}");
}

#[test]
fn script_from_windows_has_the_result_of_the_clean_one_or_is_refused() {
    let cluster = one_worker();
    let clean = "#!/bin/bash -e\necho a >result\nfalse\necho b >result\n";
    for (text, cause) in [
        (format!("\u{feff}{clean}"), "byte order mark"),
        (format!("\n{clean}"), "before its `#!`"),
        (clean.replace("result\n", "result\r\n"), "CRLF"),
        (clean.replace('\n', "\r\n"), "CRLF"),
    ] {
        write(&cluster, "job.sh", &text);
        let job = "rm -f result; portwarden logs --follow $(portwarden submit --script job.sh)";
        let output = sh(&cluster, &format!("{job}; echo $? $(cat result)"));
        assert!(output.stdout().ends_with("1 a\n"), "{text:?}: {}", output.stderr());
        sh(&cluster, "chmod +x job.sh; portwarden run -- ./job.sh").refused(2, cause);
    }

    write(&cluster, "job.sh", b"\xff\xfet\0r\0u\0e\0");
    sh(&cluster, "portwarden submit --script job.sh").refused(2, "is not UTF-8");
    sh(&cluster, "portwarden submit --script /dev/zero").refused(2, "limit of 4194304 bytes");
    wait_for_end_of_scheduler(&cluster);
}

#[test]
fn job_that_would_have_the_wrong_result_is_refused() {
    let cluster = one_worker();
    write(&cluster, "gres.sh", "#SBATCH --gres=gpu:1\ntrue");
    write(&cluster, "seed.py", "seed = os.environ.get('SLURM_ARRAY_TASK_ID', 0)");
    write(&cluster, "index.sh", "echo {i}");
    write(&cluster, "ranks.sh", "accelerate launch a.py\n[ $NODE_RANK != 0 ] || echo done");

    for (line, advice) in [
        ("submit --script gres.sh", "use --gpus N"),
        ("run -- sh gres.sh", "use --gpus N"),
        ("submit -- sh -c 'echo $SLURM_ARRAY_TASK_ID'", "use $PORTWARDEN_ARRAY_INDEX"),
        ("submit --array 1-2 -- env python seed.py", "use $PORTWARDEN_ARRAY_INDEX"),
        ("submit --array 1-2 --script index.sh", "use $PORTWARDEN_ARRAY_INDEX"),
        ("run --nodes 2 -- env accelerate launch a.py", "write `torchrun`"),
        ("submit --nodes 2 --script ranks.sh", "write `torchrun`"),
        ("submit -- sort <gres.sh", "does not get the input"),
    ] {
        sh(&cluster, &format!("portwarden {line}")).refused(2, advice);
    }
    assert_eq!(sh(&cluster, "portwarden jobs -o json").ok(), serde_json::json!([]));

    sh(&cluster, "portwarden logs -f $(portwarden submit --gpus 1 --script gres.sh)").ok();
    let each = "while read -r _; do portwarden logs -f $(portwarden submit -- true) || exit; done";
    sh(&cluster, &format!("{each} <gres.sh")).ok();
    wait_for_end_of_scheduler(&cluster);
}

#[test]
fn continued_job_has_time_to_save() {
    let cluster = one_worker();
    // The `sleep` is the save, which SIGTERM would interrupt.
    let program = "[ -e saved ] && exit; touch started
        until [ -e $PORTWARDEN_STOP_FILE ]; do sleep 0.1; done; sleep 1 && touch saved";
    sh(&cluster, &format!("portwarden submit t --time 1h --continue 1 -- sh -c '{program}'")).ok();
    wait_for("the start", || cluster.dir().join("started").exists().then_some(()));

    sh(&cluster, "portwarden update t --time 1s").ok();
    wait_for("the end of the first attempt", || {
        (sh(&cluster, "portwarden jobs t -o json").ok()[0]["attempt"] == 2).then_some(())
    });
    let has_saved = cluster.dir().join("saved").exists();
    sh(&cluster, "touch saved; portwarden stop t");
    assert!(has_saved);
    wait_for_end_of_scheduler(&cluster);
}

#[test]
fn doubled_braces_keep_each_placeholder_as_text() {
    let cluster = one_worker();
    let words = "{i} {{i}} {{port}} {{address}} {{node_rank}} {{stop_dir}} {{cidfile}} {address}";
    let job = format!("$(portwarden submit --array 7 --nodes 1 -- echo {words})");
    let output = sh(&cluster, &format!("portwarden logs --follow {job}")).stdout();
    let expected = "7 {i} {port} {address} {node_rank} {stop_dir} {cidfile} 127.0.0.1\n";
    assert!(output.contains(expected), "{output}");
    wait_for_end_of_scheduler(&cluster);
}

#[test]
fn setproctitle_is_told_to_keep_the_environment() {
    let cluster = one_worker();
    let show = "portwarden run -- printenv SPT_NOENV";
    assert_eq!(sh(&cluster, &format!("{show}; export SPT_NOENV=; {show}")).stdout(), "1\n\n");
}

#[test]
fn output_of_an_old_job_stays_and_an_absent_job_is_an_error() {
    let cluster = one_worker();
    sh(&cluster, "portwarden submit old -- echo result && portwarden logs old --follow").ok();
    sh(&cluster, "find .local -exec touch -c -h -d '400 days ago' {} +; portwarden jobs").ok();
    assert!(sh(&cluster, "portwarden logs old").stdout().contains("result\n"));

    for line in ["logs new", "jobs old new", "jobs new --retry", "submit --after old,new -- true"] {
        sh(&cluster, &format!("portwarden {line}")).refused(3, "new");
    }
    wait_for_end_of_scheduler(&cluster);
}
