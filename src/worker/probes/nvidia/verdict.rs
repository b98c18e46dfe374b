//! Interprets the answers of NVIDIA's driver: whether a GPU is healthy, and how much memory it has.
//!
//! A GPU has a fault if the driver asks for a recovery action, if its memory has failed since the
//! last reset, or if its compute mode admits no program. Xids do not count, because many are the
//! fault of a program, and neither does the lifetime count of ECC errors. A query that the driver
//! does not support is never a fault.

use std::collections::BTreeSet;

use nvml_wrapper::error::NvmlError;
use procfs::{Current as _, Meminfo};

use super::answers::{Answers, ListedProcess, Query};
use crate::absence::is_unsupported;
use crate::devices;
use crate::gpus::{GpuSeen, NVIDIA, slice_index};

/// The values of `nvmlDeviceGpuRecoveryAction_t` that do not lead to a reset of the GPU.
const NO_ACTION: u64 = 0;
const REBOOT: u64 = 2;
const DRAIN_PEER_TRAFFIC: u64 = 3;

/// The values of `nvmlComputeMode_t` that restrict a GPU.
const PROHIBITED: u64 = 2;
const EXCLUSIVE_PROCESS: u64 = 3;

/// The queries without which a GPU cannot be described. The driver need not support them.
const ESSENTIAL: [Query; 6] = [
    Query::ComputeMode,
    Query::MigMode,
    Query::Slices,
    Query::TotalMib,
    Query::ComputeProcesses,
    Query::GraphicsProcesses,
];

/// Returns the GPU with this index or its slices, or else the reason why it cannot be described.
pub fn interpret(answers: &Answers, index: u32) -> Result<Vec<GpuSeen>, String> {
    let fault = fault(answers, index);
    if let Some(error) = [answers].into_iter().chain(answers.slices.values()).find_map(fatal_error)
    {
        return Err(fault.unwrap_or_else(|| describe_error(&error, Some(index))));
    }
    if !answers.is_in_mig_mode() {
        let gpu = GpuSeen { index, fault, devices: devices::of_nvidia(answers), ..usage(answers) };
        return Ok(vec![with_host_memory(gpu, answers)?]);
    }
    let slice = |(position, slice): (&u32, &Answers)| GpuSeen {
        index: slice_index(index, *position),
        fault: fault.clone(),
        slice_of: Some(answers.uuid.clone()),
        devices: devices::of_slice(answers, slice),
        ..usage_of_slice(slice, answers)
    };
    Ok(answers.slices.iter().map(slice).collect())
}

fn fatal_error(answers: &Answers) -> Option<NvmlError> {
    let mut errors = ESSENTIAL.into_iter().filter_map(|query| answers.error(query));
    answers.error(Query::Identity).or_else(|| errors.find(|error| !is_unsupported(error)))
}

fn fault(answers: &Answers, index: u32) -> Option<String> {
    let is_set = |query| answers.value(query).is_some_and(|value| value > 0);
    let reset = reset_remedy(Some(index));

    let verdict = match answers.value(Query::RecoveryAction).unwrap_or(NO_ACTION) {
        REBOOT => "the driver asks for a reboot of the machine".into(),
        DRAIN_PEER_TRAFFIC => {
            "the driver asks for the end of all traffic between the GPUs; stop their programs"
                .into()
        }
        _ if is_set(Query::RemapFailure) => {
            "its memory cannot be repaired any more; replace the card".into()
        }
        NO_ACTION if is_set(Query::UncorrectableErrors) => {
            format!("its memory has had uncorrectable errors since the last reset; {reset}")
        }
        NO_ACTION if is_set(Query::RemapPending) || is_set(Query::RetirementPending) => {
            format!("a repair of its memory is pending; {reset}")
        }
        NO_ACTION if answers.value(Query::ComputeMode) == Some(PROHIBITED) => {
            format!("its compute mode is \"prohibited\"; run `nvidia-smi -c DEFAULT -i {index}`")
        }
        NO_ACTION => {
            let mut errors = answers.errors.values().map(|code| NvmlError::from(*code));
            let error =
                errors.find(|error| matches!(error, NvmlError::ResetRequired | NvmlError::GpuLost));
            describe_error(&error?, Some(index))
        }
        _ => describe_error(&NvmlError::ResetRequired, Some(index)),
    };
    Some(verdict)
}

