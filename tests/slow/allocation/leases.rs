//! Leases through the CLI: a lease keeps its allocations, and they end when it expires or is
//! revoked.

use std::time::{Duration, Instant};

use portwarden_runner::cluster::Cluster;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::{WAIT_MAX, wait_for, wait_within};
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

/// Waits until a lease does not exist any more.
fn ended(cluster: &Cluster, lease: &str) {
    wait_for("the lease to end", || {
        (cluster.cli(&["lease", "get", lease]).code() == 3).then_some(())
    });
}

#[test]
fn allocations_end_when_their_lease_expires() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_003);
    let lease = granted(&cluster, "6s");
    allocated(&cluster, "a", &lease);
    let mut keeper = Spawned::cli(&cluster, &["lease", "keep-alive", &lease, "-o", "json"]);
    // There is a keepalive every third of the TTL, so five of them take longer than the TTL.
    wait_for("five keepalives", || (keeper.json_lines().len() >= 5).then_some(()));
    let shown = cluster.cli(&["lease", "get", &lease, "-o", "json"]).ok();
    assert_eq!(shown["names"], serde_json::json!(["a"]));
    assert_eq!(cluster.cli(&["get", "a", "-o", "json"]).ok()["lease"].to_string(), lease);
    assert_eq!(keeper.terminate(), 0);
    ended(&cluster, &lease);
    let gone = cluster.cli(&["get", "a"]);
    gone.refused(3, &format!("reclaimed: lease {lease} expired (worker w, revision"));
    gone.refused(3, "hint: `portwarden history --name");
}

#[test]
fn lease_survives_crash_of_the_leader() {
    let mut cluster = Cluster::start(3);
    let lease = granted(&cluster, "9s");
    let mut keeper = Spawned::cli(&cluster, &["lease", "keep-alive", &lease, "-o", "json"]);
    wait_for("a keepalive", || (!keeper.json_lines().is_empty()).then_some(()));
    let leader = cluster.leader();
    cluster.kill(leader);
    let before = keeper.json_lines().len();
    wait_for("keepalives under a new leader", || {
        (keeper.json_lines().len() >= before + 4).then_some(())
    });
    keeper.assert_running();
    cluster.cli(&["lease", "get", &lease]).ok();
}

/// A new leader restarts the lease, which would hide a clock that has counted the outage. So only
/// an outage without an election counts, and the test causes outages until it has one.
#[test]
fn time_without_a_quorum_does_not_count_for_a_lease() {
    let [ttl, outage, tolerance] = [6, 4, 1].map(Duration::from_secs);
    let cluster = Cluster::start(2);
    let terms_begun = || (cluster.log(0) + &cluster.log(1)).matches("all timers start").count();
    wait_for("the timers to start", || (terms_begun() > 0).then_some(()));

    wait_within(5 * WAIT_MAX, "an outage without an election", || {
        let (follower, terms_before) = (1 - cluster.leader(), terms_begun());
        let began = Instant::now();
        let lease = granted(&cluster, &format!("{ttl:?}"));

        cluster.pause(follower);
        std::thread::sleep(outage);
        cluster.resume(follower);

        ended(&cluster, &lease);
        let lasted = began.elapsed();
        assert!(lasted + tolerance >= ttl + outage, "the lease ended after {lasted:?}");
        (terms_begun() == terms_before).then_some(())
    });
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

    let mut keeper = Spawned::cli(&cluster, &["lease", "keep-alive", &first]);
    wait_for("a keepalive", || keeper.stdout().contains("was renewed").then_some(()));
    assert_eq!(cluster.cli(&["lease", "revoke", &first, "-o", "json"]).ok()["revoked"], true);
    assert_eq!(cluster.cli(&["lease", "revoke", &first, "-o", "json"]).ok()["revoked"], false);
    assert_eq!(keeper.ended(), 3, "{}", keeper.stderr());
    cluster.cli(&["get", "a"]).ok();
    cluster.cli(&["lease", "revoke", &second]).ok();
    cluster.cli(&["get", "a"]).refused(3, "was revoked");
    assert_eq!(cluster.cli(&["lease", "list", "-o", "json"]).ok(), serde_json::json!([]));
}

#[test]
fn unconfirmed_allocation_is_reclaimed_by_the_next_leader() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_001);
    let allocate = |cluster: &Cluster, name: &str, more: &[&str]| {
        let args = ["allocate", name, "--worker", "w", "--ports", "1", "--timeout", "30s"];
        cluster.cli(&[&args[..], more].concat())
    };
    allocate(&cluster, "a", &["--confirm-within", "3s"]).ok();
    allocate(&cluster, "b", &["--bound"]).ok();
    allocate(&cluster, "c", &[]).refused(5, "held by a, b");
    let leader = cluster.leader();
    cluster.kill(leader);
    wait_for("the allocation to be reclaimed", || {
        (cluster.cli(&["get", "a"]).code() == 3).then_some(())
    });
    cluster.cli(&["get", "a"]).refused(3, "not confirmed within 3s");
    allocate(&cluster, "c", &[]).ok();
    cluster.cli(&["get", "b"]).ok();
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
