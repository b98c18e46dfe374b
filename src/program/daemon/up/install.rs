//! `portwarden up --install`: lets systemd run the machine, now and after each boot.
//!
//! The command writes `up.toml` and gets the certificates itself, so that the user sees its errors.
//! The unit then needs no join token. It gets the settings from flags and variables as flags, and
//! reads the file of `--config` at each start.
//!
//! The service runs as root, so a user who can replace its program could become root. That is the
//! case after `cargo install` or `uv tool install`, which write to a home directory. The unit then
//! runs a copy that root owns.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use itertools::Itertools as _;
use portwarden_util::{Publish, write_file};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::machine::Machine;
use super::options::Options;
use crate::error::{conflict, usage};
use crate::paths;

const NAME: &str = "portwarden-up.service";
const UNIT: &str = include_str!("portwarden-up.service");
/// The command in [`UNIT`].
const PACKAGED_COMMAND: &str = "/usr/bin/portwarden up";
const PACKAGED_UNITS: &str = "/lib/systemd/system";
const LOCAL_UNITS: &str = "/etc/systemd/system";
/// The directory for a copy of the program. It is in the `PATH` of all users, who need the program
/// too.
const COPY_DIR: &str = "/usr/local/bin";
/// After this time, the installation mentions why the service may not be ready.
const SLOW_START: Duration = Duration::from_secs(10);
const RULES_TIMEOUT: Duration = Duration::from_secs(30);
const RULES_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A service that has started.
pub struct Installed {
    pub unit: &'static str,
    pub is_enforced: bool,
    /// The file that the service runs.
    pub program: PathBuf,
    /// The program of this process, if the service runs a copy of it.
    pub copied_from: Option<PathBuf>,
}

/// Fails if this process cannot install a unit, or if the new unit would lack a setting of the
/// installed one.
pub fn check_possible(options: &Options) -> anyhow::Result<()> {
    if !paths::is_root() {
        return Err(usage("--install needs root: use sudo"));
    }
    // sd_booted(3) makes the same check.
    if !Path::new("/run/systemd/system").is_dir() {
        return Err(conflict("--install: systemd does not run on this host"));
    }
    needs_copy(&std::env::current_exe()?)?;

    let installed = installed_command()?;
    let given =
        format!("{} {}", command_line(Path::new(""), options)?, options.file_flags.join(" "));
    let dropped =
        flag_names(&installed).filter(|name| !flag_names(&given).contains(name)).join(", ");
    if !dropped.is_empty() {
        return Err(conflict(format!(
            "--install: the service runs `{installed}`, and would lose {dropped}; pass these flags \
             again, or first remove them from {LOCAL_UNITS}/{NAME}"
        )));
    }
    Ok(())
}

/// Whether the service runs, starts at boot, and has the command that these options would install.
pub async fn is_done(options: &Options) -> anyhow::Result<bool> {
    let has_same_flags = installed_command()?.ends_with(&command_line(Path::new(""), options)?);
    let holds = async |state| systemctl(&[state, "--quiet", NAME]).await.is_ok();
    Ok(has_same_flags && holds("is-active").await && holds("is-enabled").await)
}

/// Returns the command of the unit that an earlier installation has written, or else that of the
/// package.
fn installed_command() -> anyhow::Result<String> {
    let local = Path::new(LOCAL_UNITS).join(NAME);
    if !local.exists() {
        return Ok(PACKAGED_COMMAND.into());
    }

    let unit =
        fs::read_to_string(&local).with_context(|| format!("cannot read {}", local.display()))?;
    Ok(unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap_or_default().into())
}

/// Returns the `--name` of each `--name=value` in a command line.
fn flag_names(command: &str) -> impl Iterator<Item = &str> {
    command.split([' ', '"', '=']).filter(|word| word.starts_with("--"))
}

/// Writes the unit, and starts it.
pub async fn run(machine: &Machine, options: &Options) -> anyhow::Result<Installed> {
    machine.open(options.join_token_file.as_deref()).await?.close().await;
    machine.check_not_removed().await?;

    let own = std::env::current_exe()?;
    let (program, copied_from) = if needs_copy(&own)? {
        let copy =
            copy_program().with_context(|| format!("cannot copy the program to {COPY_DIR}"))?;
        (copy.clone(), Some(own).filter(|own| *own != copy))
    } else {
        (own, None)
    };
    warn_of_replaceable_config(machine)?;

    let is_enforced = options.enforcement.enforce.is_some();
    write_unit(&command_line(&program, options)?, is_enforced)?;

    systemctl(&["daemon-reload"]).await?;
    start_service().await?;
    wait_for_rules(&machine.worker()).await?;
    Ok(Installed { unit: NAME, is_enforced, program, copied_from })
}

/// Enables the service, and waits until it is ready. The service logs only to the journal, so this
/// explains a long wait.
async fn start_service() -> anyhow::Result<()> {
    let mut starting = pin!(systemctl(&["enable", "--now", NAME]));
    if let Ok(started) = timeout(SLOW_START, &mut starting).await {
        return started;
    }

    warn!(
        "the service is not ready yet, and `journalctl -u {NAME}` has the reason. A node at a new \
         address waits for a majority of the other voters: if most have moved, start them at \
         their old addresses, or use `portwarden recover`"
    );
    starting.await
}

