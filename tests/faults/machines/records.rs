//! The history of a run that judges the machines: a file with one [`Record`] in each line.

use std::fmt;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Instant;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Seconds since the start of the run.
pub type Time = f64;

#[derive(Debug, Serialize, Deserialize)]
pub struct Record {
    pub at: Time,
    #[serde(flatten)]
    pub event: Event,
}

/// An event with a field `from` lasts from then until the time of its record.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    Began { command: String, gpu_mib: u64 },
    Has { pid: u32, holding: Holding },
    Uses { pid: u32 },
    Ended { pid: u32 },
    Called { from: Time, line: String, outcome: Outcome },
    Set { from: Time, setting: String, value: String, outcome: Outcome },
    Read { setting: String, value: String },
    Restored { backup_began: Time },
    Injected { from: Time, fault: String },
    Aborted { why: String },
    Completed,
}

/// The resources that a process was told to use. It may begin to use them at any time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Holding {
    /// The name of the allocation. A server and its engine have the same one.
    pub program: String,
    pub port: Option<u16>,
    /// The index of the GPU.
    pub gpu: Option<usize>,
    pub gpu_mib: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Resource {
    Port(u16),
    Gpu(usize),
}

impl Holding {
    pub fn resources(&self) -> impl Iterator<Item = Resource> + use<> {
        self.port.map(Resource::Port).into_iter().chain(self.gpu.map(Resource::Gpu))
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Resource::Port(port) => write!(f, "port {port}"),
            Resource::Gpu(index) => write!(f, "GPU {index}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Ok,
    Refused,
    Unknown,
}

/// Writes the history. All threads of a run share it, and the times in the file never decrease.
pub struct Journal {
    began: Instant,
    file: Mutex<File>,
}

impl Journal {
    pub fn create(path: &Path) -> std::io::Result<Journal> {
        Ok(Journal { began: Instant::now(), file: Mutex::new(File::create(path)?) })
    }

    pub fn now(&self) -> Time {
        self.began.elapsed().as_secs_f64()
    }

    pub fn put(&self, event: Event) {
        let mut file = self.file.lock();
        let line = serde_json::to_string(&Record { at: self.now(), event }).expect("plain data");
        file.write_all((line + "\n").as_bytes()).expect("the history can be written");
    }
}

pub fn read(path: &Path) -> Result<Vec<Record>, String> {
    let failed = |why: &dyn fmt::Display| format!("cannot read {}: {why}", path.display());
    let text = std::fs::read_to_string(path).map_err(|e| failed(&e))?;
    text.lines().map(|line| serde_json::from_str(line).map_err(|e| failed(&e))).collect()
}
