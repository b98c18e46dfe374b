//! The allocations and jobs of the machine, and the rules that the kernel has for them.
//!
//! A change of an allocation updates only its own rules. If an update fails, the next sample
//! repeats all of them. The methods make system calls, but none of them waits for a user's process
//! or for the network.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use portwarden_proto::v1;
use tracing::warn;

use crate::accounts::USER_LABEL;
use crate::callers::{Caller, JOBS_PER_ACCOUNT_MAX};
use crate::error::cannot;
use crate::filters::Filters;
use crate::job::Job;
use crate::policy::{AllocationKey, Cgroups, Machine, Observation};
use crate::protocol::{CONTAINER_CGROUPS_MAX, Request, VisibleGpus};
use crate::rule::Rule;
use crate::store;

/// Maximum number of open ports that the notice names. Each login shows the notice.
const NAMED_PORTS_MAX: usize = 3;

pub struct Grant {
    pub held: Arc<v1::Allocation>,
    /// `None` if the account is unknown.
    pub account: Option<Arc<Caller>>,
}

pub struct State {
    pub filters: Filters,
    pub machine: Machine,
    /// The machine as of the last complete update. `None` if the next sample must repeat that.
    applied: Option<Machine>,
    pub grants: BTreeMap<AllocationKey, Grant>,
    /// A job that has ended stays as long as its allocation, whose GPUs would otherwise return to
    /// the account.
    pub jobs: BTreeMap<AllocationKey, Job>,
    /// The rules are complete only after a sample of the host, which follows the first listing of
    /// the allocations.
    pub is_observed: bool,
    /// Root has removed the rules.
    pub is_removed: bool,
    /// The descriptions of descriptors that have outlived their grants.
    pub kept_descriptors: Vec<String>,
    /// The last error since the previous report.
    failure: Option<String>,
}

impl State {
    pub fn new(filters: Filters, machine: Machine, jobs: Vec<Job>) -> State {
        State {
            filters,
            machine,
            applied: None,
            grants: BTreeMap::new(),
            jobs: jobs.into_iter().map(|job| (job.key.clone(), job)).collect(),
            is_observed: false,
            is_removed: false,
            kept_descriptors: Vec::new(),
            failure: None,
        }
    }

    /// Makes a change for which no caller waits, and keeps its error for `status`.
    pub fn attempt(&mut self, change: impl FnOnce(&mut State) -> io::Result<()>) {
        if let Err(error) = self.check_removal().and_then(|()| change(self))
            && self.failure.replace(error.to_string()).is_none()
        {
            warn!(%error, "cannot enforce all grants; retrying");
        }
    }

    /// Ends the enforcement after `portwarden unenforce`. It repeats the removal, which may have
    /// raced with an update.
    fn check_removal(&mut self) -> io::Result<()> {
        if !self.is_removed && !store::path(store::SOCKET).try_exists()? {
            warn!("the rules were removed; nothing is enforced until the next start");
            self.jobs.clear();
            store::remove()?;
            self.is_removed = true;
            self.filters.is_attached = false;
        }
        Ok(())
    }

    /// Adds or updates an allocation. It keeps its account if a later lookup has failed. If the
    /// allocation may have new ports, use [`State::put_all`].
    pub fn put(&mut self, Grant { held, account }: Grant) -> io::Result<()> {
        let key = AllocationKey::from(&*held);
        let account = account.or_else(|| self.grants.remove(&key)?.account);
        let followed = self.jobs.get_mut(&key).map_or(Ok(()), |job| job.follow(&held, false));
        self.grants.insert(key.clone(), Grant { held, account });
        self.update(&key).and(followed)
    }

    /// Adds or updates several allocations. The rules of the machine, which may number thousands,
    /// are updated only once.
    pub fn put_all(&mut self, grants: Vec<Grant>) {
        let mut has_changed = false;
        for grant in grants {
            has_changed |= self.machine.record_ports(&grant.held);
            self.attempt(|state| state.put(grant));
        }
        if has_changed && self.filters.is_attached {
            self.attempt(State::update_machine);
        }
    }

    /// Removes an allocation whose end the watch has delivered.
    pub fn end(&mut self, held: &v1::Allocation) -> io::Result<()> {
        let key = AllocationKey::from(held);
        self.grants.remove(&key);
        let followed = self.jobs.get_mut(&key).map_or(Ok(()), |job| job.follow(held, true));
        self.update(&key).and(followed)
    }

