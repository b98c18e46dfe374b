//! `portwarden get`: shows one allocation with all its details.

use portwarden_proto::v1;
use portwarden_table::InstanceName;

use super::error::not_found;
use super::globals::Globals;
use super::layout::Kind::Wide;
use super::output::Format;
use super::queue::{self, Named};
use super::{account, output, parse};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden get qwen-0
  portwarden get qwen-0 -o json

If the allocation was reclaimed or released by force a short time ago, the error
contains the reason (exit code 3), and `portwarden history` shows the time. For
a request that still waits, the error contains its place in the queue (also 3).")]
pub struct Args {
    /// Name of the instance
    #[arg(value_parser = parse::name::<InstanceName>)]
    name: String,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = globals.client()?;
    let name = account::resolve(&client, &args.name).await?;
    let allocation = match queue::look_up(&client, &name).await? {
        Named::Granted(allocation) => *allocation,
        Named::Waiting(request) => return Err(not_found(request.to_string())),
    };
    let has_uid = globals.verbose || globals.output == Format::Wide;
    output::print(globals.output, &output::Allocation(&allocation), || text(&allocation, has_uid))
}

/// Shows the columns of `list -o wide` and further details, each on a line. The uid is optional, because that of
/// `portwarden run` is a long series of raw numbers.
fn text(allocation: &v1::Allocation, has_uid: bool) -> String {
    let deadline = |a: &v1::Allocation| match (a.phase(), a.confirm_within_ms) {
        (v1::Phase::Reserved, ms @ 1..) => format!("{} of its last change", output::duration(ms)),
        _ => String::new(),
    };
    output::allocations([allocation])
        .column(Wide, "SLOT", |a| &a.slot)
        .column(Wide, "TIME LIMIT", |a| output::time_limit(a.time_ms))
        .column(Wide, "PRIORITY", |a| a.priority)
        .column(Wide, "GRANTED BY", |a| &a.granted_by)
        .column(Wide, "CONFIRM WITHIN", deadline)
        .column(Wide, "HANDLE", |a| a.handle().map(ToString::to_string).unwrap_or_default())
        .column(Wide, "REPLACED PORTS", |a| output::unless_zero(a.swaps.into()))
        .column(Wide, "UID", |a| if has_uid { a.uid.as_str() } else { "" })
        .describe(Format::Wide)
}
