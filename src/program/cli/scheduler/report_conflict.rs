//! `portwarden report-conflict`: reports that another program uses an allocated port, and gets
//! another port.

use portwarden_proto::v1;

use crate::error::{NOTHING_FITS, failure, fenced_by};
use crate::globals::Globals;
use crate::output::{Format, json_objects};
use crate::{output, parse};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden report-conflict qwen-0 --token 7 --port 40001

Report a port only if binding it failed with \"address in use\". The cluster
quarantines the port, and replaces it with a free one from the same range.

If there is no replacement, the allocation is reclaimed, and the exit code is 5.
This happens if the port was requested by its number, or if the range has no
free ports left.")]
pub struct Args {
    #[command(flatten)]
    holder: parse::Holder,
    /// The port that another program uses
    #[arg(long, allow_negative_numbers = true, value_parser = parse::port)]
    port: u32,
}

json_objects! {
    /// The JSON of `report-conflict`.
    Swapped(r: v1::ReportConflictResponse) {
        reclaimed, reason,
        allocation: r.allocation.as_ref().map(output::Allocation),
        revision,
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let Args { holder: parse::Holder { name, token, version }, port } = args;
    let client = globals.client()?;
    let response =
        client.report_conflict(&name, token, version, port).await.map_err(fenced_by(token))?;
    if !response.reclaimed || globals.output == Format::Json {
        let table = || output::grants(&response.allocation).render(globals.output);
        output::print(globals.output, &Swapped(&response), table)?;
    }
    if response.reclaimed {
        let reason = response.reason;
        let text = format!(
            "{name} was reclaimed: {reason}; the port is quarantined now, so allocate again"
        );
        return Err(failure(NOTHING_FITS, text));
    }
    Ok(())
}
