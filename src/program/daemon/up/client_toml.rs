//! Writes `client.toml`, and keeps the changes that users make in it.
//!
//! The file ends with comments that record the values which `up` has written last. A setting
//! belongs to `up` while it has its recorded value. In this file, a new start updates `endpoints`,
//! and leaves `worker` and all comments as they are:
//!
//! ```text
//! endpoints = ["10.0.0.1:7601"]
//! worker = "other"
//! #up: endpoints = ["10.0.0.1:7601"]
//! #up: worker = "gpu1"
//! ```

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use portwarden_util::text::{FILE_MAX_BYTES, read_file};
use portwarden_util::{Publish, check_replaceable, fill_file, write_file};
use toml::{Spanned, Table, Value};

use crate::client_config::ClientConfig;
use crate::paths;

const HEADER: &str = "\
# `portwarden up` has written this file, and every portwarden command reads it.
# Flags and environment variables override it.
";
const RECORD_TITLE: &str =
    "# `portwarden up` updates only the settings that still have these values:";
const RECORD_PREFIX: &str = "#up: ";

/// Returns the settings that `up` has written last, without the changes of users. `None`: there is
/// no file, or somebody else has written it.
pub fn last_written(path: &Path) -> Option<ClientConfig> {
    let text = read_file(path, FILE_MAX_BYTES).ok()?;
    let settings = record_of(&text).or_else(|| text.strip_prefix(HEADER).map(String::from))?;
    ClientConfig::parse(&settings, paths::parent(path)).ok()
}

/// Creates or updates the file. A file without a record is replaced, after it was copied to an
/// unused name. The result is the path of that copy.
pub fn store(config: &ClientConfig, path: &Path) -> io::Result<Option<PathBuf>> {
    check_replaceable(path)?;
    let settings = toml::to_string(config).map_err(io::Error::other)?;
    let existing = match read_file(path, FILE_MAX_BYTES) {
        Err(error) if error.is_not_found() => String::new(),
        text => text.map_err(|error| io::Error::other(format!("it {error}")))?,
    };

    if let Some(record) = record_of(&existing) {
        // The message of the parser could show a secret that a user has put into the file.
        let broken = |_| io::Error::other("it is not valid TOML, so correct or delete it");
        let text = with_record(&merge(&existing, &record, &settings).map_err(broken)?, &settings);
        if record != settings {
            write(path, &text, path.metadata()?.permissions())?;
        }
        return Ok(None);
    }

    let text = format!("{HEADER}{settings}");
    let is_lost = !existing.is_empty() && existing != text;
    let copy = if is_lost { Some(keep_copy(path)?) } else { None };
    paths::create_public_dir(paths::parent(path))?;
    // Every user of the host may read it: it has the paths of the credentials, and no secrets.
    write(path, &with_record(&text, &settings), Permissions::from_mode(0o644))?;
    Ok(copy)
}

fn write(path: &Path, text: &str, permissions: Permissions) -> io::Result<()> {
    write_file(path, text, permissions.mode(), Publish::Replace)?;
    fs::set_permissions(path, permissions) // despite the umask
}

fn record_of(text: &str) -> Option<String> {
    let lines = text.lines().filter_map(|line| line.strip_prefix(RECORD_PREFIX));
    Some(lines.map(|line| format!("{line}\n")).join("")).filter(|record| !record.is_empty())
}

/// Replaces the record in a text.
fn with_record(text: &str, settings: &str) -> String {
    let is_record = |line: &str| line == RECORD_TITLE || line.starts_with(RECORD_PREFIX);
    let rest = text.lines().filter(|line| !is_record(line)).join("\n");
    let record = settings.lines().map(|line| format!("{RECORD_PREFIX}{line}\n")).join("");
    format!("{}\n\n{RECORD_TITLE}\n{record}", rest.trim_end())
}

