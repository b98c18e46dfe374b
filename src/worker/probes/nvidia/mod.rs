//! Reads NVIDIA's GPUs through the management library (NVML), which is loaded at run time.
//!
//! [`answers`] queries a GPU, and [`verdict`] interprets the answers. This file opens and closes
//! the library:
//!
//! - Without the library, or without a loaded kernel module, the host has no driver. That is not an
//!   error.
//! - The library lists the GPUs when it is opened. So it is opened again a minute after a GPU has
//!   failed, and every ten minutes otherwise.
//! - After an upgrade of the package, new programs fail while the old library still works. So the
//!   library is also opened again as soon as its file has been replaced.
//! - Opening and closing can hang like any other call, and run on threads of their own.
//! - The links between the GPUs are read once after the library was opened, and again if the GPUs
//!   change.

pub mod answers;
pub mod links;
mod process_lists;
#[cfg(test)]
mod tests;
mod verdict;
mod visible;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nvml_wrapper::Nvml;
use nvml_wrapper::error::NvmlError;
use parking_lot::Mutex;

use self::answers::Answers;
use self::links::Links;
use self::visible::Visible;
use crate::absence::if_supported;
use crate::call::{Call, CallError};
use crate::gpus::{
    ANSWER_TIMEOUT, DriverError, GpuQueries, Gpus, HANG_TIMEOUT, Look, NVIDIA, Reading, collect,
};

/// If a GPU has failed, the library is opened again this long after it was last opened.
const REOPEN_AFTER_FAILURE: Duration = Duration::from_secs(60);
/// The same time if no GPU has failed.
const REOPEN_AFTER: Duration = Duration::from_secs(600);

/// The GPUs of NVIDIA's driver.
pub struct Nvidia {
    /// The library's file, or the name that the loader looks for.
    path: OsString,
    answer_timeout: Duration,
    hang_timeout: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    session: Option<Session>,
    /// The library exists, so a failure to load it again does not mean that the host has no driver.
    was_open: bool,
    is_kept_closed: bool,
    opening: Call<Result<Library, NvmlError>>,
    gpus: BTreeMap<u32, GpuQueries>,
    links: Call<Result<Links, NvmlError>>,
    visible: Option<Visible>,
}

/// The open library.
struct Library {
    /// It is `None` only during the drop.
    nvml: Option<Nvml>,
    count: u32,
    version: Option<String>,
}

impl Library {
    fn open(path: &OsStr) -> Result<Library, NvmlError> {
        let nvml = Nvml::builder().lib_path(path).init()?;
        let count = nvml.device_count()?;
        let version = if_supported(nvml.sys_driver_version())?;
        Ok(Library { nvml: Some(nvml), count, version })
    }

    fn nvml(&self) -> &Nvml {
        self.nvml.as_ref().expect("the library is open")
    }

    fn read(&self, index: u32) -> Reading {
        let answers = Answers::read(self.nvml(), index, self.version.as_deref());
        Reading { gpus: verdict::interpret(&answers, index), answers: Some(answers) }
    }
}

impl Drop for Library {
    /// Closes the library, and gives up waiting for that after [`ANSWER_TIMEOUT`].
    fn drop(&mut self) {
        let nvml = self.nvml.take();
        let mut closing = Call::default();
        closing.start(move || drop(nvml));
        let _ = closing.wait(ANSWER_TIMEOUT);
    }
}

/// The time from one opening of the library to the next.
struct Session {
    library: Arc<Library>,
    since: Instant,
    has_failed: bool,
    /// The result of [`replaced_libraries`] at the opening. A library that hangs cannot be
    /// unloaded.
    replaced_libraries: usize,
    /// The UUIDs of the GPUs when their links were last requested.
    linked: Vec<String>,
    links: Option<Links>,
}

impl Session {
    fn new(library: Library) -> Session {
        Session {
            library: Arc::new(library),
            since: Instant::now(),
            has_failed: false,
            replaced_libraries: replaced_libraries(),
            linked: Vec::new(),
            links: None,
        }
    }

    fn is_over(&self) -> bool {
        let lasts = if self.has_failed { REOPEN_AFTER_FAILURE } else { REOPEN_AFTER };
        self.since.elapsed() >= lasts || replaced_libraries() > self.replaced_libraries
    }

