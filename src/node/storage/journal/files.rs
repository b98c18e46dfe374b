//! The two files of the journal, and how frames are written to them.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use super::frames::{self, HEADER_BYTES};
use crate::files::open_or_create;

/// Alignment and size unit of all writes, in the file and in memory. This is the largest sector
/// size of common disks, as `O_DIRECT` requires.
pub(super) const BLOCK_BYTES: usize = 4096;
pub(super) const NAMES: [&str; 2] = ["0", "1"];

/// Limits in bytes. Tests use small ones.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    /// A file is sealed before it exceeds this size.
    pub(super) file: u64,
    /// A frame is written once it has this size.
    pub(super) frame: usize,
}

/// The open files of the journal, and the frame that is being filled.
#[derive(Debug)]
pub(super) struct Journal {
    files: [File; 2],
    /// Index of the active file in `files`.
    pub(super) active: usize,
    /// Offset in the active file where the next frame begins.
    pub(super) offset: u64,
    pub(super) sizes: Sizes,
    /// Random id of this run.
    pub(super) run: u64,
    /// Number of the frame that is being filled.
    pub(super) number: u64,
    /// Number of the last synced frame.
    pub(super) synced: u64,
    /// The frame that is being filled: space for its header, and then its changes.
    pub(super) frame: Vec<u8>,
    /// Existing content of the block in which the next frame begins.
    pub(super) head: Vec<u8>,
    /// Reusable buffer in which the blocks are assembled.
    memory: Vec<u8>,
}

impl Journal {
    /// Opens the files for a new run. Their old content will be overwritten.
    pub(super) fn begin(path: &Path, sizes: Sizes, run: u64) -> io::Result<Journal> {
        Ok(Journal {
            files: open(path)?,
            active: 0,
            offset: 0,
            sizes,
            run,
            number: 1,
            synced: 0,
            frame: vec![0; HEADER_BYTES],
            head: Vec::new(),
            memory: Vec::new(),
        })
    }

    /// Returns whether `bytes` more bytes would exceed the size of the active file.
    pub(super) fn is_full(&self, bytes: usize) -> bool {
        let filled = self.offset + self.frame.len() as u64;
        filled > HEADER_BYTES as u64 && filled + bytes as u64 > self.sizes.file
    }

    /// Writes the current frame without a sync, and begins the next one.
    pub(super) fn write(&mut self) -> io::Result<()> {
        frames::close(&mut self.frame, self.run, self.number, self.synced);
        let begin = self.offset - self.head.len() as u64;
        self.files[self.active]
            .write_all_at(blocks(&mut self.memory, &self.head, &self.frame), begin)?;
        self.offset += self.frame.len() as u64;
        let in_block = (self.offset % BLOCK_BYTES as u64) as usize;
        if in_block <= self.frame.len() {
            self.head.clear();
        }
        self.head.extend_from_slice(&self.frame[self.frame.len().saturating_sub(in_block)..]);
        self.number += 1;
        self.frame.truncate(HEADER_BYTES);
        self.frame.shrink_to(2 * self.sizes.frame);
        self.memory.clear();
        self.memory.shrink_to(2 * self.sizes.frame);
        Ok(())
    }

    /// Writes the current frame, and returns once all frames are durable.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.frame.len() > HEADER_BYTES {
            self.write()?;
        }
        if self.synced + 1 < self.number {
            self.files[self.active].sync_data()?;
            self.synced = self.number - 1;
        }
        Ok(())
    }

    /// Flushes, and makes the other file active. The caller makes sure that the content of that
    /// file has been transferred.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        self.flush()?;
        self.active = 1 - self.active;
        self.offset = 0;
        self.head.clear();
        Ok(())
    }
}

/// Creates the journal files, or extends them to `bytes` bytes.
pub(super) fn create(path: &Path, bytes: u64) -> io::Result<()> {
    fs::create_dir_all(path)?;
    NAMES.iter().try_for_each(|name| {
        let file = open_or_create(&path.join(name))?;
        let size = file.metadata()?.len();
        if size < bytes {
            // Write zeros instead of leaving a hole, so that later writes change no metadata.
            file.write_all_at(&vec![0; (bytes - size) as usize], size)?;
        }
        file.sync_all()
    })
}

/// Opens the files for writing, with `O_DIRECT` if the file system supports it. To find out, this
/// overwrites the first block of each file.
pub(super) fn open(path: &Path) -> io::Result<[File; 2]> {
    let open = |flags| {
        let open = |name| OpenOptions::new().write(true).custom_flags(flags).open(path.join(name));
        Ok::<_, io::Error>([open(NAMES[0])?, open(NAMES[1])?])
    };

    let direct = open(libc::O_DIRECT).and_then(|files| {
        for file in &files {
            file.write_all_at(blocks(&mut Vec::new(), &[], &[0]), 0)?;
        }
        Ok(files)
    });

    direct.or_else(|error| match error.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported => {
            let path = path.display();
            tracing::info!(
                "{path} is written through the page cache: its file system or disk does not \
                 support O_DIRECT writes of {BLOCK_BYTES} bytes"
            );
            open(0)
        }
        _ => Err(error),
    })
}

/// Assembles whole, aligned blocks in `memory`: the existing content of the first block, the frame,
/// and zeros up to the end.
fn blocks<'a>(memory: &'a mut Vec<u8>, head: &[u8], frame: &[u8]) -> &'a [u8] {
    let bytes = (head.len() + frame.len()).next_multiple_of(BLOCK_BYTES);
    memory.clear();
    memory.reserve(BLOCK_BYTES + bytes);
    let begin = memory.as_ptr().align_offset(BLOCK_BYTES);
    memory.resize(begin, 0);
    memory.extend_from_slice(head);
    memory.extend_from_slice(frame);
    memory.resize(begin + bytes, 0);
    &memory[begin..]
}
