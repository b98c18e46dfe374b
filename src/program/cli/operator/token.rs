//! `portwarden token`: manages access tokens.
//!
//! A token authenticates a client that has no certificate. It is a secret, and the cluster stores
//! only its SHA-256. So this command chooses the text, and the user sees it once.
//!
//! The first token of a cluster needs `token bootstrap`, because nobody has a token yet. It
//! authenticates with a secret from the data directory of a node, so only somebody who can read
//! that directory can run it.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use portwarden_client::{Client, ClientError, Options, TOKEN_PREFIX};
use portwarden_daemon::paths::{self, open_bootstrap_secret};
use portwarden_identity::Role;
use portwarden_probes::wall_clock_ms;
use portwarden_proto::v1;
use rand::TryRng as _;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use tempfile::NamedTempFile;
use tonic::Code;

use crate::error::{CREATE_ADMIN, NOT_FOUND, conflict, repeatable, usage, with_hint};
use crate::globals::Globals;
use crate::layout::Kind::{Elastic, Fixed, Name, Wide};
use crate::layout::Table;
use crate::operator::certs::ScopeFlags;
use crate::output::Format;
use crate::{output, parse};

/// The name of the token that `token bootstrap` creates.
const FIRST_TOKEN: &str = "admin";

#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "Examples:
  portwarden token create team-a --role scheduler --names team-a- --file a.token
  portwarden token list
  portwarden token revoke team-a

A client without a certificate authenticates with a token. It needs the
token in a file, and the certificate of the CA:
  portwarden list --ca ca.crt --token-file a.token

