//! Reads the JSON output of the CLI.

use serde_json::Value;

/// The number of the first port of an allocation.
pub fn port(allocation: &Value) -> u16 {
    allocation["ports"][0]["number"].as_u64().and_then(|n| u16::try_from(n).ok()).expect("a port")
}

/// The pairs (worker, port) of all allocations in a list, sorted.
pub fn ports(allocations: &[Value]) -> Vec<(String, u64)> {
    let mut ports: Vec<_> = allocations
        .iter()
        .flat_map(|a| {
            let worker = a["worker"].as_str().expect("a worker").to_string();
            let numbers = a["ports"].as_array().expect("ports").iter();
            numbers.map(move |p| (worker.clone(), p["number"].as_u64().expect("a number")))
        })
        .collect();
    ports.sort();
    ports
}

/// Panics if two allocations hold the same port of a worker.
pub fn assert_unique(allocations: &[Value]) {
    let all = ports(allocations);
    let mut unique = all.clone();
    unique.dedup();
    assert_eq!(all, unique, "a port is held twice");
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}
