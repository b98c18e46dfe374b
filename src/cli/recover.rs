//! `portwarden recover`: creates a new cluster from one surviving node, after the quorum is lost permanently.
//!
//! The command reads the state from the data directory of the survivor, and then does the same as `snapshot
//! restore`. Changes that only the lost nodes had on their disks are gone.
//!
//! If a majority of the old voters could still be alive, starting them loses nothing. So the command first
//! tries to connect to each of them, and refuses in this case unless `--force` is given.

use std::path::PathBuf;

use portwarden_machine::restore::{NewCluster, Survivor};

use super::globals::Globals;
use super::output;
use super::snapshot::print_created;

const USAGE: &str = "\
portwarden recover [OPTIONS] --from <DIR> --data-dir <DIR> --id <ID>
         --initial-cluster <LIST>";

#[derive(Debug, clap::Args)]
#[command(override_usage = USAGE, after_long_help = "\
Examples:
  portwarden recover --from ./n2 --data-dir ./n1 --id 1 \\
    --initial-cluster 1=10.0.0.2:7701

Use this only if the quorum is lost permanently, and there is no newer
backup. Stop the surviving node first. The command only reads its directory.

Changes that the survivor had not received yet are lost, even if they were
acknowledged. Everything else is as after `portwarden snapshot restore`: the
cluster has a new id, every worker is UNVERIFIED, and old tokens are refused.

The new directory of a machine of `portwarden up` also gets its settings and
certificates. Delete the data of all other machines, and let them join again.

The command fails with exit code 4 if enough other members may be alive to form
a majority with the survivor. Start them instead: then nothing is lost. Use
--force if you know that they are gone.")]
pub struct Args {
    /// Data directory of the surviving node, which must be stopped
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    #[command(flatten)]
    cluster: NewCluster,
    /// Continue even if other members may be alive
    #[arg(long)]
    force: bool,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let survivor = Survivor::read(args.from)?;
    if !args.force {
        survivor.check_quorum_is_lost().await?;
    }
    let Survivor { id, table, .. } = &survivor;
    output::note(&format!(
        "recovering the state of node {id}: revision {}, log entry {}; later changes are lost, even if they were \
         acknowledged",
        table.state.revision,
        table.applied.map_or(0, |at| at.index),
    ));
    print_created(&args.cluster, &args.cluster.recover(&survivor)?, globals)
}
