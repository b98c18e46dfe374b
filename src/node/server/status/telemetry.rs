//! The metrics of a node.
//!
//! All metrics are registered at the start, so that an alert works for a counter that has never
//! been incremented. Label values come from fixed sets; the names of workers and instances are
//! never labels.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::{
    Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
};
use openraft::ServerState;
use parking_lot::{Mutex, MutexGuard};
use portwarden_listener::connections::Kind;
use portwarden_raft::{ApplyObserver, Metrics, NodeId};
use portwarden_table::limits::{ALLOCATIONS_MAX, LEASES_MAX, WORKERS_MAX};
use portwarden_table::{
    Applied, Cause, ChangeKind, Command, Departure, Event, FEATURE_LEVEL, Millis, Origin, Outcome,
    Phase, Refusal, ReleaseReason, State, StopCause, WorkerPhase,
};
use portwarden_util::stderr;

use super::lag::Lags;
use super::table_stats::StatsSource;
use super::{oldest_request, two_voters_problem};
use crate::common::config::BackupPlan;
use crate::common::ticks::ticks;
use crate::membership::sizing;
use crate::membership::view::MembershipView;
use crate::replica::Replica;
use crate::replica::failures::Failure;

/// How often gauges are updated.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How often the statistics of the table are updated.
const TABLE_STATS_INTERVAL: Duration = Duration::from_secs(5);

/// The histogram of waiting times. It needs buckets of up to days.
pub const QUEUE_WAIT_SECONDS: &str = "portwarden_queue_wait_seconds";

/// Registers all metrics with their units and descriptions. Call it once per process, after the
/// recorder is set.
pub fn describe() {
    describe_counters();
    describe_histograms();
    describe_gauges();

    let version = env!("CARGO_PKG_VERSION");
    let level = FEATURE_LEVEL.to_string();
    gauge!("portwarden_build_info", "version" => version, "feature_level" => level).set(1.0);
    start_series_at_zero();
}

fn describe_counters() {
    for (name, text) in [
        ("portwarden_proposals_total", "Commands accepted for proposal, by command"),
        ("portwarden_proposals_refused_total", "Commands refused before proposal, by reason"),
        ("portwarden_commands_applied_total", "Commands applied, by command and outcome"),
        ("portwarden_conflicts_total", "Port conflicts reported by holders, by result"),
        ("portwarden_releases_total", "Allocations ended, by reason"),
        ("portwarden_quarantines_total", "Commands that quarantined ports"),
        ("portwarden_reclaims_total", "Allocations reclaimed by the system, by cause"),
        ("portwarden_lingering_total", "Allocations that started to linger, by cause"),
        ("portwarden_failed_starts_total", "Handovers that failed before they were ready"),
        ("portwarden_workers_lost_total", "Workers marked lost because their agent was silent"),
        ("portwarden_preemptions_total", "Preemptible allocations that were asked to end"),
        ("portwarden_overdue_total", "Allocations that did not end in time after a stop or a loss"),
        ("portwarden_witnessed_read_rounds_total", "Read rounds that one other voter confirmed"),
        ("portwarden_keepalives_total", "Lease keepalives, by result"),
        ("portwarden_reports_total", "Reports of agents, by result"),
        ("portwarden_history_errors_total", "Failed attempts to open, read or write the history"),
        ("portwarden_log_lines_dropped_total", "Lines dropped because stderr was read too slowly"),
        ("portwarden_backups_total", "Scheduled backups, by result"),
        ("portwarden_automatic_changes_total", "Automatic changes of the membership, by kind"),
        ("portwarden_watchers_cut_off_total", "Watchers cut off because they were too slow"),
        (
            "portwarden_connections_refused_total",
            "Connections closed because the limit was reached, by kind",
        ),
        ("portwarden_handshakes_failed_total", "Connections refused in the TLS handshake, by kind"),
        ("portwarden_snapshots_installed_total", "Snapshots received from a peer and installed"),
        (
            "portwarden_checkpoints_total",
            "Comparisons of this node's table with the other replicas, by result",
        ),
        (
            "portwarden_replicas_differ_total",
            "Replicas whose table differed from the others, as found by this leader",
        ),
    ] {
        describe_counter!(name, text);
    }
}

