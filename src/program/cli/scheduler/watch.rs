//! `portwarden watch`: prints one line for each change of an allocation, a worker or a lease.
//!
//! The client library reconnects to other nodes and continues after the last revision that it has
//! delivered. So the output has no gaps and no duplicates. The command only fails if it cannot
//! start, or if no node has the next changes in memory any more.

use portwarden_client::ClientError;
use portwarden_daemon::service::stop_signals;
use portwarden_proto::v1;
use portwarden_table::Millis;
use portwarden_table::WorkerName;
use serde::Serialize;

use crate::globals::Globals;
use crate::output::Format;
use crate::user::queue;
use crate::{output, parse};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden watch
  portwarden watch --worker w1 --prefix qwen-
  portwarden watch --from-revision 120 -o json    # one JSON object a line

Each change is printed once and in order, even if nodes stop and start
meanwhile.

Types: allocated, confirmed, swapped, attached, taken_over, seen_open, loopback,
stopping, overdue, updated, lingering, released, reclaimed, queued,
queue_changed, dequeued, cancelled, quota, worker, worker_removed,
lease_granted, lease_ended, feature_level, sizing, certificates_recorded,
certificates_revoked, token_created, token_revoked, credentials_confirmed and
service_deleted.

With a filter, only changes of allocations are printed.
--worker also prints the changes of that worker.

Each node keeps the newest 100 000 changes in memory. After a restart it has
only those since its last snapshot, and the watch asks the other nodes for older
ones.

SIGTERM or Ctrl-C ends the command with exit code 0. Exit code 4: no node has
the next changes any more; `portwarden list` shows the current state.")]
pub struct Args {
    /// First revision to print, at most the next one; 0: only new changes
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    from_revision: u64,
    /// Only changes on this worker
    #[arg(long, value_parser = parse::name::<WorkerName>)]
    worker: Option<String>,
    /// Only allocations with these labels; the forms are k=v, k!=v, k in (a,b), k notin (a,b), k,
    /// !k
    #[arg(long, value_parser = parse::selector)]
    selector: Option<String>,
    /// Only allocations whose names have this prefix
    #[arg(long)]
    prefix: Option<String>,
}

/// A change, as it is printed in JSON.
#[derive(Serialize)]
struct Event<'a> {
    revision: u64,
    r#type: &'a str,
    kind: Option<&'static str>,
    /// Name of the allocation, the request or the worker, or the id of the lease.
    name: String,
    at_ms: u64,
    /// The caller that made the change.
    #[serde(skip_serializing_if = "str::is_empty")]
    by: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    reason: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    allocation: Option<output::Allocation<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    worker: Option<output::Worker<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<&'a v1::Lease>,
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting: Option<queue::Request<'a>>,
}

impl<'a> From<&'a v1::WatchEvent> for Event<'a> {
    fn from(event: &'a v1::WatchEvent) -> Self {
        let v1::WatchEvent { r#type, allocation, reason, worker, lease, by, waiting, .. } = event;
        let name = match (allocation, worker, lease) {
            (Some(allocation), ..) => allocation.name.clone(),
            (_, Some(worker), _) => worker.name.clone(),
            (.., Some(lease)) => lease.id.to_string(),
            _ => waiting.as_ref().map_or("", v1::WaitingRequest::name).into(),
        };
        // The event for a removed worker only contains its name.
        let worker = worker.as_ref().filter(|worker| worker.spec.is_some());

        Event {
            revision: event.revision,
            r#type,
            kind: event.kind.map(|_| event.kind().as_str_name()),
            name,
            at_ms: event.at_ms,
            by,
            reason,
            allocation: allocation.as_ref().map(output::Allocation),
            worker: worker.map(output::Worker),
            lease: lease.as_ref(),
            waiting: waiting.as_ref().map(queue::Request),
        }
    }
}

