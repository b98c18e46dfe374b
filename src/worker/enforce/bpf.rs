//! The commands of bpf(2) that the filters need. The numbers and layouts are those of the kernel's
//! `linux/bpf.h`.

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

use crate::error::if_exists;

/// The name of all programs. A later process finds them by it, and `bpftool` shows it.
const NAME: [u8; 16] = *b"portwarden\0\0\0\0\0\0";
/// The kernel's limit for the programs on one hook of a cgroup.
const PROGRAMS_PER_HOOK: usize = 64;
/// The size of the buffer for the verifier's log, and the number of its last lines that an error
/// shows.
const VERIFIER_LOG_BYTES: usize = 1 << 20;
const VERIFIER_LOG_LINES: usize = 12;

enum Command {
    MapCreate = 0,
    MapUpdate = 2,
    MapDelete = 3,
    Load = 5,
    Attach = 8,
    Detach = 9,
    OpenById = 13,
    Info = 15,
    Query = 16,
}

/// The operations on which a program can run (`enum bpf_attach_type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Device = 6,
    Bind4 = 8,
    Bind6 = 9,
    Connect4 = 10,
    Connect6 = 11,
    Send4 = 14,
    Send6 = 15,
}

impl Hook {
    pub const ALL: [Hook; 7] = {
        use Hook::*;
        [Device, Bind4, Bind6, Connect4, Connect6, Send4, Send6]
    };
}

/// `union bpf_attr`, built field by field. The kernel requires all other bytes to be 0.
#[derive(Default)]
struct Attributes(Vec<u8>);

impl Attributes {
    fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }

    fn number(self, number: u32) -> Self {
        self.bytes(&number.to_ne_bytes())
    }

    fn fd(self, fd: &OwnedFd) -> Self {
        self.bytes(&fd.as_raw_fd().to_ne_bytes())
    }

    fn pointer<T>(mut self, pointer: *const T) -> Self {
        self.0.resize(self.0.len().next_multiple_of(8), 0);
        self.bytes(&(pointer as u64).to_ne_bytes())
    }

    /// # Safety
    ///
    /// Each pointer must be valid for the access that the command makes through it.
    unsafe fn call(mut self, command: Command) -> io::Result<i32> {
        // Some commands write their results to later fields.
        self.0.resize(256, 0);
        let (start, length) = (self.0.as_mut_ptr(), self.0.len());
        // SAFETY: the buffer has this length, and the caller guarantees the pointers in it.
        match unsafe { libc::syscall(libc::SYS_bpf, command as i32, start, length) } {
            -1 => Err(io::Error::last_os_error()),
            result => Ok(result as i32),
        }
    }

    /// # Safety
    ///
    /// As for [`Attributes::call`]. The command must return a new descriptor.
    unsafe fn open(self, command: Command) -> io::Result<OwnedFd> {
        // SAFETY: the caller guarantees both conditions.
        unsafe { Ok(OwnedFd::from_raw_fd(self.call(command)?)) }
    }
}

pub type Key = [u8; 24];

/// A hash map in the kernel whose values have no meaning.
pub struct Set(pub OwnedFd);

impl Set {
    pub fn new(capacity: u32) -> io::Result<Set> {
        const HASH: u32 = 1;
        const NO_PREALLOCATION: u32 = 1;
        let sizes = Attributes::default().number(HASH).number(size_of::<Key>() as u32).number(1);
        // SAFETY: the command has no pointers, and returns a descriptor.
        unsafe { sizes.number(capacity).number(NO_PREALLOCATION).open(Command::MapCreate) }.map(Set)
    }

    pub fn insert(&self, key: &Key) -> io::Result<()> {
        let entry = Attributes::default().fd(&self.0).pointer(key).pointer(b"\0");
        // SAFETY: the key and the value have the sizes of the map.
        unsafe { entry.call(Command::MapUpdate) }.map(drop)
    }

    pub fn remove(&self, key: &Key) -> io::Result<()> {
        let entry = Attributes::default().fd(&self.0).pointer(key);
        // SAFETY: the key has the size of the map's keys.
        if_exists(unsafe { entry.call(Command::MapDelete) }).map(drop)
    }
}

/// `struct bpf_insn`.
#[repr(C)]
pub struct Instruction {
    pub opcode: u8,
    pub registers: u8,
    pub offset: i16,
    pub immediate: i32,
}

