//! `portwarden join-token`: lets further machines join the cluster that `portwarden up` has
//! bootstrapped.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use portwarden_daemon::join;
use portwarden_identity::Role;
use portwarden_probes::wall_clock_ms;
use portwarden_proto::v1;
use portwarden_table::{JOIN_TOKENS, Millis, WORKER_JOIN_TOKENS, WorkerName};

use crate::error::usage;
use crate::globals::Globals;
use crate::operator::token::Secret;
use crate::{output, parse};

#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "Examples:
  portwarden join-token create
  portwarden join-token create --ttl 10m --file join.token")]
pub enum Args {
    /// Create a join token, with which other machines can join
    Create(Create),
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden join-token create
  portwarden join-token create --role worker --ttl 10m --file join.token

Then, on each new machine, with the token in a file:
  portwarden up --address 10.0.0.2 --join 10.0.0.1 --join-token-file join.token

Any machine of the cluster can create the token, and --join can name any of
them. Until a token with the role node expires, everybody who has it can become
an admin of the cluster. `portwarden token revoke` ends it earlier. Machines that
have joined by then stay.")]
pub struct Create {
    /// Role of the machines that join
    #[arg(long, value_enum, default_value_t)]
    role: MachineRole,
    /// With --role worker: let a machine take over this existing worker, with its labels and
    /// allocations
    #[arg(long, value_name = "WORKER", value_parser = parse::name::<WorkerName>)]
    take_over: Option<String>,
    /// Time until the token expires, such as 10m or 1d
    #[arg(long, value_name = "DURATION", value_parser = parse::long_duration, default_value = "1h")]
    ttl: Duration,
    /// Write the token to this file, which only its owner can read; it must be new, or have an
    /// earlier join token
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, Default, clap::ValueEnum)]
enum MachineRole {
    /// A node and a worker, whose root is an admin; at most 16 machines
    #[default]
    Node,
    /// Only a worker, with no rights for other machines
    Worker,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let Args::Create(Create { role, take_over, ttl, file }) = args;
    if take_over.is_some() && matches!(role, MachineRole::Node) {
        return Err(usage("--take-over needs --role worker"));
    }

    let client = globals.admin_client().await?;
    let ca = client.issue_certificates(Default::default()).await?.ca;
    let host = join::reachable_machine(&client).await?;
    let shown = file.as_deref().unwrap_or(Path::new("join.token")).display().to_string();
    // Join tokens are short-lived, so the file of an earlier one is no loss.
    if let Some(old) = file.as_deref().filter(|file| join::is_token_file(file)) {
        std::fs::remove_file(old).with_context(|| format!("cannot replace {shown}"))?;
    }
    let secret = Secret::new(&join::token_prefix(&ca)?, file)?;

    let kind = match role {
        MachineRole::Node => JOIN_TOKENS,
        MachineRole::Worker => WORKER_JOIN_TOKENS,
    };
    let worker = take_over.map(|worker| format!("/{worker}")).unwrap_or_default();
    let token = v1::AccessToken {
        name: format!("{kind}{}{worker}", &client.new_uid()[..8]),
        role: Role::Join.name().into(),
        expires_at_ms: wall_clock_ms() + parse::ms(ttl),
        ..Default::default()
    };
    let created = client.create_token(token.clone(), secret.hash()).await;
    secret.deliver(token, created, globals.output)?;

    output::note(&format!(
        "within {}, run this on the new machine, with the token in the file {shown}:\n  \
         portwarden up --address ITS_ADDRESS --join {host} --join-token-file {shown}",
        Millis::from(ttl)
    ));
    Ok(())
}
