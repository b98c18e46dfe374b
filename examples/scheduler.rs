//! One replica of a scheduler that supervises its servers itself. This keeps ten of them running:
//! `cargo run --example scheduler -- 10 127.0.0.1:7601`.
//!
//! The replicas are equal: they elect no leader, and portwarden is their only store. Give all of
//! them the same count. docs/guides/schedulers.md explains the calls. The scheduler of
//! docs/tutorials/scheduler.md is simpler, because it leaves the supervision to `portwarden run`.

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

const SECOND: Duration = Duration::from_secs(1);

#[derive(PartialEq)]
enum Health {
    Ready(v1::Liveness),
    /// The server responds with an error, such as "503 Loading model".
    NotReady,
    Ended,
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut args = std::env::args().skip(1);
    let count = args.next().and_then(|count| count.parse::<u32>().ok());
    let count = count.context("usage: scheduler COUNT ENDPOINT...")?;
    let slots: Vec<_> = (0..count).map(|number| format!("qwen-{number}")).collect();
    let client = Client::connect(args.collect(), Options::default())?;

    loop {
        report_error("cluster", work_on_new_lease(&client, &slots).await);
        sleep(SECOND).await;
    }
}

async fn work_on_new_lease(client: &Client, slots: &[String]) -> Result<()> {
    let mut lease = Keeper::start(client.clone()).grant(5 * SECOND).await?;
    while timeout(SECOND, lease.lost()).await.is_err() {
        reconcile(client, lease.id(), slots).await?;
    }
    Ok(())
}

/// Compares the allocations with the slots. The next round repeats a step that fails.
async fn reconcile(client: &Client, lease: u64, slots: &[String]) -> Result<()> {
    let ours = v1::ListRequest { name_prefix: "qwen-".into(), ..Default::default() };
    let allocations = client.list(ours).await?.items;

    for held in allocations.iter().filter(|held| is_our_slot(&held.slot) && !held.worker_lost) {
        report_error(&held.name, tend(client, lease, held, slots).await);
    }
    for slot in slots {
        if !allocations.iter().any(|held| held.slot == *slot && held.fills_slot()) {
            report_error(slot, fill(client, lease, slot).await);
        }
    }
    Ok(())
}

/// Accepts the slots of any count, but not those of another service, such as `qwen-large-0`.
fn is_our_slot(slot: &str) -> bool {
    slot.strip_prefix("qwen-").is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Starts a server in a slot, unless another replica is faster.
async fn fill(client: &Client, lease: u64, slot: &str) -> Result<()> {
    let gpus = Gpus::count(1).memory_bytes(2 << 30);
    let claim = Claim::for_slot(slot).port("http").gpus(gpus).select("", Policy::Spread);
    let ensured = client.ensure(claim.label("app", "qwen").lease(lease)).await?;
    if ensured.created {
        client.start_on(ensured.allocation, 10, launch).await?;
    }
    Ok(())
}

/// Takes the next step for an allocation of any replica.
async fn tend(client: &Client, lease: u64, held: &Allocation, slots: &[String]) -> Result<()> {
    if held.request_to_end().is_some() {
        if send(held, "DELETE").await? == Health::Ended {
            client.release_may_run(held).await?;
        }
    } else if !slots.contains(&held.slot) {
        client.stop(&held.name, held.token, "the count was lowered").await?;
    } else if held.lease == lease {
        supervise(client, held).await?;
    } else if held.lease == 0 {
        client.take_over(held, lease).await?;
        println!("took {} over", held.name);
    }
    Ok(())
}

/// Confirms a server of this replica that has become ready, and releases one that has ended.
async fn supervise(client: &Client, held: &Allocation) -> Result<()> {
    match send(held, "GET").await? {
        Health::Ended => {
            // A closed port does not prove that the process has left its GPU. The agent checks it.
            client.release_may_run(held).await?;
            println!("{} has ended", held.name);
        }
        Health::Ready(liveness) if held.phase() == Phase::Reserved => {
            // With a liveness handle, the server stays in discovery while all replicas are down.
            let Allocation { name, token, version, lease, .. } = held.clone();
            let liveness = Some(liveness);
            let request = v1::ConfirmRequest { name, token, version, lease, liveness, ready: None };
            client.confirm_with(request).await?;
            println!("{} runs at {}", held.name, held.endpoint(&held.ports[0]));
        }
        Health::Ready(_) | Health::NotReady => {}
    }
    Ok(())
}

/// Starts the server on its worker.
async fn launch(held: &Allocation) -> io::Result<StartAttempt<()>> {
    let (port, gpu) = (held.ports[0].number, &held.gpus[0]);
    let gpu = if gpu.uuid.is_empty() { gpu.index.to_string() } else { gpu.uuid.clone() };
    let mut command = Command::new("env");
    if held.address != "127.0.0.1" {
        command.args(["ssh", "--", &held.address, "env"]);
    }
    command.arg(format!("CUDA_VISIBLE_DEVICES={gpu}"));
    command.arg(format!("PORTWARDEN_NAME={}", held.name));
    command.args(["python3", "-", &held.address, &port.to_string(), "--detach"]);

    let mut start = command.stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
    start.stdin.take().expect("stdin is a pipe").write_all(include_bytes!("server.py")).await?;
    Ok(match timeout(10 * SECOND, start.wait()).await??.code() {
        Some(libc::EADDRINUSE) => StartAttempt::InUse { port, why: "address in use".into() },
        _ => StartAttempt::Started(()),
    })
}

/// Sends a request to the server. Returns an error if it is unknown whether the server runs.
async fn send(held: &Allocation, method: &str) -> Result<Health> {
    let address = (held.address.as_str(), held.port("http").context("no port")?);
    let mut server = match timeout(2 * SECOND, TcpStream::connect(address)).await? {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(Health::Ended),
        connected => connected?,
    };

    server.write_all(format!("{method} /{} HTTP/1.0\r\n\r\n", held.name).as_bytes()).await?;
    let mut response = String::new();
    timeout(2 * SECOND, server.read_to_string(&mut response)).await??;
    Ok(match response.split(' ').nth(1).context("the response has no status")? {
        "200" => Health::Ready(parse_liveness(&response).context("invalid header Liveness")?),
        // The path is the name of the server, so another one has the port now.
        "404" => Health::Ended,
        _ => Health::NotReady,
    })
}

/// Parses the header `Liveness: BOOT_ID PID START_TICKS` of server.py.
fn parse_liveness(response: &str) -> Option<v1::Liveness> {
    let mut words = response.lines().find_map(|line| line.strip_prefix("Liveness: "))?.split(' ');
    let (boot_id, pid, start_ticks) = (words.next()?, words.next()?, words.next()?);

    let process = v1::Process { pid: pid.parse().ok()?, start_ticks: start_ticks.parse().ok()? };
    let handle = Some(v1::liveness::Handle::Process(process));
    Some(v1::Liveness { boot_id: boot_id.into(), handle })
}

fn report_error(subject: &str, result: Result<()>) {
    if let Err(error) = result {
        println!("{subject}: {error}");
    }
}
