//! One replica of a scheduler that keeps ten servers running:
//! `cargo run --example scheduler -- 127.0.0.1:7601`.
//!
//! The replicas are equal: they elect no leader, and portwarden is their only store.
//! docs/tutorials/scheduler.md builds the same program step by step in Python.

use std::io::{self, ErrorKind};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use portwarden_client::v1::{Allocation, Phase};
use portwarden_client::{Claim, Client, Gpus, Keeper, Options, Policy, StartAttempt, v1};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

const SERVERS: u32 = 10;
const SECOND: Duration = Duration::from_secs(1);

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::connect(std::env::args().skip(1).collect(), Options::default())?;
    loop {
        report_error("cluster", work_on_new_lease(&client).await);
        sleep(SECOND).await;
    }
}

async fn work_on_new_lease(client: &Client) -> Result<()> {
    let mut lease = Keeper::start(client.clone()).grant(5 * SECOND).await?;
    while timeout(SECOND, lease.lost()).await.is_err() {
        reconcile(client, lease.id()).await?;
    }
    Ok(())
}

/// Compares the allocations with the slots. The next round repeats a step that fails.
async fn reconcile(client: &Client, lease: u64) -> Result<()> {
    let ours = v1::ListRequest { name_prefix: "qwen-".into(), ..Default::default() };
    let allocations = client.list(ours).await?.items;

    for slot in (0..SERVERS).map(|number| format!("qwen-{number}")) {
        let of_slot = || allocations.iter().filter(|held| held.slot == slot);
        for held in of_slot().filter(|held| !held.worker_lost) {
            report_error(&held.name, tend(client, lease, held).await);
        }
        if !of_slot().any(Allocation::fills_slot) {
            report_error(&slot, fill(client, lease, &slot).await);
        }
    }
    Ok(())
}

/// Starts a server in a slot, unless another replica is faster.
async fn fill(client: &Client, lease: u64, slot: &str) -> Result<()> {
    let gpus = Gpus::count(1).memory_bytes(2 << 30);
    let claim = Claim::for_slot(slot).port("http").gpus(gpus).select("", Policy::Spread);
    let ensured = client.ensure(claim.lease(lease)).await?;
    if ensured.created {
        client.start_on(ensured.allocation, 10, launch).await?;
    }
    Ok(())
}

/// Takes the next step for an allocation of any replica.
async fn tend(client: &Client, lease: u64, held: &Allocation) -> Result<()> {
    if held.request_to_end().is_some() {
        if !responds(held, "DELETE").await? {
            client.release_may_run(held).await?;
        }
    } else if held.lease == lease {
        if !responds(held, "GET").await? {
            client.release_may_run(held).await?;
            println!("{} has ended", held.name);
        } else if held.phase() == Phase::Reserved {
            client.confirm(held).await?;
            println!("{} runs at {}", held.name, held.endpoint(&held.ports[0]));
        }
    } else if held.lease == 0 {
        client.take_over(held, lease).await?;
        println!("took {} over", held.name);
    }
    Ok(())
}

/// Starts the server on its worker.
async fn launch(held: &Allocation) -> io::Result<StartAttempt<()>> {
    let (port, gpu) = (held.ports[0].number, &held.gpus[0]);
    let gpu = if gpu.uuid.is_empty() { gpu.index.to_string() } else { gpu.uuid.clone() };
    let mut command = Command::new("env");
    if held.address != "127.0.0.1" {
        command.args(["ssh", &held.address, "env"]);
    }
    command.arg(format!("CUDA_VISIBLE_DEVICES={gpu}"));
    command.args(["python3", "-", &held.name, &held.address, &port.to_string()]);

    let mut start = command.stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
    start.stdin.take().expect("stdin is a pipe").write_all(include_bytes!("server.py")).await?;
    Ok(match timeout(10 * SECOND, start.wait()).await??.code() {
        Some(libc::EADDRINUSE) => StartAttempt::InUse { port, why: "address in use".into() },
        _ => StartAttempt::Started(()),
    })
}

/// Sends a request to the server. Returns an error if it is unknown whether the server runs.
async fn responds(held: &Allocation, method: &str) -> Result<bool> {
    let address = (held.address.as_str(), held.port("http").context("no port")?);
    let mut server = match timeout(2 * SECOND, TcpStream::connect(address)).await? {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(false),
        connected => connected?,
    };

    server.write_all(format!("{method} /{} HTTP/1.0\r\n\r\n", held.name).as_bytes()).await?;
    let mut response = String::new();
    timeout(2 * SECOND, server.read_to_string(&mut response)).await??;
    Ok(response.starts_with("HTTP/1.0 200"))
}

fn report_error(subject: &str, result: Result<()>) {
    if let Err(error) = result {
        println!("{subject}: {error}");
    }
}
