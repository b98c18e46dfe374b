//! Keeps the text of other users from controlling a terminal.
//!
//! Names of processes, labels and reasons can appear in any result, error or log line. So the code
//! that builds a text does not clean it: stdout and stderr are written through [`Escaping`]. Only a
//! layout calls [`printable`] earlier, because it measures its cells and must keep each on one
//! line.

use std::io::{self, Write};

/// Escapes control characters, and the characters that reorder the following text. The escapes are
/// those of JSON, such as `\u001b`, so a JSON document keeps its value.
pub fn printable(text: &str) -> String {
    escape(text, &[])
}

fn escape(text: &str, allowed: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        let reorders = matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if (c.is_control() || reorders) && !allowed.contains(&c) {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// A writer that makes its text [`printable`], except for line breaks and tabs. Each write must
/// have whole characters.
pub struct Escaping<W>(pub W);

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Unlike `all`, this loop is vectorised.
        let is_plain = |all, byte: &u8| all & matches!(byte, b' '..=b'~' | b'\n');
        if bytes.iter().fold(true, is_plain) {
            self.0.write_all(bytes)?;
        } else {
            self.0.write_all(escape(&String::from_utf8_lossy(bytes), &['\n', '\t']).as_bytes())?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_line_breaks_and_tabs_pass_and_not_in_a_cell() {
        let mut out = Escaping(Vec::new());
        write!(out, "\x1b[2J\r\u{9b}\u{202e}長\n\t").unwrap();
        assert_eq!(out.0, "\\u001b[2J\\u000d\\u009b\\u202e長\n\t".as_bytes());
        assert_eq!(printable("a\nb"), "a\\u000ab");
    }
}
