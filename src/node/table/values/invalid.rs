//! The error for a value outside its limits, and the checks that many fields share.

use std::fmt;

/// A value that violates a limit. `limit` completes the sentence "must be …".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {value:?} must be {limit}")]
pub struct Invalid {
    pub field: String,
    pub value: String,
    pub limit: String,
}

impl Invalid {
    /// Creates the error. A long `value` is shortened.
    pub fn new(
        field: impl Into<String>,
        value: impl fmt::Display,
        limit: impl Into<String>,
    ) -> Self {
        const SHOWN_CHARS: usize = 80;
        let full = value.to_string();
        let mut shown: String = full.chars().take(SHOWN_CHARS).collect();
        if shown.len() < full.len() {
            shown.push_str(&format!("… ({} bytes)", full.len()));
        }
        Invalid { field: field.into(), value: shown, limit: limit.into() }
    }

    /// Adds the outer field in front of the field, as in `claims[2].ports[0].count`.
    pub fn within(mut self, outer: impl fmt::Display) -> Self {
        self.field = format!("{outer}.{}", self.field);
        self
    }
}

/// Checks a free-form text.
///
/// # Errors
///
/// Fails if the text has more than `max_bytes` bytes, or a control character.
pub fn check_text(field: &str, value: &str, max_bytes: usize) -> Result<(), Invalid> {
    if value.len() > max_bytes {
        return Err(Invalid::new(field, value, format!("at most {max_bytes} bytes")));
    }
    if let Some(c) = value.chars().find(|c| c.is_control()) {
        return Err(Invalid::new(
            field,
            value,
            format!("free of control characters (found {c:?})"),
        ));
    }
    Ok(())
}

/// Checks an amount or the length of a list.
///
/// # Errors
///
/// Fails if `count` is above `max`.
pub fn check_count(field: &str, count: usize, max: usize) -> Result<(), Invalid> {
    if count > max {
        return Err(Invalid::new(field, count, format!("at most {max}")));
    }
    Ok(())
}
