//! `portwarden join-token`: lets further machines join the cluster that `portwarden up` has bootstrapped.
//!
//! A join token is an access token, which expires soon, and can only get the certificates of a new machine. Its text also
//! has the SHA-256 fingerprint of the cluster's certificate authority (CA):
//!
//! ```text
//! pwt_join_SHA256_SECRET
//! ```
//!
//! So the new machine sends the secret only to a node of this cluster ([`redeem`]).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use portwarden_agent::host::wall_clock_ms;
use portwarden_client::{Client, ClientTls, Options, TOKEN_PREFIX, TokenFile, read_token};
use portwarden_identity::Role;
use portwarden_net::host_of;
use portwarden_net::tls::{MachineCertificates, MachineRequest, find_authority, fingerprint};
use portwarden_proto::v1;
use portwarden_table::{JOIN_TOKENS, WORKER_JOIN_TOKENS, WorkerName};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tonic::Code;

use super::error::{CliError, usage};
use super::globals::Globals;
use super::serve::{LOOPBACK, UP_PORTS};
use super::token::Secret;
use super::{output, parse};

/// Timeout of the first connection to the cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of the request for certificates. It is long because a whole fleet may join at once.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden join-token create
  portwarden join-token create --ttl 10m --file join.token")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a token with which other machines can join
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
struct Create {
    /// Role of the machines that join
    #[arg(long, value_enum, default_value_t)]
    role: MachineRole,
    /// With --role worker: let a machine take over this existing worker, with its labels and allocations
    #[arg(long, value_name = "WORKER", value_parser = parse::name::<WorkerName>)]
    take_over: Option<String>,
    /// Time until the token expires, such as 10m or 1d
    #[arg(long, value_name = "DURATION", value_parser = parse::long_duration, default_value = "1h")]
    ttl: Duration,
    /// Write the token to this new file, which only its owner can read, instead of stdout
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

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<ExitCode> {
    let Command::Create(args) = args.command;
    create(args, &globals).await?;
    Ok(ExitCode::SUCCESS)
}

async fn create(args: Create, globals: &Globals) -> anyhow::Result<()> {
    let Create { role, take_over, ttl, file } = args;
    if take_over.is_some() && matches!(role, MachineRole::Node) {
        return Err(usage("--take-over needs --role worker"));
    }
    let client = globals.client()?;
    let ca = client.issue_certificates(Default::default()).await?.ca;
    let host = reachable_host(&client).await?;
    let shown = file.as_deref().unwrap_or(Path::new("join.token")).display().to_string();
    let secret = Secret::new(&prefix(&fingerprint(&parse_pem(&ca)?)), file)?;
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
        humantime::format_duration(ttl)
    ));
    Ok(())
}

/// Returns the host of the node that answers. Fails if other machines cannot reach it.
async fn reachable_host(client: &Client) -> anyhow::Result<String> {
    let status = client.status().await?;
    let node = status.members.iter().find(|member| member.id == status.node);
    match node.map(|node| host_of(&node.endpoint)) {
        Some(host) if host != LOOPBACK => Ok(host.into()),
        _ => Err(CliError::Conflict(
            "other machines cannot reach this one: first run `portwarden down`, and then `portwarden up --address \
             IP_OF_THIS_MACHINE`"
                .into(),
        )
        .into()),
    }
}

fn prefix(ca_sha256: &str) -> String {
    format!("{TOKEN_PREFIX}join_{ca_sha256}_")
}

/// Returns the SHA-256 in a join token. `None` if the text is not a join token.
fn ca_sha256(token: &str) -> Option<&str> {
    let (sha256, _) = token.strip_prefix(TOKEN_PREFIX)?.strip_prefix("join_")?.split_once('_')?;
    (sha256.len() == 64).then_some(sha256)
}

/// Whether the file has a join token of a cluster that does not have this CA.
pub fn is_of_other_cluster(file: &Path, ca: &Path) -> bool {
    let (Ok(join_token), Ok(ca)) = (read_token(file), fs::read_to_string(ca)) else { return false };
    let (created_by, own) = (ca_sha256(&join_token), parse_pem(&ca).map(|ca| fingerprint(&ca)));
    created_by.is_some_and(|sha256| own.is_ok_and(|own| own != sha256))
}