fn describe_histograms() {
    for (name, text) in [
        ("portwarden_entry_commands", "Commands in one log entry"),
        ("portwarden_read_round_readers", "Reads served by one read round"),
    ] {
        describe_histogram!(name, Unit::Count, text);
        let _registered = histogram!(name);
    }

    for (name, text) in [
        ("portwarden_queue_seconds", "Time from the arrival of a command until it joins an entry"),
        (QUEUE_WAIT_SECONDS, "Time that granted requests have waited for ports and GPUs"),
        ("portwarden_proposal_seconds", "Time from the proposal of an entry until it is applied"),
        ("portwarden_read_round_seconds", "Duration of a read round"),
        ("portwarden_snapshot_seconds", "Time to write a snapshot to disk"),
        ("portwarden_apply_seconds", "Time to apply a batch of entries to the table"),
        ("portwarden_apply_processor_seconds", "Processor time to apply the commands of a batch"),
        (
            "portwarden_replicate_seconds",
            "Time from sending entries to a peer until it has them on disk, with connecting",
        ),
        ("portwarden_log_flush_seconds", "Time to flush the log to disk"),
        ("portwarden_digest_seconds", "Time to compute the digest of the table for a checkpoint"),
    ] {
        describe_histogram!(name, Unit::Seconds, text);
        let _registered = histogram!(name);
    }
}

fn describe_gauges() {
    for (name, text) in [
        (
            "portwarden_build_info",
            "Always 1, with the version and the newest feature level it supports",
        ),
        ("portwarden_is_leader", "1 if this node leads"),
        ("portwarden_has_leader", "1 if this node has contact with a live leader"),
        ("portwarden_term", "Current Raft term"),
        ("portwarden_log_last_index", "Index of the last log entry"),
        ("portwarden_log_applied_index", "Index of the last applied log entry"),
        ("portwarden_revision", "Revision of the table"),
        ("portwarden_workers", "Workers in the table, by phase"),
        ("portwarden_allocations", "Allocations in the table, by phase"),
        (
            "portwarden_unhealthy_allocations",
            "Servers that fail their health checks, and are not stopping",
        ),
        ("portwarden_leases", "Leases in the table"),
        ("portwarden_queue_length", "Requests that wait for ports and GPUs"),
        ("portwarden_queue_oldest_seconds", "Age of the oldest waiting request; 0 without one"),
        ("portwarden_queue_idle", "GPUs and ports that are free but reserved, by kind"),
        (
            "portwarden_queue_awaited_idle_gpus",
            "Held GPUs that are idle while requests wait for them",
        ),
        ("portwarden_ports", "Managed ports, by state"),
        (
            "portwarden_ranges",
            "Port ranges that are full or nearly full (less than a tenth free), by state",
        ),
        ("portwarden_gpu_bytes", "GPU memory, by state"),
        (
            "portwarden_quarantined_gpus",
            "Quarantined GPUs of ready workers, by who has set the quarantine",
        ),
        ("portwarden_missing_gpus", "GPUs that agents do not offer because they have never worked"),
        (
            "portwarden_drift",
            "Differences between hosts and table that agents report, by kind; only on the leader",
        ),
        (
            "portwarden_member_lag_entries",
            "Log entries that a member is behind; only on the leader",
        ),
        (
            "portwarden_voters_overdue",
            "Voters that are gone and that no spare can replace; only on the leader",
        ),
        ("portwarden_two_voters", "1 if a cluster of size three or more has only two voters"),
        ("portwarden_history_bytes", "Size of the history at its last write"),
        ("portwarden_watchers", "Open watch streams"),
        ("portwarden_connections", "Open connections, by kind"),
        ("portwarden_table_used_ratio", "Share of the table's maximum size in use, by kind"),
        ("portwarden_backup_every_seconds", "Interval of scheduled backups; 0 without backups"),
        (
            "portwarden_replica_differed",
            "1 if this node has exited because its table differed, and has not agreed since",
        ),
        (
            "portwarden_certificate_reload_failed",
            "1 while the node cannot use its changed certificate files",
        ),
        (
            "portwarden_replaced_nodes_alive",
            "Running nodes of clusters that a recovery or a restore has replaced",
        ),
        ("portwarden_backup_revision", "Revision of the newest scheduled backup; 0 without one"),
        (
            "portwarden_log_waits_seconds",
            "How long the oldest unwritten log entry has waited for a single sync",
        ),
        ("portwarden_log_purged_index", "Index of the last entry deleted from the log"),
        ("portwarden_snapshot_index", "Index of the last entry in the newest snapshot"),
        (
            "portwarden_checkpoint_revision",
            "Last revision at which the table agreed with the other replicas",
        ),
        ("portwarden_late_ratio", "Share of the last 10 s in which the node lacked a processor"),
        ("portwarden_low_space", "1 if the free disk space is below --low-space"),
        ("portwarden_disk_free_bytes", "Free space on the file system of the data directory"),
    ] {
        describe_gauge!(name, text);
    }
}

