//! The list of background tasks. Each one receives the parts that it uses, and ends when the node
//! stops.

use std::sync::Arc;

use portwarden_raft::PeerNetwork;
use portwarden_storage::LogStore;

use super::critical_task::spawn_critical;
use super::observers::TableObservers;
use super::parts::Parts;
use crate::health::consistency_check::ConsistencyCheck;
use crate::health::{
    disk_check, disk_stall, leader_failure, link_check, predecessor_check, successor_check,
};
use crate::history::copy_missing;
use crate::leader::sweeper::idle;
use crate::leader::{dispatcher, ticker, timers};
use crate::membership::{maintenance, sizing};
use crate::replica::{Replica, compaction, level_record};
use crate::requests::read_rounds::Rounds;
use crate::requests::watch::Hub;
use crate::requests::{backups, follower_reads};
use crate::status::telemetry::{self, ApplyMetrics};

/// Spawns the tasks that every node runs.
pub(super) fn spawn_required(parts: &Parts, log: LogStore, follower_rounds: Rounds) {
    let Parts { config, replica, writer, membership, predecessors, processor, status, .. } = parts;
    let TableObservers { applied, backlog, hub, timers, .. } = &parts.observers;

    spawn_critical("the watch hub", run_hub(hub.clone(), replica.network.clone()));
    spawn_critical("the follower reads", follower_reads::run(replica.clone(), follower_rounds));

    spawn_critical("the recovery check", count_after_recovery(replica.clone(), applied.clone()));
    spawn_critical("telemetry", telemetry::report(replica.clone(), config.backups.clone()));
    spawn_critical(
        "the disk stall check",
        disk_stall::run(replica.clone(), membership.assessor().clone(), log.clone()),
    );
    spawn_critical("the processor time check", processor.clone().run(replica.clone()));
    spawn_critical(
        "table statistics",
        telemetry::report_table_stats(replica.clone(), status.stats.clone()),
    );

    spawn_critical("the assessment of the members", membership.assessor().clone().run());
    spawn_critical("membership maintenance", maintenance::run(membership.clone()));
    spawn_critical("the number of voters", sizing::run(membership.clone()));
    spawn_critical(
        "the leader failure check",
        leader_failure::watch(replica.clone(), processor.clone()),
    );
    spawn_critical(
        "the link check",
        link_check::run(replica.clone(), membership.assessor().clone(), processor.clone()),
    );
    spawn_critical(
        "the predecessor check",
        predecessor_check::run(replica.clone(), predecessors.clone()),
    );
    spawn_critical(
        "the successor check",
        successor_check::run(replica.clone(), parts.gate.clone()),
    );

    spawn_critical("the leader's clock", timers::run_clock(replica.clone(), timers.clone()));
    spawn_critical("the timers", parts.expirer.clone().run());
    spawn_critical(
        "the dispatcher of the queue",
        dispatcher::run(replica.clone(), writer.clone(), backlog.clone()),
    );
    spawn_critical(
        "the cluster clock",
        ticker::run(replica.clone(), writer.clone(), timers.clone()),
    );
    spawn_critical("the review of idle GPUs", idle::run(parts.sweeper.clone()));
    spawn_critical("compaction", compaction::run(replica.clone(), config.clone(), log));
    spawn_critical("the record of the feature level", level_record::run(replica.clone()));
}

/// Spawns the tasks that the settings can disable.
pub(super) fn spawn_optional(parts: &Parts) {
    let Parts { config, replica, writer, prober, space, .. } = parts;
    let TableObservers { history, digests, last_change, .. } = &parts.observers;
    let upkeep = &config.upkeep;

    if history.is_enabled() {
        let network = replica.network.clone();
        spawn_critical("the writer of the history", history.clone().write_pending(network));
        spawn_critical("the copier of the history", copy_missing(history.clone(), replica.clone()));
    }
    if let Some(plan) = config.backups.clone() {
        let (data_dir, status) = (config.data_dir.clone(), parts.own_state.backups.clone());
        spawn_critical("the backups", backups::run(replica.clone(), plan, data_dir, status));
    }
    if upkeep.low_space_bytes > 0 {
        spawn_critical("the disk space check", disk_check::run(replica.clone(), space.clone()));
        spawn_critical(
            "the disk space check of peers",
            disk_check::probe_others(replica.clone(), prober.clone(), space.clone()),
        );
    }
    if upkeep.checkpoint_every > 0 {
        let check = ConsistencyCheck::new(
            replica.clone(),
            writer.clone(),
            prober.clone(),
            digests.clone(),
            last_change.clone(),
        );
        spawn_critical("the consistency check", check.run(upkeep.checkpoint_every));
    }
}

async fn run_hub(hub: Hub, network: PeerNetwork) {
    tokio::select! {
        () = hub.run() => {}
        () = network.closed() => {}
    }
}

/// Waits until the replica has recovered. From then on, the metrics count the applied commands.
async fn count_after_recovery(replica: Arc<Replica>, applied: ApplyMetrics) {
    if replica.wait_for_recovery().await {
        applied.begin();
    }
}