fn parse_pem(pem: &str) -> anyhow::Result<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .context("the cluster has sent an invalid certificate of its CA")
}

/// Gets the certificates of this machine from a node of the cluster. `name` is the name of the machine.
pub async fn redeem(
    file: &Path,
    host: &str,
    name: &str,
    request: MachineRequest,
) -> anyhow::Result<MachineCertificates> {
    let bad = |why: String| usage(format!("--join-token-file: {why}"));
    let join_token = read_token(file).map_err(|error| bad(error.to_string()))?;
    let ca_sha256 = ca_sha256(&join_token).ok_or_else(|| {
        bad(format!(
            "{} has no join token; `portwarden join-token create` on {host} creates one",
            file.display()
        ))
    })?;
    let endpoint = parse::with_port(host, UP_PORTS[0]);
    let found = find_authority(&endpoint, ca_sha256, CONNECT_TIMEOUT).await;
    let Some(ca) = found.map_err(|error| cannot_connect(host, &error))? else {
        let text = format!(
            "the node at {endpoint} does not belong to the cluster that has created the join token: the CA of its \
             certificate has another SHA-256 than {ca_sha256}; create a token there with `portwarden join-token create`"
        );
        return Err(CliError::Conflict(text).into());
    };
    let token = TokenFile::load(file.into()).map_err(|error| bad(error.to_string()))?;
    let (tls, refresh_members_every) = (Some(ClientTls::trusting(ca)?), Duration::MAX);
    let options = Options { tls, token: Some(token), refresh_members_every, ..Options::default() };
    let client =
        Client::connect(vec![endpoint], options)?.failing_fast().with_timeout(ISSUE_TIMEOUT);
    let request =
        v1::IssueCertificatesRequest { join_token: join_token.clone(), ..message(name, request) };
    let issued = client.issue_certificates(request).await.map_err(|error| match error.code() {
        Some(Code::Unauthenticated) => CliError::Conflict(format!(
            "the join token has expired or was revoked; `portwarden join-token create` on {host} creates another one"
        )),
        _ => error.into(),
    })?;
    let v1::IssueCertificatesResponse { ca, node, client } = issued;
    if fingerprint(&parse_pem(&ca)?) != ca_sha256 {
        bail!(
            "the node at {host} has sent the certificate of another CA than that of the join token"
        );
    }
    Ok(MachineCertificates { ca, node, client })
}

/// The request for the certificates of the machine with this name, without a join token.
pub fn message(name: &str, request: MachineRequest) -> v1::IssueCertificatesRequest {
    let MachineRequest { node: node_request, client: client_request, host, worker: _ } = request;
    v1::IssueCertificatesRequest {
        join_token: String::new(),
        name: name.into(),
        host,
        node_request,
        client_request,
    }
}

fn cannot_connect(host: &str, error: &std::io::Error) -> CliError {
    let [clients, peers, _] = UP_PORTS;
    CliError::TimedOut(match error.kind() {
        std::io::ErrorKind::InvalidData => format!(
            "the node at {host} does not use TLS: start it with `portwarden up --address {host}`"
        ),
        _ => format!(
            "cannot connect to port {clients} of {host}: {error}; check that `portwarden up --address {host}` runs \
             there, and that no firewall blocks the ports {clients} and {peers}"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_token_has_the_fingerprint_of_the_ca() {
        let sha256 = "0123456789abcdef".repeat(4);
        let token = format!("{}secret", prefix(&sha256));
        assert_eq!(ca_sha256(&token), Some(&*sha256));
        assert!(token.starts_with(TOKEN_PREFIX));
        for text in ["", "pwt_0123", "pwt_join_", "pwt_join_0123_secret", &token[1..]] {
            assert_eq!(ca_sha256(text), None, "{text}");
        }
    }
}
