//! Reads the text files that users write: tokens, certificates, settings, claims and templates.
//!
//! The text is UTF-8. Editors on Windows add a byte order mark and end lines with CRLF, and such a
//! file gives the same text as a clean one. Each file has a limit of size, so a path that names a
//! model or `/dev/zero` by mistake is refused at once.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The limit for tokens, certificates, keys and settings.
pub const FILE_MAX_BYTES: u64 = 1 << 20;

/// The message is the end of a sentence that begins with the name of the file. It never has any of
/// the content, which can be a secret.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error("cannot be read: {0}; check the path and its permissions")]
    Unreadable(io::Error),
    #[error("is larger than the limit of {0} bytes")]
    TooLarge(u64),
    #[error("is not UTF-8 text (line {line}); save it with the encoding UTF-8")]
    NotUtf8 { line: usize },
}

impl TextError {
    pub fn is_not_found(&self) -> bool {
        matches!(self, TextError::Unreadable(error) if error.kind() == io::ErrorKind::NotFound)
    }
}

/// Reads a file of at most `max_bytes`: see [`read`].
pub fn read_file(file: &Path, max_bytes: u64) -> Result<String, TextError> {
    read(File::open(file).map_err(TextError::Unreadable)?, max_bytes)
}

/// Reads at most `max_bytes`. The text has no byte order mark, and its lines end with LF.
pub fn read(source: impl Read, max_bytes: u64) -> Result<String, TextError> {
    let mut bytes = Vec::new();
    source.take(max_bytes + 1).read_to_end(&mut bytes).map_err(TextError::Unreadable)?;
    if bytes.len() as u64 > max_bytes {
        return Err(TextError::TooLarge(max_bytes));
    }

    let text = str::from_utf8(&bytes).map_err(|error| TextError::NotUtf8 {
        line: bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count(),
    })?;
    Ok(text.strip_prefix('\u{feff}').unwrap_or(text).replace("\r\n", "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_from_windows_gives_the_clean_text() {
        for saved in ["é\n\nb\n", "\u{feff}é\n\nb\n", "\u{feff}é\r\n\r\nb\r\n", "é\r\n\nb\n"] {
            assert_eq!(read(saved.as_bytes(), 100).unwrap(), "é\n\nb\n", "{saved:?}");
        }
    }

    #[test]
    fn error_names_its_cause() {
        let error = |bytes: &[u8]| read(bytes, 100).unwrap_err().to_string();
        assert!(error(b"\xff\xfea\0").starts_with("is not UTF-8 text (line 1)"));
        assert!(error(b"a\nb\ncaf\xe9\n").starts_with("is not UTF-8 text (line 3)"));
        assert!(read_file(Path::new("/nonexistent"), 100).unwrap_err().is_not_found());
        assert!(!read_file(Path::new("/"), 100).unwrap_err().is_not_found());
    }

    #[test]
    fn endless_source_is_refused_at_the_limit() {
        assert_eq!(read(io::repeat(b'a').take(100), 100).unwrap().len(), 100);
        let error = read(io::repeat(0xff), 100).unwrap_err();
        assert_eq!(error.to_string(), "is larger than the limit of 100 bytes");
    }
}
