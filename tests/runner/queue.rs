//! Jobs of `portwarden run` that compete for four GPUs.
//!
//! A job is a shell that runs until the test closes its standard input. So the test decides when
//! each job ends, and nothing depends on timing.

use std::io::PipeWriter;
use std::path::PathBuf;
use std::process::Command;

use crate::cli::{CliOutput, binary};
use crate::cluster::Cluster;
use crate::spawned::Spawned;
use crate::tls;
use crate::tls::Certificates;
use crate::wait::wait_for;

/// Appends the name and the GPUs of the job to the file `$0`, and waits for the end of the input.
const PROGRAM: &str = r#"echo "$PORTWARDEN_NAME $CUDA_VISIBLE_DEVICES" >> "$0"; read -r _; exit 0"#;

/// A cluster with the worker `w`, which has four GPUs.
pub struct Site {
    pub cluster: Cluster,
    /// Each user has a certificate. Without them, there is only one owner.
    certificates: Option<Certificates>,
}

pub struct Job {
    pub name: String,
    pub run: Spawned,
    pub input: PipeWriter,
}

impl Job {
    pub fn finish(mut self) {
        drop(self.input);
        assert_eq!(self.run.ended(), 0, "{}", self.name);
    }
}

impl Site {
    pub fn new(cluster: Cluster, certificates: Option<Certificates>) -> Site {
        let site = Site { cluster, certificates };
        let gpus = " --gpu memory=24GiB,vendor=nvidia".repeat(4);
        site.cli("admin", &format!("worker register w --address 127.0.0.1{gpus}")).ok();
        site
    }

    pub fn flags(&self, user: &str) -> Vec<String> {
        self.certificates.iter().flat_map(|certificates| certificates.flags(user)).collect()
    }

    pub fn cli(&self, user: &str, line: &str) -> CliOutput {
        tls::call(&self.cluster, &self.flags(user), &format!("--timeout 60s {line}"))
    }

    pub fn starts_file(&self) -> PathBuf {
        self.cluster.dir().join("starts")
    }

    /// Starts `run`, and returns once it has its allocation or its place in the queue.
    pub fn submit(&self, user: &str, name: &str, flags: &str) -> Job {
        let mut command = Command::new(binary());
        command.args(["--endpoints", &self.cluster.endpoints()]).args(self.flags(user));
        command.args(["run", name, "--worker", "w", "--timeout", "60s"]).args(flags.split(' '));
        command.args(["--", "sh", "-c", PROGRAM]).arg(self.starts_file());
        let (output, input) = std::io::pipe().expect("a pipe");
        let run = Spawned::with_stdin(&self.cluster, name.into(), command, output.into());
        run.wait_for_stderr(&format!("portwarden: {name} "));
        Job { name: name.into(), run, input }
    }

    /// Waits until programs have started `count` times. Returns the name and the GPUs of each
    /// start.
    pub fn starts(&self, count: usize) -> Vec<(String, String)> {
        let starts = wait_for(&format!("{count} starts"), || {
            let text = std::fs::read_to_string(self.starts_file()).ok()?;
            (text.matches('\n').count() >= count).then_some(text)
        });
        let fields = starts.lines().map(|line| line.split_once(' ').expect("two fields"));
        fields.map(|(name, gpus)| (name.into(), gpus.into())).collect()
    }

    /// Waits until the queue has these requests, in this order.
    pub fn wait_for_queue(&self, names: &[&str]) {
        wait_for(&format!("the queue to be {names:?}"), || {
            let queue = self.cli("admin", "queue -o json").ok();
            queue.as_array()?.iter().map(|request| &request["name"]).eq(names).then_some(())
        });
    }
}
