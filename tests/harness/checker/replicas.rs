//! Rule `NodesAgree`: all nodes have the same table at the same revision. The test reads the local
//! table of each node and records a digest of it; a node that detects a difference exits, which is
//! recorded too.

use std::collections::BTreeMap;

use crate::history::{History, Record};

pub fn check(history: &History) -> Vec<String> {
    let mut broken = Vec::new();
    let mut first: BTreeMap<u64, (u64, &str)> = BTreeMap::new();
    for record in &history.records {
        match record {
            Record::Copy { node, revision, digest, .. } => match first.get(revision) {
                Some((other, theirs)) if theirs != digest => broken.push(format!(
                    "at revision {revision} node {node} has {digest}, but node {other} has {theirs}"
                )),
                Some(_) => {}
                None => drop(first.insert(*revision, (*node, digest))),
            },
            Record::Differs { node, why, .. } => {
                broken.push(format!("node {node} differs from the cluster: {why}"));
            }
            _ => {}
        }
    }
    broken
}
