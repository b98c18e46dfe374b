//! Measures the time from a killed leader to the next write, while the survivors have slow disks.
//!
//! strace delays each sync, because that works for the Go of etcd too. Each measurement has new
//! clusters. Both systems get a new write every 100 ms, at each survivor in turn, and the first
//! success counts. So no timeout of a client is part of the result.

use std::path::Path;
use std::pin::pin;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use itertools::Itertools as _;
use portwarden_client::{Client, Options};
use portwarden_loadgen::workload::{claim, spec};
use portwarden_runner::node::Process;
use rustix::process::Signal;
use serde::Serialize;
use tokio::time::{Instant, interval, sleep};

use super::Effort;
use super::etcd::Etcd;
use super::ours::Ours;
use super::processes::end_with_parent;

const WORKER: &str = "slow-disks";
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// A measurement ends after this time, because the elections may never end.
pub const SERVED_WITHIN: Duration = Duration::from_secs(30);
/// The nodes have synced all earlier writes after this time.
const IDLE_AFTER: Duration = Duration::from_secs(1);
const ATTACHED_WITHIN: Duration = Duration::from_secs(10);

/// The nodes whose syncs are slow.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Slow {
    OneFollower,
    /// The leader is idle until it is killed, so only the two survivors need a delay.
    AllNodes,
}

/// The milliseconds until the next write, in each round. `None` is more than [`SERVED_WITHIN`].
#[derive(Debug, Serialize)]
pub struct SlowFailover {
    pub sync_ms: u32,
    pub slow: Slow,
    pub portwarden_ms: Vec<Option<f64>>,
    pub etcd_ms: Vec<Option<f64>>,
}

/// One measurement of one system.
struct Trial<'a> {
    sync_ms: u32,
    slow: Slow,
    round: u32,
    dir: &'a Path,
}

pub async fn measure(
    binary: &Path,
    dir: &Path,
    effort: &Effort,
) -> anyhow::Result<Vec<SlowFailover>> {
    let mut rows = Vec::new();
    for slow in [Slow::OneFollower, Slow::AllNodes] {
        for &sync_ms in effort.slow_syncs_ms {
            let mut row =
                SlowFailover { sync_ms, slow, portwarden_ms: Vec::new(), etcd_ms: Vec::new() };
            for round in 0..effort.rounds {
                let dir = dir.join(format!("slow-disks-{slow:?}-{sync_ms}-{round}"));
                std::fs::create_dir_all(&dir)?;
                let trial = Trial { sync_ms, slow, round, dir: &dir };

                // Both systems only wait for their disks, so they do not disturb each other.
                let (ours, etcd) = tokio::try_join!(trial.portwarden(binary), trial.etcd())?;
                row.portwarden_ms.push(ours);
                row.etcd_ms.push(etcd);
                std::fs::remove_dir_all(&dir)?;
            }
            eprintln!("{row:.0?}");
            rows.push(row);
        }
    }
    Ok(rows)
}

impl Trial<'_> {
    async fn portwarden(&self, binary: &Path) -> anyhow::Result<Option<f64>> {
        let ours = Ours::start(binary, self.dir, 0).await?;
        ours.client()?.worker_register(WORKER, spec(40_000, 40_999)).await?;
        let leader = ours.leader().await?;
        let survivors = survivors(leader);

        let mut clients = Vec::new();
        for at in survivors {
            let options = Options {
                timeout: SERVED_WITHIN,
                attempt_timeout: SERVED_WITHIN,
                combines_calls: false,
                ..Options::default()
            };
            clients.push(Client::connect(vec![ours.endpoints().remove(at)], options)?);
        }

        let _tracers = self.delay_syncs(survivors.map(|at| ours.pid(at))).await?;
        let began = Instant::now();
        ours.kill(leader);
        let write = async |number: usize| {
            let claims = vec![claim(&format!("write-{number}"), WORKER, 1)];
            clients[number % 2].allocate(claims).await.is_ok()
        };
        Ok(first_write_ms(began, write).await)
    }

    async fn etcd(&self) -> anyhow::Result<Option<f64>> {
        let mut etcd = Etcd::start(self.dir).await?;
        let leader = etcd.leader().await?;
        anyhow::ensure!(etcd.put(leader, SERVED_WITHIN).await, "a healthy etcd accepts no put");
        let survivors = survivors(leader);

        let _tracers = self.delay_syncs(survivors.map(|at| etcd.pid(at))).await?;
        let began = Instant::now();
        etcd.kill(leader);
        let write = async |number: usize| etcd.put(survivors[number % 2], SERVED_WITHIN).await;
        Ok(first_write_ms(began, write).await)
    }

    /// Delays the syncs of one or both survivors, until the result is dropped. The single one
    /// alternates between the rounds, because the ids decide who becomes a candidate first.
    async fn delay_syncs(&self, survivors: [u32; 2]) -> anyhow::Result<Vec<Process>> {
        sleep(IDLE_AFTER).await;
        let pids = match self.slow {
            Slow::OneFollower => vec![survivors[self.round as usize % 2]],
            Slow::AllNodes => survivors.to_vec(),
        };

        let mut tracers = Vec::new();
        for pid in pids {
            let inject = format!("inject=fsync,fdatasync:delay_enter={}ms", self.sync_ms);
            let mut strace = Command::new("strace");
            strace.args(["-f", "-e", "trace=fsync,fdatasync", "-e", &inject]);
            strace.args(["-p", &pid.to_string()]);
            let log = self.dir.join(format!("strace-{pid}.log"));
            tracers.push(Process::start(end_with_parent(&mut strace, Signal::KILL), &log)?);
            wait_until_traced(pid).await.with_context(|| format!("see {}", log.display()))?;
        }
        Ok(tracers)
    }
}

fn survivors(leader: usize) -> [usize; 2] {
    (0..3).filter(|at| *at != leader).collect_array().expect("two of three nodes")
}

/// Waits until strace has attached to all threads of a process.
async fn wait_until_traced(pid: u32) -> anyhow::Result<()> {
    let began = Instant::now();
    while began.elapsed() < ATTACHED_WITHIN {
        let threads = procfs::process::Process::new(pid as i32)?.tasks()?;
        // A thread without a status has ended.
        let mut statuses = threads.flatten().filter_map(|thread| thread.status().ok());
        if statuses.all(|status| status.tracerpid != 0) {
            return Ok(());
        }
        sleep(Duration::from_millis(20)).await;
    }
    anyhow::bail!("strace has not attached to process {pid} within {ATTACHED_WITHIN:?}")
}

/// Starts numbered writes until one of them succeeds. Returns the milliseconds since `began`.
async fn first_write_ms(began: Instant, write: impl AsyncFn(usize) -> bool) -> Option<f64> {
    let mut ticks = interval(WRITE_INTERVAL);
    let mut timeout = pin!(sleep(SERVED_WITHIN));
    let mut in_flight = FuturesUnordered::new();
    let mut started = 0;
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                in_flight.push(write(started));
                started += 1;
            }
            Some(has_succeeded) = in_flight.next() => {
                if has_succeeded {
                    return Some(began.elapsed().as_secs_f64() * 1000.0);
                }
            }
            () = &mut timeout => return None,
        }
    }
}