`token bootstrap` creates the first token of a cluster.")]
pub enum Args {
    /// Create an access token, and print it or write it to a file
    Create(Create),
    /// List all access tokens, without their secrets
    #[command(after_long_help = "Examples:
  portwarden token list
  portwarden token list -o json")]
    List,
    /// Revoke an access token: within a second, all nodes refuse it
    #[command(after_long_help = "Examples:
  portwarden token revoke team-a

Streams that were opened with the token end, too. The exit code is 3 if there is
no token with this name.")]
    Revoke {
        /// Name of the token
        name: String,
    },
    /// Create a cluster's first access token, on the machine of a node
    Bootstrap(Bootstrap),
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden token create alice --role operator --file alice.token
  portwarden token create team-a --role scheduler --names team-a- --file a.token
  portwarden token create gpu1 --role agent --ttl 90d --file gpu1.token
  portwarden token create prometheus --role reader    # prints the token

The token is shown only once: the cluster stores no copy of it. The third
example is for the agent of the worker gpu1. An agent can register and report
only its own worker, which has the name of the token unless you set --worker.

If the outcome is unknown (exit code 6), the command still prints or writes the
token. `portwarden token list` shows whether it exists.")]
pub struct Create {
    /// Name of the client in logs and events; no other token can have it
    name: String,
    /// Role of the client: reader, scheduler, agent, operator or admin
    #[arg(long, value_parser = parse::role)]
    role: Role,
    #[command(flatten)]
    scope: ScopeFlags,
    /// Time until the token expires, such as 12h or 90d [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse::long_duration)]
    ttl: Option<Duration>,
    /// Write the token to this new file, which only its owner can read, instead of stdout
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  # On the machine of a node that listens on 10.0.0.1
  portwarden token bootstrap --data-dir /var/lib/portwarden --ca ca.crt \\
    --endpoints 10.0.0.1:7601 --file admin.token

The token has the name and the role admin, so it can create all other tokens.

This works once in the life of a cluster, and once more after `recover`. If the
name is taken then, it gets a number, as in admin-2.

The command reads a secret from the data directory of a running node. Each node
has another secret, so --endpoints must be the address of that node alone.")]
pub struct Bootstrap {
    /// Data directory of the node at --endpoints
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Write the token to this new file, which only its owner can read, instead of stdout
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    match args {
        Args::Create(args) => create(args, globals).await,
        Args::List => {
            let tokens = globals.admin_client().await?.tokens().await?;
            output::print(globals.output, &tokens, || table(&tokens, globals.output))
        }
        Args::Revoke { name } => {
            revoke(&globals.admin_client().await?, &name, globals.output).await
        }
        Args::Bootstrap(args) => bootstrap(args, globals).await,
    }
}

pub(crate) fn table(tokens: &[v1::AccessToken], format: Format) -> String {
    let time = |ms| if ms == 0 { String::new() } else { output::timestamp(ms) };
    Table::of(tokens)
        .column(Name, "NAME", |token| &token.name)
        .column(Fixed, "ROLE", |token| &token.role)
        .column(Elastic, "NAMES", |token| &token.name_prefix)
        .column(Elastic, "WORKER", |token| &token.worker)
        .column(Fixed, "EXPIRES", |token| time(token.expires_at_ms))
        .column(Wide, "CREATED", |token| time(token.created_at_ms))
        .column(Elastic, "CREATED BY", |token| &token.created_by)
        .render(format)
}

async fn revoke(client: &Client, name: &str, format: Format) -> anyhow::Result<()> {
    // The list must be read first, because the client may revoke its own token. The name is not
    // repeated in the error, because it may be a secret.
    let tokens = client.tokens().await?;
    if tokens.iter().all(|token| token.name != name) {
        let hint = "pass the name that `portwarden token list` shows, and not the secret";
        return Err(with_hint(NOT_FOUND, "no access token has this name".into(), hint));
    }

    // An earlier attempt of this call may have revoked it.
    let answer = client.revoke_token(name).await.map_err(repeatable)?;
    let answer = v1::RevokeTokenResponse { revoked: true, ..answer };
    if is_last_admin(&tokens, name, wall_clock_ms()) {
        output::note(&format!("no access token with the role admin is left; {CREATE_ADMIN}"));
    }

    output::print(format, &answer, || format!("revoked the token {name}"))
}

/// Returns true if the token with this name has the role admin, and no other valid token has it.
fn is_last_admin(tokens: &[v1::AccessToken], name: &str, now_ms: u64) -> bool {
    let is_valid = |token: &&v1::AccessToken| {
        token.name == name || token.expires_at_ms == 0 || token.expires_at_ms > now_ms
    };
    let admins = tokens.iter().filter(|token| token.role == Role::Admin.name()).filter(is_valid);
    admins.map(|token| token.name.as_str()).eq([name])
}

async fn create(args: Create, globals: Globals) -> anyhow::Result<()> {
    let principal = args.scope.principal(&args.name, args.role)?;
    let token = v1::AccessToken {
        name: args.name,
        role: args.role.name().into(),
        name_prefix: principal.scope.names.to_string(),
        worker: principal.scope.worker.to_string(),
        expires_at_ms: args.ttl.map_or(0, |ttl| wall_clock_ms() + parse::ms(ttl)),
        ..Default::default()
    };
    let client = globals.admin_client().await?;
    let secret = Secret::new(TOKEN_PREFIX, args.file)?;
    let created = client.create_token(token.clone(), secret.hash()).await;
    secret.deliver(token, created, globals.output)
}

/// Connects to the node with this data directory, and identifies itself with that node's secret.
/// The file must stay open while the client is in use.
pub(super) fn client_with_secret(
    data_dir: &Path,
    globals: Globals,
) -> anyhow::Result<(Client, File)> {
    // The client reads a token by its path, and this one always leads to the opened file.
    let opened = open_bootstrap_secret(data_dir)?;
    let node_secret = Some(format!("/proc/self/fd/{}", opened.as_raw_fd()).into());
    let globals =
        Globals { cert: None, key: None, token_file: node_secret, ..globals }.with_config()?;
    let endpoints = globals.named_endpoints();
    if endpoints.len() != 1 {
        return Err(usage(
            "--endpoints must be the address of the node of --data-dir, and no other",
        ));
    }

    let options = Options { refresh_members_every: Duration::MAX, ..globals.client_options()? };
    Ok((Client::connect(endpoints, options)?, opened))
}

/// Explains why a node has refused the client of [`client_with_secret`].
pub(super) const OTHER_NODE: &str =
    "the secret in --data-dir belongs to another node than --endpoints";

async fn bootstrap(args: Bootstrap, globals: Globals) -> anyhow::Result<()> {
    let format = globals.output;
    let (client, _opened) = client_with_secret(&args.data_dir, globals)?;
    let secret = Secret::new(TOKEN_PREFIX, args.file)?;

    // A recovered cluster can have the first tokens of its predecessors.
    let mut name = FIRST_TOKEN.to_string();
    let mut number = 1;
    let created = loop {
        let created = client.bootstrap_token(&name, secret.hash()).await;
        match created.as_ref().err().and_then(ClientError::code) {
            Some(Code::AlreadyExists) => number += 1,
            Some(Code::Unauthenticated) => bail!(OTHER_NODE),
            _ => break created,
        }
        name = format!("{FIRST_TOKEN}-{number}");
    };

    let role = Role::Admin.name().into();
    let token = v1::AccessToken { name, role, ..Default::default() };
    secret.deliver(token, created, format)
}

/// The secret text of a token that is being created.
pub(crate) struct Secret {
    pub text: String,
    /// The file for the text, and a temporary file that has the text already.
    file: Option<(PathBuf, NamedTempFile)>,
}

/// The JSON of a new token.
#[derive(Serialize)]
struct Created {
    #[serde(flatten)]
    about: v1::AccessToken,
    /// The secret text, unless it is in `file`.
    token: Option<String>,
    file: Option<PathBuf>,
}

impl Secret {
    /// Chooses a text with 256 random bits after the prefix. If it is for a file, this writes it to
    /// the disk, so that no token is created whose text is then lost.
    pub fn new(prefix: &str, file: Option<PathBuf>) -> anyhow::Result<Secret> {
        let mut random = [0; 32];
        rand::rngs::SysRng
            .try_fill_bytes(&mut random)
            .context("cannot get random bytes for the token")?;
        let hex: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
        let text = format!("{prefix}{hex}");
        let Some(file) = file else { return Ok(Secret { text, file: None }) };
        if file.symlink_metadata().is_ok() {
            return Err(conflict(format!("{} exists; use another --file", file.display())));
        }
        let temp = write_temporary(&file, &text)
            .map_err(|error| usage(format!("--file {}: {error}", file.display())))?;
        Ok(Secret { text, file: Some((file, temp)) })
    }

