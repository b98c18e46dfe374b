//! Measures portwarden, Slurm and task-spooler as their users run jobs, on one machine with four
//! made-up GPUs:
//!
//! - The *start* is the time from the command to the program, while all GPUs are free.
//! - The *hand-over* is the time from the end of a program to the start of the next one in the
//!   queue.
//! - The *array* is the time from the submission of many empty jobs until the last one has run.
//!
//! `portwarden up` has fixed ports, and Slurm listens at the address of the host name. So
//! `scripts/bench` gives this process a network and a host name of its own.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, ensure};
use itertools::Itertools as _;
use portwarden_runner::node::Process;
use portwarden_runner::wait::poll_within;
use rustix::process::Signal;
use serde::Serialize;
use tokio::time::sleep;

use super::processes::{end_with_parent, free_ports, output};
use super::report::median;
use super::{Effort, in_turns};

const GPUS: usize = 4;
/// The pause before each start, in which the system completes the previous job.
const START_PAUSE: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(120);
/// How long the jobs may take to end when the run is interrupted.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A queued job. The first ones wait for the lock until all are submitted, so that no hand-over
/// waits for a submission.
const JOB: &str = "#!/bin/bash
start=$EPOCHREALTIME
flock --shared gate sleep 0.5
echo $start $EPOCHREALTIME >>times
";

/// A job of the array. It only records when it has run.
const EMPTY_JOB: &str = "#!/bin/bash
echo $EPOCHREALTIME >>times
";

/// The median of each round, for one system.
#[derive(Debug, Serialize)]
pub struct Jobs {
    pub system: &'static str,
    pub start_ms: Vec<f64>,
    pub hand_over_ms: Vec<f64>,
    pub array_ms: Vec<f64>,
}

/// The command lines of a system. Their words are separated by spaces.
struct Commands {
    name: &'static str,
    /// Runs the program that follows on one GPU, in the foreground.
    run: &'static str,
    /// Queues the script that follows for one GPU.
    submit: &'static str,
    /// Returns the commands that submit this many empty jobs for one GPU each. Each job gets a file
    /// for its output.
    array: fn(usize) -> Vec<String>,
    /// Lists the queue. The output contains `waiting` once for each job that waits.
    list: &'static str,
    waiting: &'static str,
}

const PORTWARDEN: Commands = Commands {
    name: "portwarden",
    run: "portwarden run --gpus 1 --",
    submit: "portwarden run --gpus 1 --",
    array: |jobs| vec![format!("portwarden submit --gpus 1 --array 1-{jobs} -- ./empty")],
    list: "portwarden queue -o json",
    waiting: "\"position\"",
};
/// Jobs of `sbatch` follow each other faster than those of `srun`.
const SLURM: Commands = Commands {
    name: "slurm",
    run: "srun --gres gpu:1",
    submit: "sbatch --gres gpu:1 --output /dev/null",
    array: |jobs| vec![format!("sbatch --gres gpu:1 --array 1-{jobs} ./empty")],
    list: "squeue --noheader --format %T",
    waiting: "PENDING",
};
/// task-spooler has no GPUs, and so it gets one slot for each.
const TASK_SPOOLER: Commands = Commands {
    name: "task-spooler",
    run: "tsp -f -n",
    submit: "tsp -f -n",
    array: |jobs| vec!["tsp ./empty".into(); jobs],
    list: "tsp -l",
    waiting: " queued ",
};

/// A running system, with a directory of its own.
struct System {
    commands: Commands,
    dir: PathBuf,
    binary: PathBuf,
    servers: Vec<Process>,
}

