//! Detects the CPUs and the memory that a host can offer to claims.
//!
//! The limits are those of the host's first process. So a container has its own size, and the
//! limits of the agent's service have no effect.

use std::{fs, io};

use rustix::process::Pid;
use rustix::thread::sched_getaffinity;

use super::absence::{GONE, absent_if};
use super::memory::kib_field;

/// The system keeps one part in this many of the memory, up to [`MEMORY_RESERVE_BYTES`].
const MEMORY_RESERVE_DIVISOR: u64 = 10;
const MEMORY_RESERVE_BYTES: u64 = 8 << 30;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capacity {
    pub cpus: u32,
    pub memory_bytes: u64,
}

impl Capacity {
    /// The size of this host, less a reserve for the system.
    pub fn detect() -> io::Result<Capacity> {
        let cpus = sched_getaffinity(Some(Pid::INIT))?.count();
        let memory_bytes = kib_field(&fs::read_to_string("/proc/meminfo")?, "MemTotal:")
            .ok_or_else(|| io::Error::other("/proc/meminfo has no MemTotal"))?;
        // The root of the cgroup file system has these files only in a container.
        let limit = |name| {
            let read = absent_if(&[GONE], fs::read_to_string(format!("/sys/fs/cgroup/{name}")));
            read.map(Option::unwrap_or_default)
        };
        let host = Capacity { cpus, memory_bytes };
        Ok(host.within(&limit("cpu.max")?, &limit("memory.max")?).less_reserve())
    }

    /// Applies the limits in these files of a cgroup. `max` means none.
    fn within(self, cpu_max: &str, memory_max: &str) -> Capacity {
        let numbers =
            |text: &str| Vec::from_iter(text.split_whitespace().flat_map(str::parse::<u64>));
        let cpus = match numbers(cpu_max)[..] {
            [quota, period] if period > 0 => u64::from(self.cpus).min(quota / period) as u32,
            _ => self.cpus,
        };
        Capacity {
            cpus,
            memory_bytes: numbers(memory_max).into_iter().fold(self.memory_bytes, u64::min),
        }
    }

    fn less_reserve(self) -> Capacity {
        let reserve_bytes = MEMORY_RESERVE_BYTES.min(self.memory_bytes / MEMORY_RESERVE_DIVISOR);
        let whole_mib = (self.memory_bytes - reserve_bytes) >> 20;
        Capacity { cpus: self.cpus.saturating_sub(1).max(1), memory_bytes: whole_mib << 20 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_leaves_a_cpu_and_a_container_has_its_own_size() {
        let host = Capacity { cpus: 64, memory_bytes: 512 << 30 };
        for (cpu_max, memory_max, cpus, memory_gib) in [
            ("", "", 63, 504),
            ("max 100000\n", "max\n", 63, 504),
            ("800000 100000\n", "10737418240\n", 7, 9),
            ("50000 100000\n", "", 1, 504),
        ] {
            let expected = Capacity { cpus, memory_bytes: memory_gib << 30 };
            assert_eq!(host.within(cpu_max, memory_max).less_reserve(), expected);
        }
    }
}