    pub fn hash(&self) -> [u8; 32] {
        Sha256::digest(&self.text).into()
    }

    /// Prints the token, or moves it to its file, after the cluster has created it or may have
    /// created it. `token` is the request.
    pub fn deliver(
        self,
        token: v1::AccessToken,
        created: Result<v1::CreateTokenResponse, ClientError>,
        format: Format,
    ) -> anyhow::Result<()> {
        let (about, error) = match created {
            Ok(response) => (response.token.unwrap_or(token), None),
            Err(error @ ClientError::OutcomeUnknown { .. }) => (token, Some(error)),
            Err(error) => return Err(error.into()),
        };

        let Secret { text, file } = self;
        let (shown, created) = match file {
            None => (text.clone(), Created { about, token: Some(text), file: None }),
            Some((file, temp)) => {
                let path = file.display();
                temp.persist_noclobber(&file).map_err(|failure| {
                    // The cluster has the token now, so its text must not be lost.
                    let kept = failure.file.keep().map(|(_, kept)| kept.display().to_string());
                    let kept = kept.unwrap_or_else(|error| error.to_string());
                    anyhow!("cannot write {path}: {}; the token is in {kept}", failure.error)
                })?;
                let shown = format!("wrote the token {} to {path}", about.name);
                (shown, Created { about, token: None, file: Some(file) })
            }
        };

        output::print(format, &created, || shown)?;
        error.map_or(Ok(()), |error| Err(error.into()))
    }
}

/// Writes a text to a temporary file in the directory of `file`. Only the owner can read it.
fn write_temporary(file: &Path, text: &str) -> std::io::Result<NamedTempFile> {
    let mut temp = NamedTempFile::new_in(paths::parent(file))?;
    writeln!(temp, "{text}")?;
    temp.as_file().sync_all()?;
    Ok(temp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_valid_admin_is_recognized() {
        let token = |name: &str, role: Role, expires_at_ms| v1::AccessToken {
            name: name.into(),
            role: role.name().into(),
            expires_at_ms,
            ..Default::default()
        };
        let (admin, scheduler) = (token("a", Role::Admin, 0), token("s", Role::Scheduler, 0));
        let expired = token("b", Role::Admin, 1_000);
        let tokens = [admin, expired, scheduler];
        assert!(is_last_admin(&tokens, "a", 1_000));
        assert!(!is_last_admin(&tokens, "a", 999), "b is still valid");
        assert!(!is_last_admin(&tokens, "b", 1_000), "a is left");
        assert!(!is_last_admin(&tokens, "s", 1_000));
        assert!(!is_last_admin(&[], "a", 1_000));
    }
}
