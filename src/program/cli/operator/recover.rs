//! `portwarden recover`: creates a new cluster from one surviving node, after the quorum is lost
//! permanently.
//!
//! The command reads the state from the data directory of the survivor, and then does the same as
//! `snapshot restore --replace`, by default in the same directory. Changes that only the lost nodes
//! had on their disks are gone.
//!
//! If a majority of the old voters could still be alive, starting them loses nothing. So the
//! command first tries to connect to each of them, and refuses in this case unless `--force` is
//! given.

use std::path::PathBuf;

use portwarden_daemon::parse::InitialCluster;
use portwarden_daemon::paths;
use portwarden_daemon::restore::{Created, NewCluster, Survivor};

use crate::globals::Globals;
use crate::operator::snapshot::{note_old_cluster, print_created};
use crate::output;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  # In place, after `portwarden down`; then start the machine as usual
  portwarden recover

  # Into a new directory, with other ids or addresses
  portwarden recover --from ./n2 --data-dir ./n1 --id 1 \\
    --initial-cluster 1=10.0.0.2:7701

Use this only if the quorum is lost permanently, and there is no newer
backup. Stop the surviving node first. It becomes the only member of a new
cluster, and keeps its id, addresses, settings and certificates. The old data
moves to the subdirectory replaced-CLUSTER_ID, on which no node can start.

Changes that the survivor had not received yet are lost, even if they were
acknowledged. Everything else is as after `portwarden snapshot restore`: the
cluster has a new id, every worker is UNVERIFIED, and old fencing tokens are
refused.

The other nodes must stay off until you have moved their data away. Then let
them join again. Clients that have used the new cluster refuse the old one, but
nothing can keep it from granting the same ports and GPUs to other clients.

The command fails with exit code 4 if enough other members may be alive to form
a majority with the survivor. Start them instead: then nothing is lost. Use
--force if you know that they are gone.")]
pub struct Args {
    /// Data directory of the stopped node; with --from, the new directory [default: that of
    /// `portwarden up`]
    #[arg(long, env = "PORTWARDEN_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Read the surviving node here; this directory stays as it is
    #[arg(long, value_name = "DIR", requires_all = ["data_dir", "id", "initial_cluster"])]
    from: Option<PathBuf>,
    /// With --from: the lowest id in --initial-cluster
    #[arg(long, requires = "from")]
    id: Option<u64>,
    /// With --from: the new nodes; ids and peer addresses, as in
    /// 1=HOST:PORT,2=HOST:PORT,3=HOST:PORT
    #[arg(long, value_name = "LIST", requires = "from")]
    initial_cluster: Option<InitialCluster>,
    /// Continue even if other members may be alive
    #[arg(long)]
    force: bool,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let data_dir = args.data_dir.map_or_else(paths::data_dir, Ok)?;
    let survivor = match &args.from {
        Some(from) => Survivor::read(from)?,
        None => Survivor::read_own(&data_dir)?,
    };
    if !args.force {
        survivor.check_quorum_is_lost().await?;
    }

    let Survivor { id, table, .. } = &survivor;
    output::note(&format!(
        "recovering the state of node {id}: revision {}, log entry {}; later changes are lost, \
         even if they were acknowledged",
        table.state.revision,
        table.applied.map_or(0, |at| at.index),
    ));

    let (Some(from), Some(id), Some(initial_cluster)) = (args.from, args.id, args.initial_cluster)
    else {
        let created = survivor.recover_in_place().await?;
        note_old_cluster(&created);
        return output::print(globals.output, &created, || text(&created));
    };

    let cluster = NewCluster { data_dir, id, initial_cluster };
    let created = cluster.recover(&survivor)?;
    output::note(&format!(
        "{} still has the old cluster: move it away, so that no service starts it",
        from.display()
    ));
    print_created(&cluster, &created, globals)
}

/// Describes the result of a recovery in place.
fn text(created: &Created) -> String {
    let Created { cluster_id, data_dir, workers, allocations, old_data, .. } = created;
    format!(
        "created cluster {cluster_id} in {}, with {workers} workers and {allocations} allocations\n\
         the old data is in {}\n\
         \n\
         Next, start this node as usual, for example with `portwarden up` or `systemctl start \
         portwarden-up`.\n\
         If a worker stays UNVERIFIED, see `portwarden worker verify --help`.",
        data_dir.display(),
        old_data.as_ref().unwrap_or(data_dir).display(),
    )
}
