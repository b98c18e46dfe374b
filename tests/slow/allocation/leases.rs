//! The commands for leases and drains. `tests/scenarios/timers` tests the expiry of leases.

use portwarden_runner::cluster::Cluster;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;
use serde_json::Value;

/// Grants a lease, and returns its id.
fn granted(cluster: &Cluster, ttl: &str) -> String {
    cluster.cli(&["lease", "grant", "--ttl", ttl, "-o", "json"]).ok()["id"].to_string()
}

/// Allocates one port on a lease.
fn allocated(cluster: &Cluster, name: &str, lease: &str) -> Value {
    let args = ["allocate", name, "--worker", "w", "--ports", "1", "--lease", lease, "-o", "json"];
    cluster.cli(&args).ok()
}

#[test]
fn revoked_lease_ends_its_allocations_and_its_keepalives() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_003);
    let (first, second) = (granted(&cluster, "60s"), granted(&cluster, "60s"));
    let token = allocated(&cluster, "a", &first)["token"].to_string();
    let attach = ["attach", "a", "--token", &token, "--lease"];
    cluster.cli(&[&attach[..], &[&second]].concat()).refused(4, "attach --take-over");
    cluster.cli(&[&attach[..], &["999999", "--take-over"]].concat()).refused(3, "no lease 999999");
    let moved = cluster.cli(&[&attach[..], &[&second, "--take-over", "-o", "json"]].concat()).ok();
    assert_eq!(moved["lease"].to_string(), second);
    cluster.cli(&["release", "a", "--token", &token]).refused(4, "has taken a over");

    let mut keeper = Spawned::cli(&cluster, &["lease", "keep-alive", &second, "-o", "json"]);
    wait_for("a keepalive", || (!keeper.json_lines().is_empty()).then_some(()));
    assert_eq!(keeper.terminate(), 0);
    let shown = cluster.cli(&["lease", "get", &second, "-o", "json"]).ok();
    assert_eq!(shown["names"], serde_json::json!(["a"]));

    let mut keeper = Spawned::cli(&cluster, &["lease", "keep-alive", &first]);
    wait_for("a keepalive", || keeper.stdout().contains("was renewed").then_some(()));
    assert_eq!(cluster.cli(&["lease", "revoke", &first, "-o", "json"]).ok()["revoked"], true);
    cluster.cli(&["lease", "revoke", &first]).refused(3, "no lease");
    assert_eq!(keeper.ended(), 3, "{}", keeper.stderr());
    cluster.cli(&["lease", "get", &first]).refused(3, "no lease");
    assert_eq!(cluster.cli(&["get", "a", "-o", "json"]).ok()["lease"].to_string(), second);
    cluster.cli(&["lease", "revoke", &second]).ok();
    let gone = cluster.cli(&["get", "a"]);
    gone.refused(3, "was revoked");
    gone.refused(3, "hint: `portwarden history --name");
    assert_eq!(cluster.cli(&["lease", "list", "-o", "json"]).ok(), serde_json::json!([]));
}

#[test]
fn drain_waits_for_the_remaining_allocations() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_003);
    let token = |name: &str| {
        let args = ["allocate", name, "--worker", "w", "--ports", "1", "-o", "json"];
        cluster.cli(&args).ok()["token"].to_string()
    };
    let (a, b) = (token("a"), token("b"));
    let drained = cluster.cli(&["worker", "drain", "w", "-o", "json"]).ok();
    assert_eq!(drained["worker"]["phase"], "DRAINING");
    assert_eq!(drained["left"].as_array().map(Vec::len), Some(2));
    cluster.cli(&["allocate", "c", "--worker", "w", "--ports", "1"]).refused(4, "DRAINING");
    cluster
        .cli(&["worker", "drain", "w", "--wait", "--timeout", "5s"])
        .refused(6, "2 allocations: a, b");

    let wait = ["worker", "drain", "w", "--wait", "--timeout", "60s", "-o", "json"];
    let mut waiting = Spawned::cli(&cluster, &wait);
    waiting.wait_for_stderr("allocations left on worker w: 2 (a, b)");
    cluster.cli(&["release", "a", "--token", &a]).ok();
    waiting.wait_for_stderr("allocations left on worker w: 1 (b)");
    cluster.cli(&["release", "b", "--token", &b]).ok();
    assert_eq!(waiting.ended(), 0);
    cluster.cli(&["worker", "remove", "w"]).ok();
}
