//! Join tokens, and the first contact of a new machine with its cluster.
//!
//! A join token is an access token, which expires soon, and can only get the certificates of a new
//! machine. Its text also has the SHA-256 fingerprint of the cluster's certificate authority (CA):
//!
//! ```text
//! pwt_join_SHA256_SECRET
//! ```
//!
//! So the new machine sends the secret only to a node of this cluster (`redeem`).

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use portwarden_client::{Client, ClientTls, Options, TOKEN_PREFIX, TokenFile, read_token};
use portwarden_dialer::tls;
use portwarden_listener::host_of;
use portwarden_listener::tls::{MachineCertificates, MachineRequest, find_authority, fingerprint};
use portwarden_proto::v1;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tonic::Code;

use crate::error::{MachineError, conflict, usage};
use crate::parse::HostPort;
use crate::settings::{LOOPBACK, PORTS};

/// Timeout of the first connection to the cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of the request for certificates. It is long because a whole fleet may join at once.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the address for clients of the machine that `--join` names as `HOST` or `HOST:PORT`.
pub(crate) fn endpoint(machine: &str) -> HostPort {
    machine.parse().unwrap_or_else(|_| HostPort::new(machine, PORTS[0]))
}

/// Returns the value of `--join` for the machine with this address for clients.
pub(crate) fn machine_at(endpoint: &str) -> &str {
    if endpoint.ends_with(&format!(":{}", PORTS[0])) { host_of(endpoint) } else { endpoint }
}

/// Returns the member that serves the requests of this client.
pub(crate) async fn serving_member(client: &Client) -> anyhow::Result<v1::Member> {
    let status = client.status().await?;
    let member = status.members.into_iter().find(|member| member.id == status.node);
    member.with_context(|| format!("node {} is no member of its cluster; try again", status.node))
}

/// Returns the value of `--join` for the node that serves this client. Fails if other machines
/// cannot reach it.
pub async fn reachable_machine(client: &Client) -> anyhow::Result<String> {
    let endpoint = serving_member(client).await?.endpoint;
    if host_of(&endpoint) == LOOPBACK {
        return Err(conflict(
            "other machines cannot reach this one: first run `portwarden down`, and then \
             `portwarden up --address IP_OF_THIS_MACHINE`",
        ));
    }
    Ok(machine_at(&endpoint).into())
}

/// Returns the text before the secret, in the join tokens of the cluster whose CA has this
/// certificate.
pub fn token_prefix(ca_pem: &str) -> anyhow::Result<String> {
    Ok(format!("{TOKEN_PREFIX}join_{}_", fingerprint(&parse_pem(ca_pem)?)))
}

/// Returns the SHA-256 in a join token. `None` if the text is not a join token.
fn ca_sha256(token: &str) -> Option<&str> {
    let (sha256, _) = token.strip_prefix(TOKEN_PREFIX)?.strip_prefix("join_")?.split_once('_')?;
    (sha256.len() == 64).then_some(sha256)
}

/// Whether this is a regular file with a join token.
pub fn is_token_file(file: &Path) -> bool {
    file.symlink_metadata().is_ok_and(|entry| entry.is_file())
        && read_token(file).is_ok_and(|token| ca_sha256(&token).is_some())
}

/// Whether the file has a join token of a cluster that does not have this CA.
pub(crate) fn is_of_other_cluster(file: &Path, ca: &Path) -> bool {
    let (Ok(join_token), Ok(ca)) = (read_token(file), tls::read(ca)) else { return false };
    let created_by = ca_sha256(&join_token);
    let own = parse_pem(&ca).map(|ca| fingerprint(&ca));
    created_by.is_some_and(|sha256| own.is_ok_and(|own| own != sha256))
}

fn parse_pem(pem: &str) -> anyhow::Result<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .context("the cluster has sent an invalid certificate of its CA")
}

/// Gets the certificates of this machine from a node of the cluster. `name` is the name of the
/// machine.
pub(crate) async fn redeem(
    file: &Path,
    member: &HostPort,
    name: &str,
    request: MachineRequest,
) -> anyhow::Result<MachineCertificates> {
    let host = &member.host;
    let endpoint = member.to_string();
    let bad = |why: String| usage(format!("--join-token-file: {why}"));
    let join_token = read_token(file).map_err(|error| bad(error.to_string()))?;
    let ca_sha256 = ca_sha256(&join_token).ok_or_else(|| {
        bad(format!(
            "{} has no join token; `portwarden join-token create` on {host} creates one",
            file.display()
        ))
    })?;

    // The token is sent only to a node whose CA has the fingerprint that the token contains.
    let found = find_authority(&endpoint, ca_sha256, CONNECT_TIMEOUT).await;
    let Some(ca) = found.map_err(|error| cannot_connect(member, &error))? else {
        let text = format!(
            "the node at {endpoint} does not belong to the cluster that has created the join \
             token: the CA of its certificate has another SHA-256 than {ca_sha256}; create a token \
             there with `portwarden join-token create`"
        );
        return Err(conflict(text));
    };

    let token = TokenFile::load(file.into()).map_err(|error| bad(error.to_string()))?;
    let tls = Some(ClientTls::trusting(ca)?);
    let refresh_members_every = Duration::MAX;
    let options = Options { tls, token: Some(token), refresh_members_every, ..Options::default() };
    let client =
        Client::connect(vec![endpoint], options)?.failing_fast().with_timeout(ISSUE_TIMEOUT);

    let request =
        v1::IssueCertificatesRequest { join_token: join_token.clone(), ..message(name, request) };
    let issued = client.issue_certificates(request).await.map_err(|error| match error.code() {
        Some(Code::Unauthenticated) => conflict(format!(
            "the join token has expired or was revoked; `portwarden join-token create` on {host} \
             creates another one"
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
pub(crate) fn message(name: &str, request: MachineRequest) -> v1::IssueCertificatesRequest {
    let MachineRequest { node: node_request, client: client_request, host, worker: _ } = request;
    v1::IssueCertificatesRequest {
        join_token: String::new(),
        name: name.into(),
        host,
        node_request,
        client_request,
    }
}

fn cannot_connect(HostPort { host, port }: &HostPort, error: &std::io::Error) -> MachineError {
    MachineError::TimedOut(match error.kind() {
        std::io::ErrorKind::InvalidData => format!(
            "the node at {host} does not use TLS: start it with `portwarden up --address {host}`"
        ),
        _ => format!(
            "cannot connect to port {port} of {host}: {error}; check that `portwarden up --address \
             {host}` runs there with this port in --listen, and that no firewall blocks it or the \
             port of --listen-peer"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_names_the_port_unless_it_is_the_default() {
        for (machine, address) in
            [("a", "a:7601"), ("a:1", "a:1"), ("::1", "[::1]:7601"), ("[::1]:17601", "[::1]:17601")]
        {
            assert_eq!(endpoint(machine).to_string(), address);
            assert_eq!(machine_at(address), machine);
        }
    }

    #[test]
    fn join_token_has_the_fingerprint_of_the_ca() {
        let sha256 = "0123456789abcdef".repeat(4);
        let token = format!("{TOKEN_PREFIX}join_{sha256}_secret");
        assert_eq!(ca_sha256(&token), Some(&*sha256));
        for text in ["", "pwt_0123", "pwt_join_", "pwt_join_0123_secret", &token[1..]] {
            assert_eq!(ca_sha256(text), None, "{text}");
        }
    }
}
