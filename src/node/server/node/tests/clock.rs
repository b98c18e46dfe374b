//! Leases and time limits count the time in which the cluster serves, and no other time.

use std::time::Duration;

use portwarden_table::{Command, LeaseId, State, make};
use tokio::time::sleep;

use super::failover::start_cluster;
use super::{deadline, grant_for, start_leader};
use crate::{CallError, Node};

const TTL: Duration = Duration::from_secs(4);
const STEP: Duration = Duration::from_millis(100);

async fn grant_lease(node: &Node, ttl: Duration) {
    let grant = make::grant_lease(ttl.as_millis() as u64);
    node.propose(grant, deadline()).await.unwrap().applied.outcome.unwrap();
}

/// Alternates between 2 s without a quorum and 1.2 s with one, in the same term. Returns the time
/// with a quorum until the condition holds, up to a minute.
async fn flap_until(leader: &Node, followers: &[Node], has_ended: fn(&State) -> bool) -> Duration {
    for follower in followers {
        follower.parts.replica.raft.runtime_config().elect(false);
    }
    let under = leader.parts.replica.leads().unwrap();

    let mut served = Duration::ZERO;
    for step in (0..32).cycle() {
        if leader.with_state(has_ended) || served.as_secs() >= 60 {
            break;
        }
        let has_quorum = step >= 20;
        // The link check also sets this value, so the test sets it again every millisecond.
        for _ in 0..STEP.as_millis() {
            let pause = leader.parts.replica.network.election_pause();
            pause.set_term_without_majority((!has_quorum).then_some(under.term));
            sleep(Duration::from_millis(1)).await;
        }
        if has_quorum {
            served += STEP;
        }
    }
    assert_eq!(leader.parts.replica.leads(), Some(under));
    served
}

#[tokio::test(start_paused = true)]
async fn lease_ends_after_its_ttl_of_service_with_a_flapping_quorum() {
    let (leader, followers, _dirs) = start_cluster().await;
    grant_lease(&leader, TTL).await;

    let served = flap_until(&leader, &followers, |state| state.lease_count() == 0).await;

    assert!((TTL..TTL * 3 / 2).contains(&served), "{served:?}");
}

#[tokio::test(start_paused = true)]
async fn time_limit_counts_no_outage() {
    let (leader, followers, _dirs) = start_cluster().await;
    let limit = Duration::from_secs(10);
    grant_for(&leader, limit).await;

    let is_stopped =
        |state: &State| state.allocation(&make::instance("a")).unwrap().status().is_ending();
    let served = flap_until(&leader, &followers, is_stopped).await;

    assert!((limit..limit * 2).contains(&served), "{served:?}");
}

/// The batches of one scheduler are enough to fill the lane of urgent commands.
#[tokio::test(start_paused = true)]
async fn flood_of_urgent_commands_does_not_stop_the_clock() {
    let (node, _dir) = start_leader().await;
    grant_lease(&node, 10 * STEP).await;

    let flood = vec![Command::RevokeLease { id: LeaseId(99) }; 10_000];
    for _ in 0..15 {
        let answers = node.propose_all(flood.clone(), None, deadline()).await;
        assert!(answers.iter().any(|answer| matches!(answer, Err(CallError::Overloaded { .. }))));
        sleep(STEP).await;
    }

    assert_eq!(node.with_state(State::lease_count), 0);
}

#[tokio::test(start_paused = true)]
async fn refused_keepalives_stop_leases_and_time_limits() {
    let (node, _dir) = start_leader().await;
    grant_lease(&node, TTL).await;
    grant_for(&node, TTL).await;

    for _ in 0..100 {
        node.mark_keepalives_refused();
        sleep(STEP).await;
    }

    assert_eq!(node.with_state(State::lease_count), 1);
    assert_eq!(node.with_state(State::clock).now.0, 0);
}
