//! `portwarden demo`: its result, its failure with a planted bug, and the end of its processes.

use std::collections::HashSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Output, Stdio};

use portwarden_runner::cli::binary;
use portwarden_runner::json::assert_unique;
use portwarden_runner::shapes::{allocation, assert_shape};
use portwarden_runner::spawned::send;
use portwarden_runner::wait::wait_for;
use serde_json::{Value, json};
use tempfile::TempDir;

/// A running demo, with a `TMPDIR` of its own.
struct Demo {
    child: Child,
    tmp: TempDir,
}

impl Demo {
    fn start(flags: &[&str], variables: &[(&str, &str)]) -> Demo {
        let tmp = tempfile::tempdir().expect("a directory");
        let mut command = Command::new(binary());
        command.arg("demo").args(flags).env("TMPDIR", tmp.path()).envs(variables.iter().copied());
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        Demo { child: child.expect("the demo starts"), tmp }
    }

    /// Waits until the demo has exited, and checks that it has left nothing behind.
    fn finish(self) -> Output {
        let output = self.child.wait_with_output().expect("the demo ends");
        assert_eq!(processes_in(&self.tmp).count(), 0);
        assert_eq!(fs::read_dir(&self.tmp).expect("the directory").count(), 0);
        output
    }

    fn wait_until_servers_run(&mut self) {
        let stdout = BufReader::new(self.child.stdout.as_mut().expect("a pipe"));
        let mut lines = stdout.lines().map(|line| line.expect("text"));
        if !lines.any(|line| line.contains("RESPONSE FROM")) {
            let mut stderr = String::new();
            self.child.stderr.take().expect("a pipe").read_to_string(&mut stderr).expect("text");
            panic!("the demo has ended early: {stderr}");
        }
        assert!(processes_in(&self.tmp).count() > 0);
    }
}

/// The ids of the processes whose working directory is below this one, even if it was deleted.
fn processes_in(dir: &TempDir) -> impl Iterator<Item = libc::pid_t> {
    let dir = dir.path().canonicalize().expect("the directory exists");
    let processes = fs::read_dir("/proc").expect("/proc is mounted").flatten();
    processes.filter_map(move |process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let cwd = process.path().join("cwd").read_link().ok()?;
        cwd.starts_with(&dir).then_some(pid)
    })
}

/// The id of a process's session, or `None` if the process has ended. The id is 0 if the session
/// was created in an outer PID namespace, or inherited from the kernel. This function uses libc,
/// because the `Pid` of rustix cannot be 0.
fn session_of(pid: libc::pid_t) -> Option<libc::pid_t> {
    // SAFETY: the call accesses no memory.
    let session = unsafe { libc::getsid(pid) };
    (session >= 0).then_some(session)
}

#[test]
fn demo_starts_ten_servers_without_conflict() {
    // A process that used these settings of a real cluster would fail.
    let settings = [("PORTWARDEN_CA", "/missing"), ("PORTWARDEN_CONFIG", "/missing"), ("PATH", "")];
    let output = Demo::start(&["-o", "json"], &settings).finish();
    assert!(output.status.success(), "{output:?}");

    let demo: Value = serde_json::from_slice(&output.stdout).expect("JSON on stdout");
    let shape = json!({
        "replicas": "number", "schedulers": "number", "allocations": [allocation()],
        "unique_ports": "number", "conflicts": "number", "leader_kills": "number",
        "naive_conflicts": "number",
    });
    assert_shape(&demo, &shape, "demo");

    let allocations = demo["allocations"].as_array().expect("allocations");
    assert_eq!(allocations.len(), 10);
    assert!(allocations.iter().all(|held| held["phase"] == "BOUND"), "{demo}");
    assert_unique(allocations);

    let figures = ["replicas", "schedulers", "unique_ports", "conflicts", "leader_kills"];
    assert_eq!(figures.map(|key| demo[key].as_u64()), [10, 4, 10, 0, 1].map(Some));
    assert!(demo["naive_conflicts"].as_u64() > Some(0), "{demo}");
}

#[test]
fn demo_fails_if_a_port_is_granted_twice() {
    let output = Demo::start(&[], &[(portwarden_planted::CHOSEN, "port-granted-twice")]).finish();

    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("was granted twice"), "{output:?}");
}

/// Linux can divide processor time among sessions (autogroups, see sched(7)). In sessions of their
/// own, the nodes would then either starve in `.ci/run demo` or hardly be slowed down by its busy
/// loops, depending on how that script was started.
#[test]
fn processes_of_the_demo_stay_in_its_session() {
    let mut demo = Demo::start(&["--replicas", "2"], &[]);
    demo.wait_until_servers_run();

    let own_session = session_of(demo.child.id().cast_signed()).expect("the demo exists");
    let sessions: HashSet<_> = processes_in(&demo.tmp).filter_map(session_of).collect();

    send(demo.child.id(), "INT");
    demo.finish();
    assert_eq!(sessions, HashSet::from([own_session]));
}

#[test]
fn two_demos_run_at_once_and_leave_no_process_after_a_signal() {
    let start_and_signal = |signal| {
        let mut demo = Demo::start(&["--replicas", "2"], &[]);
        demo.wait_until_servers_run();
        send(demo.child.id(), signal);
        demo
    };

    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(start_and_signal("INT").finish().status.code(), Some(130)));

        let mut killed = start_and_signal("KILL");
        assert_eq!(killed.child.wait().expect("the demo ends").signal(), Some(libc::SIGKILL));
        wait_for("all processes to end", || (processes_in(&killed.tmp).count() == 0).then_some(()));
    });
}
