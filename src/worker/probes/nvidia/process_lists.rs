//! Reads the lists of the processes on a GPU.
//!
//! `nvml-wrapper` has these calls, but only for drivers from 510 on, and only with entries of 24
//! bytes. The drivers 535.43 to 535.86 write 32 bytes for each process
//! (<https://github.com/XuehaiPan/nvitop/pull/89>), and so overrun its buffer.

use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_try};

/// The sizes of an entry, in words of 8 bytes. The first word has the pid, and the second one the
/// memory.
const ENTRY_WORDS: usize = 3;
const WIDE_ENTRY_WORDS: usize = 4;
/// The size of the first buffer, in entries.
const FIRST_CAPACITY: u32 = 64;
/// How often a list may outgrow the buffer between two calls.
const ATTEMPTS: u32 = 4;
/// `NVML_VALUE_NOT_AVAILABLE`.
const UNKNOWN_MEMORY: u64 = u64::MAX;

#[derive(Clone, Copy)]
pub enum List {
    Compute,
    Graphics,
    /// The clients of MPS.
    Mps,
}

/// Returns the pid of each process, and its memory in bytes. That is 0 if it is unknown.
pub fn read(
    device: &Device<'_>,
    list: List,
    driver_version: Option<&str>,
) -> Result<Vec<(u32, u64)>, NvmlError> {
    let lib = device.nvml().lib();
    let (newer, older) = match list {
        List::Compute => (
            &lib.nvmlDeviceGetComputeRunningProcesses_v3,
            &lib.nvmlDeviceGetComputeRunningProcesses_v2,
        ),
        List::Graphics => (
            &lib.nvmlDeviceGetGraphicsRunningProcesses_v3,
            &lib.nvmlDeviceGetGraphicsRunningProcesses_v2,
        ),
        List::Mps => (
            &lib.nvmlDeviceGetMPSComputeRunningProcesses_v3,
            &lib.nvmlDeviceGetMPSComputeRunningProcesses_v2,
        ),
    };
    let call = newer.as_ref().or(older.as_ref()).map_err(|_| NvmlError::FunctionNotFound)?;

    let entry_words =
        if driver_version.is_some_and(has_wide_entries) { WIDE_ENTRY_WORDS } else { ENTRY_WORDS };
    let mut capacity = FIRST_CAPACITY;
    for _ in 0..ATTEMPTS {
        // The buffer is large enough for wide entries in any case, because other versions may have
        // them, too.
        let mut words = vec![0_u64; capacity as usize * WIDE_ENTRY_WORDS];
        let mut count = capacity;
        // SAFETY: the handle is valid while `device` exists, and the driver writes at most `count`
        // entries.
        match nvml_try(unsafe { call(device.handle(), &raw mut count, words.as_mut_ptr().cast()) })
        {
            Ok(()) => {
                return words.chunks_exact(entry_words).take(count as usize).map(parse).collect();
            }
            Err(NvmlError::InsufficientSize(_)) => capacity = count.max(capacity) * 2,
            Err(error) => return Err(error),
        }
    }
    Err(NvmlError::InsufficientSize(None))
}

/// An entry without a pid shows that the layout is not the expected one. The list then counts as
/// unsupported.
fn parse(entry: &[u64]) -> Result<(u32, u64), NvmlError> {
    let [a, b, c, d, ..] = entry[0].to_ne_bytes();
    match (u32::from_ne_bytes([a, b, c, d]), entry[1]) {
        (0, _) => Err(NvmlError::NotSupported),
        (pid, UNKNOWN_MEMORY) => Ok((pid, 0)),
        (pid, bytes) => Ok((pid, bytes)),
    }
}

fn has_wide_entries(driver_version: &str) -> bool {
    let mut numbers = driver_version.split('.').map(str::parse::<u32>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(535)), Some(Ok(43..=86))))
}
