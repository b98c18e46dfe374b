//! `portwarden recover`: creates a new cluster from one surviving node, after the quorum is lost
//! permanently.
//!
//! The command reads the state from the data directory of the survivor, and then does the same as
//! `snapshot restore --replace`, by default in the same directory. Changes that only the lost nodes
//! had on their disks are gone. So the last step, `--confirm`, states which credentials of clients
//! are still valid.

use std::path::PathBuf;

use anyhow::bail;
use portwarden_daemon::parse::InitialCluster;
use portwarden_daemon::paths;
use portwarden_daemon::restore::{Created, LogEnd, NewCluster, Survivor, is_of_up};
use tonic::Code;

use crate::error::{CONFLICT, repeatable, with_hint};
use crate::globals::Globals;
use crate::operator::snapshot::{note_origin, print_created};
use crate::operator::token::{OTHER_NODE, client_with_secret};
use crate::output;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  # On each survivor, after `portwarden down`: which has the newest log?
  portwarden recover --inspect

  # On that one, in place; then start the machine as usual
  portwarden recover

  # Into a new directory, with other ids or addresses
  portwarden recover --from ./n2 --data-dir ./n1 --id 1 \\
    --initial-cluster 1=10.0.0.2:7701

  # Once the new cluster runs: the access token `ci` was never revoked
  portwarden recover --confirm ci

Use this only if the quorum is lost permanently, and there is no newer
backup. Stop the surviving node first. It becomes the only member of a new
cluster, and keeps its id, addresses, settings and certificates. The old data
moves to the subdirectory replaced-CLUSTER_ID, on which no node can start.

Changes that the survivor had not received yet are lost, even if they were
acknowledged. Access tokens stay, except for join tokens. Everything else is as
after `portwarden snapshot restore`: the cluster has a new id, every worker is
UNVERIFIED, and old fencing tokens are refused.

A revocation may be among the lost changes. So a client with an access token
or a certificate can only keep and end its allocations, until you confirm it.
Under `serve`, pass the --data-dir, --endpoints and --ca of one node for that.

The other nodes must stay off until you have moved their data away. Then let
them join again. Clients that have used the new cluster refuse the old one, but
nothing can keep it from granting the same ports and GPUs to other clients.

The command fails with exit code 4 while the address of another member accepts
connections, unless the node there is empty or of an unrelated cluster. With
TLS, that check needs --ca, --cert and --key of a node, except under `up`. It
also fails while silent voters could form a majority with the survivor. Use
--force if you know that they are gone.

If all nodes exit because one entry of the log panics, this command shows that
entry, and fails with exit code 4 too. With --stop-before-panic, it recovers
the state before that entry, and drops the rest of the log.")]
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
    /// Drop a log entry that panics, and all later ones
    #[arg(long, conflicts_with = "inspect")]
    stop_before_panic: bool,
    /// Only show the last log entry; recover from the survivor with the newest one
    #[arg(long, conflicts_with = "force")]
    inspect: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Debug, clap::Args)]
#[group(multiple = false, conflicts_with_all = ["from", "force", "stop_before_panic", "inspect"])]
struct Confirmation {
    /// Afterwards, or after a restore: confirm these access tokens and client certificates
    #[arg(long, value_name = "NAME", num_args = 1..)]
    confirm: Option<Vec<String>>,
    /// Confirm all of them
    #[arg(long)]
    confirm_all: bool,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    if args.confirmation.confirm_all || args.confirmation.confirm.is_some() {
        return confirm(args.confirmation.confirm, args.data_dir, globals).await;
    }

    let data_dir = args.data_dir.map_or_else(paths::data_dir, Ok)?;
    // The user as whom the recovery continues may be unable to read the certificates.
    let tls = globals.tls();
    let survivor = match &args.from {
        Some(from) => Survivor::read(from)?,
        None => Survivor::read_own(&data_dir)?,
    };
    let end = survivor.log_end();
    if let Some(entry) = &survivor.panicked {
        output::note(&entry.to_string());
        for command in entry.commands() {
            output::note(&command);
        }
    }

    if args.inspect {
        return output::print(globals.output, &end, || describe_log(&end));
    }
    if let Some(index) = end.panics_at
        && !args.stop_before_panic
    {
        return Err(with_hint(
            CONFLICT,
            format!("log entry {index} of node {} panics; nothing was changed", end.node),
            "a version without this bug loses nothing. To drop this entry and all later ones \
             instead, pass --stop-before-panic",
        ));
    }
    if !args.force {
        survivor.check_others_are_down(tls?).await?;
    }

    let position = match end.panics_at {
        Some(index) => format!("before log entry {index}, in a log that ends at {end}"),
        None => format!("at {end}"),
    };
    output::note(&format!(
        "recovering the state of node {}: revision {}, {position}; later changes are lost, even \
         if they were acknowledged",
        end.node, end.revision,
    ));

    let (Some(from), Some(id), Some(initial_cluster)) = (args.from, args.id, args.initial_cluster)
    else {
        let created = survivor.recover_in_place().await?;
        note_origin(&created);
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

/// Confirms credentials in the running cluster. Root is an admin at the socket of `up`. Under
/// `serve`, each admin may be unconfirmed, so the secret in a node's data directory also counts.
async fn confirm(
    names: Option<Vec<String>>,
    data_dir: Option<PathBuf>,
    globals: Globals,
) -> anyhow::Result<()> {
    let format = globals.output;
    let text = match &names {
        Some(names) => format!("confirmed {}", names.join(", ")),
        None => "confirmed all access tokens and certificates".into(),
    };

    let response = match data_dir.filter(|dir| !is_of_up(dir)) {
        Some(dir) => {
            let (client, _opened) = client_with_secret(&dir, globals)?;
            match client.confirm_credentials(names).await {
                Err(error) if error.code() == Some(Code::Unauthenticated) => bail!(OTHER_NODE),
                response => response,
            }
        }
        None => globals.with_config()?.admin_client().await?.confirm_credentials(names).await,
    };
    output::print(format, &response.map_err(repeatable)?, || text)
}

fn describe_log(end: &LogEnd) -> String {
    let LogEnd { cluster_id, node, .. } = end;
    format!(
        "node {node} of cluster {cluster_id}\n\
         last log entry: {end}\n\
         The newest log has the highest term, then leader, then index."
    )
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
