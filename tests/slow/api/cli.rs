//! All subcommands as scripts use them: their JSON output, help, exit codes and pipes.

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use clap::CommandFactory as _;
use portwarden_runner::cli::{binary, run_with_input};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::shapes::{allocation, assert_shape, member, worker};
use serde_json::{Value, json};

#[test]
fn json_output_has_the_documented_shapes() {
    let cluster = Cluster::start(3);
    let ok = |args: &[&str]| cluster.cli(&[args, &["-o", "json"]].concat()).ok();
    let register = ["worker", "register", "w", "--address", "127.0.0.1"];
    let flags = [
        "--range",
        "service=40000-40063",
        "--range",
        "ray=41000-41009",
        "--reserve",
        "40010",
        "--gpu",
        "memory=24GiB,model=RTX4090,uuid=GPU-1",
        "--gpu",
        "memory=8GiB",
        "--label",
        "zone=a",
    ];
    assert_shape(&ok(&[&register[..], &flags[..]].concat()), &worker(), "register");
    for (line, shape) in [
        ("worker apply w --label zone=b", worker()),
        ("worker list", json!([worker()])),
        ("worker get w", worker()),
        ("worker cordon w", worker()),
        ("worker uncordon w", worker()),
        ("worker quarantine w --port 40020 --reason sshd", worker()),
        ("worker get w", worker()),
        ("worker lift w --port 40020", worker()),
        ("list", json!([allocation()])),
        (
            "allocate a --worker w --ports 2 --port http=40001 --contiguous 3 --range service",
            allocation(),
        ),
        (
            "allocate b --selector zone=b --gpus 1 --gpu-memory 1GiB --bound --label k=v",
            allocation(),
        ),
        ("allocate c --worker w --gpu 0", allocation()),
        ("get a", allocation()),
        ("list", json!([allocation()])),
        ("list --stale --worker w --phase bound --prefix b", json!([allocation()])),
        (
            "release b --force --reason test",
            json!({
                "released": "bool", "allocation": allocation(),
                "revision": "number", "lingering": "bool",
                "place_ended": "bool",
            }),
        ),
        (
            "release b --token 1",
            json!({
                "released": "bool", "allocation": "map?", "revision": "number", "lingering": "bool",
                "place_ended": "bool",
            }),
        ),
        ("member list", json!([member()])),
        (
            "status",
            json!({
                "cluster_id": "string", "leader": "number?", "revision": "number",
                "members": [member()], "problems": ["string"], "notes": ["string"],
                "problem_details": [{
                    "kind": "string?", "text": "string", "advice": "string?",
                    "concerns_table": "bool",
                    "subject": {
                        "member": "number?", "worker": "string?", "allocation": "string?",
                        "account": "string?",
                    },
                }],
                "term": "number", "feature_level": "number", "workers": "number",
                "allocations": "number", "node": "number", "sizing": "map?",
                "services": "object?",
                "backups": [{
                    "member": "number", "dir": "string", "mount_point": "string",
                    "on_data_disk": "bool",
                }],
                "load": {"gpus": "number", "free_gpus": "number", "waiting": "number"},
            }),
        ),
    ] {
        let args: Vec<_> = line.split(' ').collect();
        assert_shape(&ok(&args), &shape, line);
    }
    let a = ok(&["get", "a"]);
    let token = a["token"].to_string();
    assert_eq!(a["ports"].as_array().map(Vec::len), Some(6));
    let confirmed = ok(&["confirm", "a", "--token", &token]);
    assert_shape(&confirmed, &allocation(), "confirm");
    assert_eq!(confirmed["phase"], "BOUND");
    let swapped = json!({
        "reclaimed": "bool", "reason": "string", "allocation": allocation(), "revision": "number",
    });
    let counted = a["ports"][0]["number"].to_string();
    let report = ok(&["report-conflict", "a", "--token", &token, "--port", &counted]);
    assert_shape(&report, &swapped, "report-conflict");
    // If the port cannot be replaced, the command exits with code 5, and still prints the reclaimed
    // allocation.
    let report = ["report-conflict", "a", "--token", &token, "--port", "40001", "-o", "json"];
    let reclaimed = cluster.cli(&report);
    reclaimed.refused(5, "reclaimed");
    assert_shape(&reclaimed.json().expect("JSON"), &swapped, "a reclaimed allocation");
    ok(&["release", "c", "--force"]);
    let removed = json!({"removed": "bool", "held": ["string"], "revision": "number"});
    assert_shape(&ok(&["worker", "remove", "w"]), &removed, "worker remove");

    let status = ok(&["status"]);
    // The followers may apply entries between the two commands.
    let ids = |members: &Value| [0, 1, 2].map(|at| members[at]["id"].as_u64().expect("an id"));
    assert_eq!(ids(&status["members"]), ids(&ok(&["member", "list"])));
    for m in status["members"].as_array().expect("members") {
        assert!(["voter", "learner"].contains(&m["role"].as_str().expect("a role")), "{m}");
        let state = m["state"].as_str().expect("a state");
        assert!(["leader", "follower", "candidate", "unreachable"].contains(&state), "{m}");
    }
    let latency = json!({
        "calls": "number", "p50_ms": "decimal", "p90_ms": "decimal", "p99_ms": "decimal",
        "max_ms": "decimal",
    });
    let bench = json!({
        "workload": "string", "clients": "number", "seconds": "decimal", "operations": "number",
        "operations_per_second": "decimal", "ports_per_second": "decimal", "errors": "number",
        "example_error": "string?", "latency": "object",
    });
    let check_bench = |flags: &str| {
        let report = cluster.line(&format!("bench {flags} --seconds 1 --timeout 5m -o json")).ok();
        assert_shape(&report, &bench, "bench");
        assert_eq!(report["errors"], 0, "{report}");
        assert_shape(&report["latency"]["all"], &latency, "latency.all");
        // A kind is listed only if one of its calls has returned in time.
        for (kind, of_kind) in report["latency"].as_object().expect("an object") {
            assert!(["all", "allocate", "release"].contains(&kind.as_str()), "{report}");
            assert_shape(of_kind, &latency, kind);
        }
    };
    check_bench("--clients 4 --workers 2");
    check_bench("--clients 2 --workload batch --batch 300 --gang 2");
    assert_eq!(ok(&["worker", "list"]), json!([]), "a benchmark leaves nothing behind");
}

