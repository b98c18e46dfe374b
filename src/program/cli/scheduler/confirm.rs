//! `portwarden confirm`: confirms that an instance runs. Its allocation changes from `RESERVED` to
//! `BOUND`.
//!
//! A confirmation can contain a liveness handle: a process, a cgroup or a container. The agent of
//! the worker then detects the end of the instance by this handle, and not by its ports.

use clap::ArgGroup;
use portwarden_probes as probes;
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;

use crate::error::{USAGE, fenced_by, usage, with_hint};
use crate::globals::Globals;
use crate::{output, parse};

#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("handle").args(["pid", "cgroup", "container"])),
    after_long_help = "Examples:
  portwarden confirm qwen-0 --token 7
  # Only if the allocation has not changed since version 9
  portwarden confirm qwen-0 --token 7 --version 9
  portwarden confirm qwen-0 --token 7 --pid 4242     # on the worker itself
  # Keep a LINGERING allocation, on a new lease
  portwarden confirm qwen-0 --token 7 --lease 12

Use --pid, --cgroup or --container to tell the worker's agent how to find the
instance. The allocation is then reclaimed when the instance has ended. Without
these flags, it is reclaimed after its ports have been closed for some time."
)]
pub struct Args {
    #[command(flatten)]
    holder: parse::Holder,
    /// Move the allocation to this lease
    #[arg(long, value_name = "ID", allow_negative_numbers = true, value_parser = parse::id())]
    lease: Option<u64>,
    /// Process of the instance; the instance ends with it
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pid: Option<u32>,
    /// Start time of the process: field 22 of /proc/PID/stat [default: read from there]
    #[arg(long, value_name = "TICKS", requires = "pid", help_heading = "Advanced")]
    start_ticks: Option<u64>,
    /// Cgroup of the instance; a path below the root of the cgroup file system. The instance ends
    /// with its last process
    #[arg(long, value_name = "PATH")]
    cgroup: Option<String>,
    /// Container of the instance; its id has 12 to 64 hexadecimal digits in lower case
    #[arg(long, value_name = "ID")]
    container: Option<String>,
    /// Boot id of the worker where the instance runs [default: that of this machine]
    #[arg(long, value_name = "ID", requires = "handle", help_heading = "Advanced")]
    boot_id: Option<String>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let liveness = args.liveness()?;
    let parse::Holder { name, token, version } = args.holder;
    let lease = args.lease.unwrap_or(0);
    let request = v1::ConfirmRequest { name, token, version, lease, liveness, ready: None };
    let response = globals.client()?.confirm_with(request).await.map_err(fenced_by(token))?;
    output::print_grant(globals.output, &response.allocation.unwrap_or_default())
}

/// Reads the start time of the process of `--pid`.
pub(crate) fn start_ticks(pid: u32) -> anyhow::Result<u64> {
    let hint = "run this command on the machine of the process, while the process runs";
    let unreadable =
        |error| with_hint(USAGE, format!("--pid: cannot read process {pid}: {error}"), hint);
    probes::start_ticks(pid).map_err(unreadable)
}

impl Args {
    /// Builds the liveness handle. For `--pid` it also contains the start time, because the system
    /// reuses pids.
    fn liveness(&self) -> anyhow::Result<Option<v1::Liveness>> {
        let handle = match (self.pid, &self.cgroup, &self.container) {
            (Some(pid), ..) => {
                let start_ticks = self.start_ticks.map_or_else(|| start_ticks(pid), Ok)?;
                Handle::Process(v1::Process { pid, start_ticks })
            }
            (_, Some(path), _) => Handle::Cgroup(path.clone()),
            (.., Some(id)) => Handle::Container(id.clone()),
            _ => return Ok(None),
        };
        let boot_id = match &self.boot_id {
            Some(id) => id.clone(),
            None => probes::boot_id().map_err(|e| usage(format!("--boot-id: {e}")))?,
        };
        Ok(Some(v1::Liveness { boot_id, handle: Some(handle) }))
    }
}
