//! Rule `RestartIsSafe`: if `status --check --members` passes for three or more voters, any one
//! node can restart without a lasting outage.
//!
//! The restarted node also lists all allocations, so a lost grant is not linearizable.

use crate::history::{History, Record};

pub fn check(history: &History) -> Vec<String> {
    let outages = history.records.iter().filter_map(|record| match record {
        Record::Restarted { at, node, outage: Some(outage) } => Some(format!(
            "the check had passed, but the restart of node {node} failed at {at} ns: {outage}"
        )),
        _ => None,
    });
    outages.collect()
}
