//! The answers of NVIDIA's driver in the form that the tests replay (`tests/system/gpus/profiles`).
//!
//! A profile has no UUIDs and no pids. It names a program only if portwarden itself knows that
//! name.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use portwarden_probes::Seen;
use portwarden_probes::answers::{Answers, ListedProcess, Query};
use portwarden_probes::gpus::DriverError;
use serde::Serialize;

#[derive(Serialize)]
pub struct Profile {
    /// The version of the driver.
    driver: Option<String>,
    /// The code with which the library has failed to open.
    error: Option<u32>,
    gpus: Vec<Gpu>,
}

#[derive(Serialize)]
struct Gpu {
    model: String,
    values: BTreeMap<Query, u64>,
    errors: BTreeMap<Query, u32>,
    processes: Vec<Process>,
    slices: Vec<Gpu>,
}

#[derive(Serialize)]
struct Process {
    name: &'static str,
    /// As in `nvidia-smi`: `C` computes, `G` renders, and `M` is a client of MPS.
    lists: String,
    mib: u64,
    in_desktop: bool,
    gpu_helper: bool,
}

impl Profile {
    pub fn of(seen: &Seen) -> Profile {
        let error = match seen.gpu_error {
            Some(DriverError::Failed { nvml_code, .. }) => nvml_code,
            _ => None,
        };
        let answers = seen.gpus.iter().flat_map(|look| look.answers.values());
        Profile {
            driver: seen.gpus.as_ref().and_then(|look| look.nvidia_version.clone()),
            error,
            gpus: answers.map(|answers| Gpu::of(answers, seen)).collect(),
        }
    }
}

impl Gpu {
    fn of(answers: &Answers, seen: &Seen) -> Gpu {
        let processes =
            answers.processes.iter().map(|(pid, listed)| Process::of(*pid, listed, seen));
        Gpu {
            model: answers.model.clone(),
            values: answers.values.clone(),
            errors: answers.errors.clone(),
            processes: processes.collect(),
            slices: answers.slices.values().map(|slice| Gpu::of(slice, seen)).collect(),
        }
    }
}

impl Process {
    fn of(pid: u32, listed: &ListedProcess, seen: &Seen) -> Process {
        let program = seen.gpu_programs.get(&pid).cloned().unwrap_or_default();
        let lists = [(listed.is_mps_client, "M"), (listed.computes, "C"), (listed.renders, "G")];
        Process {
            name: program.known_name().unwrap_or("program"),
            lists: lists.iter().filter(|(is_in, _)| *is_in).map(|(_, list)| list).join("+"),
            mib: listed.used_bytes.div_ceil(1 << 20),
            in_desktop: program.is_in_desktop,
            gpu_helper: program.is_gpu_helper,
        }
    }
}
