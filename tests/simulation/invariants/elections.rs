//! Election safety: there is at most one leader in a term (Raft §5.2).
//!
//! In openraft a leader id is (term, node), so two nodes can lead in one term, one after the other.
//! But one node must not be elected twice in a term with a restart in between: it would accept the
//! entries of its first leadership as its own. An earlier configuration of openraft allowed this.

use std::collections::BTreeMap;

use super::{Leader, NodeView, TraceLines, Violation};

/// For each leader id: the process that led.
#[derive(Default)]
pub struct Elections(BTreeMap<Leader, usize>);

impl Elections {
    /// Returns true if the node became leader in this step.
    pub fn check(
        &mut self,
        view: &NodeView,
        trace_lines: &mut TraceLines,
    ) -> Result<bool, Violation> {
        let Some(leader) = view.leads() else { return Ok(false) };
        let process = view.process;
        match self.0.get(&leader) {
            Some(known) if *known == process => Ok(false),
            Some(_) => {
                let (term, node) = leader;
                Err(Violation::new(format!(
                    "election safety: node {node} leads a second time in term {term}"
                )))
            }
            None => {
                self.0.insert(leader, process);
                trace_lines.push(format!("leader {} {}", leader.0, leader.1));
                Ok(true)
            }
        }
    }
}
