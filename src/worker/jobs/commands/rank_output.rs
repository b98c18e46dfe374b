//! Marks each line of a rank's output, as in `[1] loss 0.3`.

use std::io::{self, Write};

/// A longer line is split, so that binary output cannot fill the memory.
const LINE_MAX_BYTES: usize = 64 * 1024;

/// Writes only whole lines, so that the lines of several ranks do not mix. A drop completes the
/// last line.
pub struct Marked<W: Write> {
    to: W,
    /// The mark, followed by the incomplete line.
    line: Vec<u8>,
    mark_bytes: usize,
}

impl<W: Write> Marked<W> {
    pub fn new(rank: u32, to: W) -> Self {
        let line = format!("[{rank}] ").into_bytes();
        Marked { to, mark_bytes: line.len(), line }
    }

    fn end_line(&mut self) -> io::Result<()> {
        if !matches!(self.line.last(), Some(b'\n' | b'\r')) {
            self.line.push(b'\n');
        }
        let written = self.to.write_all(&self.line).and_then(|()| self.to.flush());
        self.line.truncate(self.mark_bytes);
        written
    }
}

impl<W: Write> Write for Marked<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for &byte in bytes {
            // A progress bar ends its lines with a carriage return alone.
            if self.line.ends_with(b"\r") && byte != b'\n' {
                self.end_line()?;
            }
            self.line.push(byte);
            if byte == b'\n' || self.line.len() >= LINE_MAX_BYTES {
                self.end_line()?;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<W: Write> Drop for Marked<W> {
    fn drop(&mut self) {
        if self.line.len() > self.mark_bytes {
            let _ = self.end_line(); // the reader may be gone
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_one_mark_however_it_is_written() {
        for size in [1, 3, 100] {
            let mut output = Vec::new();
            let mut marked = Marked::new(7, &mut output);
            for chunk in b"a\n\n1%\r2%\r\nlast".chunks(size) {
                marked.write_all(chunk).unwrap();
            }
            drop(marked);
            assert_eq!(output, b"[7] a\n[7] \n[7] 1%\r[7] 2%\r\n[7] last\n");
        }
    }
}
