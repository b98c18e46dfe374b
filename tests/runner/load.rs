//! Clients that allocate and release ports without pause, while a test kills, pauses or replaces
//! nodes.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

use crate::cli::binary;
use crate::cluster::Cluster;
use crate::json::assert_unique;
use crate::wait::wait_for;

/// The last response that a client got for one allocation.
#[derive(Debug, Clone, PartialEq)]
enum LastReply {
    Granted(Value),
    Released,
    /// The command failed with exit code 6. The change may or may not have happened.
    Unknown,
}

/// The responses that the clients got, and the progress of the test.
#[derive(Default)]
pub struct Load {
    /// By name of the allocation.
    replies: Mutex<BTreeMap<String, LastReply>>,
    /// All acknowledged allocations, including the released ones.
    granted: Mutex<Vec<Value>>,
    failed: AtomicUsize,
    done: AtomicBool,
}

/// Runs `disturb` while the given number of clients write. Each client allocates two ports at a
/// time, and releases every third allocation.
///
/// Afterwards it checks that
/// - every acknowledged allocation is in the table, with the same ports and token;
/// - no released allocation is in the table;
/// - no port is held twice;
/// - no command failed with another exit code than 6 (unavailable, or outcome unknown).
pub fn under_load(
    cluster: &mut Cluster,
    clients: usize,
    disturb: impl FnOnce(&mut Cluster, &Load),
) {
    under_load_of(&vec![Path::new(binary()); clients], cluster, disturb);
}

/// Like [`under_load`], with one client for each of the programs.
pub fn under_load_of(
    programs: &[&Path],
    cluster: &mut Cluster,
    disturb: impl FnOnce(&mut Cluster, &Load),
) {
    cluster.worker("w", 59_999);
    let load = Load::default();
    let endpoints = cluster.endpoints();
    std::thread::scope(|scope| {
        for (client, program) in programs.iter().enumerate() {
            let (load, endpoints) = (&load, &endpoints);
            scope.spawn(move || load.run(client, program, endpoints));
        }
        let disturb = std::panic::AssertUnwindSafe(|| disturb(cluster, &load));
        let outcome = std::panic::catch_unwind(disturb);
        load.done.store(true, Ordering::Release);
        if let Err(panic) = outcome {
            std::panic::resume_unwind(panic);
        }
    });
    load.check(&cluster.list());
}

/// The number of commands that failed with exit code 6 so far.
pub fn failed_calls(load: &Load) -> usize {
    load.failed.load(Ordering::Acquire)
}

impl Load {
    /// Waits until the clients got this many more allocations.
    pub fn wait_for_progress(&self, more: usize) {
        let enough = self.granted().len() + more;
        wait_for("clients to make progress", || (self.granted().len() >= enough).then_some(()));
    }

    /// The allocations that the clients got so far, including the released ones.
    pub fn granted(&self) -> MutexGuard<'_, Vec<Value>> {
        self.granted.lock()
    }

    /// The loop of one client.
    fn run(&self, client: usize, program: &Path, endpoints: &str) {
        let call = |args: &[&str]| call(program, endpoints, args);
        for round in 0.. {
            if self.done.load(Ordering::Acquire) {
                return;
            }
            let name = format!("c{client}-{round}");
            let granted = call(&["allocate", &name, "--worker", "w", "--ports", "2"]);
            let mut now = granted.map_or(LastReply::Unknown, LastReply::Granted);
            if let LastReply::Granted(allocation) = &now {
                self.granted().push(allocation.clone());
                if round % 3 == 2 {
                    let token = allocation["token"].to_string();
                    now = match call(&["release", &name, "--token", &token]) {
                        Some(_) => LastReply::Released,
                        None => LastReply::Unknown,
                    };
                }
            }
            if now == LastReply::Unknown {
                self.failed.fetch_add(1, Ordering::AcqRel);
            }
            self.replies.lock().insert(name, now);
        }
    }

    /// Panics if the table contradicts the recorded responses.
    fn check(self, listed: &[Value]) {
        assert_unique(listed);
        let name = |a: &Value| a["name"].as_str().expect("a name").to_string();
        let table: BTreeMap<_, _> = listed.iter().map(|a| (name(a), a)).collect();
        let replies = self.replies.into_inner();
        for (name, reply) in &replies {
            match reply {
                LastReply::Granted(allocation) => {
                    let held = table.get(name).unwrap_or_else(|| panic!("{name} was lost"));
                    assert_eq!(held["ports"], allocation["ports"], "{name}");
                    assert_eq!(held["token"], allocation["token"], "{name}");
                }
                LastReply::Released => assert!(!table.contains_key(name), "{name} is still held"),
                LastReply::Unknown => {}
            }
        }
        assert!(table.keys().all(|name| replies.contains_key(name)), "no client requested it");
    }
}

/// Runs a CLI command. Returns its JSON output, or `None` if it failed with exit code 6.
fn call(program: &Path, endpoints: &str, args: &[&str]) -> Option<Value> {
    let flags = ["--endpoints", endpoints, "--timeout", "20s", "-o", "json"];
    let output = Command::new(program).args(args).args(flags).output().expect("the CLI runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    let code = output.status.code();
    assert!(matches!(code, Some(0 | 6)), "{args:?}: {code:?} {stderr}");
    (code == Some(0)).then(|| serde_json::from_slice(&output.stdout).expect("JSON"))
}
