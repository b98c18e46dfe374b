//! Decides whether the holder of an allocation may still use a GPU. Everything that frees a GPU
//! asks this module.
//!
//! # Example
//!
//! The program of `job` was process 50, and has ended. The driver lists these processes on its GPU:
//!
//! ```text
//! pid  name     lists  started    result
//! 10   Xorg     G      before 50  a resident
//! 20   python   C      before 50  foreign: `job` cannot have started it
//! 60   firefox  C+G    after 50   a resident
//! 70   python   G      after 50   a doubt: `job` may have started it, so `job` keeps the GPU
//! ```
//!
//! # Rules
//!
//! The first rule that applies to a process decides.
//!
//! 1. It is the holder's if it matches the holder's handle, or has the allocation in its
//!    environment. No name exempts it.
//! 2. It is not the holder's if rule 1 assigns it to another holder of the GPU.
//! 3. It is not the holder's if it is a *resident*: a part of a desktop, or the server of MPS
//!    (`gpu_program.rs`).
//! 4. It is not the holder's if it is older than the program that `run` has started. This does not
//!    apply to a hold, in which a notebook may be older than the grant.
//! 5. Otherwise it is a doubt, which counts like use.
//!
//! Memory that no listed process explains is a doubt, too. If the driver lists no processes at all,
//! only the end of the holder's own processes, or a release, frees the GPU.

use std::fmt;

use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_table::GPU_OVERHEAD_BYTES;

use crate::Seen;
use crate::gpus::GpuSeen;
use crate::process_tree::UNKNOWN_START;

/// The evidence that a holder may still use a GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Use {
    OwnProcess(u32),
    DoubtfulProcess(v1::ForeignProcess),
    /// This many bytes are in use without a listed process. An agent in a container sees a GPU that
    /// way.
    UnlistedMemory(u64),
    HiddenProcesses,
}

impl fmt::Display for Use {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Use::OwnProcess(pid) => write!(f, "its process {pid} still uses it"),
            Use::DoubtfulProcess(process) => write!(f, "{process} still uses it"),
            Use::UnlistedMemory(bytes) => write!(f, "an unknown process uses {} MiB", bytes >> 20),
            Use::HiddenProcesses => f.write_str("the driver cannot list its processes"),
        }
    }
}

/// The processes on one GPU, sorted by the rules 1 to 3.
pub struct GpuUsers<'a> {
    seen: &'a Seen,
    gpu: &'a GpuSeen,
    /// The processes of holders, each with the name of an allocation.
    pub owned: Vec<(u32, &'a str)>,
    pub residents: Vec<u32>,
    /// All other processes.
    pub strangers: Vec<u32>,
}

