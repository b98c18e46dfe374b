//! An operator changes the members during a long fault, with the command line and without
//! `--force`.
//!
//! The operator tries the most dangerous change first. The leader must refuse each change that
//! would cost the quorum, or else the run breaks the rule `MajorityServes`.

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use crate::nemesis::OUTCOME_UNKNOWN;
use crate::rig::{NodeState, Rig};

/// The command may first wait for a node that does not respond.
const COMMAND_TIMEOUT: &str = "10s";

/// Tries to remove each node until one is removed, and then to transfer the leadership to each
/// node. The next healing replaces the removed node.
///
/// Healthy followers come first, because an election makes a hung disk obvious: its node cannot
/// store the new vote, and stops responding to heartbeats.
pub async fn try_changes(rig: &mut Rig, rng: &mut StdRng) {
    let mut nodes: Vec<_> = (0..rig.nodes.len()).collect();
    nodes.shuffle(rng);
    let leader = rig.leader();
    nodes.sort_by_key(|at| {
        let is_faulty = rig.nodes[*at].state != NodeState::Runs || rig.nodes[*at].disk_hangs;
        (is_faulty, leader == Some(*at))
    });

    for at in &nodes {
        let status = request(rig, "remove", *at).await;
        rig.nodes[*at].leaving = matches!(status, Some(0 | OUTCOME_UNKNOWN));
        if status == Some(0) {
            break;
        }
    }

    for at in nodes {
        request(rig, "transfer-leader", at).await;
    }
}

/// Runs `portwarden member CHANGE ID`, and returns its exit status.
async fn request(rig: &Rig, change: &str, at: usize) -> Option<i32> {
    let id = rig.nodes[at].server.id.to_string();
    let mut command = rig.cli(&["member", change, &id, "--timeout", COMMAND_TIMEOUT]);
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let status = output.expect("no panic").expect("the command line starts").status;
    rig.recorder.fault(format!("member {change} {id} ended with {status}"));
    status.code()
}
