//! A fake of NVIDIA's management library, for tests on machines without a GPU. It is a shared
//! object that an agent loads like the real library. The GPUs are described in a file beside it,
//! which a test can change at any time.
//!
//! [`StandIn::play`] writes that file from a *profile*, the output of `portwarden doctor -o json`
//! on a real machine. [`StandIn::shows`] takes its lines directly. These short forms introduce a
//! GPU or a slice, with sizes in MiB:
//!
//! ```text
//! gpu UUID MEMORY USED [PID USED [PERCENT]]   has Xorg on it, and optionally a process that
//!                                             computes and renders
//! mig UUID                                    is divided into the slices that follow
//! slice UUID MEMORY USED [PID USED]
//! lost                                        has fallen off the bus
//! hang                                        does not respond while the line is there
//! card UUID, part UUID                        a GPU or a slice with only the answers that follow
//! ```
//!
//! The minor number of a GPU, and the GPU instance of a slice, is its position among these lines,
//! from 1. Further lines change the answers of the last GPU or slice. `nvidia/answers.rs` lists the
//! queries.
//!
//! ```text
//! model TEXT
//! value QUERY NUMBER
//! error QUERY CODE
//! process LISTS PID USED      LISTS has C, G or M, as in `nvidia-smi`
//! ```
//!
//! Lines before the first GPU describe the driver: `driver VERSION`, `error init CODE`,
//! `delay MILLISECONDS` for each query, and `shutdown hangs`. In links, `A` and `B` are positions
//! from 0, the lower one first:
//!
//! ```text
//! nvlink COUNT A B
//! switch COUNT A              NVLinks to an NVSwitch
//! pcie LEVEL A B              10 is PIX, 20 PXB, 30 PHB, 40 NODE
//! ```
//!
//! If the file does not exist, the driver is not loaded. The integration test `cluster` also uses
//! this module.

#![allow(dead_code, reason = "the unit tests and the test `cluster` use different parts")]

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use parking_lot::Mutex;
use serde_json::{Value, json};

const SOURCE: &str = include_str!("stand_in.c");

pub struct StandIn {
    dir: tempfile::TempDir,
    /// The processes that the driver lists. Each ends when its stdin is closed.
    processes: Mutex<Vec<Child>>,
    xorg: u32,
}

impl StandIn {
    pub fn new(gpus: &str) -> Self {
        let library = StandIn::without_driver();
        library.shows(gpus);
        library
    }

    pub fn without_driver() -> Self {
        StandIn::compile(&[])
    }

    /// Replays a profile. Each of its processes becomes a real one with that name.
    pub fn play(profile: &Value) -> Self {
        let version = profile["driver"].as_str().unwrap_or("580.95.05");
        let library = StandIn::compile(if version < "510" { &["-DBEFORE_510"] } else { &[] });
        let mut lines =
            format!("driver {version}\ndelay {}\n", profile["delay_ms"].as_u64().unwrap_or(0));
        if let Some(code) = profile["error"].as_u64() {
            writeln!(lines, "error init {code}").unwrap();
        }
        for (index, gpu) in items(&profile["gpus"]).enumerate() {
            lines += &library.describe(&format!("card GPU-{index}"), gpu);
            for (position, slice) in items(&gpu["slices"]).enumerate() {
                lines += &library.describe(&format!("part MIG-{index}-{position}"), slice);
            }
        }
        library.shows(&lines);
        library
    }

    fn describe(&self, first_line: &str, gpu: &Value) -> String {
        let mut lines =
            format!("{first_line}\nmodel {}\n", gpu["model"].as_str().expect("a model"));
        for (kind, answers) in [("value", &gpu["values"]), ("error", &gpu["errors"])] {
            for (query, number) in answers.as_object().into_iter().flatten() {
                writeln!(lines, "{kind} {query} {number}").unwrap();
            }
        }
        for process in items(&gpu["processes"]) {
            let lists = process["lists"].as_str().expect("the lists of a process");
            writeln!(lines, "process {lists} {} {}", self.spawn(process), process["mib"]).unwrap();
        }
        lines
    }

    fn compile(flags: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut library = StandIn { dir, processes: Mutex::default(), xorg: 0 };
        let mut compiler = Command::new("cc");
        compiler.args(flags).args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"]);
        let source = library.dir.path().join("stand_in.c");
        fs::write(&source, SOURCE).expect("the directory is there");
        let built = compiler.arg(library.path()).arg(source).args(["-ldl"]).status();
        assert!(built.expect("the system has a C compiler, `cc`").success());
        library.xorg = library.spawn(&json!({ "name": "Xorg" }));
        library
    }

    /// Starts a process of a profile, and returns its pid.
    pub fn spawn(&self, process: &Value) -> u32 {
        let program = self.dir.path().join(process["name"].as_str().expect("a name"));
        if !program.exists() {
            std::os::unix::fs::symlink("/bin/sh", &program).expect("the directory is there");
        }
        let mut command = Command::new(program);
        command.args(["-c", "read line"]).env_clear();
        command.args((process["gpu_helper"] == true).then_some("--type=gpu-process"));
        command.envs((process["in_desktop"] == true).then_some(("XDG_CURRENT_DESKTOP", "KDE")));
        let child = command.stdin(Stdio::piped()).spawn().expect("the system has /bin/sh");
        let pid = child.id();
        self.processes.lock().push(child);
        pid
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join("libnvidia-ml.so.1")
    }

    /// Whether the last process that has used the library still has it open.
    pub fn is_open(&self) -> bool {
        self.dir.path().join("libnvidia-ml.so.1.open").exists()
    }

    /// Replaces the file atomically, so that the library never reads half of it.
    pub fn shows(&self, gpus: &str) {
        let new = self.dir.path().join("new");
        let place = self.dir.path().join("libnvidia-ml.so.1.gpus");
        let text = format!("xorg {}\n{gpus}", self.xorg);
        let write = |to: &Path| fs::write(to, text).and_then(|()| fs::rename(to, &place));
        write(&new).expect("the directory is there");
    }

    /// Replaces the file of the library with a copy, as an upgrade of its package does.
    pub fn reinstall(&self) {
        let new = self.dir.path().join("copy");
        fs::copy(self.path(), &new)
            .and_then(|_| fs::rename(&new, self.path()))
            .expect("the directory is there");
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        for child in self.processes.get_mut() {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
