//! `portwarden doctor`: checks what the first start on this machine needs. It uses no cluster, and
//! changes nothing.

mod gpus;
mod profile;
mod verdict;

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_daemon::paths::is_root;
use portwarden_daemon::up::{self, default_ranges};
use portwarden_identity::unix_account;
use portwarden_probes::{Driver, Host as _, Linux, LocalPorts, SampleRequest};
use portwarden_util::spawn_blocking;
use serde_json::json;
use tokio::time::timeout;

use self::profile::Profile;
use self::verdict::{Check, Verdict};
use crate::error::exit_with;
use crate::globals::Globals;
use crate::layout::wrap;
use crate::output;

/// The command says that it waits for the driver after this time.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);
/// The kernels that `--enforce` needs for GPUs, and for ports.
const LINUX_FOR_GPUS: (u32, u32) = (5, 14);
const LINUX_FOR_PORTS: (u32, u32) = (6, 1);

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden doctor
  # For a bug report: the driver's answers, without names, addresses or UUIDs
  portwarden doctor -o json

It needs neither a cluster nor root. The exit code is 1 if something prevents
ordinary work. Anything that only an option needs is a warning.")]
pub struct Args {}

pub async fn run(_: Args, globals: Globals) -> anyhow::Result<()> {
    let host = Linux::new(Box::new(Driver::patient()));
    let kernel_ports = host.local_ports()?;

    let mut checks = Vec::new();
    let mut profile = None;
    if !is_root() && portwarden_enforce::denies_gpus()? {
        checks.push(Check::new(
            "GPUs",
            Verdict::NotChecked,
            "run as root, because they are enforced",
        ));
    } else {
        let mut sample = spawn_blocking(move || host.look(&SampleRequest::default()));
        let seen = match timeout(PROGRESS_DELAY, &mut sample).await {
            Ok(seen) => seen??,
            Err(_) => {
                output::note("waiting for the GPU driver");
                sample.await??
            }
        };
        checks.extend(gpus::check(&seen)?);
        profile = Some(Profile::of(&seen));
    }

    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    checks.extend([ports(&kernel_ports), enforcement(release.trim()), lingering()?]);

    output::print(globals.output, &json!({ "checks": checks, "profile": profile }), || {
        checks.iter().map(|check| wrap(&check.to_string(), globals.output.width())).join("\n")
    })?;
    exit_with(checks.iter().any(|check| check.verdict == Verdict::Failed).into())
}

fn ports(kernel: &LocalPorts) -> Check {
    let ranges = default_ranges();
    match kernel.warning(&ranges, &up::node_ports()) {
        Some(warning) => {
            Check::new("ports", Verdict::Warning, warning.split_whitespace().join(" "))
        }
        None => {
            let spans =
                ranges.iter().map(|range| format!("{}-{}", range.first, range.last)).join(", ");
            Check::new(
                "ports",
                Verdict::Ok,
                format!("the kernel does not use {spans} for outgoing connections"),
            )
        }
    }
}

/// `release` is the version of the kernel, such as `6.8.0-45-generic`. Its end can name a company,
/// and is not shown.
fn enforcement(release: &str) -> Check {
    let mut numbers = release.split(['.', '-']).map(|number| number.parse().unwrap_or(0));
    let version @ (major, minor) = numbers.next_tuple().unwrap_or((0, 0));
    let needs = |(first, second)| format!("Linux {major}.{minor} is older than {first}.{second}");
    let (verdict, text) = match portwarden_enforce::cgroup_root() {
        Err(error) => {
            (Verdict::Warning, format!("{error}; boot with systemd.unified_cgroup_hierarchy=1"))
        }
        Ok(_) if version < LINUX_FOR_GPUS => {
            (Verdict::Warning, format!("{}; upgrade the kernel", needs(LINUX_FOR_GPUS)))
        }
        Ok(_) if version < LINUX_FOR_PORTS => (
            Verdict::Warning,
            format!("{}, which ports need; use --enforce=gpus", needs(LINUX_FOR_PORTS)),
        ),
        Ok(_) => (Verdict::Ok, format!("Linux {major}.{minor} with cgroup v2")),
    };
    Check::new("--enforce", verdict, text)
}

fn lingering() -> anyhow::Result<Check> {
    let caller = portwarden_probes::accounts::account_of(rustix::process::getuid().as_raw())?;
    let account = unix_account(&caller).unwrap_or(caller);
    let remedy = "run `loginctl enable-linger`";
    let (verdict, text) = if portwarden_jobs::lingers(&account) {
        (Verdict::Ok, "your waiting jobs resume after a reboot".into())
    } else if portwarden_jobs::logout_kills(&account) {
        (Verdict::Warning, format!("a logout kills your jobs; {remedy}"))
    } else {
        (
            Verdict::Warning,
            format!(
                "after a reboot, your waiting jobs resume only at your next login or command; \
                 {remedy}"
            ),
        )
    };
    Ok(Check::new("submit", verdict, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_kernel_and_an_overlap_of_ports_are_only_warnings() {
        for release in ["4.18.0-553.el8", "5.15.0-91-generic"] {
            assert_eq!(enforcement(release).verdict, Verdict::Warning, "{release}");
        }
        let overlap = ports(&LocalPorts { first: 1024, last: 65_535, reserved: Vec::new() });
        assert_eq!(overlap.verdict, Verdict::Warning);
        let spans = format!("={},20000-23999", up::node_ports().iter().sorted().join(","));
        assert!(overlap.to_string().contains(&spans), "{overlap}");
    }
}
