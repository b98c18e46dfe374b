//! The limits of an owner, and its usage. `state/quotas.rs` compares the two.

use std::fmt;

use bincode::{BorrowDecode, Encode};

use super::allocation::{Allocation, HeldGpu};
use super::claim::Claim;
use super::clock::check_time;
use super::extensions::QuotaExtensions;
use super::formatting::rounded_size;
use super::invalid::Invalid;
use super::names::{InstanceName, Millis};
use super::owner::Owner;
use super::request::check_priority;
use crate::limits::QUEUE_MAX;

/// The limits of one owner. A field that is `None` has the value of the default quota, or else no
/// limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct Quota {
    pub gpus: Option<u64>,
    pub gpu_memory_bytes: Option<u64>,
    pub ports: Option<u64>,
    pub cpus: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub max_priority: Option<i32>,
    /// The number of waiting requests. Without a value, it is
    /// [`WAITING_DEFAULT_MAX`](crate::limits).
    pub max_waiting: Option<u64>,
    /// The default and the maximum for the time limit of a grant with GPUs. 0: no limit. The value
    /// of the default quota applies only to Unix users.
    pub max_time: Option<Millis>,
    /// The time for which GPUs may be idle before a waiting request can have them. 0: no limit. The
    /// value of the default quota applies only to Unix users.
    pub max_idle: Option<Millis>,
    /// The [`grace`](crate::Stop::grace) of a stop. Without a value, it is
    /// [`GRACE_DEFAULT_MS`](crate::limits).
    pub max_grace: Option<Millis>,
    pub extensions: QuotaExtensions,
}

impl Quota {
    pub(crate) fn of(&self, limit: Limit) -> Option<u64> {
        [self.gpus, self.gpu_memory_bytes, self.ports, self.cpus, self.memory_bytes][limit as usize]
    }

    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        if let Some(most) = self.max_waiting.filter(|most| *most > QUEUE_MAX as u64) {
            return Err(Invalid::new("max_waiting", most, format!("at most {QUEUE_MAX}")));
        }
        let unless_zero = |time: Option<Millis>| time.filter(|time| time.0 > 0);
        check_time("max_time", unless_zero(self.max_time))?;
        check_time("max_idle", unless_zero(self.max_idle))?;
        check_time("max_grace", self.max_grace)?;
        self.max_priority.map_or(Ok(()), |priority| check_priority("max_priority", priority))
    }
}

/// A resource that quotas limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, BorrowDecode)]
pub enum Limit {
    Gpus,
    GpuMemory,
    Ports,
    Cpus,
    Memory,
}

impl Limit {
    pub const ALL: [Limit; 5] =
        [Limit::Gpus, Limit::GpuMemory, Limit::Ports, Limit::Cpus, Limit::Memory];
}

/// An amount of each resource. A GPU counts once, however many shares of it an owner has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    pub gpus: u64,
    pub gpu_memory_bytes: u64,
    pub ports: u64,
    pub cpus: u64,
    pub memory_bytes: u64,
}

impl Usage {
    pub(crate) fn of(&self, limit: Limit) -> u64 {
        [self.gpus, self.gpu_memory_bytes, self.ports, self.cpus, self.memory_bytes][limit as usize]
    }

    /// Adds or subtracts an allocation. Of each resource, its fallback counts instead if that is
    /// larger. The sums wrap, because the limits allow more GPU memory than 64 bits can count.
    pub(crate) fn count(&mut self, held: &Allocation, is_added: bool) {
        let change = if is_added { u64::wrapping_add } else { u64::wrapping_sub };
        let larger = |amount: fn(&Claim, &[HeldGpu]) -> u64| {
            let kept = held.fallback().map_or(0, |kept| amount(&kept.claim, &kept.place.gpus));
            amount(&held.claim, &held.gpus).max(kept)
        };

        let bytes = larger(|_, gpus| gpus.iter().map(|gpu| gpu.memory_bytes).sum());
        self.gpus = change(self.gpus, larger(|_, gpus| gpus.len() as u64));
        self.gpu_memory_bytes = change(self.gpu_memory_bytes, bytes);
        self.ports = change(self.ports, held.ports.len() as u64);
        self.cpus = change(self.cpus, larger(|claim, _| claim.cpus.into()));
        self.memory_bytes = change(self.memory_bytes, larger(|claim, _| claim.memory_bytes));
    }
}

/// The reason why a quota does not allow a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Excess {
    pub owner: Owner,
    pub limit: Limit,
    pub allowed: u64,
    pub held: u64,
    pub wanted: u64,
    /// The earlier request for which the rest of the quota is kept, if this one would fit
    /// otherwise.
    pub kept_for: Option<InstanceName>,
}

impl Excess {
    /// Whether the request alone is larger than the quota.
    pub fn is_beyond_quota(&self) -> bool {
        self.wanted > self.allowed
    }
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, show): (_, fn(u64) -> String) = match self.limit {
            Limit::Gpus => ("GPUs", |count| count.to_string()),
            Limit::GpuMemory => ("GPU memory", rounded_size),
            Limit::Ports => ("ports", |count| count.to_string()),
            Limit::Cpus => ("CPUs", |count| count.to_string()),
            Limit::Memory => ("host memory", rounded_size),
        };
        let unit = if self.allowed == 1 { unit.trim_end_matches('s') } else { unit };

        let [allowed, held, wanted] = [self.allowed, self.held, self.wanted].map(show);
        let owner = self.owner.short();
        if self.is_beyond_quota() {
            return write!(f, "the quota of {owner} is {allowed} {unit}; {wanted} requested");
        }
        write!(f, "{owner} holds {held} of {allowed} {unit} of its quota; {wanted} requested")?;
        if let Some(name) = &self.kept_for {
            write!(f, ", and {name} comes first")?;
        }
        Ok(())
    }
}
