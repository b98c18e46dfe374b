//! The worker of a run, and the two ways to start a program on it: under `portwarden run`, or under
//! a scheduler that starts and watches the process itself.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_runner::json::text;
use portwarden_runner::node::Process;
use portwarden_runner::spawned::free_ports;
use portwarden_runner::wire::{NodeClient, block_on};
use serde_json::Value;

use super::commands::Commands;
use super::observer::Observer;
use super::program::{Behaviour, Then};
use super::records::{Event, Outcome};

pub const GPU_MIB: u64 = 24 << 10;

pub struct Site {
    /// The name contains the pid, because an agent also sees the programs of other tests.
    pub worker: String,
    pub commands: Commands,
    pub observer: Arc<Observer>,
    /// The range `users` has this port and the next one, and the range `faults` the third.
    first_port: u16,
}

/// A program that somebody wants to start.
#[derive(Clone)]
pub struct Job {
    pub name: String,
    /// The flags that request its port and its GPU.
    pub flags: String,
    pub gpu_mib: u64,
    pub loads: Duration,
    pub then: Then,
}

/// A process that a scheduler has started itself.
pub struct Server {
    pub process: Process,
    name: String,
    token: u64,
}

impl Site {
    pub fn new(commands: Commands) -> Site {
        let worker = format!("machine-{}", std::process::id());
        let uuids = (0..2).map(|index| format!("GPU-{worker}-{index}")).collect();
        let observer = Observer::start(commands.journal.clone(), uuids);
        Site { worker, commands, observer, first_port: free_ports(3) }
    }

    fn address_and_ranges(&self) -> String {
        let [first, second, third] = [0, 1, 2].map(|offset| self.first_port + offset);
        format!("--address 127.0.0.1 --range users={first}-{second} --range faults={third}-{third}")
    }

    pub fn start_agent(&self) -> Process {
        let (worker, ranges) = (&self.worker, self.address_and_ranges());
        let line = format!("agent --worker {worker} {ranges} --interval 1s --nvidia-library");
        self.commands.spawn(self.commands.command(&line).arg(self.observer.driver.path()), "agent")
    }

    /// The command with which a scheduler registers the worker at its start.
    pub fn registration(&self) -> String {
        let uuids = self.observer.gpu_uuids.iter();
        let gpus = uuids.map(|uuid| format!("--gpu memory={GPU_MIB}MiB,uuid={uuid}")).join(" ");
        format!("worker register {} {} {gpus}", self.worker, self.address_and_ranges())
    }

    fn behaviour(&self, job: &Job) -> Behaviour {
        let &Job { gpu_mib, loads, then, .. } = job;
        Behaviour { observer: self.observer.socket(), gpu_mib, loads, then }
    }

    /// Starts `portwarden run`, which waits in the queue.
    pub fn run(&self, job: &Job) -> Process {
        let line = format!("run {} --worker {} {} --", job.name, self.worker, job.flags);
        let mut command = self.commands.command(&line);
        self.behaviour(job).pass_to(command.args(Behaviour::command_line()));
        self.commands.spawn(&mut command, "programs")
    }

    /// Allocates through `client`, and starts the program with the variables of its grant.
    pub fn schedule(&self, client: &Commands, job: &Job, flags: &str) -> Result<Server, String> {
        let line = format!("allocate {} --worker {} {} {flags}", job.name, self.worker, job.flags);
        let grant = client.attempt(&line)?;
        let token = grant["token"].as_u64().ok_or("a grant without a token")?;

        let [binary, arguments @ ..] = Behaviour::command_line();
        let mut command = Command::new(binary);
        command.args(arguments).envs(variables(&grant));
        self.behaviour(job).pass_to(&mut command);
        let process = self.commands.spawn(&mut command, "programs");
        Ok(Server { process, name: job.name.clone(), token })
    }

    /// Confirms a server, with its process as the liveness handle or without a handle.
    pub fn confirm(&self, server: &Server, has_handle: bool) -> Result<Value, String> {
        let Server { process, name, token } = server;
        let handle = if has_handle { format!("--pid {}", process.pid()) } else { String::new() };
        self.commands.attempt(&format!("confirm {name} --token {token} {handle}"))
    }

    /// Sends a `Release` with only the name and the token, as a plain gRPC client does. It tries
    /// each node once.
    pub fn release(&self, server: &Server) -> Result<(), String> {
        let (Server { name, token, .. }, journal) = (server, &self.commands.journal);
        let from = journal.now();
        let is_released = self.commands.endpoints.iter().any(|endpoint| {
            block_on(async { NodeClient::at(endpoint).release(name, *token).await.is_ok() })
        });
        let outcome = if is_released { Outcome::Ok } else { Outcome::Unknown };
        journal.put(Event::Called { from, line: format!("Release {name} {token}"), outcome });
        is_released.ok_or_else(|| format!("no node releases {name}"))
    }
}

/// The variables that docs/guides/supervision.md prescribes.
fn variables(grant: &Value) -> [(&'static str, String); 7] {
    let port = grant["ports"][0]["number"].as_u64().map(|port| port.to_string());
    [
        ("PORT", port.clone().unwrap_or_default()),
        ("PORTS", port.unwrap_or_default()),
        ("CUDA_VISIBLE_DEVICES", text(&grant["gpus"][0]["uuid"])),
        ("PORTWARDEN_NAME", text(&grant["name"])),
        ("PORTWARDEN_TOKEN", grant["token"].to_string()),
        ("PORTWARDEN_WORKER", text(&grant["worker"])),
        ("PORTWARDEN_ADDRESS", text(&grant["address"])),
    ]
}
