//! `portwarden list`: lists allocations. `release`, `stop` and `update` use the same selection.

use std::io::Write as _;

use portwarden_proto::v1;
use portwarden_proto::v1::Phase::{Bound, Lingering, Reserved};
use portwarden_table::WorkerName;
use portwarden_user::Selection;
use prost::Message as _;
use serde::ser::{SerializeSeq as _, Serializer as _};

use crate::globals::Globals;
use crate::layout::Kind::Wide;
use crate::layout::Sheet;
use crate::output::Format;
use crate::{output, parse};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden list --mine
  portwarden list --worker w1 --phase BOUND
  # Find the instance that has this port, on any worker
  portwarden list --port 40001
  portwarden list --phase LINGERING          # with the reason
  portwarden list --selector model=qwen -o json
  portwarden list -o wide                    # also fencing tokens and labels
  # Read from any replica, after it has reached revision 120
  portwarden list --stale --min-revision 120

Exit code 3: the worker that --worker names does not exist.")]
pub struct Args {
    #[command(flatten)]
    selection: SelectionFlags,
    /// Only your own allocations
    #[arg(long)]
    mine: bool,
    /// Read from any replica; the result may be stale
    #[arg(long)]
    stale: bool,
    /// With --stale: wait until the replica has reached this revision
    #[arg(
        long,
        value_name = "REVISION",
        requires = "stale",
        default_value_t = 0,
        help_heading = "Advanced"
    )]
    min_revision: u64,
}

// Flags that select allocations. An allocation must match all of them.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub(crate) struct SelectionFlags {
    /// Only allocations on this worker
    #[arg(long, value_parser = parse::name::<WorkerName>)]
    worker: Option<String>,
    /// Only allocations with these labels; the forms are k=v, k!=v, k in (a,b), k notin (a,b), k,
    /// !k
    #[arg(long, value_parser = parse::selector)]
    selector: Option<String>,
    /// Only allocations in this phase
    #[arg(long, ignore_case = true)]
    #[arg(value_parser = parse::choice(
        ["RESERVED", "BOUND", "LINGERING"],
        [Reserved, Bound, Lingering],
    ))]
    phase: Option<v1::Phase>,
    /// Only allocations whose names have this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Only allocations that have this port
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=65_535))]
    port: Option<u32>,
    /// Only allocations of this user, access token or @team
    #[arg(long)]
    owner: Option<String>,
}

/// The names of the flags of [`SelectionFlags`], for clap's rules on conflicting flags.
pub(crate) const SELECTION: [&str; 6] = ["worker", "selector", "phase", "prefix", "port", "owner"];

impl SelectionFlags {
    pub fn to_selection(&self, mine: bool) -> Selection {
        let SelectionFlags { worker, selector, phase, prefix, port, owner } = self.clone();
        Selection { worker, selector, phase, prefix, port, owner, mine }
    }
}

/// A decoded allocation takes about 2 KiB. So this keeps each page in a smaller form, until it has
/// all of them: the listing can start over, and must not wait for a slow reader of the output.
pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let read = v1::ReadOptions { stale: args.stale, min_revision: args.min_revision };
    let (client, format) = (globals.client()?, globals.output);
    let selection = args.selection.to_selection(args.mine);
    if format == Format::Json {
        print_json(selection.list_pages(&client, read, encode).await?)
    } else {
        let pages = selection.list_pages(&client, read, |page| sheet(format, &page)).await?;
        print_table(format, pages.into_iter().fold(sheet(format, &[]), Sheet::append))
    }
}

pub(crate) fn print(format: Format, allocations: Vec<v1::Allocation>) -> anyhow::Result<()> {
    match format {
        Format::Json => print_json(vec![encode(allocations)]),
        _ => print_table(format, sheet(format, &allocations)),
    }
}

fn encode(allocations: Vec<v1::Allocation>) -> Vec<u8> {
    v1::ListResponse { allocations, ..Default::default() }.encode_to_vec()
}

fn sheet(format: Format, allocations: &[v1::Allocation]) -> Sheet {
    output::allocations(allocations).column(Wide, "UID", |a| &a.uid).into_sheet(format)
}

fn print_json(pages: Vec<Vec<u8>>) -> anyhow::Result<()> {
    output::emit_with(|out| {
        let mut serializer = serde_json::Serializer::pretty(&mut *out);
        let mut array = serializer.serialize_seq(None)?;
        for page in pages {
            for allocation in &v1::ListResponse::decode(page.as_slice())?.allocations {
                array.serialize_element(&output::Allocation(allocation))?;
            }
        }
        array.end()?;
        writeln!(out)
    })
}

fn print_table(format: Format, mut sheet: Sheet) -> anyhow::Result<()> {
    output::emit_with(|out| {
        sheet.lines(format.width()).try_for_each(|line| writeln!(out, "{line}"))
    })
}
