//! The alert rules, the dashboard and the runbook use only metrics and labels that every node
//! exports from its start.

use std::collections::BTreeSet;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::node::http_get;
use portwarden_runner::wait::{WAIT_MAX, wait_for};
use serde_json::Value;

const RULES: &str = include_str!("../../../deploy/prometheus/portwarden.rules.yml");
const RULE_TESTS: &str = include_str!("../../../deploy/prometheus/portwarden.rules.test.yml");
const DASHBOARD: &str = include_str!("../../../deploy/grafana/portwarden.json");
const RUNBOOK: &str = include_str!("../../../docs/guides/monitoring.md");
const OPERATIONS: &str = include_str!("../../../docs/guides/operations.md");
const REFERENCE: &str = include_str!("../../../docs/reference/settings.md");

/// The names of all metrics in a text. The suffixes `_bucket`, `_count` and `_sum` of histograms
/// are removed.
fn families(text: &str) -> BTreeSet<String> {
    let word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    text.match_indices("portwarden_")
        // A log filter such as `portwarden_grpc=debug` names a crate.
        .filter(|(at, _)| !text[*at..].trim_start_matches(word).starts_with('='))
        .map(|(at, _)| text[at..].chars().take_while(|c| word(*c)).collect::<String>())
        .map(|name| {
            let suffix = ["_bucket", "_count", "_sum"].iter().find(|s| name.ends_with(**s));
            suffix.map_or(name.clone(), |suffix| name.trim_end_matches(suffix).to_string())
        })
        .collect()
}

/// The pairs (metric, `label="value"`) of all selectors in the alert rules.
fn selectors(text: &str) -> BTreeSet<(String, String)> {
    let mut found = BTreeSet::new();
    for (at, _) in text.match_indices("portwarden_") {
        let (family, rest) = match text[at..].split_once('{') {
            Some((family, rest)) if families(family).contains(family) => (family, rest),
            _ => continue, // this metric has no selector
        };
        let labels = rest.split_once('}').expect("a selector ends").0;
        // The query in an annotation gets its values from the alert.
        for label in labels.split(',').map(str::trim).filter(|label| !label.ends_with("=%q")) {
            let (name, value) = label.split_once("!=").or(label.split_once('=')).expect("a label");
            assert!(value.starts_with('"'), "{family}{{{label}}}: this test supports no patterns");
            found.insert((family.to_string(), format!("{name}={value}")));
        }
    }
    found
}

#[test]
fn every_node_exports_all_monitored_metrics() {
    let cluster = Cluster::start(3);
    let watched: BTreeSet<_> =
        [RULES, DASHBOARD, RUNBOOK, OPERATIONS, REFERENCE].into_iter().flat_map(families).collect();
    assert!(watched.len() >= 15, "{watched:?}");
    let selected = selectors(RULES);
    assert!(selected.len() >= 10, "{selected:?}");
    for node in &cluster.nodes {
        wait_for("all metrics to be exported", || {
            let shown = http_get(&node.http(), "/metrics").ok()?;
            let typed = shown.lines().filter_map(|line| line.strip_prefix("# TYPE "));
            let exported: BTreeSet<_> =
                typed.filter_map(|line| Some(line.split(' ').next()?.to_string())).collect();
            let missing: Vec<_> = watched.difference(&exported).collect();
            if !missing.is_empty() {
                eprintln!("node {} lacks the metrics {missing:?}", node.id);
            }
            let series = |family: &str, label: &str| {
                let with = |line: &str| {
                    let labels = line.strip_prefix(family)?.strip_prefix('{')?.split_once('}')?.0;
                    labels.split(',').any(|shown| shown == label).then_some(())
                };
                shown.lines().any(|line| with(line).is_some())
            };
            let unlabelled: Vec<_> =
                selected.iter().filter(|(family, label)| !series(family, label)).collect();
            if !unlabelled.is_empty() {
                eprintln!("node {} lacks the series {unlabelled:?}", node.id);
            }
            (missing.is_empty() && unlabelled.is_empty()).then_some(())
        });
    }
}

