//! One replica of a scheduler that supervises its servers itself. This keeps ten of them running:
//! `cargo run --example scheduler -- 10 127.0.0.1:7601`.
//!
//! The replicas are equal: they elect no leader, and portwarden is their only store. Give all of
//! them the same count. docs/guides/supervision.md explains the calls. Prefer the scheduler of
//! docs/guides/schedulers.md, which leaves the supervision to `portwarden run`.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::process::{Output, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail};
use portwarden_client::v1::Allocation;
use portwarden_client::v1::allocation::State;
use portwarden_client::{
    Claim, Client, ClientError, Gpus, Keeper, Options, Policy, Progress, Readiness, Reason,
    StartAttempt, WaitError, Waiter, v1,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
/// A server that is not ready this long after its grant is replaced.
const START_TIMEOUT: Duration = Duration::from_secs(3600);
/// The exit code of `ssh` for its own errors.
const SSH_FAILED: i32 = 255;

#[derive(PartialEq)]
enum Health {
    Ready(v1::Liveness),
    /// The server responds with an error, such as "503 Loading model".
    NotReady,
    /// The server does not listen. It has ended, or it opens its port only after loading.
    Closed,
}

/// This replica, for the duration of one lease.
struct Replica {
    client: Client,
    keeper: Keeper,
    lease: u64,
    /// Its requests in the queue, by slot. They end with the lease, and another replica asks again.
    waiters: BTreeMap<String, Waiter>,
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
    let keeper = Keeper::start(client.clone());
    let mut lease = keeper.grant(5 * SECOND).await?;
    let mut replica =
        Replica { client: client.clone(), keeper, lease: lease.id(), waiters: BTreeMap::new() };

    while timeout(SECOND, lease.lost()).await.is_err() {
        report_error("cluster", replica.reconcile(slots).await);
    }
    Ok(())
}

impl Replica {
    /// Compares the allocations with the slots. The next round repeats a step that fails.
    async fn reconcile(&mut self, slots: &[String]) -> Result<()> {
        let ours = v1::ListRequest { name_prefix: "qwen-".into(), ..Default::default() };
        let allocations = self.client.list(ours).await?.items;

        for held in allocations.iter().filter(|held| is_our_slot(&held.slot) && !held.worker_lost) {
            report_error(&held.name, tend(&self.client, self.lease, held, slots).await);
        }
        for slot in slots {
            if let Some(waiter) = self.waiters.remove(slot) {
                report_error(slot, self.check_request(slot, waiter).await);
            } else if !allocations.iter().any(|held| held.slot == *slot && held.fills_slot()) {
                report_error(slot, self.fill(slot).await);
            }
        }
        Ok(())
    }

    /// Starts a server in a slot, unless another replica is faster. If the GPUs are full, the claim
    /// waits in the queue.
    async fn fill(&mut self, slot: &str) -> Result<()> {
        let gpus = Gpus::count(1).memory_bytes(2 << 30);
        let claim = Claim::for_slot(slot).port("http").gpus(gpus).select("", Policy::Spread);
        let claim = claim.label("app", "qwen").lease(self.lease);

        match self.client.ensure(claim.clone()).await {
            Ok(ensured) if ensured.created => start(&self.client, ensured.allocation).await,
            Ok(_) => Ok(()),
            Err(error) if error.reason() == Some(Reason::Capacity) => {
                let (claims, wait_lease) = (vec![claim.into()], self.lease);
                let request = v1::AllocateRequest { claims, wait_lease, ..Default::default() };
                self.check_request(slot, self.keeper.wait_for(request)).await
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Starts the server of a request that was granted, or keeps the request for the next round.
    async fn check_request(&mut self, slot: &str, mut waiter: Waiter) -> Result<()> {
        match waiter.check().await {
            Ok(Progress::Granted(mut granted)) => start(&self.client, granted.remove(0)).await,
            Ok(Progress::Waiting(_)) => {
                self.waiters.insert(slot.into(), waiter);
                Ok(())
            }
            Err(WaitError::Call(
                error @ (ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. }),
            )) => {
                self.waiters.insert(slot.into(), waiter);
                Err(error.into())
            }
            // Another replica has asked first.
            Err(WaitError::Call(error)) if error.reason() == Some(Reason::NameTaken) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Accepts the slots of any count, but not those of another service, such as `qwen-large-0`.
fn is_our_slot(slot: &str) -> bool {
    slot.strip_prefix("qwen-").is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Starts a server, and names its process at once. The worker's agent then notices its end, even
/// while it loads or all replicas are down.
async fn start(client: &Client, held: Allocation) -> Result<()> {
    let (held, process) = client.start_on(held, 10, launch).await?;
    if process.is_some() {
        client.confirm_as(&held, process, Readiness::Starting).await?;
        return Ok(());
    }
    client.release_may_run(&held).await?;
    bail!("{} has failed to start", held.name)
}

/// Takes the next step for an allocation of any replica.
async fn tend(client: &Client, lease: u64, held: &Allocation, slots: &[String]) -> Result<()> {
    if held.request_to_end().is_some() {
        if held.is_starting() {
            kill(held).await?;
        }
        if send(held, "DELETE").await? == Health::Closed {
            client.release_may_run(held).await?;
        }
    } else if !slots.contains(&held.slot) {
        client.stop_for_good(&held.name, held.token, "the count was lowered").await?;
    } else if held.lease == lease {
        supervise(client, held).await?;
    } else if held.lease == 0 {
        client.take_over(held, lease).await?;
        println!("took {} over", held.name);
    }
    Ok(())
}

/// Confirms a server of this replica that has become ready, stops one that takes too long for
/// that, and releases one that has ended.
async fn supervise(client: &Client, held: &Allocation) -> Result<()> {
    let was_ready = held.state() != State::Starting;
    let health = send(held, "GET").await;
    let age = UNIX_EPOCH.elapsed()?.saturating_sub(Duration::from_millis(held.granted_at_ms));
    if !was_ready && age > START_TIMEOUT && !matches!(health, Ok(Health::Ready(_))) {
        client.stop(&held.name, held.token, "not ready within the start timeout").await?;
        return Ok(());
    }

    match health? {
        Health::Closed if was_ready => {
            // A closed port does not prove that the process has left its GPU. The agent checks it.
            client.release_may_run(held).await?;
            println!("{} has ended", held.name);
        }
        Health::Ready(process) if held.state() != State::Active => {
            // The replica that has started the server may have died before it named the process.
            client.confirm_as(held, Some(process), Readiness::Ready).await?;
            println!("{} runs at {}", held.name, held.endpoint(&held.ports[0]));
        }
        Health::Ready(_) | Health::NotReady | Health::Closed => {}
    }
    Ok(())
}

/// Starts the server on its worker, in a session of its own. Returns its process, or `None` if it
/// has failed. After an error it may run, so its grant stays until the confirm deadline.
async fn launch(held: &Allocation) -> io::Result<StartAttempt<Option<v1::Liveness>>> {
    let (port, gpu) = (held.ports[0].number, &held.gpus[0]);
    let gpu = if gpu.uuid.is_empty() { gpu.index.to_string() } else { gpu.uuid.clone() };
    let devices = format!("CUDA_VISIBLE_DEVICES={gpu}");
    let name = format!("PORTWARDEN_NAME={}", held.name);
    let token = format!("PORTWARDEN_TOKEN={}", held.token);
    let (port_text, port_variable) = (port.to_string(), format!("PORT={port}"));
    let words: [&str; 9] = [
        &devices,
        &name,
        &token,
        &port_variable,
        "python3",
        "-",
        &held.address,
        &port_text,
        "--detach",
    ];

    let output = run_on_worker(held, &words, include_str!("server.py")).await?;
    Ok(match output.status.code() {
        Some(libc::EADDRINUSE) => StartAttempt::InUse { port, why: "address in use".into() },
        Some(SSH_FAILED) | None => return Err(io::Error::other("lost contact with the worker")),
        _ => StartAttempt::Started(parse_liveness(&String::from_utf8_lossy(&output.stdout))),
    })
}

/// Kills the process group of a server that still loads, and so may not accept a request to end.
async fn kill(held: &Allocation) -> io::Result<()> {
    let handle = held.liveness.as_ref().and_then(|liveness| liveness.handle.as_ref());
    if let Some(v1::liveness::Handle::Process(v1::Process { pid, .. })) = handle {
        // Another process may have the pid by now.
        let name = quote(&held.name);
        let is_ours = format!("grep -qsxzF PORTWARDEN_NAME={name} /proc/{pid}/environ");
        run_on_worker(held, &["sh"], &format!("{is_ours} && kill -KILL -{pid}")).await?;
    }
    Ok(())
}

async fn run_on_worker(held: &Allocation, words: &[&str], input: &str) -> io::Result<Output> {
    let mut command = Command::new("env");
    if held.address == "127.0.0.1" {
        command.args(words);
    } else {
        // ssh passes the words to a shell, which must not read a value of the table as syntax.
        let quoted = words.iter().copied().map(quote);
        command.args(["ssh", "--", &held.address, "env"]).args(quoted);
    }
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);

    let mut child = command.spawn()?;
    child.stdin.take().expect("stdin is a pipe").write_all(input.as_bytes()).await?;
    timeout(10 * SECOND, child.wait_with_output()).await?
}

/// Quotes a word for a shell.
fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Sends a request to the server. Returns an error if it is unknown whether the server runs.
async fn send(held: &Allocation, method: &str) -> Result<Health> {
    let address = (held.address.as_str(), held.port("http").context("no port")?);
    let mut server = match timeout(2 * SECOND, TcpStream::connect(address)).await? {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(Health::Closed),
        connected => connected?,
    };

    server.write_all(format!("{method} /{} HTTP/1.0\r\n\r\n", held.name).as_bytes()).await?;
    let mut response = String::new();
    timeout(2 * SECOND, server.read_to_string(&mut response)).await??;
    Ok(match response.split(' ').nth(1).context("the response has no status")? {
        "200" => Health::Ready(parse_liveness(&response).context("invalid header Liveness")?),
        // The path is the name of the server, so another one has the port now.
        "404" => Health::Closed,
        _ => Health::NotReady,
    })
}

/// Parses the line `Liveness: BOOT_ID PID START_TICKS` of server.py.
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