/// Describes an error of the driver, with its remedy. `index` is that of the GPU, if the error
/// concerns only one.
pub fn describe_error(error: &NvmlError, index: Option<u32>) -> String {
    match error {
        NvmlError::ResetRequired => format!("the driver asks for a reset; {}", reset_remedy(index)),
        NvmlError::GpuLost => "it fell off the bus; reboot, and check its power and cooling".into(),
        NvmlError::LibRmVersionMismatch => {
            "NVIDIA's library and kernel module differ, as after an upgrade of the driver; reboot"
                .into()
        }
        _ => format!("the driver reports: {error}; repair it until `nvidia-smi` works"),
    }
}

fn reset_remedy(index: Option<u32>) -> String {
    let selection = index.map(|index| format!(" -i {index}")).unwrap_or_default();
    format!("cordon the worker, and run `nvidia-smi -r{selection}` or reboot")
}

fn usage(answers: &Answers) -> GpuSeen {
    let bytes = |query| answers.value(query).unwrap_or(0) << 20;
    let is_listed = |query| answers.error(query).is_none();
    let pids = |is_wanted: fn(&ListedProcess) -> bool| -> BTreeSet<u32> {
        answers
            .processes
            .iter()
            .filter(|(_, process)| is_wanted(process))
            .map(|(pid, _)| *pid)
            .collect()
    };

    GpuSeen {
        vendor: NVIDIA,
        uuid: answers.uuid.clone(),
        model: answers.model.clone(),
        memory_bytes: bytes(Query::TotalMib).saturating_sub(bytes(Query::ReservedMib)),
        is_in_exclusive_mode: answers.value(Query::ComputeMode) == Some(EXCLUSIVE_PROCESS),
        used_bytes: bytes(Query::UsedMib),
        utilization_percent: answers.value(Query::UtilizationPercent).map(|percent| percent as u32),
        processes: answers
            .processes
            .iter()
            .map(|(pid, process)| (*pid, process.used_bytes))
            .collect(),
        // A GPU without a list of renderers, such as a MIG slice, cannot render.
        hides_processes: !is_listed(Query::ComputeProcesses),
        lists_mps_clients: is_listed(Query::MpsProcesses),
        graphics: pids(|process| process.renders),
        graphics_only: pids(|process| {
            process.renders && !process.computes && !process.is_mps_client
        }),
        ..GpuSeen::default()
    }
}

/// The compute instances of one GPU instance share its memory, and the driver shows all of it for
/// each. So each gets an equal part, and counts only its own processes.
fn usage_of_slice(slice: &Answers, gpu: &Answers) -> GpuSeen {
    let mut seen = usage(slice);
    if let Some(instance) = slice.value(Query::GpuInstance) {
        let is_sibling = |other: &&Answers| other.value(Query::GpuInstance) == Some(instance);
        if let siblings @ 2.. = gpu.slices.values().filter(is_sibling).count() as u64 {
            seen.memory_bytes /= siblings;
            seen.used_bytes = seen.processes.values().sum();
        }
    }
    seen
}

/// Corrects the memory of a GPU that shares it with the host. The kernel uses such memory too, for
/// example for its page cache. So only the memory of the GPU's processes counts as used.
///
/// A GH200 has memory of its own, which is a NUMA node of the host. A GB10 has none, and reports no
/// size.
fn with_host_memory(mut gpu: GpuSeen, answers: &Answers) -> Result<GpuSeen, String> {
    if matches!(answers.error(Query::TotalMib), Some(NvmlError::NotSupported))
        && gpu.fault.is_none()
    {
        let host = Meminfo::current().map_err(|error| format!("its memory is unknown: {error}"))?;
        gpu.memory_bytes = host.mem_total;
        gpu.has_unified_memory = true;
    }
    if gpu.has_unified_memory || answers.value(Query::NumaNode).is_some() {
        gpu.used_bytes = gpu.processes.values().sum();
    }
    Ok(gpu)
}
