//! Combines the GPU drivers of all vendors.

use std::ffi::OsString;
use std::time::Duration;

use super::amd::Amd;
use super::gpus::{ANSWER_TIMEOUT, DriverError, Gpus, HANG_TIMEOUT, Look};
use super::nvidia::Nvidia;

/// How long a caller waits that takes a single sample, and so has to wake the GPUs.
const SINGLE_SAMPLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The drivers of all vendors.
///
/// Both vendors number their GPUs from 0, but an index is unique on a worker. NVIDIA's GPUs keep
/// the indexes of their library. AMD's GPUs get the indexes after the highest one of NVIDIA's, in
/// the order of ROCm. These indexes move when NVIDIA's driver is loaded or a GPU is added. The
/// worker's record does not follow such a move, because `gpu_record` identifies GPUs by their
/// UUIDs.
pub struct Driver {
    nvidia: Nvidia,
    amd: Amd,
}

impl Driver {
    /// `library`: the file of NVIDIA's management library, if it is not on the loader's search
    /// path.
    pub fn new(library: Option<OsString>) -> Self {
        let visible = std::env::var("CUDA_VISIBLE_DEVICES").ok();
        Driver::with(Nvidia::new(library, visible.as_deref(), ANSWER_TIMEOUT))
    }

    /// A driver for a single sample, which ignores `CUDA_VISIBLE_DEVICES`.
    pub fn of_all_gpus() -> Self {
        Driver::with(Nvidia::new(None, None, SINGLE_SAMPLE_TIMEOUT))
    }

    /// Like [`Driver::of_all_gpus`], but it waits until each GPU has answered or failed.
    pub fn patient() -> Self {
        Driver::with(Nvidia::new(None, None, HANG_TIMEOUT))
    }

    fn with(nvidia: Nvidia) -> Self {
        Driver { nvidia, amd: Amd::new("/sys".into()) }
    }
}

impl Gpus for Driver {
    /// Returns an error if one of the drivers does not respond. Otherwise its GPUs would seem to be
    /// gone.
    fn look(&self) -> Result<Option<Look>, DriverError> {
        let (nvidia, amd) = (self.nvidia.look()?, self.amd.look()?);
        let Some(mut look) = nvidia else { return Ok(amd) };
        look.append(amd.unwrap_or_default());
        Ok(Some(look))
    }

    fn keep_closed(&self, is_closed: bool) {
        self.nvidia.keep_closed(is_closed);
    }
}
