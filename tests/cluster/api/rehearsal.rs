//! An administrative command does not bypass the node that it names.
//!
//! In each test, a command has saved the members of production. Another cluster then starts at the
//! address of the first node, which is retired.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use itertools::Itertools as _;
use portwarden_runner::cli::{CliOutput, binary, path_text};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::node::{Node, PEER_PORT};
use portwarden_runner::tls::{self, Certificates};
use portwarden_runner::wait::wait_for;

const REMOVE_WORKER: &str = "worker remove w --force --yes --reason test";
const OTHER_CLUSTER: &str = "the node belongs to another cluster";

struct Site {
    production: Cluster,
    credentials: Vec<String>,
    /// The endpoint of the first node.
    retired: String,
}

impl Site {
    fn new(production: Cluster, credentials: Vec<String>) -> Site {
        let site = Site { retired: production.nodes[0].client(), production, credentials };
        site.in_production("worker register w --address 127.0.0.1 --range s=40000-40009").ok();
        site.in_production("allocate a --worker w --ports 1").ok();
        site.in_production("snapshot save backup").ok();
        site.save_members(&site.retired);
        site
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary());
        let dir = self.production.dir();
        command.env_remove("PORTWARDEN_ONLY_ENDPOINTS").env("XDG_CACHE_HOME", dir).current_dir(dir);
        command.args(&self.credentials).args(line.split(' '));
        command
    }

    fn at(&self, endpoints: &str, line: &str) -> CliOutput {
        CliOutput::of(&[line], self.command(line).args(["--endpoints", endpoints]))
    }

    fn in_production(&self, line: &str) -> CliOutput {
        self.at(&self.remaining_members(), &format!("{line} -o json --timeout 60s"))
    }

    fn remaining_members(&self) -> String {
        format!("{},{}", self.production.nodes[1].client(), self.production.nodes[2].client())
    }

    fn save_members(&self, endpoints: &str) {
        let file = self.production.dir().join(format!("portwarden/members/{endpoints}.members"));
        wait_for("the saved members", || {
            self.at(endpoints, "list");
            file.exists().then_some(())
        });
    }

    /// Restores the backup at the retired address, as the first of `size` nodes, and starts it.
    fn rehearse(&mut self, size: usize, certificates: Option<&Certificates>) -> Cluster {
        if self.production.nodes[0].is_started() {
            self.production.kill(0);
        }
        let mut rehearsal = Cluster::prepare(size);
        let mut addresses: Vec<_> = rehearsal.nodes.iter().map(|node| node.address).collect();
        addresses[0] = self.production.nodes[0].address;
        rehearsal.nodes = Node::new_cluster(&addresses, PEER_PORT, rehearsal.dir());

        let backup = path_text(&self.production.dir().join("backup"));
        let (dir, members) = (path_text(&rehearsal.data_dir(0)), rehearsal.initial_cluster());
        let flags = format!("--data-dir {dir} --id 1 --initial-cluster {members}");
        rehearsal.line(&format!("snapshot restore {backup} {flags}")).ok();

        if let Some(certificates) = certificates {
            tls::certify(&mut rehearsal, 0, certificates);
        }
        rehearsal.spawn(0);
        wait_for("the client port", || TcpStream::connect(&self.retired).ok());
        rehearsal
    }

    fn assert_refused(&self, output: &CliOutput, reason: &str) {
        output.refused(6, reason);
        output.refused(6, &format!("pass --endpoints {}", self.remaining_members()));
    }
}

