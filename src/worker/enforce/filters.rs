//! The programs of one agent process, and their map of rules.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;

use crate::bpf::{Hook, Key, Program, Set};
use crate::error::cannot;
use crate::policy::{AllocationKey, Scope};
use crate::programs::assemble;
use crate::rule::{Resource, Rule};

/// Maximum number of rules. A held port needs up to eight, and the empty map takes 16 MiB in the
/// kernel.
const RULES_MAX: u32 = 1 << 20;

/// The allocation from which rules follow. `None` stands for the machine as a whole.
type Source = Option<AllocationKey>;

pub struct Filters {
    root: OwnedFd,
    map: Set,
    programs: Vec<Program>,
    by_source: BTreeMap<Source, BTreeSet<Rule>>,
    /// The keys in the map, each with the number of rules in `by_source` that have it.
    counts: BTreeMap<Key, usize>,
    pub is_attached: bool,
}

impl Filters {
    /// Loads the programs, and checks that they can be attached to the root cgroup. An empty map
    /// allows everything.
    pub fn load(root: OwnedFd, scope: Scope, namespace: u64) -> io::Result<Filters> {
        let map = Set::new(RULES_MAX).map_err(cannot("create a BPF map"))?;
        let mut programs = Vec::new();
        for hook in Hook::ALL {
            let (is_wanted, name) = match hook {
                Hook::Device => (scope.has_gpus(), "GPUs"),
                _ => (scope.has_ports(), "ports, which needs Linux 6.1 (try --enforce=gpus)"),
            };
            if is_wanted {
                let program = Program::load(hook, &assemble(hook, &map, namespace))
                    .map_err(cannot(format!("load the filter for {name}")))?;
                program.attach(&root).map_err(cannot("attach a filter to the root cgroup"))?;
                program.detach(&root)?;
                programs.push(program);
            }
        }
        let (by_source, counts) = Default::default();
        Ok(Filters { root, map, programs, by_source, counts, is_attached: false })
    }

    /// Attaches the programs unless they are in place, and then detaches those of an earlier
    /// process.
    pub fn attach(&mut self) -> io::Result<()> {
        if self.is_attached && Program::attached_to(&self.root)?.len() == self.programs.len() {
            return Ok(());
        }
        // Some of the programs are attached if an attempt has failed, or if root has detached the
        // others.
        self.is_attached = false;
        for program in &self.programs {
            program.detach(&self.root)?;
        }
        let earlier = Program::attached_to(&self.root)?;
        for program in &self.programs {
            program.attach(&self.root)?;
        }
        for program in earlier.iter() {
            program.detach(&self.root)?;
        }
        self.is_attached = true;
        Ok(())
    }

    /// Replaces the rules of a source. A rule that stays is never missing meanwhile. A retry
    /// completes a failed call.
    pub fn set(&mut self, source: Source, wanted: BTreeSet<Rule>) -> io::Result<()> {
        let present = self.by_source.entry(source.clone()).or_default();
        for rule in &*present - &wanted {
            if let Some(count @ 2..) = self.counts.get_mut(&rule.key()) {
                *count -= 1;
            } else {
                self.map.remove(&rule.key())?;
                self.counts.remove(&rule.key());
            }
            present.remove(&rule);
        }

        for rule in &wanted - present {
            self.map.insert(&rule.key())?;
            *self.counts.entry(rule.key()).or_default() += 1;
            present.insert(rule);
        }

        if present.is_empty() {
            self.by_source.remove(&source);
        }
        Ok(())
    }

    /// Whether the cgroup or the user of a process has a right to a device.
    pub fn has_right(&self, device: Resource, cgroup: u64, uid: u32) -> bool {
        let rights =
            [Rule::Cgroup(device, cgroup), Rule::Shared(device, cgroup), Rule::User(device, uid)];
        uid == 0 || rights.iter().any(|right| self.counts.contains_key(&right.key()))
    }
}
