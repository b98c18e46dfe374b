//! Ends the programs that keep the GPUs of a hold beyond its grace, on an enforced machine
//! (decision 33). The plain allocation of a Unix user counts as a hold here if it has a time limit.
//!
//! These programs are in no cgroup of the agent, so it has to choose single processes. It signals
//! one only if the driver shows it computing on the GPU, it belongs to the account of the hold, and
//! [`reason_to_spare`] finds nothing. `status` names the other processes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_enforce::Enforcer;
use portwarden_probes::gpus::GpuSeen;
use portwarden_probes::{GpuUsers, Host, MPS_SERVER, PinnedProcess, SampleRequest, Seen};
use portwarden_proto::v1;
use portwarden_table::limits::GRACE_DEFAULT_MS;
use portwarden_util::spawn_blocking;
use rustix::process::Signal;
use tokio::time::Instant;
use tracing::warn;

use crate::worker_view::WorkerView;

/// Time from the first SIGTERM for a hold until SIGKILL.
const KILL_DELAY: Duration = Duration::from_secs(10);
/// The next report waits for the requests of a review.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The holds that were asked to end, by their first tokens and names. A restart of the agent starts
/// their graces again, and a takeover does not.
#[derive(Default)]
pub struct OverdueHolds(BTreeMap<(u64, String), Ending>);

struct Ending {
    grace_ends: Instant,
    /// The time of the first SIGTERM.
    terminated_at: Option<Instant>,
}

/// An allocation of the worker.
struct Holder {
    held: v1::Allocation,
    account: Option<u32>,
    /// It is a hold whose grace is over.
    is_overdue: bool,
}

impl OverdueHolds {
    /// Signals the processes that are due, and returns the problems for `status`.
    pub async fn review(
        &mut self,
        client: &Client,
        host: &Arc<dyn Host>,
        enforcer: &Enforcer,
        view: &WorkerView,
        seen: &Seen,
    ) -> io::Result<Vec<String>> {
        let client = client.with_timeout(REQUEST_TIMEOUT);
        self.follow(&client, view).await?;

        let overdue = view.held().filter(|held| self.is_overdue(held));
        let pids: BTreeSet<_> =
            overdue.flat_map(|held| processes_on(held, seen)).map(|(.., pid)| pid).collect();
        if pids.is_empty() {
            return Ok(Vec::new());
        }
        let Some(worker) = &view.worker else { return Ok(Vec::new()) };
        if worker.phase() == v1::WorkerPhase::Unverified {
            return Err(io::Error::other(
                "the restored cluster may lack a later grant of their GPUs",
            ));
        }

        // The driver is read again after the processes are pinned, so that no pid can have been
        // reused. The allocations are read last, so that they include each grant under which one of
        // these processes has started.
        let host = host.clone();
        let (processes, seen) = spawn_blocking(move || {
            let pinned = pids.into_iter().filter_map(|pid| PinnedProcess::open(pid).transpose());
            io::Result::Ok((
                pinned.collect::<io::Result<Vec<_>>>()?,
                host.look(&SampleRequest::default())?,
            ))
        })
        .await??;
        let request = v1::ListRequest { worker: worker.name.clone(), ..Default::default() };
        let listed = client.list(request).await.map_err(io::Error::other)?.items;
        let holder = |held| Holder {
            account: enforcer.account_of(&held),
            is_overdue: self.is_overdue(&held),
            held,
        };
        let holders: Vec<_> = listed.into_iter().map(holder).collect();

        Ok(self.signal_overdue(&holders, &processes, &seen, &enforcer.exempt_users()))
    }

    /// Signals the pinned processes on the GPUs of overdue holds, and describes those that stay.
    fn signal_overdue(
        &mut self,
        holders: &[Holder],
        processes: &[PinnedProcess],
        seen: &Seen,
        exempt: &BTreeSet<u32>,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        for hold in holders.iter().filter(|holder| holder.is_overdue) {
            let signal = self.next_signal(&hold.held);
            for (index, gpu, pid) in processes_on(&hold.held, seen) {
                let Some(process) = processes.iter().find(|process| process.pid == pid) else {
                    continue;
                };
                let rivals =
                    holders.iter().filter(|other| !other.is_overdue && other.held.has_gpu(index));
                let rivals: Vec<_> = rivals.map(|rival| rival.account).collect();
                // The programs of other accounts on a shared GPU are no problem.
                if process.user.is_some()
                    && process.user != hold.account
                    && rivals.contains(&process.user)
                {
                    continue;
                }

                let name = &hold.held.name;
                let suspect = Suspect { pid, user: process.user, name: &process.name };
                let spared = reason_to_spare(&suspect, gpu, hold.account, &rivals, exempt);
                let why = match (spared, signal) {
                    (Some(why), _) => why.to_string(),
                    (None, None) => continue,
                    (None, Some(signal)) => {
                        warn!(
                            name,
                            pid,
                            signal = signal.as_raw(),
                            "ending a process after the grace of its hold"
                        );
                        self.note_signal(&hold.held);
                        let Err(error) = process.signal(signal) else { continue };
                        format!("the signal has failed (a service needs CAP_KILL): {error}")
                    }
                };
                problems.push(format!(
                    "process {pid} stays on GPU {index} after the end of {name}, because \
                     {why}"
                ));
            }
        }
        problems
    }

