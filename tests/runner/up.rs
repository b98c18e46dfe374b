//! `portwarden up` on hosts whose default ports are free. Unlike on a
//! [`Machine`](crate::machine::Machine), root is the only user, and all files are in a directory of
//! the test.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::cli::{CliOutput, binary};
use crate::cluster::Cluster;
use crate::network::{Host, Network};
use crate::spawned::{Spawned, server};
use crate::wait::wait_for;

/// A host with its own data directory and `client.toml`.
pub struct UpHost {
    pub network: Host,
    /// No node of it is started. It has the directory for the files of the test.
    pub files: Cluster,
}

impl UpHost {
    /// Creates a host that has no network besides loopback.
    pub fn new() -> UpHost {
        UpHost { network: Host::isolated(), files: Cluster::prepare(1) }
    }

    /// Creates hosts on one [`Network`].
    pub fn network(count: usize) -> Vec<UpHost> {
        let mut network = Network::new();
        (0..count)
            .map(|_| UpHost { network: network.add_host(), files: Cluster::prepare(1) })
            .collect()
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = self.network.command(binary());
        command.args(args);
        command.env_remove("PORTWARDEN_ONLY_ENDPOINTS");
        command.env("PORTWARDEN_DATA_DIR", self.files.dir().join("data"));
        command.env("PORTWARDEN_CLIENT_CONFIG", self.files.dir().join("client.toml"));
        // Clients save the members of their cluster there. The hosts of other tests have the same
        // addresses.
        command.env("XDG_CACHE_HOME", self.files.dir().join("cache"));
        command
    }

    pub fn spawn(&self, args: &[&str]) -> Spawned {
        Spawned::start(&self.files, args.join(" "), self.command(args))
    }

    pub fn cli(&self, args: &[&str]) -> CliOutput {
        CliOutput::of(args, &mut self.command(args))
    }

    pub fn line(&self, line: &str) -> CliOutput {
        self.cli(&line.split(' ').collect::<Vec<_>>())
    }

    pub fn path(&self, name: &str) -> String {
        self.files.dir().join(name).display().to_string()
    }

    /// The flags with which a command calls the first machine with a certificate in the data
    /// directory, such as `tls/admin`.
    pub fn certificate(&self, name: &str) -> String {
        let data = self.path("data");
        format!(
            "--endpoints 10.65.0.1:7601 --ca {data}/ca/ca.crt --cert {data}/{name}.crt --key \
             {data}/{name}.key"
        )
    }

    /// Runs a command that prints a list, and returns this field of each item.
    pub fn column(&self, line: &str, field: &str) -> Vec<String> {
        let list = self.line(&format!("{line} -o json")).ok();
        let text = |item: &Value| item[field].as_str().expect("a text").to_string();
        list.as_array().expect("a list").iter().map(text).collect()
    }

    /// Starts portwarden, and waits until it can be used.
    pub fn up(&self) -> Spawned {
        self.up_with("up")
    }

    pub fn up_with(&self, line: &str) -> Spawned {
        self.up_with_variables(line, &[])
    }

    /// Like [`UpHost::up_with`], with these environment variables.
    pub fn up_with_variables(&self, line: &str, variables: &[(&str, &str)]) -> Spawned {
        let mut command = self.command(&line.split(' ').collect::<Vec<_>>());
        command.envs(variables.iter().copied());
        let up = Spawned::start(&self.files, line.into(), command);
        wait_for("the next steps", || up.stdout().contains("portwarden run web").then_some(()));
        up
    }

    /// Starts a program that listens on one port, and waits until it has its allocation.
    pub fn run(&self, name: &str) -> (Spawned, Value) {
        self.run_with(name, &[])
    }

    pub fn run_with(&self, name: &str, flags: &[&str]) -> (Spawned, Value) {
        let server = server();
        let program: Vec<_> = server.iter().map(String::as_str).collect();
        let run =
            self.spawn(&[&["run", name, "-v", "--ports", "1"], flags, &["--"], &program].concat());
        run.wait_for_stderr("its allocation is confirmed");
        (run, self.cli(&["get", name, "-o", "json"]).ok())
    }
}

/// Starts the first machine on its real address, and creates a join token. Returns the token too.
pub fn first(host: &UpHost) -> (Spawned, String) {
    let up = host.up_with("up --address 10.65.0.1 --worker w1 --voters 1");
    let created = host.cli(&["join-token", "create"]);
    created.ok();
    let next = "portwarden up --address ITS_ADDRESS --join 10.65.0.1 --join-token-file join.token";
    assert!(created.stderr().contains(next), "{}", created.stderr());
    (up, created.stdout().trim().into())
}

/// The command that joins a machine to the cluster of `member`. Writes the token to a file.
pub fn join(host: &UpHost, number: usize, member: &str, token: &str) -> String {
    let file = host.files.dir().join("join.token");
    fs::write(&file, token).expect("a file");
    let file = file.display();
    format!(
        "up --address 10.65.0.{number} --worker w{number} --join {member} --join-token-file {file}"
    )
}
