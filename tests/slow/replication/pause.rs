//! Nodes that are paused for longer than an election. They must not serve stale data, and must
//! recover afterwards.

use std::time::{Duration, Instant};

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;

/// The duration of a pause: longer than the longest election timeout.
const PAUSE: Duration = Duration::from_millis(1500);
const FLAGS: [&str; 4] = ["--timeout", "30s", "-o", "json"];

/// Pauses the leader and the followers in turn. Meanwhile the other nodes change the table, and a
/// client waits for the paused node. After it resumes, its reads must show the latest table, and
/// the waiting request must report its true outcome.
#[test]
fn resumed_node_serves_no_stale_reads_under_load() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40999);
    let mut held = cluster
        .cli(&[&["allocate", "r", "--worker", "w", "--ports", "1"][..], &FLAGS].concat())
        .ok();
    for round in 0..4 {
        let leader = cluster.leader();
        let paused = (leader + [0, 1, 0, 2][round]) % 3;
        let endpoint = cluster.nodes[paused].client();
        let awake: Vec<_> = cluster.nodes.iter().filter(|n| n.client() != endpoint).collect();
        let awake = awake.iter().map(|n| n.client()).collect::<Vec<_>>().join(",");
        let others = |args: &[&str]| cluster.cli_at(&awake, &[args, &FLAGS].concat()).ok();
        eprintln!("round {round}: node {} is paused, leader {leader}", cluster.nodes[paused].id);
        cluster.pause(paused);
        let paused_at = Instant::now();
        let name = format!("p{round}");
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| {
                let args = ["allocate", &name, "--worker", "w", "--ports", "1"];
                cluster.cli_at(&endpoint, &[&args[..], &FLAGS].concat())
            });
            // Releases and allocates the same name again and again. Each allocation has a new
            // token.
            let mut writes = 0;
            while writes < 3 || paused_at.elapsed() < PAUSE {
                let token = held["token"].to_string();
                others(&["release", "r", "--token", &token]);
                let again = others(&["allocate", "r", "--worker", "w", "--ports", "1"]);
                assert!(again["token"].as_u64() > held["token"].as_u64());
                held = again;
                writes += 1;
            }
            cluster.resume(paused);
            for _ in 0..3 {
                let read = cluster.cli_at(&endpoint, &[&["get", "r"][..], &FLAGS].concat()).ok();
                assert_eq!(read["token"], held["token"], "a stale read");
                assert_eq!(read["ports"], held["ports"], "a stale read");
            }
            let waited = waiting.join().expect("the caller");
            let listed = cluster.list();
            let found = listed.iter().find(|a| a["name"] == name.as_str());
            match waited.code() {
                0 => assert_eq!(found.map(|a| &a["ports"]), Some(&waited.ok()["ports"])),
                code => assert_eq!(code, 6, "{}", waited.stderr()),
            }
            assert_unique(&listed);
        });
    }
}