/// The unit of the Debian package has `Type=notify`, so systemd waits for this message.
#[test]
fn node_reports_its_start_to_systemd_and_logs_json() {
    let mut cluster = Cluster::prepare(1);
    let path = cluster.dir().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
    let mut command = Command::new(binary());
    command.args(cluster.serve_args(0)).args(["--log-format", "json"]).env("NOTIFY_SOCKET", path);
    cluster.spawn_as(0, command);
    let mut message = [0; 64];
    let length = socket.recv(&mut message).expect("a message");
    assert_eq!(&message[..length], b"READY=1\n");
    let memory = cluster.metric(0, "process_resident_memory_bytes");
    assert!(memory.is_some_and(|bytes| bytes > 1e6), "{memory:?}");
    assert_eq!(cluster.terminate(0), Some(0));
    let log = cluster.log(0);
    let events: Vec<Value> =
        log.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(events[0]["message"], "starting", "{log}");
    assert_eq!(events[0]["id"], 1, "{log}");
}

/// The number of series must not depend on the number of workers or allocations.
#[test]
fn number_of_series_is_independent_of_the_table() {
    let cluster = Cluster::start(1);
    let series = || {
        let shown = http_get(&cluster.nodes[0].http(), "/metrics").expect("metrics");
        shown.lines().filter(|line| line.starts_with("portwarden_")).count()
    };
    let fill = |from: u32| {
        for i in from..from + 10 {
            cluster.worker(&format!("w{i}"), 40063);
            let (name, worker) = (format!("a{i}"), format!("w{i}"));
            cluster.cli(&["allocate", &name, "--worker", &worker, "--ports", "1"]).ok();
        }
        let workers = "portwarden_workers{node=\"1\",phase=\"READY\"}";
        wait_for("the gauges", || {
            (cluster.metric(0, workers) == Some(f64::from(from + 10))).then_some(())
        });
    };
    fill(0);
    let before = series();
    fill(10);
    assert_eq!(series(), before);
}

/// A follower remembers its last leader, which may be dead. The test kills the leader first, so the
/// remaining node must detect that there is no leader.
#[test]
fn last_node_reports_that_there_is_no_leader() {
    let mut cluster = Cluster::start(3);
    let (leader, alone) = (cluster.leader(), (cluster.leader() + 1) % 3);
    let shows = |cluster: &Cluster, leaders, status| {
        let ready = http_get(&cluster.nodes[alone].http(), "/readyz").expect("an answer");
        let led = cluster.metric(alone, "portwarden_has_leader");
        (led == Some(leaders) && ready.contains(status)).then_some(())
    };
    wait_for("a leader to be shown", || shows(&cluster, 1.0, "200 OK"));
    cluster.kill(leader);
    cluster.kill((0..3).find(|at| ![leader, alone].contains(at)).expect("the third"));
    wait_for("the missing leader to be shown", || shows(&cluster, 0.0, "503 Service Unavailable"));
}

/// Every alert has an entry in the runbook (`docs/guides/monitoring.md`), and fires in a test of
/// the rules.
#[test]
fn every_alert_is_documented_and_tested() {
    let names = || RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    let missing: Vec<_> = names().filter(|name| !RUNBOOK.contains(*name)).collect();
    assert!(missing.is_empty(), "docs/guides/monitoring.md lacks the alerts {missing:?}");
    let fires = |name: &&str| {
        let tests = RULE_TESTS.split("alertname: ").skip(1);
        // The part up to the next `alertname`. It contains `exp_alerts` if the test expects the
        // alert to fire.
        tests
            .filter(|test| test.split(['\n', '}', ',']).next() == Some(name))
            .any(|test| test.contains("exp_alerts"))
    };
    let untested: Vec<_> = names().filter(|name| !fires(name)).collect();
    assert!(untested.is_empty(), "no test of the rules expects {untested:?}");
}
