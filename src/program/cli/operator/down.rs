//! `portwarden down`: stops the process of `portwarden up`, and waits until it has ended.

use std::path::PathBuf;

use portwarden_daemon::{down, paths};
use serde_json::json;

use crate::error::{conflict, not_found};
use crate::globals::Globals;
use crate::output;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  portwarden down

Programs that `portwarden run` has started keep running, with their ports and
GPUs. The next `portwarden up` continues with the same allocations.

Exit code 3: nothing runs with the data in --data-dir.
Exit code 4: the `portwarden up` of another user is still running.")]
pub struct Args {
    /// The --data-dir of `portwarden up`, if it had one
    #[arg(long, env = "PORTWARDEN_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let has_default_dir = args.data_dir.is_none();
    let data_dir = args.data_dir.map_or_else(paths::data_dir, Ok)?;

    let holder = down::stop(&data_dir).await?;
    let is_down = format!("portwarden does not run with the data in {}", data_dir.display());
    if holder.is_none() && !has_default_dir {
        return Err(not_found(is_down));
    }
    if holder.is_none()
        && let Some(socket) = paths::find_socket()
    {
        return Err(conflict(format!(
            "portwarden is still running, with the socket {}, for another user or with another \
             --data-dir; if root has started it, use `sudo portwarden down`",
            socket.display()
        )));
    }

    output::print(globals.output, &json!({ "stopped": holder }), || match holder {
        Some(pid) => {
            format!("stopped portwarden (process {pid}); the data is in {}", data_dir.display())
        }
        None => is_down,
    })
}