    /// Replaces all allocations by a listing. The job of a missing one loses its rights, but gets
    /// no deadline.
    pub fn relist(&mut self, listed: Vec<Grant>) {
        let keys: BTreeSet<_> =
            listed.iter().map(|grant| AllocationKey::from(&*grant.held)).collect();
        let missing: Vec<_> =
            self.grants.keys().filter(|key| !keys.contains(key)).cloned().collect();
        self.put_all(listed);
        for key in missing {
            self.grants.remove(&key);
            self.attempt(|state| state.update(&key));
        }
    }

    fn update(&mut self, key: &AllocationKey) -> io::Result<()> {
        let cgroups = self.jobs.get(key).map(|job| &job.cgroups);
        let mut rules = BTreeSet::from_iter(cgroups.map(|cgroups| Rule::Job(cgroups.job)));
        if let Some(Grant { held, account }) = self.grants.get(key) {
            rules.extend(self.machine.rules_of(
                held,
                account.as_ref().map(|account| account.uid),
                cgroups,
            ));
        }
        let updated = self.filters.set(Some(key.clone()), rules);
        updated.inspect_err(|_| self.applied = None).map_err(cannot("update the BPF map"))
    }

    fn update_machine(&mut self) -> io::Result<()> {
        self.applied = None;
        self.filters.set(None, self.machine.rules()).map_err(cannot("update the BPF map"))?;
        store::save(store::MACHINE, &self.machine)
    }

    /// Applies a sample of the host. The rules of an earlier process stay until the new ones are
    /// complete.
    pub fn observe(&mut self, seen: Observation) -> io::Result<()> {
        if self.is_removed {
            return Ok(());
        }

        self.is_observed = true;
        self.machine.observe(seen);
        for grant in self.grants.values() {
            self.machine.record_ports(&grant.held);
        }
        if self.applied.as_ref() == Some(&self.machine) {
            return self.filters.attach();
        }

        // The rights come first, so that a holder is never denied.
        let keys: BTreeSet<_> = self.grants.keys().chain(self.jobs.keys()).cloned().collect();
        for key in keys.iter() {
            self.update(key)?;
        }
        self.update_machine()?;
        self.filters.attach().map_err(cannot("attach the filters"))?;

        store::write(store::NOTICE, &notice(&self.machine))?;
        self.applied = Some(self.machine.clone());
        Ok(())
    }

    /// Checks that the rules of an allocation are in force, and that it belongs to the caller.
    pub fn authorize(&self, request: &Request, uid: u32) -> io::Result<VisibleGpus> {
        if !self.filters.is_attached {
            return refuse("the agent has not installed its rules");
        }
        let grant = self.grants.get(&request.key);
        let Some(grant) = grant.filter(|grant| grant.held.version >= request.version) else {
            return refuse("the agent has not received the allocation");
        };
        let is_own = grant.account.as_ref().is_some_and(|account| account.uid == uid);
        if uid != 0 && !is_own {
            return Err(not_the_account(uid));
        }

        if !self.machine.scope.has_gpus() {
            Ok(VisibleGpus::All)
        } else if self.machine.isolates_jobs() {
            Ok(VisibleGpus::Own)
        } else {
            Ok(VisibleGpus::OwnAndOpen)
        }
    }

    /// Checks that an account can start a job in an allocation. An earlier job of the allocation
    /// must be empty.
    pub fn admit_job(&self, key: &AllocationKey, uid: u32) -> io::Result<()> {
        // A new job would regain the GPUs.
        if self.grants.get(key).is_none_or(|grant| grant.held.request_to_end().is_some()) {
            return refuse("the allocation was asked to end");
        }
        let others = self.jobs.values().filter(|job| job.uid == uid && job.key != *key).count();
        if others >= JOBS_PER_ACCOUNT_MAX {
            return refuse(&format!(
                "user {uid} has {others} jobs on this machine, and the limit is \
                 {JOBS_PER_ACCOUNT_MAX}; wait until some have ended"
            ));
        }
        match self.jobs.get(key) {
            Some(job) if job.remove_if_empty()?.is_some() => {
                refuse("an earlier program still runs in the allocation")
            }
            _ => Ok(()),
        }
    }

    /// Gives a new job its rights. The allocation may have changed while the job was created.
    pub fn add_job(&mut self, job: Job) -> io::Result<()> {
        let key = job.key.clone();
        self.admit_job(&key, job.uid)?;
        if let Some(job) = self.jobs.get(&key) {
            job.delete()?;
        }
        job.save()?;
        self.jobs.insert(key.clone(), job);
        self.update(&key)
    }

