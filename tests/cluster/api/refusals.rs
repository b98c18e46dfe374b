//! Invalid input and invalid starts. Each error names the field or the object, and the node keeps
//! serving.

use portwarden_runner::cluster::Cluster;

#[test]
fn errors_name_the_invalid_value_or_its_limit() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40063);
    let long = "n".repeat(10_000);
    let w = ["--worker", "w"];
    for (args, message) in [
        (vec!["allocate", "a", "--port", "0"], "65535"),
        (vec!["allocate", "a", "--port", "65536"], "65535"),
        (vec!["allocate", "a", "--ports", "0"], "1024"),
        (vec!["allocate", "a", "--ports", "1025"], "1024"),
        (vec!["allocate", "a", "--contiguous", "0"], "1024"),
        (vec!["allocate", "a"], "--ports"),
        (vec!["allocate", "", "--ports", "1"], "253"),
        (vec!["allocate", long.as_str(), "--ports", "1"], "253"),
        (vec!["allocate", "a b", "--ports", "1"], "A-Z"),
        (vec!["allocate", "a", "--ports", "1", "--label", "k"], "k"),
        (vec!["allocate", "a", "--gpus", "1", "--gpu-memory", "-1"], "gpu-memory"),
        (vec!["allocate", "a", "--gpus", "1", "--gpu-memory", "99999999TiB"], "16 TiB"),
        (
            vec!["allocate", "a", "--gpus", "1", "--gpu-memory", "99999999999999999999"],
            "gpu-memory",
        ),
        (vec!["allocate", "a", "--gpus", "0"], "64"),
        (vec!["allocate", "a", "--ports", "1", "--range", "-"], "63"),
    ] {
        let ran = cluster.cli(&[&args[..], &w[..]].concat());
        ran.refused(2, message);
    }
    let register = ["worker", "register", "x", "--address", "127.0.0.1"];
    for (flags, message) in [
        (["--range", "s=0-10"], "65535"),
        (["--range", "s=40000-65536"], "65535"),
        (["--range", "s=40010-40000"], "ascending"),
        (["--range", "s"], "range"),
        (["--gpu", "memory=0"], "memory"),
        (["--gpu", "memory=-5GiB"], "memory"),
        (["--reserve", "0"], "65535"),
    ] {
        cluster.cli(&[&register[..], &flags[..]].concat()).refused(2, message);
    }
    cluster.cli(&["allocate", "a", "--worker", "nowhere", "--ports", "1"]).refused(3, "nowhere");
    cluster.cli(&["confirm", "a", "--token", "1"]).refused(3, "a");
    cluster.cli(&["get", "a"]).refused(3, "a");
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "65"]).refused(5, "64");
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
}

#[test]
fn exit_code_is_6_without_a_server() {
    let cluster = Cluster::prepare(1);
    let ran = cluster.cli(&["list", "--timeout", "1s"]);
    ran.refused(6, &cluster.nodes[0].client());
}

#[test]
fn invalid_starts_are_refused() {
    let mut cluster = Cluster::start(1);
    let serve = |flags: &[&str]| {
        let data = cluster.dir().join("other").display().to_string();
        let args =
            ["serve", "--id", "1", "--data-dir", &data, "--initial-cluster", "1=127.0.0.1:7701"];
        cluster.cli(&[&args[..], flags].concat())
    };
    serve(&["--listen", "0.0.0.0:7601"]).refused(2, "portwarden certs init");
    // A running node holds the lock of its data directory.
    let same: Vec<_> = cluster.serve_args(0);
    let same: Vec<_> = same
        .iter()
        .map(|arg| {
            arg.replace(":7601", ":7611").replace(":7701", ":7711").replace(":7801", ":7811")
        })
        .collect();
    let same: Vec<_> = same.iter().map(String::as_str).collect();
    let data = cluster.data_dir(0).display().to_string();
    cluster.cli(&same).refused(1, &data);
    // A data directory belongs to one node id.
    cluster.kill(0);
    let args = ["--listen-http", "127.0.0.1:0", "--initial-cluster", "9=127.0.0.1:7701"];
    let other = ["serve", "--id", "9", "--data-dir", &data];
    let ran = cluster.cli(&[&other[..], &args[2..]].concat());
    ran.refused(1, &data);
}