/// Sets each known series to 0, so that it is exported before its first event.
fn start_series_at_zero() {
    let start_at_zero = |name: &'static str, label: &'static str, values: &[&'static str]| {
        for value in values.iter() {
            counter!(name, label => *value).absolute(0);
        }
    };
    start_at_zero(
        "portwarden_proposals_refused_total",
        "reason",
        &["overloaded", "low_space", "wrong_cluster"],
    );
    start_at_zero("portwarden_checkpoints_total", "result", &["agrees", "unknown"]);
    start_at_zero("portwarden_conflicts_total", "outcome", &["swapped", "reclaimed"]);
    let results = ["counted", "ignored", "unknown_worker", "other_identity"];
    start_at_zero("portwarden_reports_total", "result", &results);
    start_at_zero("portwarden_automatic_changes_total", "kind", &sizing::KINDS);
    start_at_zero("portwarden_backups_total", "result", &["ok", "failed"]);
    start_at_zero("portwarden_keepalives_total", "result", &["renewed", "denied", "gone"]);
    start_at_zero("portwarden_releases_total", "reason", &["holder", "forced", "reclaimed"]);

    for &kind in Command::KINDS {
        counter!("portwarden_proposals_total", "command" => kind).absolute(0);
        counter!("portwarden_commands_applied_total", "command" => kind, "outcome" => "ok")
            .absolute(0);
    }
    for cause in Cause::ALL {
        counter!("portwarden_reclaims_total", "cause" => cause.name()).absolute(0);
        counter!("portwarden_lingering_total", "cause" => cause.name()).absolute(0);
    }

    counter!("portwarden_replicas_differ_total").absolute(0);
    counter!("portwarden_snapshots_installed_total").absolute(0);
    counter!("portwarden_quarantines_total").absolute(0);
    counter!("portwarden_failed_starts_total").absolute(0);
    counter!("portwarden_workers_lost_total").absolute(0);
    counter!("portwarden_preemptions_total").absolute(0);
    counter!("portwarden_overdue_total").absolute(0);
    counter!("portwarden_witnessed_read_rounds_total").absolute(0);
    counter!("portwarden_watchers_cut_off_total").absolute(0);
    counter!("portwarden_history_errors_total").absolute(0);

    gauge!("portwarden_history_bytes").set(0.0);
    gauge!("portwarden_watchers").set(0.0);
    for kind in Kind::ALL {
        gauge!("portwarden_connections", "kind" => kind.name()).set(0.0);
        counter!("portwarden_connections_refused_total", "kind" => kind.name()).absolute(0);
        counter!("portwarden_handshakes_failed_total", "kind" => kind.name()).absolute(0);
    }
    for kind in ["bound_but_closed", "open_but_unknown", "held_by_another"] {
        gauge!("portwarden_drift", "kind" => kind).set(0.0);
    }
    gauge!("portwarden_missing_gpus").set(0.0);
}

