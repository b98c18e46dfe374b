//! `portwarden up --install`: lets systemd run the machine, now and after each boot.
//!
//! The command writes `up.toml` and gets the certificates itself, so that the user sees its errors.
//! The unit then needs no join token. It gets the settings from flags and variables as flags, and
//! reads the file of `--config` at each start. An operator may have edited an installed unit, so a
//! later installation replaces only its command.
//!
//! The service runs as root, so a user who can replace its program could become root. That is the
//! case after `cargo install` or `uv tool install`, which write to a home directory. The unit then
//! runs a copy that root owns.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use itertools::Itertools as _;
use portwarden_util::text::{FILE_MAX_BYTES, read_file};
use portwarden_util::{Publish, write_file};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::machine::Machine;
use super::options::Options;
use super::unit::{self, flag_names};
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
    let own = std::env::current_exe()?;
    let program = if needs_copy(&own)? { check_copy()? } else { own };

    let installed = installed_command()?;
    let command = command_line(&program, options)?;
    let mut given = flag_names(&command);
    given.extend(options.file_flags.iter().filter_map(|flag| flag.split('=').next()));
    let dropped = flag_names(&installed).iter().filter(|name| !given.contains(name)).join(", ");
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

fn installed_command() -> anyhow::Result<String> {
    let unit = installed_unit()?;
    let command = unit::command_of(&unit);
    Ok(command.map_err(|why| conflict(format!("--install: {LOCAL_UNITS}/{NAME}: {why}")))?.into())
}

/// Returns the unit that an earlier installation has written, or else that of the package.
fn installed_unit() -> anyhow::Result<String> {
    let local = Path::new(LOCAL_UNITS).join(NAME);
    if !local.exists() {
        return Ok(UNIT.into());
    }
    read_file(&local, FILE_MAX_BYTES).map_err(|error| usage(format!("{} {error}", local.display())))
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
        let text = unit::with_command(&installed_unit()?, command);
        write_file(&local, &text, 0o644, Publish::Replace)
            .with_context(|| format!("cannot write {}", local.display()))?;
    }

    let drop_in = local.with_extension("service.d").join("enforce.conf");
    if is_enforced && !drop_in.exists() {
        fs::create_dir_all(paths::parent(&drop_in))?;
        write_file(&drop_in, include_str!("enforce.conf"), 0o644, Publish::Create)?;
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

/// Returns the path for the copy of the program. Fails if a file is there that cannot be an earlier
/// copy, such as a script that wraps the program.
fn check_copy() -> anyhow::Result<PathBuf> {
    let copy = Path::new(COPY_DIR).join("portwarden");
    if copy.symlink_metadata().is_ok_and(|entry| entry.is_file()) {
        let mut start = Vec::new();
        File::open(&copy)?.take(4).read_to_end(&mut start)?;
        if start != b"\x7fELF" {
            return Err(conflict(format!(
                "--install: the service needs a copy of the program at {}, which is another file; \
                 move that file away",
                copy.display()
            )));
        }
    }
    Ok(copy)
}

/// Copies the running program, even if its file was replaced meanwhile. An earlier copy is replaced
/// atomically. So is a symbolic link, which `write_file` would refuse.
fn copy_program() -> anyhow::Result<PathBuf> {
    let copy = check_copy()?;
    let mut temp = tempfile::NamedTempFile::new_in(COPY_DIR)?;
    io::copy(&mut File::open("/proc/self/exe")?, temp.as_file_mut())?;
    temp.as_file().set_permissions(Permissions::from_mode(0o755))?;
    temp.as_file().sync_all()?;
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
    let mut words = vec!["up".to_string()];
    words.extend(flags.into_iter().filter(|flag| !options.file_flags.contains(flag)));
    if let Some(file) = &options.client_config {
        words.push(format!("--client-config={}", std::path::absolute(file)?.display()));
    }
    unit::command_line(program, &words)
}

async fn systemctl(args: &[&str]) -> anyhow::Result<()> {
    let status = Command::new("systemctl").args(args).status().await;
    let status = status.context("cannot run systemctl")?;
    ensure!(status.success(), "`systemctl {}` failed; see `journalctl -u {NAME}`", args.join(" "));
    Ok(())
}