#[test]
fn administrative_commands_at_a_rehearsal_do_not_reach_production() {
    let mut site = Site::new(Cluster::start(3), Vec::new());
    let _rehearsal = site.rehearse(1, None);
    let before = site.in_production("list").ok();

    for line in [
        REMOVE_WORKER,
        "worker list",
        "member remove 1 --force",
        "quota set --default --gpus 1",
        "token create ann --role admin",
        "token list",
        "token revoke ann",
        "join-token create",
        "certs list",
        "certs revoke ann --yes",
        "snapshot save second",
        "release a --force --reason test",
        "release --worker w --yes",
        "lease revoke 1",
        "stop a",
        "update a --time 1s",
        "bench",
        "ui",
    ] {
        site.assert_refused(&site.at(&site.retired, line), OTHER_CLUSTER);
    }

    let config = site.production.dir().join("client.toml");
    fs::write(&config, format!("endpoints = [{:?}]", site.retired)).unwrap();
    for (variable, value) in [
        ("PORTWARDEN_ENDPOINTS", site.retired.clone()),
        ("PORTWARDEN_CLIENT_CONFIG", path_text(&config)),
    ] {
        let output = CliOutput::of(&[variable], site.command(REMOVE_WORKER).env(variable, value));
        site.assert_refused(&output, OTHER_CLUSTER);
    }

    // The error also says how to reach the rehearsal.
    site.at(&site.retired, &format!("{REMOVE_WORKER} --only-endpoints --timeout 60s")).ok();
    assert_eq!(site.in_production("list").ok(), before);

    // A scheduler stays with production.
    let token = &before[0]["token"];
    site.at(&site.retired, &format!("release a --token {token} --timeout 60s")).ok();
    site.in_production("get a").refused(3, "no allocation a");
}

#[test]
fn rehearsal_with_other_tls_settings_is_not_bypassed() {
    let (own, foreign) = (Certificates::new(), Certificates::new());
    let mut site = Site::new(tls::cluster(&own), own.flags("admin"));

    for (certificates, reason) in
        [(Some(&foreign), "not signed by the CA"), (None, "does not use TLS")]
    {
        let _rehearsal = site.rehearse(1, certificates);
        site.assert_refused(&site.at(&site.retired, REMOVE_WORKER), reason);
    }
    site.in_production("get a").ok();
}

#[test]
fn rehearsal_without_a_quorum_is_not_bypassed() {
    let mut site = Site::new(Cluster::start(3), Vec::new());
    let mut rehearsal = site.rehearse(3, None);
    site.assert_refused(&site.at(&site.retired, REMOVE_WORKER), OTHER_CLUSTER);

    // The other nodes of a rehearsal start without a table. Production would stop an empty node 1.
    rehearsal.kill(0);
    rehearsal.nodes[0].id = 4;
    rehearsal.nodes[0].entry[1] = rehearsal.initial_cluster().replacen("1=", "4=", 1);
    fs::remove_dir_all(rehearsal.data_dir(0)).unwrap();
    rehearsal.spawn(0);
    wait_for("the client port", || TcpStream::connect(&site.retired).ok());
    let output = site.at(&site.retired, &format!("{REMOVE_WORKER} --timeout 2s"));
    site.assert_refused(&output, "has not joined a cluster with a quorum");
    site.in_production("get a").ok();
}

#[test]
fn command_continues_if_an_endpoint_may_be_production_or_production_is_gone() {
    let mut site = Site::new(Cluster::start(3), Vec::new());
    let second = &site.production.nodes[1];
    let silent = TcpListener::bind((second.address, 0)).unwrap();
    let lists = [second.client(), silent.local_addr().unwrap().to_string()]
        .map(|other| [&site.retired, &other].into_iter().sorted().join(","));
    for endpoints in &lists {
        site.save_members(endpoints);
    }
    let rehearsal = site.rehearse(1, None);
    rehearsal.line(&format!("{REMOVE_WORKER} --timeout 60s")).ok();

    // Only production still has the worker.
    let cordon = "worker cordon w --timeout 60s";
    for endpoints in &lists {
        site.at(endpoints, cordon).ok();
    }
    rehearsal.pause(0);
    site.at(&site.retired, cordon).ok();
    rehearsal.resume(0);

    // Silent members prove nothing, but closed ports on loopback allow the switch.
    site.production.kill(1);
    site.production.pause(2);
    site.assert_refused(&site.at(&site.retired, cordon), OTHER_CLUSTER);
    site.production.kill(2);
    site.at(&site.retired, cordon).refused(3, "no worker w");
}