    /// Returns the links between the GPUs of a sample. They are read only while all GPUs respond.
    fn links(&mut self, look: &Look, call: &mut Call<Result<Links, NvmlError>>) -> Option<Links> {
        let uuids: Vec<_> = look.gpus.iter().map(|gpu| gpu.uuid.clone()).collect();
        let has_all_answered = look.failed.is_empty() && look.pending.is_empty();
        if has_all_answered && uuids != self.linked && !call.is_started() {
            let library = self.library.clone();
            call.start(move || links::read(library.nvml(), library.count));
            self.linked = uuids;
            self.links = None;
        }
        if call.is_started() {
            match call.wait(ANSWER_TIMEOUT) {
                Ok(Ok(links)) => self.links = Some(links),
                // A GPU has failed meanwhile. A later sample tries again.
                Ok(Err(_)) => self.linked.clear(),
                Err(CallError::Pending(_) | CallError::Aborted) => {}
            }
        }
        self.links.clone()
    }
}

/// Counts the mappings of this process that belong to a deleted file of the library.
fn replaced_libraries() -> usize {
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    maps.lines().filter(|line| line.contains("libnvidia-ml") && line.ends_with("(deleted)")).count()
}

impl Nvidia {
    pub fn new(path: Option<OsString>, visible: Option<&str>, answer_timeout: Duration) -> Self {
        Nvidia {
            path: path.unwrap_or_else(|| "libnvidia-ml.so.1".into()),
            answer_timeout,
            hang_timeout: HANG_TIMEOUT,
            state: Mutex::new(State { visible: visible.map(Visible::parse), ..State::default() }),
        }
    }

    /// Opens the library. Returns `None` if the host has no driver.
    ///
    /// That may take longer than a sample waits, every time. So a call that an earlier sample has
    /// started is not repeated, and its result is used.
    fn open(&self, state: &mut State) -> Result<Option<Library>, DriverError> {
        let path = self.path.clone();
        state.opening.start(move || Library::open(&path));
        let (reason, nvml_code) = match state.opening.wait(self.answer_timeout) {
            Ok(Ok(library)) => return Ok(Some(library)),
            Ok(Err(NvmlError::DriverNotLoaded)) => return Ok(None),
            Ok(Err(NvmlError::LibloadingError(_))) if !state.was_open => return Ok(None),
            Ok(Err(error)) => (verdict::describe_error(&error, None), Some(error.into())),
            Err(CallError::Pending(since)) if since < self.hang_timeout => {
                return Err(DriverError::Pending);
            }
            Err(error) => (error.describe(self.hang_timeout), None),
        };
        Err(DriverError::Failed { vendor: NVIDIA, reason, nvml_code })
    }
}

impl Gpus for Nvidia {
    fn look(&self) -> Result<Option<Look>, DriverError> {
        let state = &mut *self.state.lock();
        if state.is_kept_closed && state.was_open {
            state.session = None;
            state.opening.take_result();
            // Answers from before a reset must not count afterwards.
            state.gpus.clear();
            return Err(DriverError::Closed);
        }

        state.session.take_if(|session| session.is_over());
        if state.session.is_none() {
            state.session = self.open(state)?.map(Session::new);
        }
        let State { session: Some(session), was_open, gpus, links, visible, .. } = state else {
            return Ok(None);
        };
        *was_open = true;

        gpus.retain(|index, _| *index < session.library.count);
        for index in 0..session.library.count {
            let library = session.library.clone();
            gpus.entry(index).or_default().start(move || library.read(index));
        }

        let mut look = collect(gpus, self.answer_timeout, self.hang_timeout);
        look.nvidia_version.clone_from(&session.library.version);
        look.links = session.links(&look, links);
        if let Some(visible) = visible {
            let late = look.late.values().flat_map(|late| &late.gpus);
            look.hidden = visible.hidden(&Vec::from_iter(look.gpus.iter().chain(late)));
        }
        session.has_failed |= !look.failed.is_empty();
        Ok(Some(look))
    }

    fn keep_closed(&self, is_closed: bool) {
        self.state.lock().is_kept_closed = is_closed;
    }
}
