//! Public bugs of other allocators, reproduced against a real cluster. Each test has the name of
//! the bug report. Its comment states the cause of that bug, and the rule that prevents it in
//! portwarden.
//!
//! `docs/internals/field-failures.md` lists all of them, also those that other files test.

use std::collections::BTreeSet;

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::{assert_unique, port, ports};
use serde_json::Value;

fn token(allocation: &Value) -> String {
    allocation["token"].as_u64().expect("a token").to_string()
}

/// Requests reached the old port of a deleted instance, because the port was reused at once. In
/// portwarden an allocation gets unused ports first, and then the port that has been free for
/// longest.
#[test]
fn gpustack_4063() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40003);
    let take = |name: &str| {
        cluster.cli(&["allocate", name, "--worker", "w", "--ports", "1", "-o", "json"]).ok()
    };
    let release = |allocation: &Value| {
        let name = allocation["name"].as_str().expect("a name");
        cluster.cli(&["release", name, "--token", &token(allocation)]).ok();
    };
    let (a, b) = (take("a"), take("b"));
    assert_eq!((port(&a), port(&b)), (40000, 40001));
    release(&b);
    release(&a);
    let order: Vec<_> = ["c", "d", "e", "f"].iter().map(|name| port(&take(name))).collect();
    assert_eq!(order, [40002, 40003, 40001, 40000]);
}

/// "Reserved port collision" within one plan: the ports of one request were chosen one by one,
/// without regard to each other. In portwarden the claims of a gang, and the ports of a claim,
/// exclude each other.
#[test]
fn nomad_9506_and_16410() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40007);
    let claim = cluster
        .cli(&[
            "allocate",
            "job",
            "--worker",
            "w",
            "--ports",
            "2",
            "--port",
            "http=40000",
            "--contiguous",
            "3",
            "-o",
            "json",
        ])
        .ok();
    assert_unique(std::slice::from_ref(&claim));
    let taken: BTreeSet<_> = ports(std::slice::from_ref(&claim)).into_iter().collect();
    assert_eq!(taken.len(), 6);
    assert!(taken.contains(&("w".to_string(), 40000)));

    let gang = cluster.dir().join("gang.yaml");
    let claims = "- {name: g1, worker: w, ports: [{count: 1}]}\n\
                  - {name: g2, worker: w, ports: [{count: 1}]}\n";
    std::fs::write(&gang, claims).expect("a file");
    let path = gang.display().to_string();
    let granted = cluster.cli(&["allocate", "-f", &path, "-o", "json"]).ok();
    assert_eq!(granted[0]["token"], granted[1]["token"], "a gang shares its token");
    assert_unique(&cluster.list());
    // The range has one free port. The second gang needs two, so it gets none.
    std::fs::write(&gang, claims.replace("g1", "h1").replace("g2", "h2")).expect("a file");
    cluster.cli(&["allocate", "-f", &path]).refused(5, "range service");
    assert_eq!(cluster.list().len(), 3);
}

/// A single duplicate reservation in the configuration of a host blocked every allocation on it.
/// The table of portwarden merges duplicates. It refuses overlapping ranges when the worker is
/// registered, and never later.
#[test]
fn nomad_13505() {
    let cluster = Cluster::start(3);
    let register = |range: &[&str]| {
        let mut args = vec!["worker", "register", "w", "--address", "127.0.0.1"];
        args.extend(range);
        cluster.cli(&args)
    };
    register(&["--range", "a=40000-40010", "--range", "b=40010-40020"]).refused(2, "overlap");
    register(&["--range", "a=40000-40001", "--reserve", "40000", "--reserve", "40000"]).ok();
    let only = cluster.cli(&["allocate", "x", "--worker", "w", "--ports", "1", "-o", "json"]).ok();
    assert_eq!(port(&only), 40001);
}

/// Three API servers gave one NodePort to two Services, because each allocated from a local copy.
/// In portwarden only the leader grants ports, through the log.
#[test]
fn kubernetes_43233_and_85894() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    // Three clients request the same port at the same time, each from another node. Only one
    // request succeeds. The errors of the others name the holder.
    let answers: Vec<_> = std::thread::scope(|scope| {
        let asked: Vec<_> = cluster
            .nodes
            .iter()
            .map(|node| {
                let name = format!("svc-{}", node.id);
                let cluster = &cluster;
                scope.spawn(move || {
                    let port = ["--worker", "w", "--port", "40052"];
                    cluster
                        .cli_at(&node.client(), &[&["allocate", name.as_str()], &port[..]].concat())
                })
            })
            .collect();
        asked.into_iter().map(|a| a.join().expect("a caller")).collect()
    });
    let won = answers.iter().filter(|a| a.code() == 0).count();
    assert_eq!(won, 1);
    for lost in answers.iter().filter(|a| a.code() != 0) {
        lost.refused(5, "port 40052, which is held by svc-");
    }
    assert_eq!(ports(&cluster.list()), [("w".to_string(), 40052)]);
}

/// Deleting one of two Services with the same port freed the port of the other, because the release
/// named only the port. In portwarden a release names the allocation and its token.
#[test]
fn kubernetes_64466() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40000);
    let take = |name: &str| {
        cluster.cli(&["allocate", name, "--worker", "w", "--ports", "1", "-o", "json"])
    };
    let first = take("svc").ok();
    cluster.cli(&["release", "svc", "--token", &token(&first)]).ok();
    let second = take("svc").ok();
    assert_eq!(port(&first), port(&second), "the only port of the range");
    // A late release by the first holder must not free the port of the second.
    cluster.cli(&["release", "svc", "--token", &token(&first)]).refused(4, "token");
    take("other").refused(5, "svc");
    cluster.cli(&["release", "svc", "--token", &token(&second)]).ok();
    take("other").ok();
}
