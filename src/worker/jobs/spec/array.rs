//! The indexes of an array, in the syntax of Slurm's `--array`.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::num::NonZero;
use std::str::FromStr;

use portwarden_run::replace_placeholders;
use serde::{Deserialize, Serialize};

/// Most jobs in one array. They wait on one lease, which holds 4096 requests.
const ARRAY_JOBS_MAX: usize = 4000;
/// The placeholder for the index of a job in its array.
pub const INDEX: &str = "{i}";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Array {
    pub indexes: BTreeSet<u32>,
    /// The number of jobs that may run at the same time.
    pub throttle: Option<NonZero<usize>>,
}

impl FromStr for Array {
    type Err = String;

    fn from_str(text: &str) -> Result<Array, String> {
        const FORMS: &str =
            "must be like 1-200, 1,5,9, 0-90:10 (steps of 10) or 1-200%4 (4 at a time)";
        let (spans, throttle) = match text.split_once('%') {
            Some((spans, throttle)) => (spans, Some(throttle.parse().map_err(|_| FORMS)?)),
            None => (text, None),
        };
        let mut indexes = BTreeSet::new();
        for span in spans.split(',') {
            indexes.extend(parse_span(span).ok_or(FORMS)?.take(ARRAY_JOBS_MAX + 1));
        }
        if indexes.len() > ARRAY_JOBS_MAX {
            return Err(format!("must have at most {ARRAY_JOBS_MAX} jobs; submit several arrays"));
        }
        Ok(Array { indexes, throttle })
    }
}

fn parse_span(text: &str) -> Option<impl Iterator<Item = u32>> {
    let (span, step) = text.split_once(':').unwrap_or((text, "1"));
    let (first, last) = span.split_once('-').unwrap_or((span, span));
    let span = first.parse::<u32>().ok()?..=last.parse().ok()?;
    let step: NonZero<usize> = step.parse().ok()?;
    (!span.is_empty()).then(|| span.step_by(step.get()))
}

/// Replaces the placeholder for the index, except in a shell's `${i}`. `{{i}}` stands for a literal
/// `{i}`.
pub fn with_index(word: &OsStr, index: u32) -> OsString {
    replace_placeholders(word, |inside| (inside == b"i").then(|| index.to_string().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_has_lists_steps_a_throttle_and_a_limit() {
        let array: Array = "7,0-20:10,7-8%2".parse().unwrap();
        assert_eq!((array.indexes, array.throttle), ([0, 7, 8, 10, 20].into(), NonZero::new(2)));
        "1-4000".parse::<Array>().unwrap();
        for invalid in ["", "2-1", "1-", "1-2:0", "1%0", "0-4000", "0-4294967295"] {
            invalid.parse::<Array>().expect_err(invalid);
        }
    }

    #[test]
    fn index_is_replaced_except_in_a_shell_variable_or_double_braces() {
        assert_eq!(with_index("{i}/{port}-{i} ${i} {{i}}".as_ref(), 12), "12/{port}-12 ${i} {i}");
        assert_eq!(with_index("{{port}}".as_ref(), 12), "{{port}}");
    }
}