    /// Gives cgroups the rights of a job. Ids grow, so the rule excludes the services and sessions
    /// from before the job.
    pub fn share(&mut self, key: &AllocationKey, mut cgroups: Vec<u64>) -> io::Result<()> {
        let Some(job) = self.jobs.get_mut(key) else { return refuse("the allocation has no job") };
        cgroups.retain(|id| *id > job.cgroups.job);
        cgroups.truncate(CONTAINER_CGROUPS_MAX);
        job.cgroups.container = Some(cgroups);
        job.save()?;
        self.update(key)
    }

    /// Checks that a job is empty, and returns its allocation; `None` if there is no job. Each job
    /// has one such check, so a user cannot keep the GPU driver busy.
    pub fn finish_job(&mut self, key: &AllocationKey) -> io::Result<Option<Arc<v1::Allocation>>> {
        let Some(job) = self.jobs.get_mut(key) else { return Ok(None) };
        if std::mem::replace(&mut job.is_finished, true) || job.remove_if_empty()?.is_some() {
            return refuse("the job may still have processes");
        }
        Ok(self.grants.get(key).map(|grant| grant.held.clone()))
    }

    /// Kills the jobs that are due, and forgets those that have ended with their allocations. Calls
    /// `on_end` if a job has just ended while its allocation remains.
    pub fn review_jobs(&mut self, on_end: impl Fn()) -> io::Result<()> {
        let mut result = Ok(());
        let mut due = Vec::new();
        for (key, job) in &mut self.jobs {
            if !job.cgroups.has_ended || !self.grants.contains_key(key) {
                result = result.and(job.kill_if_due().map_err(cannot("end a job")));
                let Cgroups { was_killed, has_ended, .. } = job.cgroups;
                if was_killed || has_ended {
                    due.push((key.clone(), has_ended));
                }
            }
        }

        for (key, has_ended) in due {
            if has_ended && self.grants.contains_key(&key) {
                on_end();
            } else if has_ended
                && self.is_observed
                && let Some(job) = self.jobs.remove(&key)
            {
                result = result.and(job.delete());
            }
            result = result.and(self.update(&key));
        }
        result
    }

    /// Describes everything that is not enforced as the operator expects.
    pub fn take_problems(&mut self) -> Vec<String> {
        if self.is_removed {
            return vec!["the rules were removed; restart the agent".into()];
        }

        let mut problems = Vec::from_iter(self.failure.take());
        let unknown = self.machine.gpus().filter(|(_, devices)| devices.is_none());
        let unknown: Vec<_> = unknown.map(|(index, _)| index).collect();
        if !unknown.is_empty() {
            problems.push(format!("GPUs {unknown:?} are open to all: no driver names their nodes"));
        }

        let is_unusable =
            |grant: &&Grant| grant.account.is_none() && grant.held.labels.contains_key(USER_LABEL);
        problems.extend(self.grants.values().find(is_unusable).map(|Grant { held, .. }| {
            format!("only root can use {}: its label {USER_LABEL} names no account", held.name)
        }));

        problems.extend(self.kept_descriptors.iter().cloned());
        problems
    }
}

fn refuse<T>(why: &str) -> io::Result<T> {
    Err(io::Error::other(why))
}

pub fn not_the_account(uid: u32) -> io::Error {
    io::Error::other(format!(
        "the agent has no such allocation for user {uid}; with a token, pass --label \
         {USER_LABEL}={uid}"
    ))
}

fn notice(machine: &Machine) -> String {
    let mut text = String::new();
    if machine.scope.has_gpus() {
        text += "GPUs are enforced here: use `portwarden run --gpus 1 -- CMD` or `portwarden hold \
                 --gpus 1`\n";
    }
    if machine.scope.has_ports() {
        text += "ports are enforced here: use `portwarden run --ports 1 -- CMD {port}`\n";
    }
    for (index, _) in machine.gpus().filter(|(_, gpu)| gpu.is_some_and(|gpu| gpu.drives_display)) {
        text += &format!("GPU {index} is not enforced, because it drives a display\n");
    }

    for port in machine.open_ports.iter().take(NAMED_PORTS_MAX) {
        text += &format!("port {port} was already in use, so it is not enforced until its grant\n");
    }
    let others = machine.open_ports.len().saturating_sub(NAMED_PORTS_MAX);
    if others > 0 {
        text += &format!("the same applies to {others} more of the ports\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_names_only_the_first_open_ports() {
        let mut machine = Machine::default();
        machine.open_ports.extend(20000..24000);
        let text = notice(&machine);
        assert!(text.contains("port 20002 ") && !text.contains("port 20003 "), "{text}");
        assert!(text.contains(" 3997 more "), "{text}");
    }
}
