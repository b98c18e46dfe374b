//! A machine that has joined its cluster as a worker, and so runs no node.
//!
//! On other machines, the node notices a removal, stores the members, and renews the certificates.
//! Here [`maintain`] does this through the API for clients.

use std::time::Duration;

use portwarden_client::Client;
use portwarden_listener::tls::MachineCertificates;
use portwarden_proto::v1;
use portwarden_server::Credentials;
use tokio::time::sleep;
use tonic::Code;
use tracing::warn;

use super::machine::Machine;
use crate::join;
use crate::up_toml::UpToml;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the addresses of the nodes and the certificate up to date. Returns once the cluster
/// refuses the certificate.
pub async fn maintain(machine: &Machine, client: &Client) -> anyhow::Error {
    let mut reported = String::new();
    loop {
        match client.member_endpoints().await {
            Ok(members) => {
                let error = update(machine, client, members).await.err();
                let text = error.map(|error| format!("{error:#}")).unwrap_or_default();
                if !text.is_empty() && text != reported {
                    warn!("cannot update the files of this machine yet: {text}");
                }
                reported = text;
            }
            Err(error) if error.code() == Some(Code::Unauthenticated) => {
                return anyhow::anyhow!("{error}");
            }
            // The agent logs it if the cluster is unreachable.
            Err(_) => {}
        }

        sleep(CHECK_INTERVAL).await;
    }
}

async fn update(
    machine: &Machine,
    client: &Client,
    members: Vec<v1::Member>,
) -> anyhow::Result<()> {
    // With the stored nodes, a later start does not need the machine of `--join`.
    let nodes = members.into_iter().map(|member| member.endpoint).filter(|node| !node.is_empty());
    UpToml::update(&machine.data_dir, |file| file.nodes = nodes.collect())?;
    let credentials = Credentials::new(&machine.data_dir);
    if credentials.are_due(machine.host()) {
        let request = join::message(&machine.worker(), credentials.request(machine.host())?);
        let v1::IssueCertificatesResponse { ca, node, client } =
            client.renew_certificates(request).await?;
        credentials.store(&MachineCertificates { ca, node, client })?;
    }
    Ok(())
}
