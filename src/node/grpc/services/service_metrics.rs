//! The metrics of each service. Only the leader has their series.
//!
//! The recorder of the other metrics never drops a series, and a service can be deleted. So each
//! scrape renders these metrics anew.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use portwarden_planner::{Health, Overview, ServiceId};

use super::service_list::{Found, groups, services_of};
use super::service_turns::{LastCalls, SERVICES_PER_IDENTITY_MAX};
use super::state::Services;

/// Most identities whose services have series. An identity keeps its series for as long as it has
/// a service, so a further one displaces none.
const IDENTITIES_MAX: usize = 256;
const OMITTED: &str = "portwarden_services_omitted";

/// The name, the description and the value of a metric. An unknown value has no series.
type Metric = (&'static str, &'static str, fn(&Found) -> Option<i64>);

const METRICS: [Metric; 11] = [
    ("portwarden_service_wanted_servers", "Servers that the scheduler wants", |found| {
        found.summary.map(|summary| summary.count as i64)
    }),
    ("portwarden_service_ready_servers", "Active servers", |found| {
        Some(found.overview.ready as i64)
    }),
    ("portwarden_service_up_to_date_servers", "Active servers of the wanted version", |found| {
        found.overview.up_to_date.map(|number| number as i64)
    }),
    ("portwarden_service_nodes", "Ranks of each wanted server, if it has several", |found| {
        found.summary.map(|summary| summary.nodes.into()).filter(|nodes| *nodes > 1)
    }),
    ("portwarden_service_active_ranks", "Active ranks of servers on several machines", |found| {
        found.overview.active_ranks.map(|number| number as i64)
    }),
    (
        "portwarden_service_last_call_seconds",
        "Age of the last call, or of the election if there has been none since",
        |found| Some(found.last_call.as_secs() as i64),
    ),
    (
        "portwarden_service_degraded",
        "1 if the service is below its count, beyond the budget of a rollout that advances",
        |found| Some(is_degraded(&found.overview).into()),
    ),
    (
        "portwarden_service_stuck",
        "1 if the service has its count, but does not get closer to being complete",
        |found| Some((found.overview.health == Health::Stuck).into()),
    ),
    ("portwarden_service_abandoned", "1 if the service is neither called nor deleted", |found| {
        Some((found.overview.health == Health::Abandoned).into())
    }),
    ("portwarden_service_restarts_total", "Servers that have run and failed", |found| {
        Some(found.restarts() as i64)
    }),
    ("portwarden_service_last_exit_code", "Exit code of the last server that failed", |found| {
        found.last_failure()?.exit_code.map(i64::from)
    }),
];

/// An outage must not become a mere warning because its scheduler is down too.
fn is_degraded(&Overview { health, ready, .. }: &Overview) -> bool {
    health == Health::Degraded || health == Health::Abandoned && ready == 0
}

type Identity = Option<Arc<str>>;

pub(crate) struct ServiceMetrics {
    services: Services,
    /// The identities that had series in the last scrape.
    identities: BTreeSet<Identity>,
}

impl ServiceMetrics {
    pub fn new(services: Services) -> ServiceMetrics {
        ServiceMetrics { services, identities: BTreeSet::new() }
    }

    /// Returns the metrics in the text format of Prometheus.
    pub fn render(&mut self) -> String {
        // A leader without a quorum receives no calls, and may already have a successor.
        let node = self.services.node();
        let term = node.leads().filter(|_| node.is_ready());
        let calls = term.and_then(|term| self.services.service_turns.last_calls(term).ok());
        let (shown, omitted) = calls.as_ref().map(|calls| self.choose(calls)).unwrap_or_default();
        let labels: Vec<_> = shown.iter().map(|found| labels(&found.id)).collect();

        let mut text = header(OMITTED, "Services without series, because of their limits");
        let _ = writeln!(text, "{OMITTED} {omitted}");
        for (name, description, value_of) in METRICS {
            text += &header(name, description);
            for (found, labels) in shown.iter().zip(&labels) {
                if let Some(value) = value_of(found) {
                    let _ = writeln!(text, "{name}{{{labels}}} {value}");
                }
            }
        }
        text
    }

    /// Returns the services within the limits, and the number of the others.
    fn choose<'a>(&mut self, calls: &'a LastCalls) -> (Vec<Found<'a>>, usize) {
        let table = self.services.node().table();
        let mut by_identity = BTreeMap::<Identity, Vec<Found>>::new();
        let mut examined = BTreeMap::<Identity, usize>::new();
        let mut total = 0;
        for group in groups(&table.state, calls, None) {
            let names = examined.entry(group.1.clone()).or_default();
            *names += 1;
            if *names > SERVICES_PER_IDENTITY_MAX {
                total += 1;
                continue;
            }

            for found in services_of(&table.state, calls, &group) {
                total += 1;
                let own = by_identity.entry(group.1.clone()).or_default();
                if own.len() < SERVICES_PER_IDENTITY_MAX {
                    own.push(found);
                }
            }
        }

        self.identities.retain(|identity| by_identity.contains_key(identity));
        for identity in by_identity.keys() {
            if self.identities.len() < IDENTITIES_MAX {
                self.identities.insert(identity.clone());
            }
        }
        by_identity.retain(|identity, _| self.identities.contains(identity));

        let shown: Vec<_> = by_identity.into_values().flatten().collect();
        let omitted = total - shown.len();
        (shown, omitted)
    }
}

fn header(name: &str, description: &str) -> String {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    format!("# HELP {name} {description}\n# TYPE {name} {kind}\n")
}

fn labels(ServiceId { name, caller, worker }: &ServiceId) -> String {
    let caller = caller.as_deref().unwrap_or_default().replace('\\', r"\\").replace('"', "\\\"");
    let worker = worker.as_ref().map(|worker| format!(",worker=\"{worker}\"")).unwrap_or_default();
    format!("service=\"{name}\",caller=\"{caller}\"{worker}")
}
