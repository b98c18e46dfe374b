//! Queries one GPU, and records the answers of the driver without interpreting them.
//!
//! `portwarden doctor -o json` prints these records, and the tests replay them
//! (`tests/system/gpus/profiles`).

use std::collections::BTreeMap;

use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError};
use nvml_wrapper::enums::device::SampleValue;
use nvml_wrapper::error::{NvmlError, nvml_try};
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::{Device, Nvml};
use serde::Serialize;

use super::process_lists::{self, List};

const MIG_ENABLED: u64 = 1;
/// The reason why a GPU that [lacks slices](Answers::lacks_slices) is not offered.
pub const NO_SLICES: &str =
    "it is in MIG mode, and has no slices; create some with `nvidia-smi mig`";

/// The fields of `nvmlDeviceGetFieldValues`, with their numbers in `nvml.h`.
const FIELDS: [(Query, u32); 4] = [
    (Query::RecoveryAction, 230),
    (Query::RemapPending, 144),
    (Query::RemapFailure, 145),
    (Query::RetirementPending, 31),
];

/// A question to the driver. Its answer is a number, or an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Query {
    /// The handle, the UUID and the model. Only an error is recorded.
    Identity,
    MigMode,
    /// The list of slices. Only an error is recorded.
    Slices,
    TotalMib,
    /// The part of the memory that the driver keeps for itself.
    ReservedMib,
    UsedMib,
    UtilizationPercent,
    /// The minor number of the device node.
    Minor,
    DisplayActive,
    /// `nvmlComputeMode_t`. It does not apply to a GPU in MIG mode.
    ComputeMode,
    /// It has an answer only if the GPU's memory is a NUMA node of the host.
    NumaNode,
    GpuInstance,
    ComputeInstance,
    /// The three lists of processes. Only errors are recorded.
    ComputeProcesses,
    GraphicsProcesses,
    MpsProcesses,
    /// `nvmlDeviceGpuRecoveryAction_t`, from driver 570 on.
    RecoveryAction,
    RemapPending,
    RemapFailure,
    RetirementPending,
    /// The uncorrectable errors of the memory since the last reset.
    UncorrectableErrors,
}

/// The answers for a GPU, or for one of its MIG slices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Answers {
    pub uuid: String,
    pub model: String,
    pub values: BTreeMap<Query, u64>,
    /// The codes of `nvmlReturn_t`.
    pub errors: BTreeMap<Query, u32>,
    pub processes: BTreeMap<u32, ListedProcess>,
    /// By their positions on the GPU.
    pub slices: BTreeMap<u32, Answers>,
}

/// A process that is in at least one of the driver's lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListedProcess {
    /// 0 if it is unknown.
    pub used_bytes: u64,
    pub computes: bool,
    pub renders: bool,
    pub is_mps_client: bool,
}

impl Answers {
    pub(super) fn read(nvml: &Nvml, index: u32, driver_version: Option<&str>) -> Answers {
        let mut answers = Answers::default();
        let Some(device) = answers.identify(nvml.device_by_index(index)) else { return answers };
        answers.record(Query::MigMode, device.mig_mode().map(|mode| mode.current));
        answers.record(Query::Minor, device.minor_number());
        answers.record(Query::DisplayActive, device.is_display_active());
        answers.read_health(&device);
        if answers.is_in_mig_mode() {
            answers.read_slices(&device, driver_version);
        } else {
            answers.record(Query::ComputeMode, device.compute_mode().map(|mode| mode.as_c()));
            answers.record(Query::NumaNode, device.numa_node_id());
            answers.read_usage(&device, driver_version);
        }
        answers
    }

    pub fn value(&self, query: Query) -> Option<u64> {
        self.values.get(&query).copied()
    }

    pub fn error(&self, query: Query) -> Option<NvmlError> {
        self.errors.get(&query).map(|code| NvmlError::from(*code))
    }

    pub fn is_in_mig_mode(&self) -> bool {
        self.value(Query::MigMode) == Some(MIG_ENABLED)
    }

    /// Whether the GPU is in MIG mode, and is not divided. A reboot removes the slices, but keeps
    /// the mode.
    pub fn lacks_slices(&self) -> bool {
        self.is_in_mig_mode() && self.slices.is_empty() && self.error(Query::Slices).is_none()
    }

    fn record(&mut self, query: Query, answer: Result<impl Into<u64>, NvmlError>) {
        if let Some(value) = self.record_error(query, answer) {
            self.values.insert(query, value.into());
        }
    }

