//! Nodes without CPU time. They must send no wrong response, and must recover afterwards.

use std::collections::BTreeMap;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;
use portwarden_runner::random::number_from_env;
use portwarden_runner::wait::wait_for;
use serde_json::Value;

/// Processes that use all CPU time. They end when this value is dropped, or after `at_most`.
struct Burners(Vec<Child>);

impl Burners {
    fn start(at_most: Duration) -> Burners {
        let count = 2 * std::thread::available_parallelism().map_or(2, usize::from);
        let seconds = at_most.as_secs().to_string();
        let burner = |_| {
            let mut command = Command::new("timeout");
            command.args([seconds.as_str(), "sh", "-c", "while :; do :; done"]);
            command.stdin(Stdio::null()).spawn().expect("a busy process")
        };
        Burners((0..count).map(burner).collect())
    }
}

impl Drop for Burners {
    fn drop(&mut self) {
        for burner in &mut self.0 {
            // `timeout` forwards SIGTERM to its child. It could not forward SIGKILL.
            let pid = burner.id().to_string();
            let _ = Command::new("kill").args(["-s", "TERM", &pid]).status();
            let _ = burner.wait();
        }
    }
}

/// Other processes keep every core busy for `PORTWARDEN_STARVE_SECONDS` (default 10). Requests may
/// fail with an unknown outcome meanwhile, but no response may be wrong, and the cluster recovers
/// afterwards.
#[test]
fn nodes_without_cpu_time_send_no_wrong_responses() {
    let seconds = number_from_env("PORTWARDEN_STARVE_SECONDS").unwrap_or(10);
    let starved = Duration::from_secs(seconds);
    let cluster = Cluster::start(3);
    cluster.worker("w", 40999);
    let endpoints = cluster.endpoints();
    let stop = AtomicBool::new(false);
    let run = |args: &[&str]| -> Option<Value> {
        let flags = ["--endpoints", &endpoints, "--timeout", "5s", "-o", "json"];
        let output = Command::new(binary()).args(args).args(flags).output().expect("the CLI runs");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        match output.status.code() {
            Some(0) => Some(serde_json::from_slice(&output.stdout).expect("JSON")),
            Some(6) => None,
            code => panic!("{args:?}: {code:?} {said}"),
        }
    };
    // The result of each request, by name: the allocation, or `None` if the outcome is unknown.
    let client = |client: usize| {
        let mut replies = BTreeMap::new();
        for i in 0.. {
            if stop.load(Ordering::Acquire) {
                break;
            }
            let name = format!("c{client}-{i}");
            let granted = run(&["allocate", &name, "--worker", "w", "--ports", "2"]);
            if let Some(granted) = &granted
                && let Some(read) = run(&["get", &name])
            {
                assert_eq!(read["ports"], granted["ports"], "{name}: a wrong read");
            }
            replies.insert(name, granted);
        }
        replies
    };
    let replies: BTreeMap<_, _> = std::thread::scope(|scope| {
        let burners = Burners::start(starved + Duration::from_secs(30));
        let client = &client;
        let clients: Vec<_> = (0..3).map(|at| scope.spawn(move || client(at))).collect();
        let began = Instant::now();
        while began.elapsed() < starved {
            std::thread::park_timeout(starved - began.elapsed());
        }
        drop(burners);
        stop.store(true, Ordering::Release);
        clients.into_iter().flat_map(|client| client.join().expect("a client")).collect()
    });
    let known = replies.values().flatten().count();
    eprintln!("{known} of {} requests succeeded in {seconds} s", replies.len());

    wait_for("all members to be healthy", || {
        let status = cluster.cli(&["status", "--check", "-o", "json", "--timeout", "5s"]);
        (status.code() == 0).then_some(())
    });
    let listed = cluster.list();
    assert_unique(&listed);
    let table: BTreeMap<_, _> =
        listed.iter().map(|a| (a["name"].as_str().expect("a name"), a)).collect();
    for (name, granted) in &replies {
        if let Some(granted) = granted {
            let found = table.get(name.as_str()).unwrap_or_else(|| panic!("{name} was lost"));
            assert_eq!(found["ports"], granted["ports"], "{name}");
        }
    }
    cluster.cli(&["allocate", "afterwards", "--worker", "w", "--ports", "1"]).ok();
}
