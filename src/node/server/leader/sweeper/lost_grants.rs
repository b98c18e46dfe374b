//! Withholds the ports and GPUs of programs whose grants a restore has lost (decision 9).
//!
//! For example, a `run` gets GPU 0 after the last backup, and its program is still loading when the
//! backup is restored. The GPU looks free in the table and on the host, but the program's variables
//! show the grant. So the GPU counts as faulty, and the ports count as in use. The usual rules then
//! quarantine them before the worker is verified, and an adoption passes those quarantines.

use portwarden_planted::{self as planted, Bug};
use portwarden_table::{InstanceName, Quarantine};

use super::report::{InUse, Sample};

/// The beginning of the reason of such a GPU's quarantine. The table stores no kind of quarantine.
const REASON: &str = "withheld after a restore";

/// A grant that a live process shows, with the ports and GPUs that the table has not given to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostGrant {
    pub name: InstanceName,
    pub pid: u32,
    pub ports: Vec<u16>,
    pub gpus: Vec<u32>,
}

/// Adds the resources of the sample's lost grants to its ports in use and its faulty GPUs.
pub(super) fn withhold(sample: &mut Sample) {
    if planted::is(Bug::LostGrantIgnored) {
        return;
    }

    for LostGrant { name, pid, ports, gpus } in &sample.lost {
        for port in ports {
            sample.in_use.entry(*port).or_insert(InUse { listening: true, pid: *pid });
        }
        for index in gpus {
            // The name is cut, so that the reason stays within its limit.
            let reason = || format!("{REASON} for process {pid} of {:.128}", name.as_str());
            sample.gpu_faults.entry(*index).or_insert_with(reason);
        }
    }
}

pub(super) fn has_caused(quarantine: &Quarantine) -> bool {
    quarantine.reason.starts_with(REASON)
}
