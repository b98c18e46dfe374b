//! Recognises the problems in the output of `status -o json` by their kind.

pub use portwarden_proto::v1::problem::Kind;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::json::text;
use crate::wait::wait_for;

fn all(status: &Value) -> &[Value] {
    status["problem_details"].as_array().expect("the details of the problems")
}

/// Returns the problems of this kind.
pub fn of_kind(status: &Value, kind: Kind) -> Vec<Value> {
    all(status).iter().filter(|problem| problem["kind"] == kind.as_str_name()).cloned().collect()
}

pub fn has(status: &Value, kind: Kind) -> bool {
    !of_kind(status, kind).is_empty()
}

/// Whether a problem of this kind concerns this member.
pub fn member_has(status: &Value, member: u64, kind: Kind) -> bool {
    of_kind(status, kind).iter().any(|problem| problem["subject"]["member"] == member)
}

/// Returns the problem of this kind, if the status has no other problem.
pub fn only(status: &Value, kind: Kind) -> Option<Value> {
    of_kind(status, kind).pop().filter(|_| all(status).len() == 1)
}

/// Waits for a problem of this kind whose text has a `fact`, such as the message of a driver.
pub fn wait_for_problem(cluster: &Cluster, kind: Kind, fact: &str) -> Value {
    wait_for(&format!("the problem {kind:?} with {fact:?}"), || {
        let status = cluster.cli(&["status", "-o", "json"]).ok();
        of_kind(&status, kind).into_iter().find(|problem| text(&problem["text"]).contains(fact))
    })
}
