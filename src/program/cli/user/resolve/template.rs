//! `resolve --template`: keeps a file current, and runs a command after each change.
//!
//! Only one command runs at a time. Changes that arrive meanwhile become one update.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io::{self, Cursor, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use minijinja::syntax::SyntaxConfig;
use minijinja::value::Serde;
use minijinja::{AutoEscape, Environment, ErrorKind, UndefinedBehavior, context};
use portwarden_util::{Publish, fill_file, text};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Instance, Instances};
use crate::error::usage;
use crate::output;

/// A command that takes longer is killed, because it delays all later changes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before a failed update is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Minimum pause between two updates, so that a hundred new instances do not cause a hundred
/// reloads.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
const TEMPLATE_MAX_BYTES: u64 = 64 << 10;
/// The time to compile an expression grows with the square of its length.
const TAG_MAX_BYTES: usize = 4 << 10;
/// The compiler recurses once for each `elif` and each operator, which can be a single byte. The
/// kernel only provides the pages of a stack that are used.
const STACK_BYTES_PER_BYTE: usize = 8 << 10;
/// Instructions of one rendering. A loop needs about 20 for each instance.
const RENDER_STEPS_MAX: u64 = 10_000_000;
const RENDERED_MAX_BYTES: usize = 16 << 20;

pub(super) struct Template {
    environment: Environment<'static>,
    /// The path of the template, which is its name in `environment` and in errors.
    name: String,
    to: PathBuf,
    command: Vec<OsString>,
}

impl Template {
    /// Reads a template, and checks its syntax.
    pub fn load(from: &Path, to: PathBuf, command: Vec<OsString>) -> anyhow::Result<Template> {
        let name = from.display().to_string();
        let source = text::read_file(from, TEMPLATE_MAX_BYTES)
            .map_err(|error| usage(format!("--template: {name} {error}")))?;
        if longest_tag(&source) > TAG_MAX_BYTES {
            return Err(usage(format!(
                "--template: {name} has a tag longer than the limit of {TAG_MAX_BYTES} bytes"
            )));
        }
        if is_same_file(from, &to) {
            let to = to.display();
            return Err(usage(format!("--to: {to} is the template itself; name another file")));
        }

        let mut environment = Environment::new();
        environment.set_syntax(SyntaxConfig::builder().keep_trailing_newline(true).build()?);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        // Otherwise a misspelled variable would look like an empty list.
        environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
        environment.set_fuel(Some(RENDER_STEPS_MAX));
        let environment = compile(environment, name.clone(), source)?;
        Ok(Template { environment, name, to, command })
    }

    /// Applies each change of the instances. Returns only if the file cannot be written the first
    /// time.
    pub async fn keep_current(self, mut current: watch::Receiver<Instances>) -> anyhow::Error {
        let (mut written, mut needs_command) = (None, false);
        let mut reported = String::new();
        loop {
            let instances = current.borrow_and_update().clone().unwrap_or_default();
            let mut result =
                self.write(&instances, &mut written).map(|is_new| needs_command |= is_new);
            match result {
                Err(error) if written.is_none() => return error,
                Ok(()) if needs_command => {
                    result = self.run_command().await;
                    needs_command = result.is_err();
                    sleep(UPDATE_INTERVAL).await;
                }
                _ => {}
            }

            let failure = result.err().map_or(String::new(), |error| format!("{error:#}"));
            if !failure.is_empty() && failure != reported {
                output::note(&format!("{failure}; retrying"));
            }

            let pause = if failure.is_empty() { Duration::MAX } else { RETRY_DELAY };
            reported = failure;
            let _ = timeout(pause, current.changed()).await; // both outcomes lead to an update
        }
    }

    fn render(&self, instances: &[Instance]) -> anyhow::Result<String> {
        let template = self.environment.get_template(&self.name)?;
        let mut buffer = Cursor::new(vec![0; RENDERED_MAX_BYTES].into_boxed_slice());
        let context = context! { instances => Serde(instances) };
        if let Err(error) = template.render_captured_to(context, &mut buffer) {
            let why = match error.kind() {
                ErrorKind::OutOfFuel => format!("it needs more than {RENDER_STEPS_MAX} steps"),
                ErrorKind::WriteFailure => {
                    format!("its result is larger than the limit of {RENDERED_MAX_BYTES} bytes")
                }
                _ => error.to_string(),
            };
            return Err(usage(format!("--template: {why}")));
        }
        Ok(str::from_utf8(&buffer.get_ref()[..buffer.position() as usize])?.into())
    }

    /// Replaces the file, unless `written` already has its new text. Returns true if it did.
    fn write(&self, instances: &[Instance], written: &mut Option<String>) -> anyhow::Result<bool> {
        let text = self.render(instances)?;
        if written.as_ref() == Some(&text) {
            return Ok(false);
        }
        let to = self.to.display();
        replace(&self.to, &text).with_context(|| format!("cannot write {to}"))?;
        output::note(&format!("wrote {to}; instances: {}", instances.len()));
        *written = Some(text);
        Ok(true)
    }