/// Collects the paths of all subcommands, each with the names of its parents.
fn subcommands(command: &clap::Command, path: &[String], all: &mut Vec<Vec<String>>) {
    all.push(path.to_vec());
    for inner in command.get_subcommands() {
        let path = [path, &[inner.get_name().to_string()]].concat();
        subcommands(inner, &path, all);
    }
}

#[test]
fn help_has_examples_and_completion_covers_all_subcommands() {
    let mut all = Vec::new();
    let mut program = portwarden_cli::Cli::command().disable_help_subcommand(true);
    program.build();
    subcommands(&program, &[], &mut all);
    assert!(all.len() > 20, "{all:?}");
    let mut without = Vec::new();
    for path in &all {
        let args: Vec<_> = path.iter().map(String::as_str).chain(["--help"]).collect();
        let out = run_with_input(&args, &[], "");
        assert_eq!(out.status.code(), Some(0), "{path:?}");
        if !String::from_utf8_lossy(&out.stdout).contains("Examples:\n  ") {
            without.push(path.join(" "));
        }
    }
    assert!(without.is_empty(), "no examples in the help of {without:?}");

    let script = run_with_input(&["completion", "bash"], &[], "").stdout;
    let mut bash = Command::new("bash")
        .args(["-c", "source /dev/stdin && complete -p portwarden"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("bash runs");
    bash.stdin.take().expect("piped").write_all(&script).expect("it reads");
    let out = bash.wait_with_output().expect("bash ends");
    assert!(out.status.success() && out.stdout.starts_with(b"complete "), "{out:?}");
    let script = String::from_utf8_lossy(&script).into_owned();
    for path in &all {
        assert!(
            path.iter().all(|word| script.contains(word)),
            "the completion script lacks {path:?}"
        );
    }
}

/// If the reader of a pipe exits early, the command succeeds, and does not panic.
#[test]
fn closed_pipe_is_no_error() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
    let endpoints = cluster.endpoints();
    let closed = |args: &[&str], close_stderr: bool| {
        let mut command = Command::new(binary());
        command.args(["--endpoints", &endpoints]).args(args).stdin(Stdio::null());
        let mut child =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the CLI runs");
        drop(child.stdout.take());
        let mut stderr = String::new();
        let pipe = child.stderr.take();
        if !close_stderr {
            pipe.expect("piped").read_to_string(&mut stderr).expect("text");
        }
        let code = child.wait().expect("it ends").code();
        assert!(!stderr.contains("panicked"), "{args:?}: {stderr}");
        (code, stderr)
    };
    for args in [
        &["list"][..],
        &["list", "-o", "json"],
        &["get", "a"],
        &["worker", "list"],
        &["status"],
        &["member", "list", "-o", "json"],
        &["completion", "zsh"],
        &["--help"],
        &["worker", "register", "--help"],
        &["demo"],
        &["demo", "-o", "json"],
    ] {
        let (code, stderr) = closed(args, false);
        assert_eq!(code, Some(0), "{args:?}: {stderr}");
    }
    // The exit code is right even if the error output is closed.
    assert_eq!(closed(&["get", "nobody"], true).0, Some(3));
    assert_eq!(closed(&["list", "--phase", "x"], true).0, Some(2));
    assert_eq!(closed(&["allocate", "a", "--worker", "w", "--ports", "1"], true).0, Some(4));
}

#[test]
fn exit_codes_identify_the_kind_of_error() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_001);
    for (line, code) in [
        ("allocate a --worker w --ports 1 --uid u", 0),
        ("allocate a --worker w --ports 1 --uid u", 0),
        ("list", 0),
        ("status --check", 0),
        ("release nobody --token 1", 0),
        ("nonsense", 2),
        ("allocate a --worker w --ports 0", 2),
        ("allocate a --worker w --ports 1 --timeout 0s", 2),
        ("list --selector ((", 2),
        ("list --min-revision 1", 2),
        ("--endpoints nonsense list", 2),
        ("allocate b --worker w --ports 1 --range nowhere --gpus 99", 2),
        ("get nobody", 3),
        ("confirm nobody --token 1", 3),
        ("allocate b --worker nowhere --ports 1", 3),
        ("worker get nowhere", 3),
        ("worker cordon nowhere", 3),
        ("allocate a --worker w --ports 1", 4),
        ("allocate a --worker w --ports 2 --uid u", 4),
        ("confirm a --token 1", 4),
        ("release a --token 1", 4),
        ("worker remove w", 4),
        ("report-conflict a --token 1 --port 40000", 4),
        ("allocate b --worker w --ports 2", 5),
        ("allocate b --worker w --range nowhere --ports 1", 5),
        ("allocate b --selector zone=x --ports 1", 5),
        ("allocate b --worker w --gpus 1 --gpu-memory 25GiB", 5),
        ("list --stale --min-revision 99999999 --timeout 500ms", 6),
    ] {
        let ran = cluster.cli(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(ran.code(), code, "{line}: {}", ran.stderr());
        assert_eq!(ran.stderr().is_empty(), code == 0, "{line}: {}", ran.stderr());
        assert!(code == 0 || ran.stdout().is_empty(), "errors must not go to stdout: {line}");
    }
    let others = [cluster.leader(), (cluster.leader() + 1) % 3];
    others.into_iter().for_each(|at| cluster.kill(at));
    for line in ["list", "get a", "allocate z --worker w --ports 1", "worker list"] {
        let args: Vec<_> = line.split(' ').chain(["--timeout", "1s"]).collect();
        let ran = cluster.cli(&args);
        assert_eq!(ran.code(), 6, "{line}: {}", ran.stderr());
    }
    cluster.cli(&["status", "--timeout", "5s"]).ok();
    assert_eq!(cluster.cli(&["status", "--check", "--timeout", "5s"]).code(), 1);
}