/// A program that the kernel has verified.
pub struct Program {
    fd: OwnedFd,
    hook: Hook,
}

impl Program {
    /// If the verifier refuses the program, the error has the end of its log.
    pub fn load(hook: Hook, code: &[Instruction]) -> io::Result<Program> {
        const CGROUP_DEVICE: u32 = 15;
        const CGROUP_SOCK_ADDR: u32 = 18;

        let load = |log: &mut [u8]| {
            let attributes = Attributes::default()
                .number(if hook == Hook::Device { CGROUP_DEVICE } else { CGROUP_SOCK_ADDR })
                .number(code.len() as u32)
                .pointer(code.as_ptr())
                .pointer(c"Apache-2.0".as_ptr())
                .number(u32::from(!log.is_empty())) // the level of the log
                .number(log.len() as u32)
                .pointer(if log.is_empty() { std::ptr::null_mut() } else { log.as_mut_ptr() })
                .bytes(&[0; 8]) // the kernel version and the flags
                .bytes(&NAME)
                .number(0) // the device for offloading
                .number(hook as u32);
            // SAFETY: the kernel reads `code.len()` instructions and a C string, writes at most
            // `log.len()` bytes, and returns a descriptor.
            Ok(Program { fd: unsafe { attributes.open(Command::Load) }?, hook })
        };

        // The first attempt has no log, because a log that is too long fails the load.
        load(&mut []).map_err(|error: io::Error| {
            let mut log = vec![0; VERIFIER_LOG_BYTES];
            let _ = load(&mut log);
            with_verifier_log(error, &log)
        })
    }

    /// Returns the programs of portwarden on a cgroup, whichever process has attached them.
    pub fn attached_to(cgroup: &OwnedFd) -> io::Result<Vec<Program>> {
        let mut found = Vec::new();
        for hook in Hook::ALL {
            let mut ids = [0_u32; PROGRAMS_PER_HOOK];
            let query = Attributes::default().fd(cgroup).number(hook as u32).bytes(&[0; 8]);
            // SAFETY: the kernel writes at most `ids.len()` ids.
            unsafe { query.pointer(&raw mut ids).number(ids.len() as u32).call(Command::Query) }?;
            for id in ids.into_iter().filter(|id| *id != 0) {
                // SAFETY: the command has no pointers, and returns a descriptor.
                let opened = unsafe { Attributes::default().number(id).open(Command::OpenById) };
                if let Some(fd) = if_exists(opened)?
                    && has_our_name(&fd)?
                {
                    found.push(Program { fd, hook });
                }
            }
        }
        Ok(found)
    }

    /// Adds the program to those of the cgroup. An operation needs the consent of all of them.
    pub fn attach(&self, cgroup: &OwnedFd) -> io::Result<()> {
        const ALLOW_MULTI: u32 = 2;
        // SAFETY: the command has no pointers.
        unsafe { self.on(cgroup).number(ALLOW_MULTI).call(Command::Attach) }.map(drop)
    }

    /// Succeeds also if the program is not attached.
    pub fn detach(&self, cgroup: &OwnedFd) -> io::Result<()> {
        // SAFETY: the command has no pointers.
        if_exists(unsafe { self.on(cgroup).call(Command::Detach) }).map(drop)
    }

    fn on(&self, cgroup: &OwnedFd) -> Attributes {
        Attributes::default().fd(cgroup).fd(&self.fd).number(self.hook as u32)
    }
}

fn with_verifier_log(error: io::Error, log: &[u8]) -> io::Error {
    let log = String::from_utf8_lossy(log.split(|byte| *byte == 0).next().unwrap_or_default());
    let lines = Vec::from_iter(log.lines());
    match &lines[lines.len().saturating_sub(VERIFIER_LOG_LINES)..] {
        [] => error,
        last => io::Error::new(
            error.kind(),
            format!("{error}; the verifier's log ends with:\n{}", last.join("\n")),
        ),
    }
}

fn has_our_name(program: &OwnedFd) -> io::Result<bool> {
    // This is `struct bpf_prog_info`, up to its field `name`.
    let mut info = [0_u8; 80];
    let query = Attributes::default().fd(program).number(info.len() as u32).pointer(&raw mut info);
    // SAFETY: the kernel writes at most `info.len()` bytes.
    unsafe { query.call(Command::Info) }?;
    Ok(info.ends_with(&NAME))
}
