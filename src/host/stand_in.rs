//! A fake of NVIDIA's management library, for tests on machines without a GPU. It is a shared object that an agent
//! loads like the real library. The GPUs are described in a file beside it, which a test can change at any time.
//!
//! The file has one line for each GPU. Sizes are in MiB. A process with its memory and the utilization may follow:
//!
//! ```text
//! gpu UUID MEMORY USED [PID USED [PERCENT]]
//! sizeless UUID 0 0 [PID USED]     reports no memory size
//! desktop UUID MEMORY USED PID USED   drives a display, and has a process that only renders
//! mig UUID                         is divided into the slices that follow
//! migerror UUID MEMORY USED        fails only the query for MIG
//! slice UUID MEMORY USED [PID USED]
//! lost                             has fallen off the bus
//! hang                             does not respond while the line is there
//! ```
//!
//! The minor number of a GPU, and the GPU instance of a slice, is the number of its line from 1.
//!
//! Links follow after the GPUs. `A` and `B` are line numbers from 0, the lower one first:
//!
//! ```text
//! nvlink COUNT A B
//! switch COUNT A                   NVLinks to an NVSwitch
//! pcie LEVEL A B                   10 is PIX, 20 PXB, 30 PHB, 40 NODE
//! ```
//!
//! If the file does not exist, the driver is not loaded. The integration test `cluster` also uses this module.

use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCE: &str = include_str!("stand_in.c");

pub struct StandIn(tempfile::TempDir);

impl StandIn {
    pub fn new(gpus: &str) -> Self {
        let library = StandIn::without_driver();
        library.shows(gpus);
        library
    }

    pub fn without_driver() -> Self {
        let library = StandIn(tempfile::tempdir().expect("a directory"));
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o"]);
        let source = library.0.path().join("stand_in.c");
        std::fs::write(&source, SOURCE).expect("the directory is there");
        let built = compiler.arg(library.path()).arg(source).args(["-ldl"]).status();
        assert!(built.expect("the system has a C compiler, `cc`").success());
        library
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().join("libnvidia-ml.so.1")
    }

    /// Replaces the file atomically, so that the library never reads half of it.
    pub fn shows(&self, gpus: &str) {
        let new = self.0.path().join("new");
        let place = self.0.path().join("libnvidia-ml.so.1.gpus");
        let write = |to: &Path| std::fs::write(to, gpus).and_then(|()| std::fs::rename(to, &place));
        write(&new).expect("the directory is there");
    }
}
