//! Three mishaps on the host, from which the cluster recovers. Each function returns the line that
//! describes its result.

use anyhow::{Context as _, ensure};
use portwarden_client::Ports;
use portwarden_probes::processes::blind_spot;
use portwarden_proto::{Reason, v1};
use tokio::time::Instant;

use super::cluster::{Cluster, Managed, allocate, port_of};
use super::sandbox::{Sandbox, unique_name, wait_for};
use super::server::{MODEL, Unmanaged, responds};

/// A program without a grant listens on the port that the next server would get.
pub async fn stranger(sandbox: &Sandbox, cluster: &Cluster<'_>) -> anyhow::Result<String> {
    let held = cluster.client.list(v1::ListRequest::default()).await?.items;
    let next = held.iter().map(port_of).max().context("no server has a port")? + 1;
    let stranger = Unmanaged::start(sandbox, "stranger", next)?;
    ensure!(stranger.wait_for_bind().await?, "another program uses port {next}");

    // Either the agent or `run` finds the stranger first.
    let name = unique_name("next");
    let grant = allocate(&cluster.client, &name, Ports::count(1)).await?;
    let server = cluster.launch(grant, MODEL)?;
    let port = port_of(&cluster.wait_until_bound(&server).await?);
    ensure!(responds(&name, port).await?, "{name} does not respond on port {port}");

    Ok(format!("A stranger listens on port {next}. The next server skipped it, and got {port}."))
}

/// A server exits before it listens, because its model does not exist.
pub async fn failed_start(cluster: &Cluster<'_>) -> anyhow::Result<String> {
    let grant = allocate(&cluster.client, &unique_name("broken"), Ports::count(1)).await?;
    let Managed { grant, run } = cluster.launch(grant, "missing.gguf")?;
    let status = wait_for(async || Ok(run.exit_status()?)).await?;
    if status.code() != Some(1) {
        return Err(run.unexpected_end(status));
    }

    let port = port_of(&grant);
    allocate_once_free(cluster, "after-failure", port).await?;
    Ok(format!("A server could not load its model. Its port {port} was free for the next one."))
}

/// A server dies together with its `run`, so that nobody releases its port.
///
/// An agent that cannot see all processes, as in a container, never reports that one has ended. The
/// port would never be reclaimed, so the demo skips this step there.
pub async fn killed_server(cluster: &Cluster<'_>, server: Managed) -> anyhow::Result<String> {
    if let Some(why) = blind_spot() {
        return Ok(format!(
            "Skipped: reclaiming the port of a killed server. The agent cannot prove here that a\n\
             process has ended ({why})."
        ));
    }

    let held = cluster.wait_until_bound(&server).await?;
    let (name, port) = (&held.name, port_of(&held));

    server.run.kill()?;
    let killed_at = Instant::now();
    allocate_once_free(cluster, "after-kill", port).await?;

    Ok(format!(
        "{name} and its `run` got SIGKILL. Port {port} was reclaimed after {:.1}s.",
        killed_at.elapsed().as_secs_f32()
    ))
}

/// Requests a specific port until the cluster grants it.
async fn allocate_once_free(cluster: &Cluster<'_>, name: &str, port: u16) -> anyhow::Result<()> {
    wait_for(async || match allocate(&cluster.client, name, Ports::specific(port)).await {
        Ok(_) => Ok(Some(())),
        Err(error) if matches!(error.reason(), Some(Reason::Capacity | Reason::PortsClosing)) => {
            Ok(None)
        }
        Err(error) => Err(error.into()),
    })
    .await
}