    async fn run_command(&self) -> anyhow::Result<()> {
        let Some((program, arguments)) = self.command.split_first() else { return Ok(()) };
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
        let program = program.display();
        let status = timeout(COMMAND_TIMEOUT, command.status()).await.ok().with_context(|| {
            format!("{program} was killed after {} s", COMMAND_TIMEOUT.as_secs())
        })?;
        let status = status.with_context(|| format!("cannot start {program}"))?;
        ensure!(status.success(), "{program} failed with {status}");
        Ok(())
    }
}

/// Returns the length of the longest `{{ … }}` or `{% … %}`.
fn longest_tag(source: &str) -> usize {
    let parts = source.split_inclusive("}}").flat_map(|part| part.split_inclusive("%}"));
    let tags = parts.flat_map(|part| ["{{", "{%"].map(|open| Some(part.len() - part.find(open)?)));
    tags.flatten().max().unwrap_or(0)
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    let id = |file| fs::metadata(file).ok().map(|found| (found.dev(), found.ino()));
    id(a).is_some_and(|a| id(b) == Some(a))
}

/// Adds a template to the environment, on a stack that is large enough for any text of its size.
#[expect(clippy::disallowed_types, reason = "tokio's threads all have the same size of stack")]
fn compile(
    mut environment: Environment<'static>,
    name: String,
    source: String,
) -> anyhow::Result<Environment<'static>> {
    let stack_bytes = (2 << 20) + source.len() * STACK_BYTES_PER_BYTE;
    let add = move || environment.add_template_owned(name, source).map(|()| environment);
    let compiler = thread::Builder::new().stack_size(stack_bytes).spawn(add)?;
    let added = compiler.join().ok().context("the compiler of the template has panicked")?;
    added.map_err(|error| usage(format!("--template: {error}")))
}

/// Replaces a file atomically. It keeps its mode and, if this process may set them, its owner and
/// group. Otherwise the program that reads it could lose access.
fn replace(file: &Path, text: &str) -> io::Result<()> {
    let old = fs::metadata(file).ok();
    let mode = old.as_ref().map_or(0o644, |old| old.mode() & 0o777);
    fill_file(file, mode, Publish::Replace, |new| {
        if let Some(old) = old {
            let _ = fchown(&*new, None, Some(old.gid()));
            let _ = fchown(&*new, Some(old.uid()), None);
            new.set_permissions(Permissions::from_mode(mode))?; // the umask has removed bits
        }
        new.write_all(text.as_bytes())
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    fn rendered(source: &str) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, source).unwrap();
        let template = Template::load(file.path(), "/nonexistent".into(), Vec::new());
        template.and_then(|template| template.render(&[])).map_err(|error| error.to_string())
    }

    #[test]
    fn template_from_windows_gives_the_clean_result() {
        assert_eq!(rendered("\u{feff}a {{ 1 }};\r\nb;\r\n").unwrap(), "a 1;\nb;\n");
    }

    #[test]
    fn template_beyond_a_limit_is_refused() {
        let sum = |additions| format!("{{{{ 0{} }}}}", "+1".repeat(additions));
        assert_eq!(rendered(&sum(2_000)).unwrap(), "2000");
        let branches = format!("{{%if 0%}}{}{{%endif%}}", "{%elif 0%}".repeat(6_500));
        assert_eq!(rendered(&branches).unwrap(), "");

        let repeated = |body: &str| {
            let each = "{% for _ in range(99999) %}";
            format!("{each}{each}{body}{{% endfor %}}{{% endfor %}}")
        };
        for (source, limit) in [
            (sum(30_000), "the limit of 4096 bytes"),
            (sum(200_000), "the limit of 65536 bytes"),
            (repeated(""), "more than 10000000 steps"),
            (repeated(&"x".repeat(1000)), "the limit of 16777216 bytes"),
        ] {
            let error = rendered(&source).unwrap_err();
            assert!(error.ends_with(limit), "{error}");
        }
    }

    #[test]
    fn template_is_not_its_own_target() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        fs::write(path("file"), "text").unwrap();
        symlink("file", path("link")).unwrap();
        symlink(".", path("here")).unwrap();
        for (from, to) in [("file", "file"), ("link", "file"), ("file", "here/file")] {
            let error = Template::load(&path(from), path(to), Vec::new()).err().unwrap();
            assert!(error.to_string().contains("is the template itself"), "{error}");
        }
    }

    #[test]
    fn file_keeps_its_mode_and_owner_and_a_link_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        replace(&file, "first").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o662)).unwrap();
        let _ = chown(&file, Some(1), Some(2)); // only root can
        let access =
            || fs::metadata(&file).map(|meta| (meta.mode(), meta.uid(), meta.gid())).unwrap();
        let before = access();
        replace(&file, "second").unwrap();
        assert_eq!(access(), before);

        symlink(&file, &link).unwrap();
        assert!(replace(&link, "third").is_err());
        assert!(link.is_symlink());
        assert_eq!(fs::read_to_string(&file).unwrap(), "second");
    }
}
