//! `Allocator.ReportChecks`: the leader keeps the last report about each server's health checks in
//! memory, for the planner.
//!
//! A failed check changes no other response, so it needs no log entry. A new leader has all reports
//! again after a few seconds, which is before its planner stops any server.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_planner::Checks;
use portwarden_proto::{methods, v1};
use portwarden_table::{InstanceName, Refusal};
use tokio::time::Instant;
use tonic::Status;

use super::convert;
use super::method::{Encoded, Method, Reply};
use super::state::Services;
use crate::api::Context;
use crate::errors;

/// The interval at which the reports of ended allocations are dropped.
const PRUNE_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct ReportChecks;

pub(crate) struct Report {
    name: InstanceName,
    uid: String,
    checks: Checks,
}

impl Method for ReportChecks {
    type Request = v1::ReportChecksRequest;
    type Response = v1::ReportChecksResponse;
    type Parsed = Report;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::REPORT_CHECKS;

    fn parse(request: &v1::ReportChecksRequest) -> Result<Report, Status> {
        let passed_for = request.passed_for_ms.map(Duration::from_millis);
        Ok(Report {
            name: convert::instance(&request.name)?,
            uid: request.uid.clone(),
            checks: passed_for.map_or(Checks::Failing, Checks::PassedFor),
        })
    }

    async fn run(services: &Services, report: &Report, context: &Context) -> Reply<Self> {
        let (table, name) = (services.node().table(), &report.name);
        let held =
            table.state.allocation(name).filter(|held| held.claim.uid.as_str() == report.uid);
        if !held.is_some_and(|held| convert::sees_token(&context.caller, held)) {
            let refusal = Refusal::NoAllocation { name: name.clone(), departed: None };
            return Err(errors::refusal(refusal).into());
        }

        let exists = |name: &InstanceName| table.state.allocation(name).is_some();
        services.check_reports.record(name, report.checks, exists);
        Ok(Encoded::new(&v1::ReportChecksResponse {}))
    }
}

/// The last report of each existing allocation, which bounds their number.
///
/// A report does not expire. A server whose `run` has fallen silent would otherwise look like one
/// without checks, which time alone proves.
#[derive(Default)]
pub(crate) struct CheckReports(Mutex<Reports>);

#[derive(Default)]
struct Reports {
    by_name: BTreeMap<InstanceName, Checks>,
    last_pruned: Option<Instant>,
}

impl CheckReports {
    pub(super) fn of(&self, name: &InstanceName) -> Option<Checks> {
        self.0.lock().by_name.get(name).copied()
    }

    fn record(&self, name: &InstanceName, checks: Checks, exists: impl Fn(&InstanceName) -> bool) {
        let (mut reports, now) = (self.0.lock(), Instant::now());
        if reports.last_pruned.is_none_or(|last| now >= last + PRUNE_INTERVAL) {
            reports.last_pruned = Some(now);
            reports.by_name.retain(|name, _| exists(name));
        }
        reports.by_name.insert(name.clone(), checks);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn report_lasts_as_long_as_its_allocation() {
        let [silent, ended, other] =
            ["silent", "ended", "other"].map(|name| convert::instance(name).expect("a name"));
        let reports = CheckReports::default();
        reports.record(&silent, Checks::Failing, |_| true);
        reports.record(&ended, Checks::Failing, |_| true);

        tokio::time::sleep(Duration::from_secs(3600)).await;
        reports.record(&other, Checks::Failing, |name| *name != ended);

        assert_eq!((reports.of(&silent), reports.of(&ended)), (Some(Checks::Failing), None));
    }
}