impl Event<'_> {
    fn text(&self) -> String {
        let mut detail = match (&self.allocation, &self.worker, &self.lease) {
            (Some(output::Allocation(allocation)), ..) => output::allocation_line(allocation),
            (_, Some(output::Worker(worker)), _) => worker.phase().as_str_name().to_string(),
            (.., Some(lease)) => {
                let ttl = Millis(lease.ttl_ms);
                format!("{ttl}, {} allocations", lease.allocations)
            }
            _ => self.waiting.as_ref().map_or(String::new(), |queue::Request(r)| {
                format!("gpus={} ports={} priority={}", r.gpus, r.ports, r.priority)
            }),
        };

        if !self.by.is_empty() {
            let separator = if detail.is_empty() { "" } else { ", " };
            detail = format!("{detail}{separator}by {}", self.by);
        }
        if !self.reason.is_empty() {
            detail = format!("{detail}  ({})", self.reason);
        }

        let revision = self.revision.to_string();
        let time = output::timestamp(self.at_ms);
        let line = columns(&revision, &time, self.r#type, &self.name, &detail);
        line.trim_end().to_string()
    }
}

/// Formats one line. The columns have fixed widths, because each line is printed before the next
/// one is known.
fn columns(revision: &str, time: &str, kind: &str, name: &str, detail: &str) -> String {
    format!("{revision:<12} {time:<20} {kind:<14} {name:<24} {detail}")
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let mut watch = globals.client()?.watch(v1::WatchRequest {
        from_revision: args.from_revision,
        worker: args.worker.unwrap_or_default(),
        selector: args.selector.unwrap_or_default(),
        name_prefix: args.prefix.unwrap_or_default(),
        ticks: false,
    });
    let mut stop = std::pin::pin!(stop_signals(1)?);

    let mut started = false;
    loop {
        let update = tokio::select! {
            update = watch.next() => update,
            () = &mut stop => return Ok(()),
        };
        let events = match update {
            // After a successful start, the watch waits until the cluster is reachable again.
            Err(ClientError::Unavailable { why, .. }) if started => {
                let seen = watch.seen().unwrap_or(0);
                output::note(&format!("no connection since revision {seen}: {why}; trying again"));
                continue;
            }
            update => update?.events,
        };

        let mut lines = String::new();
        if !std::mem::replace(&mut started, true) && globals.output != Format::Json {
            lines = columns("REVISION", "TIME", "TYPE", "NAME", "DETAIL") + "\n";
        }
        for event in events.iter().map(Event::from) {
            lines += &output::line(globals.output, &event, || event.text());
        }
        if !output::try_emit(&lines)? {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use portwarden_proto::v1::watch_event::Kind;

    use super::*;

    #[test]
    fn json_event_is_one_line_with_revision_type_and_name() {
        let allocation = v1::Allocation { name: "a".into(), ..Default::default() };
        let event = |kind| v1::WatchEvent { revision: 7, ..v1::WatchEvent::of_kind(kind) };
        let removed = v1::Worker { name: "w".into(), ..Default::default() };
        let lease = v1::Lease { id: 5, ttl_ms: 1_000, ..Default::default() };
        for (event, name, more) in [
            (
                v1::WatchEvent { allocation: Some(allocation), ..event(Kind::Allocated) },
                "a",
                Some("allocation"),
            ),
            (v1::WatchEvent { worker: Some(removed), ..event(Kind::WorkerRemoved) }, "w", None),
            (
                v1::WatchEvent {
                    lease: Some(lease),
                    reason: "expired".into(),
                    ..event(Kind::LeaseEnded)
                },
                "5",
                Some("lease"),
            ),
        ] {
            let line = serde_json::to_string(&Event::from(&event)).unwrap();
            assert!(!line.contains('\n'));
            let value: serde_json::Value = serde_json::from_str(&line).unwrap();
            assert_eq!(value["revision"], 7);
            assert_eq!(value["type"], event.r#type);
            assert_eq!(value["kind"], event.r#type.to_uppercase());
            assert_eq!(value["name"], name);
            let others = value.as_object().unwrap().keys();
            let others: Vec<_> = others
                .filter(|k| ["allocation", "worker", "lease"].contains(&k.as_str()))
                .collect();
            assert_eq!(others, more.into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn table_shows_the_time_and_the_caller() {
        let revoked = v1::WatchEvent {
            r#type: "token_revoked".into(),
            revision: 7,
            reason: "team-a".into(),
            by: "alice".into(),
            at_ms: 1_000,
            ..Default::default()
        };
        let line = Event::from(&revoked).text();
        let words: Vec<_> = line.split_whitespace().collect();
        let expected = ["7", "1970-01-01T00:00:01Z", "token_revoked", "by", "alice", "(team-a)"];
        assert_eq!(words, expected);
    }
}