impl<'a> GpuUsers<'a> {
    /// `holders` are the allocations of the GPU.
    pub fn new(seen: &'a Seen, gpu: &'a GpuSeen, holders: &[&'a v1::Allocation]) -> Self {
        let mut users =
            GpuUsers { seen, gpu, owned: Vec::new(), residents: Vec::new(), strangers: Vec::new() };
        for &pid in gpu.processes.keys() {
            let owners = holders.iter().filter(|held| seen.is_process_of(pid, held));
            let before = users.owned.len();
            users.owned.extend(owners.map(|held| (pid, held.name.as_str())));
            if users.owned.len() > before {
                continue;
            }
            if seen.is_resident(pid, gpu) {
                users.residents.push(pid);
            } else {
                users.strangers.push(pid);
            }
        }
        users
    }

    /// Returns the evidence that a holder may use the GPU, or `None` if it certainly does not.
    /// `has_ended` says that all processes of the holder that the agent can identify have ended.
    pub fn use_by(&self, held: &v1::Allocation, has_ended: bool) -> Option<Use> {
        if let Some((pid, _)) = self.owned.iter().find(|(_, name)| *name == held.name) {
            return Some(Use::OwnProcess(*pid));
        }
        if let Some(pid) = self.strangers.iter().find(|pid| !self.is_older_than(**pid, held)) {
            return Some(Use::DoubtfulProcess(self.describe(*pid)));
        }
        if self.gpu.hides_processes {
            let is_free = held.is_released() || (has_ended && !held.is_hold());
            return (!is_free).then_some(Use::HiddenProcesses);
        }
        let is_whole = held.gpus.iter().all(|gpu| gpu.exclusive);
        let unlisted = self.unlisted_bytes();
        (is_whole && unlisted > GPU_OVERHEAD_BYTES).then_some(Use::UnlistedMemory(unlisted))
    }

    pub fn non_residents(&self) -> Vec<u32> {
        self.owned.iter().map(|(pid, _)| pid).chain(&self.strangers).copied().collect()
    }

    /// The memory of the residents. Without a list of processes, all memory in use counts as
    /// theirs.
    pub fn resident_bytes(&self) -> u64 {
        let GpuSeen { processes, used_bytes, unlisted_desktop_bytes, .. } = self.gpu;
        if self.gpu.hides_processes {
            return *used_bytes;
        }
        let listed: u64 = self.residents.iter().map(|pid| processes[pid]).sum();
        (listed + unlisted_desktop_bytes).min(*used_bytes)
    }

    /// The memory that neither the holders nor the residents explain: it has no listed process, or
    /// one that is older than all holders. Returns `None` if the list may lack processes.
    pub fn unexplained_bytes(&self, holders: &[&v1::Allocation]) -> Option<u64> {
        if self.gpu.hides_processes || self.seen.may_miss_gpu_processes {
            return None;
        }

        let is_older = |pid: &&u32| holders.iter().all(|held| self.is_older_than(**pid, held));
        let older = self.strangers.iter().filter(is_older).map(|pid| self.gpu.processes[pid]);
        Some(older.sum::<u64>() + self.unlisted_bytes())
    }

    /// Describes a process that belongs to no holder.
    pub fn describe(&self, pid: u32) -> v1::ForeignProcess {
        let program = self.seen.gpu_programs.get(&pid).cloned().unwrap_or_default();
        v1::ForeignProcess {
            pid,
            used_bytes: self.gpu.processes[&pid],
            user: program.user,
            program: program.name,
            graphics_only: self.gpu.graphics_only.contains(&pid),
            resident: self.residents.contains(&pid),
        }
    }

    /// The memory that no process explains. It is 0 if the memory of a process is unknown.
    fn unlisted_bytes(&self) -> u64 {
        let GpuSeen { processes, used_bytes, unlisted_desktop_bytes, .. } = self.gpu;
        if processes.values().any(|bytes| *bytes == 0) {
            return 0;
        }
        used_bytes.saturating_sub(processes.values().sum::<u64>() + unlisted_desktop_bytes)
    }

    /// Rule 4. A server of MPS with unknown clients may compute for any holder, however old it is.
    fn is_older_than(&self, pid: u32, held: &v1::Allocation) -> bool {
        let Some(program) = self.seen.gpu_programs.get(&pid) else { return false };
        if program.is_mps_server() {
            return false;
        }

        let Some(start) = start_of(held) else { return false };
        let mut process = self.seen.processes.select([&pid]);
        process.any(|found| found.start_ticks != UNKNOWN_START && found.start_ticks < start)
    }
}

/// The start of the process from which all processes of the holder descend. It is known only for a
/// program of `run` outside of a container. The handle of another scheduler may be any one of its
/// processes.
fn start_of(held: &v1::Allocation) -> Option<u64> {
    let runner = held.runner.as_ref().filter(|runner| !held.is_hold() && !runner.has_container)?;
    match held.handle() {
        Some(Handle::Process(program)) => Some(program.start_ticks),
        Some(Handle::Cgroup(_) | Handle::Container(_)) => None,
        None => Some(runner.process?.start_ticks),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{GpuProgram, Process};

    /// The process of the holder. Other processes start in the order of their pids.
    const PROGRAM: u32 = 50;
    const OLDER: u32 = 20;
    const YOUNGER: u32 = 70;

    fn job() -> v1::Allocation {
        let process = v1::Process { pid: PROGRAM, start_ticks: PROGRAM.into() };
        let liveness =
            v1::Liveness { handle: Some(Handle::Process(process)), ..Default::default() };
        let gpus = vec![v1::Gpu { exclusive: true, ..Default::default() }];
        let runner = Some(v1::Runner::default());
        v1::Allocation {
            name: "a".into(),
            liveness: Some(liveness),
            runner,
            gpus,
            ..Default::default()
        }
    }

    fn hold() -> v1::Allocation {
        v1::Allocation { holder: Some(v1::Holder::HOLD), liveness: None, ..job() }
    }

    fn named(name: &str) -> GpuProgram {
        GpuProgram { name: name.into(), ..GpuProgram::default() }
    }

    /// A GPU with one process, which is in these lists of the driver.
    fn gpu_with(pid: u32, lists: &str) -> GpuSeen {
        GpuSeen {
            processes: [(pid, 1 << 20)].into(),
            graphics: lists.contains('G').then_some(pid).into_iter().collect(),
            graphics_only: (lists == "G").then_some(pid).into_iter().collect(),
            lists_mps_clients: true,
            ..GpuSeen::default()
        }
    }

    fn seen_with(pid: u32, program: GpuProgram) -> Seen {
        let process = Process { pid, start_ticks: pid.into(), ..Process::default() };
        let gpu_programs = [(pid, program)].into();
        Seen { processes: [process].into_iter().collect(), gpu_programs, ..Seen::default() }
    }

    fn is_used(seen: &Seen, gpu: &GpuSeen, held: &v1::Allocation) -> bool {
        GpuUsers::new(seen, gpu, &[held]).use_by(held, true).is_some()
    }

    #[test]
    fn only_a_process_that_may_be_the_holders_keeps_a_grant() {
        let in_desktop = |name| GpuProgram { is_in_desktop: true, ..named(name) };
        let chromium = GpuProgram { is_gpu_helper: true, ..named("slack") };
        let of_holder = |program| GpuProgram { allocation: Some("a".into()), ..program };
        let mps = || named("nvidia-cuda-mps");
        for (what, pid, lists, program, keeps_job, keeps_hold) in [
            ("a display server", OLDER, "G", named("Xorg"), false, false),
            ("a compositor in both lists", YOUNGER, "C+G", named("kwin_wayland"), false, false),
            ("a browser", YOUNGER, "C+G", chromium, false, false),
            ("a terminal", YOUNGER, "G", in_desktop("kitty"), false, false),
            ("the server of MPS", YOUNGER, "C", mps(), false, false),
            ("the holder's display server", YOUNGER, "G", of_holder(named("Xorg")), true, true),
            ("the holder's server of MPS", YOUNGER, "C", of_holder(mps()), true, true),
            ("an adopted process", PROGRAM, "G", named("Xorg"), true, false),
            ("a renderer without a desktop", YOUNGER, "G", named("blender"), true, true),
            ("a program with a false name", YOUNGER, "C", named("Xorg"), true, true),
            ("an old notebook", OLDER, "C+G", in_desktop("python"), false, true),
            ("a young notebook", YOUNGER, "C", in_desktop("python"), true, true),
        ] {
            let (seen, gpu) = (seen_with(pid, program), gpu_with(pid, lists));
            let keeps = [job(), hold()].map(|held| is_used(&seen, &gpu, &held));
            assert_eq!(keeps, [keeps_job, keeps_hold], "{what}");
        }
    }

    #[test]
    fn each_doubt_keeps_a_grant() {
        assert!(is_used(&Seen::default(), &gpu_with(OLDER, "G"), &job()), "an invisible process");
        let seen = seen_with(OLDER, named("nvidia-cuda-mps"));
        let gpu = GpuSeen { lists_mps_clients: false, ..gpu_with(OLDER, "C") };
        assert!(is_used(&seen, &gpu, &job()), "a server with unknown clients");
        let seen = seen_with(OLDER, named("Xorg"));
        let gpu = GpuSeen { used_bytes: 8 << 30, ..gpu_with(OLDER, "G") };
        assert!(is_used(&seen, &gpu, &job()), "memory without a process");
    }

    #[test]
    fn process_of_another_share_keeps_no_grant() {
        let (seen, gpu) = (seen_with(PROGRAM, named("python")), gpu_with(PROGRAM, "C"));
        let (owner, other) = (job(), v1::Allocation { name: "b".into(), ..hold() });
        let users = GpuUsers::new(&seen, &gpu, &[&owner, &other]);
        assert_eq!(users.use_by(&owner, false), Some(Use::OwnProcess(PROGRAM)));
        assert_eq!(users.use_by(&other, false), None);
    }

    #[test]
    fn without_a_list_a_job_must_have_ended_and_a_hold_needs_a_release() {
        let gpu = GpuSeen { hides_processes: true, used_bytes: 8 << 30, ..GpuSeen::default() };
        let stop = v1::Stop { cause: v1::stop::Cause::Released.into(), ..Default::default() };
        let released = v1::Allocation { stop: Some(stop), ..hold() };
        let seen = Seen::default();
        for (held, has_ended, is_free) in [
            (job(), false, false),
            (job(), true, true),
            (hold(), true, false),
            (released, false, true),
        ] {
            let found = GpuUsers::new(&seen, &gpu, &[&held]).use_by(&held, has_ended);
            assert_eq!(found.is_none(), is_free, "{held:?}");
        }
    }
}
