//! A command skips a node that accepts connections and never answers.

use std::process::Command;

use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::{Cluster, discovering};

fn cli(cluster: &Cluster, endpoints: &str, args: &[&str]) -> CliOutput {
    CliOutput::of(args, &mut discovering(cluster, Command::new(binary()), endpoints, args))
}

/// A forced release cannot be repeated. With a silent first endpoint, its outcome would be unknown.
#[test]
fn commands_succeed_although_the_first_endpoint_is_frozen() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let frozen = (cluster.leader() + 1) % 3;
    let (first, second) =
        (cluster.nodes[frozen].client(), cluster.nodes[(frozen + 1) % 3].client());
    cluster.pause(frozen);
    let both = format!("{first},{second}");
    for name in ["a", "b"] {
        cli(&cluster, &both, &["allocate", name, "--worker", "w", "--ports", "1"]).ok();
        cli(&cluster, &both, &["release", name, "--force", "--reason", "test"]).ok();
    }
    cluster.resume(frozen);

    // With one endpoint, the command knows the others from the last one.
    cli(&cluster, &first, &["list"]).ok();
    cluster.pause(frozen);
    cli(&cluster, &first, &["allocate", "c", "--worker", "w", "--ports", "1"]).ok();
    cli(&cluster, &first, &["release", "c", "--force", "--reason", "test"]).ok();
    cluster.resume(frozen);
}
