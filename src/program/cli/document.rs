//! The YAML or JSON file of `allocate -f` and `worker apply -f`. JSON is a subset of YAML, so one
//! parser reads both.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use portwarden_util::text;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_saphyr::Error;

use crate::error::usage;

/// More than the largest request that a node accepts.
const DOCUMENT_MAX_BYTES: u64 = 8 << 20;
/// Keys, scalars, lists and mappings.
const DOCUMENT_VALUES_MAX: usize = 1_000_000;
/// The values that aliases repeat; a list or a mapping counts twice. Ten lines of nested aliases
/// can expand to billions.
const ALIASED_VALUES_MAX: usize = 200_000;
const DOCUMENT_DEPTH_MAX: usize = 32;
const QUOTED_LINE_MAX_BYTES: usize = 200;

/// Reads and parses a file, or stdin if `file` is `-`. An error names the file.
pub fn read<T>(file: &str, parse: fn(&str) -> Result<T, String>) -> anyhow::Result<T> {
    let text = match file {
        "-" => text::read(io::stdin(), DOCUMENT_MAX_BYTES),
        _ => text::read_file(Path::new(file), DOCUMENT_MAX_BYTES),
    };
    let parsed = text.map_err(|error| error.to_string()).and_then(|text| parse(&text));
    parsed.map_err(|why| usage(format!("{file}: {why}")))
}

/// Parses a list that is the whole document, or stands under `key`. Errors name the line and
/// column.
pub fn list_or_key<T: DeserializeOwned>(text: &str, key: &str) -> Result<Vec<T>, String> {
    let document = parse(text)?;

    // An unset variable leaves `memory:` without a value, which would mean the whole GPU. The
    // `null` of JSON is deliberate.
    if let Some(path) = find_empty(&document).filter(|path| !path.is_empty())
        && serde_json::from_str::<IgnoredAny>(text).is_err()
    {
        let path = path.trim_start_matches('.');
        return Err(format!("{path}: the value is empty; give one, or leave the key out"));
    }

    match document {
        Value::Array(_) => parse(text),
        Value::Object(keys) if keys.keys().eq([key]) => parse(text)
            .map(|lists: BTreeMap<String, Vec<T>>| lists.into_values().flatten().collect()),
        _ => Err(format!("must be a list, or a mapping with the single key {key:?}")),
    }
}

fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: DOCUMENT_VALUES_MAX,
            max_events: 3 * DOCUMENT_VALUES_MAX,
            max_aliases: ALIASED_VALUES_MAX,
            max_depth: DOCUMENT_DEPTH_MAX,
            // All workers of a fleet may share one anchor.
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: ALIASED_VALUES_MAX,
        },
        // Otherwise the label `gpu: yes` would be a boolean.
        strict_booleans: true,
    };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| describe(&error, text))
}

fn describe(error: &Error, text: &str) -> String {
    let line = error.location().map_or(0, |at| at.line() as usize);
    if let Error::Budget { .. } | Error::AliasReplayLimitExceeded { .. } = error.original_error() {
        return format!(
            "exceeds a limit in line {line}: a file can have {DOCUMENT_VALUES_MAX} values, \
             {ALIASED_VALUES_MAX} of them through aliases, and a depth of {DOCUMENT_DEPTH_MAX}"
        );
    }

    // The library names neither the field nor its value.
    let quoted = line.checked_sub(1).and_then(|at| text.lines().nth(at));
    match quoted.filter(|line| line.len() <= QUOTED_LINE_MAX_BYTES) {
        Some(line) => format!("{}: `{}`", error.without_snippet(), line.trim()),
        None => error.without_snippet().to_string(),
    }
}

/// Returns the path of the first key without a value, such as `[0].gpus.memory`.
fn find_empty(value: &Value) -> Option<String> {
    match value {
        Value::Null => Some(String::new()),
        Value::Array(items) => {
            (0..).zip(items).find_map(|(at, item)| Some(format!("[{at}]{}", find_empty(item)?)))
        }
        Value::Object(keys) => {
            keys.iter().find_map(|(key, value)| Some(format!(".{key}{}", find_empty(value)?)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_read_in_all_its_spellings() {
        for json in ["\t[\"🚀\"]", r#"["\ud83d\ude80"]"#, "{\"key\"\n: [\"🚀\"]}"] {
            assert_eq!(list_or_key(json, "key"), Ok(vec!["🚀".to_string()]), "{json}");
        }
    }

    #[test]
    fn file_from_windows_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}# names\r\n\r\nkey:\r\n- a\r\n\r\n- b\r\n").unwrap();
        let read = read(file.path().to_str().unwrap(), |text| list_or_key::<String>(text, "key"));
        assert_eq!(read.unwrap(), ["a", "b"]);
    }

    #[test]
    fn key_without_a_value_is_refused() {
        let error = list_or_key::<Value>("key:\n- gpus:\n    memory:\n", "key").unwrap_err();
        assert!(error.starts_with("key[0].gpus.memory: the value is empty"), "{error}");
        list_or_key::<Value>(r#"[{"lease": null}]"#, "key").unwrap();
    }

    #[test]
    fn aliases_and_depth_are_limited() {
        let shared = format!("- &a x\n{}", "- *a\n".repeat(1000));
        assert_eq!(list_or_key::<String>(&shared, "key").unwrap().len(), 1001);

        let wide = format!("- &a [{}]\n- [{}]", "x,".repeat(20_000), "*a,".repeat(20_000));
        let mut nested = "- &a0 [x]\n".to_string();
        for level in 1..10 {
            nested += &format!("- &a{level} [{}]\n", format!("*a{},", level - 1).repeat(10));
        }
        for text in [wide, nested, "[".repeat(100) + &"]".repeat(100)] {
            let error = list_or_key::<String>(&text, "key").unwrap_err();
            assert!(
                error.ends_with("200000 of them through aliases, and a depth of 32"),
                "{error}"
            );
        }
    }
}