    /// Starts the grace of each hold that was just asked to end, and forgets those that have ended.
    async fn follow(&mut self, client: &Client, view: &WorkerView) -> io::Result<()> {
        self.0.retain(|(token, name), _| {
            view.allocations.get(name).is_some_and(|held| held.first_token == *token)
        });

        let is_new = |held: &&v1::Allocation| {
            held.ends_like_hold() && !held.gpus.is_empty() && !self.0.contains_key(&key(held))
        };
        let new: Vec<_> = view
            .held()
            .filter(is_new)
            .filter_map(|held| Some((held, held.request_to_end()?)))
            .collect();
        if new.is_empty() {
            return Ok(());
        }

        let grace_of = client.graces(GRACE_DEFAULT_MS).await.map_err(io::Error::other)?;
        for (held, stop) in new {
            let grace = if stop.grace_ms > 0 {
                Duration::from_millis(stop.grace_ms)
            } else {
                grace_of(&held.owner)
            };
            self.0.insert(
                key(held),
                Ending { grace_ends: Instant::now() + grace, terminated_at: None },
            );
        }
        Ok(())
    }

    fn is_overdue(&self, held: &v1::Allocation) -> bool {
        held.ends_like_hold()
            && self.0.get(&key(held)).is_some_and(|ending| ending.grace_ends <= Instant::now())
    }

    /// Many programs abort their shutdown at a second SIGTERM, so there is no signal during
    /// [`KILL_DELAY`].
    fn next_signal(&self, held: &v1::Allocation) -> Option<Signal> {
        match self.0.get(&key(held))?.terminated_at {
            None => Some(Signal::TERM),
            Some(at) => (at.elapsed() >= KILL_DELAY).then_some(Signal::KILL),
        }
    }

    fn note_signal(&mut self, held: &v1::Allocation) {
        if let Some(ending) = self.0.get_mut(&key(held)) {
            ending.terminated_at.get_or_insert_with(Instant::now);
        }
    }
}

fn key(held: &v1::Allocation) -> (u64, String) {
    (held.first_token, held.name.clone())
}

/// The processes on the GPUs of an allocation, without the residents. Each appears once, with the
/// index and the sample of a GPU.
fn processes_on<'a>(held: &v1::Allocation, seen: &'a Seen) -> Vec<(u32, &'a GpuSeen, u32)> {
    let gpus = held
        .gpus
        .iter()
        .filter_map(|gpu| Some((gpu.index, seen.gpus.as_ref()?.find(gpu.index, &gpu.uuid)?)));
    let all = gpus.flat_map(|(index, gpu)| {
        let pids = GpuUsers::new(seen, gpu, &[held]).non_residents();
        pids.into_iter().map(move |pid| (index, gpu, pid))
    });
    all.unique_by(|(.., pid)| *pid).collect()
}

struct Suspect<'a> {
    pid: u32,
    user: Option<u32>,
    name: &'a str,
}

/// Explains why a process on the GPU of an overdue hold must stay. `account` is that of the hold,
/// and `rivals` has those of the other grants of the GPU.
fn reason_to_spare(
    process: &Suspect,
    gpu: &GpuSeen,
    account: Option<u32>,
    rivals: &[Option<u32>],
    exempt: &BTreeSet<u32>,
) -> Option<&'static str> {
    let Some(user) = process.user.filter(|user| Some(*user) == account) else {
        return Some("it does not certainly belong to the holder's account");
    };

    // A browser or a remote desktop also computes.
    let may_drive_display = gpu.devices.as_ref().is_none_or(|devices| devices.drives_display);
    if user == 0 || exempt.contains(&user) {
        Some("its account is root or exempt")
    } else if gpu.graphics_only.contains(&process.pid) || may_drive_display {
        Some("it may be a part of a desktop")
    } else if process.name == MPS_SERVER {
        Some("it may be a server of MPS, which computes for others")
    } else if rivals.iter().any(|rival| rival.is_none_or(|uid| uid == user)) {
        Some("its account may have another grant of the GPU")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use portwarden_enforce::GpuDevices;

    use super::*;

    #[test]
    fn only_a_computing_process_of_an_ordinary_holder_is_ended() {
        let gpu = |drives_display| GpuSeen {
            devices: Some(GpuDevices { nodes: Vec::new(), drives_display }),
            graphics_only: [2].into(),
            ..GpuSeen::default()
        };
        let (headless, display, unknown) = (gpu(false), gpu(true), GpuSeen::default());
        let (root, alice, bob, exempt) = (Some(0), Some(1001), Some(1002), Some(1003));
        for (pid, user, name, gpu, account, rivals, why) in [
            (1, alice, "python", &headless, alice, vec![], "ended"),
            (1, alice, "python", &headless, alice, vec![bob], "ended"),
            (1, bob, "python", &headless, alice, vec![], "belong"),
            (1, None, "sudo", &headless, None, vec![], "belong"),
            (1, root, "python", &headless, root, vec![], "root"),
            (1, exempt, "python", &headless, exempt, vec![], "exempt"),
            (2, alice, "Xorg", &headless, alice, vec![], "desktop"),
            (1, alice, "firefox", &display, alice, vec![], "desktop"),
            (1, alice, "python", &unknown, alice, vec![], "desktop"),
            (1, alice, MPS_SERVER, &headless, alice, vec![], "MPS"),
            (1, alice, "python", &headless, alice, vec![alice], "another grant"),
            (1, alice, "python", &headless, alice, vec![None], "another grant"),
        ] {
            let found = reason_to_spare(
                &Suspect { pid, user, name },
                gpu,
                account,
                &rivals,
                &[1003].into(),
            );
            assert!(found.unwrap_or("ended").contains(why), "{name} of {user:?}: {found:?}");
        }
    }
}
