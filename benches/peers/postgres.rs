//! Runs one PostgreSQL server, with a typical table of ports.

use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use portwarden_loadgen::load::{Caller, Done};
use portwarden_runner::node::Process;
use rustix::process::{Signal, geteuid};
use tokio_postgres::{Client, NoTls, Statement};

use super::processes::{end_with_parent, free_ports, output};

const WORKERS: i32 = 20;
const PORTS: i32 = 1024;
/// Requests an immediate shutdown, which ends all server processes and frees their shared memory.
const SHUTDOWN: Signal = Signal::QUIT;
/// How long a shutdown may take. PostgreSQL allows its own processes 5 s.
const ENDS_WITHIN: Duration = Duration::from_secs(10);

/// A running PostgreSQL server.
pub struct Postgres {
    port: u16,
    server: Process,
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.server.signal(SHUTDOWN);
        self.server.exit_status(ENDS_WITHIN);
    }
}

impl Postgres {
    /// Starts the server. If this process runs as root, all users can read `dir` afterwards.
    pub async fn start(dir: &Path) -> anyhow::Result<Postgres> {
        let bin = bin_dir()?;
        let data = dir.join("postgres");
        std::fs::create_dir_all(&data)?;
        // PostgreSQL refuses to run as root.
        let user = if geteuid().is_root() { Some(unprivileged_user()?) } else { None };
        if let Some((uid, gid)) = user {
            std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o755))?;
            chown(&data, Some(uid), Some(gid))?;
        }
        // This does not use `runuser`, because the server would then be a child of `runuser`.
        let as_user = |program: &str| {
            let mut command = Command::new(bin.join(program));
            if let Some((uid, gid)) = user {
                command.uid(uid).gid(gid).current_dir("/");
            }
            command
        };
        let mut initdb = as_user("initdb");
        output(initdb.args(["--auth", "trust", "-U", "bench", "-D"]).arg(&data))?;
        let port = free_ports(1)?[0];
        let mut command = as_user("postgres");
        // The server gets no Unix socket, because the path could be too long for one.
        command.arg("-D").arg(&data).args(["-p", &port.to_string(), "-h", "127.0.0.1", "-k", ""]);
        for setting in ["fsync=on", "synchronous_commit=on", "max_connections=300"] {
            command.args(["-c", setting]);
        }
        let command = end_with_parent(&mut command, SHUTDOWN);
        let server = Process::start(command, &dir.join("postgres.log"))?;
        let postgres = Postgres { port, server };
        postgres.fill().await?;
        Ok(postgres)
    }

    async fn connect(&self) -> anyhow::Result<Client> {
        let config = format!("host=127.0.0.1 port={} user=bench dbname=postgres", self.port);
        let (client, connection) = tokio_postgres::connect(&config, NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// Waits until the server responds, then creates the table of ports.
    async fn fill(&self) -> anyhow::Result<()> {
        for attempt in 0.. {
            match self.connect().await {
                Ok(client) => {
                    let table = format!(
                        "CREATE TABLE ports (worker int, port int, holder text, \
                                             PRIMARY KEY (worker, port));
                         CREATE INDEX free ON ports (worker, port) WHERE holder IS NULL;
                         INSERT INTO ports SELECT w, p FROM generate_series(0, {WORKERS} - 1) w,
                             generate_series(0, {PORTS} - 1) p;"
                    );
                    return Ok(client.batch_execute(&table).await?);
                }
                Err(error) if attempt == 300 => return Err(error),
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        Ok(())
    }

    pub async fn callers(&self, name: &str, clients: u32) -> anyhow::Result<Vec<Box<dyn Caller>>> {
        let mut callers: Vec<Box<dyn Caller>> = Vec::new();
        for i in 0..clients {
            let client = self.connect().await?;
            let allocate = client
                .prepare(
                    "UPDATE ports SET holder = $1 WHERE (worker, port) = (
                         SELECT worker, port FROM ports WHERE worker = $2 AND holder IS NULL
                         ORDER BY port LIMIT 1 FOR UPDATE SKIP LOCKED)
                     RETURNING port",
                )
                .await?;
            let release = client
                .prepare("UPDATE ports SET holder = NULL WHERE worker = $1 AND port = $2")
                .await?;
            let worker = if name == "hot" { 0 } else { i as i32 % WORKERS };
            let holder = format!("instance-{i}");
            callers.push(Box::new(Ports { client, allocate, release, worker, holder, held: None }));
        }
        Ok(callers)
    }
}

struct Ports {
    client: Client,
    allocate: Statement,
    release: Statement,
    worker: i32,
    holder: String,
    held: Option<i32>,
}

#[tonic::async_trait]
impl Caller for Ports {
    async fn call(&mut self) -> Result<Done, String> {
        if let Some(port) = self.held.take() {
            let released = self.client.execute(&self.release, &[&self.worker, &port]).await;
            return released.map(|_| Done::one("release")).map_err(|e| e.to_string());
        }
        let row = self.client.query_opt(&self.allocate, &[&self.holder, &self.worker]).await;
        let row = row.map_err(|e| e.to_string())?.ok_or("no port is free")?;
        self.held = Some(row.get(0));
        Ok(Done { kind: "allocate", operations: 1, ports: 1 })
    }
}

/// Finds the programs of the server in `PATH`. Debian keeps them outside of it, in a directory for
/// each major version.
pub fn bin_dir() -> anyhow::Result<PathBuf> {
    let has_server = |bin: &PathBuf| bin.join("initdb").exists();
    let path = std::env::var_os("PATH").unwrap_or_default();
    if let Some(bin) = std::env::split_paths(&path).find(has_server) {
        return Ok(bin);
    }
    let versions =
        std::fs::read_dir("/usr/lib/postgresql").context("PostgreSQL is not installed")?;
    let bins = versions.filter_map(|version| Some(version.ok()?.path().join("bin")));
    bins.filter(has_server).max().context("PostgreSQL is not installed")
}

/// Returns the user id and the group id of `nobody`.
fn unprivileged_user() -> anyhow::Result<(u32, u32)> {
    let id = |what| anyhow::Ok(output(Command::new("id").args([what, "nobody"]))?.parse()?);
    Ok((id("-u")?, id("-g")?))
}
