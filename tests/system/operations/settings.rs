//! The settings that `up` and `dev` share with `serve`: as flags, as variables, and in the file of
//! `--config`.

use std::fs;

use portwarden_runner::cli::CliOutput;
use portwarden_runner::up::{UpHost, join};
use portwarden_runner::wait::wait_for;

/// Checks that the node reclaims an unconfirmed allocation. With the default of 10 minutes, the
/// wait would fail.
fn assert_reclaims_soon(host: &UpHost) {
    host.line("allocate a --ports 1").ok();
    wait_for("the end of the allocation", || (host.line("get a").code() == 3).then_some(()));
}

#[test]
fn up_takes_variables_and_ignores_the_credentials_of_a_client() {
    let host = UpHost::new();
    let missing = ["PORTWARDEN_CA", "PORTWARDEN_CERT", "PORTWARDEN_KEY", "PORTWARDEN_TOKEN_FILE"];
    let mut variables = missing.map(|name| (name, "/nonexistent")).to_vec();
    variables.push(("PORTWARDEN_CONFIRM_WITHIN", "3s"));
    let _up = host.up_with_variables("up", &variables);
    assert_reclaims_soon(&host);

    // A second `up` cannot change a setting, and says so.
    host.line("up --confirm-within 3s").ok();
    host.line("up --confirm-within 4s").refused(4, "first run `portwarden down`");
}

#[test]
fn up_takes_a_config_file() {
    let (host, text) = (UpHost::new(), "worker = \"w1\"\nconfirm-within = \"1s\"\n");
    fs::write(host.path("settings.toml"), text).unwrap();
    let _up = host.up_with(&format!("up --config {}", host.path("settings.toml")));
    assert_eq!(host.column("worker list", "name"), ["w1"]);
    assert_reclaims_soon(&host);
}

#[test]
fn up_and_dev_refuse_identity_tls_and_membership() {
    let (host, why) = (UpHost::new(), "manages the identity, TLS and membership");
    let file = host.path("settings.toml");
    for command in ["up", "dev"] {
        for flags in ["--id 2", "--initial-cluster 1=a:1", "--expect 3", "--insecure", "--cert f"] {
            let flag = flags.split(' ').next().unwrap();
            host.line(&format!("{command} {flags}"))
                .refused(2, &format!("{flag}: `{command}` {why}"));
        }
        let with_variable =
            CliOutput::of(&[command], host.command(&[command]).env("PORTWARDEN_ID", "2"));
        with_variable.refused(2, &format!("PORTWARDEN_ID: `{command}` {why}"));
        for text in ["id = 2", "ca = \"f\"", "advertise = \"a:1\""] {
            fs::write(&file, text).unwrap();
            host.line(&format!("{command} --config {file}")).refused(2, why);
        }
    }
    assert!(!host.files.dir().join("data").exists());
}

#[test]
fn machines_with_other_ports_form_a_cluster_and_keep_their_ports() {
    let hosts = UpHost::network(3);
    let [first, second, worker] = &hosts[..] else { unreachable!() };
    let ports = |host: &str, first: u16| {
        let (peers, http) = (first + 1, first + 2);
        format!("--listen {host}:{first} --listen-peer {host}:{peers} --listen-http {host}:{http}")
    };
    // An existing machine moves to other ports, and keeps them when it gets an address.
    assert_eq!(first.up_with("up --worker w1 --voters 1").terminate(), 0);
    let mut alone = first.up_with(&format!("up {}", ports("127.0.0.1", 8001)));
    first.line("allocate a --ports 1").ok();
    assert_eq!(alone.terminate(), 0, "{}", alone.stderr());
    let _first = first.up_with("up --address 10.65.0.1");

    let created = first.line("join-token create");
    assert!(created.stderr().contains("--join 10.65.0.1:8001 "), "{}", created.stderr());
    let line = join(second, 2, "10.65.0.1:8001", &created.stdout());
    let mut up = second.up_with(&format!("{line} {}", ports("10.65.0.2", 9001)));
    assert_eq!(up.terminate(), 0, "{}", up.stderr());
    let _second = second.up();
    let token = first.line("join-token create --role worker").stdout();
    let _worker = worker.up_with(&join(worker, 3, "10.65.0.2:9001", &token));

    assert_eq!(second.column("member list", "endpoint"), ["10.65.0.1:8001", "10.65.0.2:9001"]);
    assert_eq!(second.column("member list", "peer_endpoint"), ["10.65.0.1:8002", "10.65.0.2:9002"]);
    for (host, name) in [(second, "w2"), (worker, "w3")] {
        assert_eq!(host.run(name).1["worker"], name);
    }
}

#[test]
fn dev_runs_beside_up() {
    let host = UpHost::new();
    let _up = host.up_with("up --worker w1");
    let start = |line: &str| {
        let dev = host.spawn(&line.split(' ').collect::<Vec<_>>());
        let endpoint = wait_for("the next steps", || {
            let printed = dev.stdout();
            Some(
                printed
                    .split_once("PORTWARDEN_ENDPOINTS=")?
                    .1
                    .split_whitespace()
                    .next()?
                    .to_string(),
            )
        });
        (dev, format!("--endpoints {endpoint} --client-config /dev/null"))
    };
    let (mut sample, at_sample) = start("dev --sample --nodes 1");
    assert_eq!(host.column(&format!("worker list {at_sample}"), "name").len(), 9);
    assert_eq!(sample.terminate(), 0, "{}", sample.stderr());

    host.line("dev").refused(2, "has the data of `up` or `serve`");
    let ports = "--listen 127.0.0.1:8001 --listen-peer 127.0.0.1:8101 --listen-http 127.0.0.1:8201";
    let line = format!("dev --data-dir {} {ports}", host.path("dev"));
    let (mut dev, at_dev) = start(&line);
    let endpoints = host.column(&format!("member list {at_dev}"), "endpoint");
    assert_eq!(endpoints, ["127.0.0.1:8001", "127.0.0.1:8002", "127.0.0.1:8003"]);
    assert_eq!(host.column("worker list", "name"), ["w1"]);

    assert_eq!(dev.terminate(), 0, "{}", dev.stderr());
    host.line(&line.replace("8101", "8301")).refused(2, "127.0.0.1:8301 must be 127.0.0.1:8101");
    start(&line);
}