impl System {
    fn new(commands: Commands, binary: &Path, dir: &Path) -> anyhow::Result<System> {
        let dir = dir.join(commands.name);
        fs::create_dir(&dir)?;
        for (name, script) in [("job", JOB), ("empty", EMPTY_JOB)] {
            fs::write(dir.join(name), script)?;
            fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755))?;
        }
        Ok(System { commands, dir, binary: std::path::absolute(binary)?, servers: Vec::new() })
    }

    async fn portwarden(binary: &Path, dir: &Path) -> anyhow::Result<System> {
        let mut up = System::new(PORTWARDEN, binary, dir)?;
        up.serve("portwarden up --worker machine --data-dir data")?;
        // Without this file, the next command would look for another cluster.
        up.wait_until("it has started", || up.dir.join("client.toml").exists()).await?;
        let gpus = " --gpu memory=24GiB,vendor=nvidia".repeat(GPUS);
        up.wait_until("it has a worker", || up.output("portwarden worker get machine").is_ok())
            .await?;
        up.output(&format!("portwarden worker apply machine{gpus}"))?;
        Ok(up)
    }

    async fn slurm(binary: &Path, dir: &Path) -> anyhow::Result<System> {
        let mut slurm = System::new(SLURM, binary, dir)?;
        let (dir, ports) = (slurm.dir.clone(), free_ports(2)?);
        let config = include_str!("slurm.conf")
            .replace("{dir}", &dir.to_string_lossy())
            .replace("{user}", &slurm.output("id --user --name")?)
            .replace("{controller_port}", &ports[0].to_string())
            .replace("{node_port}", &ports[1].to_string());
        fs::write(dir.join("slurm.conf"), config)?;
        // Slurm uses no cgroups here, but it would need systemd to load its plugin for version 2.
        fs::write(dir.join("cgroup.conf"), "CgroupPlugin=cgroup/v1\n")?;
        let mut gres = String::new();
        for gpu in (0..GPUS).map(|index| dir.join(format!("gpu{index}"))) {
            symlink("/dev/null", &gpu)?; // Slurm accepts only devices
            gres += &format!("Name=gpu File={}\n", gpu.display());
        }
        fs::write(dir.join("gres.conf"), gres)?;

        slurm.output("mungekey --create --keyfile munge.key")?;
        slurm.serve(
            "munged --foreground --force --socket munge.sock --key-file munge.key --pid-file \
             munge.pid --seed-file munge.seed",
        )?;
        slurm.wait_until("munged listens", || dir.join("munge.sock").exists()).await?;
        slurm.serve("slurmctld -D")?;
        slurm.serve("slurmd -D")?;
        let is_idle = || slurm.output("sinfo --noheader --format %T").is_ok_and(|is| is == "idle");
        slurm.wait_until("its node is idle", is_idle).await?;
        Ok(slurm)
    }

    fn task_spooler(binary: &Path, dir: &Path) -> anyhow::Result<System> {
        let spooler = System::new(TASK_SPOOLER, binary, dir)?;
        spooler.output(&format!("tsp -S {GPUS}"))?; // this starts the server
        Ok(spooler)
    }

    /// Prepares a command. Its environment leads all three programs to this directory, and to no
    /// other installation.
    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = match words.next().unwrap_or_default() {
            "portwarden" => Command::new(&self.binary),
            program => Command::new(program),
        };
        command.args(words).current_dir(&self.dir).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.env("PORTWARDEN_CLIENT_CONFIG", self.dir.join("client.toml"));
        command.env("XDG_CACHE_HOME", self.dir.join("cache"));
        command.env("XDG_STATE_HOME", self.dir.join("state"));
        command.env("TMPDIR", &self.dir);
        command.env("SLURM_CONF", self.dir.join("slurm.conf"));
        command.env("TS_SOCKET", self.dir.join("tsp.sock"));
        command
    }

    fn output(&self, line: &str) -> anyhow::Result<String> {
        output(&mut self.command(line))
    }

    fn spawn(&self, line: &str) -> anyhow::Result<Process> {
        Process::start(
            end_with_parent(&mut self.command(line), Signal::KILL),
            &self.dir.join("log"),
        )
    }

    fn serve(&mut self, line: &str) -> anyhow::Result<()> {
        self.servers.push(self.spawn(line)?);
        Ok(())
    }

    async fn wait_until(&self, what: &str, condition: impl Fn() -> bool) -> anyhow::Result<()> {
        let (began, name) = (Instant::now(), self.commands.name);
        while !condition() {
            ensure!(
                began.elapsed() < TIMEOUT,
                "{name}: timeout while waiting until {what}; see {}/log",
                self.dir.display()
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Measures the start of one job.
    async fn start_ms(&self) -> anyhow::Result<f64> {
        sleep(START_PAUSE).await;
        let mut command = self.command(&format!("{} date +%s.%N", self.commands.run));
        let began = SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64();
        let started: f64 = output(&mut command)?.parse()?;
        Ok((started - began) * 1e3)
    }

    /// Queues this many jobs, and returns the median of their hand-overs.
    async fn hand_over_ms(&self, jobs: usize) -> anyhow::Result<f64> {
        let Commands { name, submit, list, waiting, .. } = self.commands;
        fs::write(self.dir.join("times"), "")?;
        let gate = File::create(self.dir.join("gate"))?;
        gate.lock()?;
        let submit = |_| self.spawn(&format!("{submit} ./job"));
        let submitted: Vec<_> = (0..jobs).map(submit).try_collect()?;
        let all_wait =
            || self.output(list).is_ok_and(|all| all.matches(waiting).count() == jobs - GPUS);
        self.wait_until("all jobs are in the queue", all_wait).await?;
        gate.unlock()?;
        let times = self.wait_for_times(jobs).await?;
        for mut process in submitted {
            let status = process.exit_status(TIMEOUT);
            ensure!(
                status.is_some_and(|status| status.success()),
                "a job of {name} ended with {status:?}"
            );
        }

        let sorted = |column| times.iter().skip(column).step_by(2).sorted_by(|a, b| a.total_cmp(b));
        // After the first jobs, each start needs one more end.
        let pairs = sorted(0).skip(GPUS).zip(sorted(1));
        let hand_overs = pairs.map(|(start, end)| (start - end) * 1e3).collect_vec();
        ensure!(hand_overs.iter().all(|ms| *ms > 0.0), "{name} ran more than {GPUS} jobs at once");
        Ok(median(hand_overs))
    }

    /// Measures an array of this many jobs.
    async fn array_ms(&self, jobs: usize) -> anyhow::Result<f64> {
        fs::write(self.dir.join("times"), "")?;
        sleep(START_PAUSE).await;
        let began = SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64();
        for line in (self.commands.array)(jobs) {
            self.output(&line)?;
        }
        let ended = self.wait_for_times(jobs).await?.into_iter().fold(began, f64::max);
        Ok((ended - began) * 1e3)
    }

    /// Waits until this many jobs have run, and returns the times that they have recorded, in
    /// seconds.
    async fn wait_for_times(&self, jobs: usize) -> anyhow::Result<Vec<f64>> {
        let times = || fs::read_to_string(self.dir.join("times")).unwrap_or_default();
        self.wait_until("all jobs have run", || times().lines().count() == jobs).await?;
        Ok(times().split_whitespace().map(str::parse).try_collect()?)
    }
}

impl Drop for System {
    /// Ends the processes that are not children of this one. Errors mean that the system has not
    /// started.
    fn drop(&mut self) {
        if self.commands.name == TASK_SPOOLER.name {
            let _ = self.output("tsp -K");
        }
        if self.commands.name == SLURM.name && self.output("scancel --partition main").is_ok() {
            let has_jobs = || self.output(SLURM.list).is_ok_and(|jobs| !jobs.is_empty());
            poll_within(STOP_TIMEOUT, || (!has_jobs()).then_some(()));
        }
    }
}

pub async fn measure(binary: &Path, dir: &Path, effort: &Effort) -> anyhow::Result<Vec<Jobs>> {
    let systems = [
        System::slurm(binary, dir).await.context("cannot start Slurm")?,
        System::portwarden(binary, dir).await.context("cannot start `portwarden up`")?,
        System::task_spooler(binary, dir).context("cannot start task-spooler")?,
    ];
    let mut results = Vec::new();
    for system in &systems {
        system.start_ms().await?; // the warm-up
        results.push(Jobs {
            system: system.commands.name,
            start_ms: Vec::new(),
            hand_over_ms: Vec::new(),
            array_ms: Vec::new(),
        });
    }
    for round in 0..effort.rounds {
        for (system, result) in in_turns(round, systems.iter().zip(&mut results)) {
            let mut starts = Vec::new();
            for _ in 0..effort.starts {
                starts.push(system.start_ms().await?);
            }
            let (start, hand_over) = (median(starts), system.hand_over_ms(effort.jobs).await?);
            let array = system.array_ms(effort.array_jobs).await?;
            eprintln!(
                "round {}/{} {:>12} start {start:.1} ms, hand-over {hand_over:.1} ms, array \
                 {array:.0} ms",
                round + 1,
                effort.rounds,
                result.system
            );
            result.start_ms.push(start);
            result.hand_over_ms.push(hand_over);
            result.array_ms.push(array);
        }
    }
    Ok(results)
}