/// Warns if a user other than root can replace the configuration of the service.
fn warn_of_replaceable_config(machine: &Machine) -> anyhow::Result<()> {
    if let Some(config) = &machine.settings.config
        && let Some(open) = open_to_users(&std::path::absolute(config)?)?
    {
        let (config, open) = (config.display(), open.display());
        warn!(
            "the service reads {config} as root, but another user can change {open}; copy the file \
             to /etc/portwarden, and repeat this command with the copy"
        );
    }
    Ok(())
}

/// Writes the unit that runs `command`, and the drop-in for `--enforce`.
fn write_unit(command: &str, is_enforced: bool) -> anyhow::Result<()> {
    let local = Path::new(LOCAL_UNITS).join(NAME);
    // A copy would hide later versions of the package's unit.
    let is_packaged = command == PACKAGED_COMMAND && Path::new(PACKAGED_UNITS).join(NAME).exists();
    if !is_packaged || local.exists() {
        fs::create_dir_all(LOCAL_UNITS)?;
        write_file(&local, &UNIT.replace(PACKAGED_COMMAND, command), 0o644, Publish::Replace)
            .with_context(|| format!("cannot write {}", local.display()))?;
    }

    if is_enforced {
        let drop_ins = local.with_extension("service.d");
        fs::create_dir_all(&drop_ins)?;
        write_file(
            &drop_ins.join("enforce.conf"),
            include_str!("enforce.conf"),
            0o644,
            Publish::Replace,
        )?;
    }
    Ok(())
}

/// Waits until the rules of `--enforce` are in force. The unit is ready earlier, because a boot
/// must not wait for a quorum.
async fn wait_for_rules(worker: &str) -> io::Result<()> {
    let deadline = Instant::now() + RULES_TIMEOUT;
    while portwarden_enforce::is_pending(worker)? {
        if Instant::now() >= deadline {
            warn!("the service has started, but enforces nothing yet; see `journalctl -u {NAME}`");
            break;
        }
        sleep(RULES_CHECK_INTERVAL).await;
    }
    Ok(())
}

/// Whether a user can replace the program. Fails if a user could also replace its copy.
fn needs_copy(program: &Path) -> anyhow::Result<bool> {
    let Some(open) = open_to_users(program)? else { return Ok(false) };
    let Some(also_open) = open_to_users(Path::new(COPY_DIR))? else { return Ok(true) };
    Err(conflict(format!(
        "--install: the service runs as root, but other users can change {}, and a copy below {} \
         too; copy the program to a directory that only root can change, and repeat this command \
         with the copy",
        open.display(),
        also_open.display()
    )))
}

/// Returns the file, or the nearest directory above it, that root does not own or that is writable
/// for a group or for all.
fn open_to_users(file: &Path) -> anyhow::Result<Option<PathBuf>> {
    let cannot_check = || format!("cannot check who can change {}", file.display());
    let target = fs::canonicalize(file).with_context(cannot_check)?;
    for path in file.ancestors().chain(target.ancestors()) {
        let entry = fs::metadata(path).with_context(cannot_check)?;
        // An ACL that lets a user write also sets the bit of the group.
        if entry.uid() != 0 || entry.mode() & 0o022 != 0 {
            return Ok(Some(path.into()));
        }
    }
    Ok(None)
}

/// Copies the running program, even if its file was replaced meanwhile. An earlier copy is replaced
/// atomically. So is a symbolic link, which `write_file` would refuse.
fn copy_program() -> io::Result<PathBuf> {
    let mut temp = tempfile::NamedTempFile::new_in(COPY_DIR)?;
    io::copy(&mut File::open("/proc/self/exe")?, temp.as_file_mut())?;
    temp.as_file().set_permissions(Permissions::from_mode(0o755))?;
    temp.as_file().sync_all()?;
    let copy = Path::new(COPY_DIR).join("portwarden");
    temp.persist(&copy)?;
    Ok(copy)
}

/// Returns the command of the unit.
///
/// A flag would override later changes of the file of `--config`, so the settings of that file get
/// none. A relative path in the file does, because it differs from its absolute form, and the unit
/// has another working directory.
///
/// `up.toml` keeps `--address`, `--join` and `--worker`. The unit needs them only to override the
/// file.
fn command_line(program: &Path, options: &Options) -> anyhow::Result<String> {
    let mut flags = options.flags.clone();
    if flags.iter().any(|flag| flag.starts_with("--config=")) {
        let kept =
            [("address", &options.address), ("join", &options.join), ("worker", &options.worker)];
        flags.extend(
            kept.iter().filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?))),
        );
    }
    let mut words = vec![program.display().to_string(), "up".into()];
    words.extend(flags.into_iter().filter(|flag| !options.file_flags.contains(flag)));
    if let Some(file) = &options.client_config {
        words.push(format!("--client-config={}", std::path::absolute(file)?.display()));
    }
    Ok(words.iter().map(|word| quote(word)).join(" "))
}

/// Quotes a word of a command line as systemd.service(5) describes it.
fn quote(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "/-_.=".contains(c)) {
        word.into()
    } else {
        format!("{word:?}").replace('%', "%%").replace('$', "$$")
    }
}

async fn systemctl(args: &[&str]) -> anyhow::Result<()> {
    let status = Command::new("systemctl").args(args).status().await;
    let status = status.context("cannot run systemctl")?;
    ensure!(status.success(), "`systemctl {}` failed; see `journalctl -u {NAME}`", args.join(" "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_for_systemd() {
        assert_eq!(quote("--data-dir=/srv/pw"), "--data-dir=/srv/pw");
        assert_eq!(quote("/a b/100%/$x\"\n"), r#""/a b/100%%/$$x\"\n""#);
    }
}
