//! Discovery lists only the instances that can serve.

use std::fs;

use crate::run::{get, wait_until_bound, worker_here};
use crate::spawned::Spawned;
use crate::support::{CliOutput, Cluster};

/// Runs a command line whose words have no spaces.
fn cli(cluster: &Cluster, line: &str) -> CliOutput {
    cluster.cli(&line.split(' ').collect::<Vec<_>>())
}

/// Starts `portwarden run FLAGS -- python3 ARGUMENTS` on worker `w`.
fn run_python(cluster: &Cluster, flags: &str, arguments: &[&str]) -> Spawned {
    let line = format!("run --worker w {flags} -- python3 -u");
    Spawned::cli(cluster, &[&line.split(' ').collect::<Vec<_>>(), arguments].concat())
}

/// The server listens at once, and responds with 404 until the file `health` exists.
#[test]
fn allocation_is_confirmed_only_after_the_path_has_responded_with_success() {
    let cluster = Cluster::start_with(1, &["--confirm-within", "1s"]);
    worker_here(&cluster, 4);
    let dir = cluster.dir().display().to_string();
    let server = ["-m", "http.server", "--directory", &dir, "{port}"];
    let mut loading = run_python(&cluster, "a --ports 1 --ready /health", &server);
    loading.wait_for_stderr(": 404 Not Found");

    // This start takes longer than the default deadline of the cluster, which the first one must survive.
    let flags = "b --ports 1 --listens none --ready /health --start-timeout 2s";
    let mut late = run_python(&cluster, flags, &server);
    assert_eq!(late.ended(), 6);
    late.wait_for_stderr("/health did not respond with success within 2s");
    assert_eq!(get(&cluster, "b"), None);
    cli(&cluster, "resolve a").refused(3, "a is RESERVED");

    fs::write(cluster.dir().join("health"), "").expect("a directory");
    wait_until_bound(&cluster, "a");
    assert_eq!(loading.terminate(), 128 + 15);
    cli(&cluster, "run --gpus 1 --ready /health -- true").refused(2, "--ports");
    cli(&cluster, "run --ports 1 --ready health -- true").refused(2, "such as /health");
}