/// Counts applied commands, in the same way on every replica.
///
/// After a restart, a node applies old log entries again. They are not counted, because every
/// restart would otherwise look like a burst of commands. Counting starts with
/// [`ApplyMetrics::begin`], once the node has recovered.
///
/// The counts are collected per batch. Looking up a counter by its labels takes a quarter of the
/// time of a whole command.
#[derive(Default, Clone)]
pub(crate) struct ApplyMetrics(Arc<Shared>);

#[derive(Default)]
struct Shared {
    counts: AtomicBool,
    tally: Mutex<Tally>,
}

/// The counts since they were last published.
#[derive(Default)]
struct Tally(BTreeMap<Counted, u64>);

/// An event to count, with the labels of its metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Counted {
    Applied { command: &'static str, outcome: &'static str },
    Released { reason: &'static str },
    Reclaimed { cause: &'static str },
    Lingered { cause: &'static str },
    Conflict { outcome: &'static str },
    Quarantined,
    FailedStart,
    WorkerLost,
    Preempted,
    Overdue,
}

impl ApplyMetrics {
    /// Starts counting.
    pub fn begin(&self) {
        self.0.counts.store(true, Ordering::Release);
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.0.tally.lock()
    }
}

impl Tally {
    fn count(&mut self, what: Counted) {
        *self.0.entry(what).or_default() += 1;
    }

    fn command(&mut self, at: Millis, command: &Command, applied: &Applied, events: &[Event]) {
        let outcome = match &applied.outcome {
            Ok(_) => "ok",
            Err(Refusal::Invalid(_)) => "invalid",
            Err(
                Refusal::NothingFits { .. }
                | Refusal::NeverFits { .. }
                | Refusal::Reserved { .. }
                | Refusal::ReservedForRestart { .. }
                | Refusal::PortsShared { .. }
                | Refusal::OverQuota(_)
                | Refusal::OwnerAtLimit { .. }
                | Refusal::TableFull { .. },
            ) => "full",
            Err(Refusal::Overloaded) => "overloaded",
            Err(Refusal::NoWorker(_) | Refusal::NoAllocation { .. } | Refusal::NoLease(_)) => {
                "not_found"
            }
            Err(_) => "conflict",
        };
        self.count(Counted::Applied { command: command.kind(), outcome });

        match command {
            Command::Quarantine { .. } if !events.is_empty() => self.count(Counted::Quarantined),
            Command::SetWorkerPhase { phase: WorkerPhase::Lost, .. } if !events.is_empty() => {
                self.count(Counted::WorkerLost);
            }
            _ => {}
        }

        for event in events.iter() {
            self.event(at, event);
            let failure = Failure::of(command, event, at);
            if failure.is_some_and(|failure| failure.is_failed_start()) {
                self.count(Counted::FailedStart);
            }
        }
        match &applied.outcome {
            Ok(Outcome::Swapped(_)) => self.count(Counted::Conflict { outcome: "swapped" }),
            Ok(Outcome::Reclaimed { .. }) => self.count(Counted::Conflict { outcome: "reclaimed" }),
            _ => {}
        }
    }

    fn event(&mut self, at: Millis, event: &Event) {
        match event {
            Event::Released { why, .. } => {
                let reason = match why {
                    ReleaseReason::ByHolder => "holder",
                    ReleaseReason::Forced { .. } => "forced",
                    ReleaseReason::Reclaimed { cause, .. } => {
                        self.count(Counted::Reclaimed { cause: cause.name() });
                        "reclaimed"
                    }
                };
                self.count(Counted::Released { reason });
            }
            Event::Dequeued { request, why: Departure::Granted } => {
                let waited = Duration::from_millis(at.0.saturating_sub(request.requested_at.0));
                histogram!(QUEUE_WAIT_SECONDS).record(waited);
            }
            Event::Stopping(allocation)
                if allocation.stop_cause() == Some(StopCause::Preempted) =>
            {
                self.count(Counted::Preempted);
            }
            Event::Overdue(_) => self.count(Counted::Overdue),
            // Any later change replaces `last_change`, so this counts each start of lingering once.
            Event::Changed(allocation) => {
                let change = allocation.last_change.as_ref().map(|change| &change.kind);
                if let Some(ChangeKind::Lingered { cause }) = change {
                    self.count(Counted::Lingered { cause: cause.name() });
                }
            }
            _ => {}
        }
    }

    fn publish(&mut self) {
        for (what, count) in std::mem::take(&mut self.0) {
            let counter = match what {
                Counted::Applied { command, outcome } => counter!(
                    "portwarden_commands_applied_total", "command" => command, "outcome" => outcome
                ),
                Counted::Released { reason } => {
                    counter!("portwarden_releases_total", "reason" => reason)
                }
                Counted::Reclaimed { cause } => {
                    counter!("portwarden_reclaims_total", "cause" => cause)
                }
                Counted::Lingered { cause } => {
                    counter!("portwarden_lingering_total", "cause" => cause)
                }
                Counted::Conflict { outcome } => {
                    counter!("portwarden_conflicts_total", "outcome" => outcome)
                }
                Counted::Quarantined => counter!("portwarden_quarantines_total"),
                Counted::FailedStart => counter!("portwarden_failed_starts_total"),
                Counted::WorkerLost => counter!("portwarden_workers_lost_total"),
                Counted::Preempted => counter!("portwarden_preemptions_total"),
                Counted::Overdue => counter!("portwarden_overdue_total"),
            };
            counter.increment(count);
        }
    }
}

impl ApplyObserver for ApplyMetrics {
    fn applied(&self, origin: &Origin, command: &Command, applied: &Applied, events: &[Event]) {
        if self.0.counts.load(Ordering::Acquire) {
            self.tally().command(origin.at, command, applied, events);
        }
    }

    fn published(&self, _: &State) {
        self.tally().publish();
    }

    fn installed(&self, _: &State) {
        counter!("portwarden_snapshots_installed_total").increment(1);
    }
}

/// Updates the gauges while Raft runs.
pub(crate) async fn report(replica: Arc<Replica>, backups: Option<BackupPlan>) {
    let id = replica.id().to_string();
    for name in [
        "portwarden_checkpoint_revision",
        "portwarden_low_space",
        "portwarden_disk_free_bytes",
        "portwarden_backup_revision",
    ] {
        gauge!(name, "node" => id.clone()).set(0.0);
    }
    let backup_seconds = backups.map_or(0.0, |plan| plan.every.as_secs_f64());
    gauge!("portwarden_backup_every_seconds", "node" => id.clone()).set(backup_seconds);

    let mut every = ticks(REPORT_INTERVAL);
    let mut lags = Lags::default();
    let mut shown = BTreeSet::from([replica.id()]);
    loop {
        every.tick().await;
        let raft = replica.metrics();
        if raft.running_state.is_err() {
            return;
        }

        let table = replica.table();
        let oldest = oldest_request(&table.state);
        let applied = raft.last_applied.map_or(0, |id| id.index());
        let two_voters = two_voters_problem(&table.state, raft.membership_config.membership());
        for (name, value) in [
            ("portwarden_is_leader", u64::from(raft.state == ServerState::Leader)),
            ("portwarden_has_leader", u64::from(MembershipView::of(&replica).has_leader())),
            ("portwarden_two_voters", u64::from(two_voters.is_some())),
            ("portwarden_term", raft.current_term),
            ("portwarden_log_last_index", raft.last_log_index.unwrap_or(0)),
            ("portwarden_log_applied_index", applied),
            ("portwarden_revision", table.state.revision.0),
            ("portwarden_unhealthy_allocations", table.state.unhealthy_count() as u64),
            ("portwarden_leases", table.state.lease_count() as u64),
            ("portwarden_queue_length", table.state.queue_len() as u64),
            ("portwarden_queue_oldest_seconds", oldest.map_or(0, |(_, age)| age.as_secs())),
            ("portwarden_log_purged_index", raft.purged.map_or(0, |id| id.index())),
            ("portwarden_snapshot_index", raft.snapshot.map_or(0, |id| id.index())),
        ] {
            gauge!(name, "node" => id.clone()).set(value as f64);
        }

        for phase in [Phase::Reserved, Phase::Bound, Phase::Lingering] {
            let count = table.state.phase_count(phase) as f64;
            let labels = [("node", id.clone()), ("phase", phase.name().to_string())];
            gauge!("portwarden_allocations", &labels).set(count);
        }

        for (kind, count, most) in [
            ("workers", table.state.worker_count(), WORKERS_MAX),
            ("allocations", table.state.allocation_count(), ALLOCATIONS_MAX),
            ("leases", table.state.lease_count(), LEASES_MAX),
        ] {
            let labels = [("node", id.clone()), ("kind", kind.to_string())];
            gauge!("portwarden_table_used_ratio", &labels).set(count as f64 / most as f64);
        }
        show_lag(&raft, &mut lags, &mut shown);
        counter!("portwarden_log_lines_dropped_total").absolute(stderr::dropped_lines());
    }
}

/// Updates the lag of all members. The value is 0 if this node does not lead. Former members are
/// set to 0 too, because the recorder never drops a metric.
fn show_lag(raft: &Metrics, lags: &mut Lags, shown: &mut BTreeSet<NodeId>) {
    let last = raft.last_log_index.unwrap_or(0);
    let show = |member: NodeId, lag: u64| {
        gauge!("portwarden_member_lag_entries", "member" => member.to_string()).set(lag as f64);
    };
    for member in std::mem::take(shown) {
        show(member, 0);
    }
    for (member, _) in raft.membership_config.nodes() {
        let matched = raft.replication.as_ref().and_then(|matched| matched.get(member));
        let lag = matched.map_or(0, |id| last - id.as_ref().map_or(0, |id| id.index()).min(last));
        shown.insert(*member);
        show(*member, lag);
        match matched {
            Some(Some(_)) => lags.update(*member, lag),
            Some(None) => {} // the member has not reported its progress yet
            None => *lags = Lags::default(), // this node does not lead
        }
    }
}

/// Updates the metrics with the statistics of the table while Raft runs.
pub(crate) async fn report_table_stats(replica: Arc<Replica>, stats: Arc<StatsSource>) {
    let id = replica.id().to_string();
    let mut every = ticks(TABLE_STATS_INTERVAL);
    while replica.runs() {
        every.tick().await;
        stats.current().await.show(&id);
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;
    use portwarden_table::{Millis, apply};

    use super::*;

    #[test]
    fn replayed_commands_are_not_counted() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let mut state = State::default();
        let counted = ApplyMetrics::default();
        let mut grant = || {
            let command = Command::GrantLease { ttl: Millis(60_000) };
            let (applied, events) = apply(&mut state, &Origin::default(), &command);
            counted.applied(&Origin::default(), &command, &applied, &events);
            counted.published(&state);
        };
        metrics::with_local_recorder(&recorder, || {
            (0..3).for_each(|_| grant());
            counted.begin();
            (0..2).for_each(|_| grant());
        });
        let shown = recorder.handle().render();
        let applied =
            shown.lines().find(|line| line.starts_with("portwarden_commands_applied_total{"));
        assert!(applied.is_some_and(|line| line.ends_with(" 2")), "{shown}");
    }
}