/// Applies the differences between `record` and `settings` to a text, except for the settings that
/// a user has added, changed or removed there.
fn merge(text: &str, record: &str, settings: &str) -> Result<String, toml::de::Error> {
    let (record, settings): (Table, Table) = (record.parse()?, settings.parse()?);
    let mut text = text.to_string();

    for key in record.keys().chain(settings.keys()).unique() {
        let current: BTreeMap<Spanned<String>, Spanned<Value>> = toml::from_str(&text)?;
        let found = current.iter().find(|(name, _)| name.get_ref() == key);
        if found.map(|(_, value)| value.get_ref()) != record.get(key) {
            continue;
        }

        let line = settings.get(key).map(|value| format!("{key} = {value}")).unwrap_or_default();
        match found {
            Some((name, value)) => text.replace_range(name.span().start..value.span().end, &line),
            None => text = format!("{}\n{line}\n", text.trim_end()),
        }
    }
    Ok(text)
}

/// Copies the file to `client.toml.old`, or else to `client.toml.old2`, and so on.
fn keep_copy(path: &Path) -> io::Result<PathBuf> {
    let mut copy = path.with_extension("toml.old");
    let mut number = 1;
    while copy.symlink_metadata().is_ok() {
        number += 1;
        copy = path.with_extension(format!("toml.old{number}"));
    }

    let mut original = fs::File::open(path)?;
    let mode = original.metadata()?.permissions().mode();
    fill_file(&copy, mode, Publish::Create, |file| io::copy(&mut original, file).map(drop))?;
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(endpoints: &[&str]) -> ClientConfig {
        ClientConfig {
            socket: Some("/run/a.sock".into()),
            endpoints: endpoints.iter().map(ToString::to_string).collect(),
            worker: Some("gpu1".into()),
            ..ClientConfig::default()
        }
    }

    #[test]
    fn changes_of_a_user_stay_while_the_other_settings_are_updated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("portwarden/client.toml");
        store(&config(&[]), &path).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o644);

        let edited = fs::read_to_string(&path)
            .unwrap()
            .replace("\nworker = \"gpu1\"", "\nworker = 'other' # mine")
            .replace("\nsocket", "\n# socket");
        let edited = format!("\u{feff}# first\n{edited}ca = \"/ca.crt\"\n").replace('\n', "\r\n");
        fs::write(&path, edited).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();

        for endpoints in [&[][..], &["a:1"], &["a:1", "b:1"], &[]] {
            let of_up = config(endpoints);
            assert_eq!(store(&of_up, &path).unwrap(), None);
            assert_eq!(last_written(&path).unwrap(), of_up);

            let (ca, worker) = (Some("/ca.crt".into()), Some("other".into()));
            let expected = ClientConfig { socket: None, ca, worker, ..of_up };
            assert_eq!(ClientConfig::load(Some(&path)).unwrap(), expected);
        }
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.contains("# first") && text.contains("'other' # mine"), "{text}");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    }

    #[test]
    fn edit_with_a_mistake_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        store(&config(&[]), &path).unwrap();
        let broken = fs::read_to_string(&path).unwrap() + "ca = ca.crt\n";
        fs::write(&path, &broken).unwrap();

        assert!(store(&config(&["a:1"]), &path).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), broken);
    }

    #[test]
    fn each_file_without_a_record_is_kept_as_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        let texts = ["broken".into(), format!("{HEADER}worker = \"other\"\n")];
        let copies = texts.each_ref().map(|text| {
            fs::write(&path, text).unwrap();
            store(&config(&[]), &path).unwrap().unwrap()
        });

        assert_eq!(copies.map(|copy| fs::read_to_string(copy).unwrap()), texts);
        assert_eq!(ClientConfig::load(Some(&path)).unwrap(), config(&[]));
        assert!(store(&config(&[]), dir.path()).is_err(), "a directory is not replaced");
    }

    #[test]
    fn unchanged_file_of_an_earlier_version_needs_no_copy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        fs::write(&path, format!("{HEADER}socket = \"/run/a.sock\"\nworker = \"gpu1\"\n")).unwrap();

        assert_eq!(last_written(&path), Some(config(&[])));
        assert_eq!(store(&config(&[]), &path).unwrap(), None);
    }
}