    fn record_error<T>(&mut self, query: Query, answer: Result<T, NvmlError>) -> Option<T> {
        let error = match answer {
            Ok(value) => return Some(value),
            Err(NvmlError::FailedToLoadSymbol(_)) => NvmlError::FunctionNotFound,
            Err(error) => error,
        };
        self.errors.insert(query, error.into());
        None
    }

    fn identify<'a>(&mut self, found: Result<Device<'a>, NvmlError>) -> Option<Device<'a>> {
        let identified = found.and_then(|device| {
            (self.uuid, self.model) = (device.uuid()?, device.name()?);
            Ok(device)
        });
        self.record_error(Query::Identity, identified)
    }

    fn read_health(&mut self, device: &Device<'_>) {
        let fields = device.field_values_for(&FIELDS.map(|(_, id)| FieldId(id)));
        let fields = self.record_error(Query::RecoveryAction, fields).into_iter().flatten();
        for ((query, _), field) in FIELDS.into_iter().zip(fields) {
            let number = field.and_then(|field| match field.value? {
                SampleValue::U32(number) => Ok(number.into()),
                SampleValue::U64(number) => Ok(number),
                _ => Err(NvmlError::NotSupported),
            });
            self.record(query, number);
        }
        let errors = device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile);
        self.record(Query::UncorrectableErrors, errors);
    }

    fn read_slices(&mut self, device: &Device<'_>, driver_version: Option<&str>) {
        let Some(positions) = self.record_error(Query::Slices, device.mig_device_count()) else {
            return;
        };
        for position in 0..positions {
            let found = device.mig_device_by_index(position);
            if matches!(found, Err(NvmlError::NotFound | NvmlError::InvalidArg)) {
                continue;
            }
            let slice = self.slices.entry(position).or_default();
            if let Some(part) = slice.identify(found) {
                slice.read_instances(&part);
                slice.read_usage(&part, driver_version);
            }
        }
    }

    fn read_instances(&mut self, slice: &Device<'_>) {
        let lib = slice.nvml().lib();
        for (query, call) in [
            (Query::GpuInstance, &lib.nvmlDeviceGetGpuInstanceId),
            (Query::ComputeInstance, &lib.nvmlDeviceGetComputeInstanceId),
        ] {
            let mut id = 0_u32;
            let called = call.as_ref().map_err(|_| NvmlError::FunctionNotFound).and_then(|call| {
                // SAFETY: the handle is valid while `slice` exists, and the function writes one
                // integer.
                nvml_try(unsafe { call(slice.handle(), &raw mut id) })
            });
            self.record(query, called.map(|()| id));
        }
    }

    fn read_usage(&mut self, device: &Device<'_>, driver_version: Option<&str>) {
        for (query, list) in [
            (Query::ComputeProcesses, List::Compute),
            (Query::GraphicsProcesses, List::Graphics),
            (Query::MpsProcesses, List::Mps),
        ] {
            let listed = process_lists::read(device, list, driver_version);
            for (pid, bytes) in self.record_error(query, listed).into_iter().flatten() {
                let process = self.processes.entry(pid).or_default();
                // A process that is in several lists has all its memory in each.
                process.used_bytes = process.used_bytes.max(bytes);
                match list {
                    List::Compute => process.computes = true,
                    List::Graphics => process.renders = true,
                    List::Mps => process.is_mps_client = true,
                }
            }
        }

        if let Some([total, reserved, used]) = self.record_error(Query::TotalMib, memory(device)) {
            self.values.insert(Query::TotalMib, total >> 20);
            self.values.insert(Query::ReservedMib, reserved.div_ceil(1 << 20));
            self.values.insert(Query::UsedMib, used >> 20);
        }
        self.record(Query::UtilizationPercent, device.utilization_rates().map(|rates| rates.gpu));
    }
}

/// The total, the reserved and the used memory in bytes. Drivers before 510 do not report the
/// reserved memory.
fn memory(device: &Device<'_>) -> Result<[u64; 3], NvmlError> {
    match device.memory_info() {
        Err(NvmlError::FailedToLoadSymbol(_) | NvmlError::FunctionNotFound) => {}
        newer => return newer.map(|memory| [memory.total, memory.reserved, memory.used]),
    }
    let call = device.nvml().lib().nvmlDeviceGetMemoryInfo.as_ref();
    let call = call.map_err(|_| NvmlError::FunctionNotFound)?;
    let mut memory = [0_u64; 3];
    // SAFETY: the handle is valid while `device` exists, and `nvmlMemory_t` consists of three such
    // numbers.
    nvml_try(unsafe { call(device.handle(), memory.as_mut_ptr().cast()) })?;
    let [total, _free, used] = memory;
    Ok([total, 0, used])
}
