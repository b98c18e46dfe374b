//! Derives the public name of a job from the first word of its command.
//!
//! Every user can read the names in the table and in the history, and a command can have secrets.
//! So a word reaches the cluster only if it is known to name a file.

use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use portwarden_run::Word;
use portwarden_table::limits;

/// Length of the program's name in a generated name.
const NAME_STEM_BYTES: usize = 32;

/// Returns the file that a first word names, in `PATH` or in the current directory.
pub(crate) fn find_program(word: &OsStr) -> Option<PathBuf> {
    let dirs = env::var_os("PATH").filter(|_| !word.as_encoded_bytes().contains(&b'/'));
    let in_path = dirs.iter().flat_map(env::split_paths).map(|dir| dir.join(word));
    in_path.chain([word.into()]).find(|path| path.is_file())
}

/// Returns the first word of a command if others may see it, and else an empty one. It is an error
/// if the word is shell syntax. No error has the word.
///
/// A file may be missing now, because an earlier job builds it, or its name has a placeholder.
pub(crate) fn public_word(word: &OsStr) -> Result<&OsStr, String> {
    if find_program(word).is_some() {
        return Ok(word);
    }

    let text = word.to_string_lossy();
    if text.is_empty() {
        return Err("the name of the program is empty".into());
    }
    if let Some(variable) = Word::quoted(&text).assigned_variable() {
        return Err(format!(
            "the command begins with the variable {variable}, and not with a program; set it \
             before `portwarden`, as in `{variable}=… portwarden …`"
        ));
    }

    // An existing directory may have spaces in its name.
    let path = Path::new(&*text);
    let dir = path.ancestors().find(|dir| dir.is_dir());
    let missing = dir.and_then(|dir| path.strip_prefix(dir).ok()).unwrap_or(path);
    if missing.to_string_lossy().contains(char::is_whitespace) {
        return Err("the first word of the command has spaces, and is no program; remove the \
                    quotes around the command, or write `-- sh -c 'COMMAND'`"
            .into());
    }

    let is_plain = |c: char| c.is_alphanumeric() || "-_./{}".contains(c);
    let is_path = text.starts_with(['.', '/']) && text.chars().all(is_plain);
    Ok(if is_path { word } else { OsStr::new("") })
}

/// The file name of a program, in a form that a claim accepts.
pub(crate) fn program_name(program: &OsStr) -> String {
    let file = Path::new(program).file_name().unwrap_or_default().to_string_lossy();
    let mut name = file.replace(char::is_control, "?");
    name.truncate(name.floor_char_boundary(limits::PROGRAM_MAX_BYTES));
    name
}

/// A name such as `python3-5f3a9c01`.
pub(crate) fn generated_name(program: &OsStr) -> String {
    let file = Path::new(program).file_name().unwrap_or_default().to_string_lossy();
    let words = file.split(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c));
    let words = words.map(|word| word.trim_matches(['.', '_'])).filter(|word| !word.is_empty());
    let stem = words.collect::<Vec<_>>().join("-");
    let stem = if stem.is_empty() { "run" } else { &stem };
    format!("{stem:.NAME_STEM_BYTES$}-{:08x}", uuid::Uuid::new_v4().as_fields().0)
}

#[cfg(test)]
mod tests {
    use portwarden_table::InstanceName;

    use super::*;

    #[test]
    fn only_the_name_of_a_file_is_public() {
        let dir = tempfile::Builder::new().prefix("my dir").tempdir().unwrap();
        let (existing, later) = (dir.path().join("a b=c"), dir.path().join("out/train"));
        std::fs::write(&existing, "").unwrap();

        for word in ["sh", "./built/later", "./serve-{port}", existing.to_str().unwrap()] {
            assert_eq!(public_word(word.as_ref()).unwrap(), word);
        }
        for word in ["hf_SECRET", "--key=SECRET", "ab/SECRET", "https://u:SECRET@h", "./a;SECRET"] {
            assert_eq!(public_word(word.as_ref()).unwrap(), "", "{word}");
        }
        public_word(later.as_ref()).unwrap();
        for word in ["", "KEY=a/SECRET", "KEY=SECRET x", "./x --key SECRET", "/bin/sh\tSECRET/a"] {
            assert!(!public_word(word.as_ref()).unwrap_err().contains("SECRET"), "{word}");
        }
    }

    #[test]
    fn generated_name_is_valid_and_has_the_program() {
        let long = "x".repeat(300);
        for (program, stem) in [
            ("/usr/bin/python3.12", "python3.12"),
            ("./_my script+.sh", "my-script-sh"),
            ("[", "run"),
            ("", "run"),
            (&long, &long[..NAME_STEM_BYTES]),
        ] {
            let name = generated_name(OsStr::new(program));
            let (start, random) = name.rsplit_once('-').unwrap();
            assert_eq!((start, random.len()), (stem, 8));
            InstanceName::parse(&name).unwrap();
        }
    }
}
