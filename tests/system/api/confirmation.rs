//! Commands that ask for a confirmation on a terminal, which the program `script` provides.

use std::io::Write as _;

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;

/// A command that releases many allocations asks for confirmation on a terminal, and needs `--yes`
/// in a script.
#[test]
fn releasing_many_allocations_needs_confirmation() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    for name in ["a", "b", "c"] {
        let label = if name == "c" { "k=other" } else { "k=v" };
        cluster.cli(&["allocate", name, "--worker", "w", "--ports", "1", "--label", label]).ok();
    }
    let names = |list: serde_json::Value| -> Vec<String> {
        let list = list.as_array().expect("an array").clone();
        list.iter().filter_map(|a| a["name"].as_str().map(String::from)).collect()
    };
    let release = ["release", "--selector", "k=v", "-o", "json"];
    cluster.cli(&release).refused(2, "--yes is required");
    cluster.cli(&["worker", "remove", "w", "--force"]).refused(2, "has 3 allocations (a, b, c)");
    assert_eq!(names(cluster.cli(&[&release[..], &["--dry-run"]].concat()).ok()), ["a", "b"]);

    // The tool `script` runs the command in a terminal.
    let answered = |answer: &str| {
        let (binary, endpoint) = (binary(), cluster.nodes[0].client());
        let line = format!("{binary} --endpoints {endpoint} worker remove w --force");
        let mut child = std::process::Command::new("script")
            .args(["-qec", &line, "/dev/null"])
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("script runs");
        let mut stdin = child.stdin.take().expect("its stdin");
        stdin.write_all(answer.as_bytes()).expect("it is read");
        let output = child.wait_with_output().expect("it ends");
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let (code, shown) = answered("n\n");
    assert_eq!(code, Some(1), "{shown}");
    assert!(shown.contains("nothing was changed"), "{shown}");
    assert_eq!(cluster.list().len(), 3);

    let released = cluster.cli(&[&release[..], &["--yes"]].concat()).ok();
    assert_eq!(released["released"], serde_json::json!(["a", "b"]));
    assert_eq!(names(cluster.list().into()), ["c"]);
    let (code, shown) = answered("y\n");
    assert_eq!(code, Some(0), "{shown}");
    assert!(cluster.list().is_empty());
}
