//! The service `portwarden.v1.History`. Every node answers from its own table and its own store.
//!
//! A listing shows the allocations as of the revision of its first page, in two parts:
//!
//! 1. The allocations that existed at this revision, by name. They are in the table, or in the
//!    store if they have ended.
//! 2. The allocations that had ended by then, from the store.
//!
//! So the node keeps nothing between two pages, and any node can serve the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use itertools::{Either, Itertools as _};
use portwarden_history::{ClockStep, Error, Gap, IndexTerm, Key, Query, Reader, Tag};
use portwarden_proto::v1::history_gap::Cause;
use portwarden_proto::v1::sum_history_request::Group;
use portwarden_proto::{methods, v1};
use portwarden_server::history::{decode_record, owner_tag, record_of};
use portwarden_server::{CallError, wall_clock};
use portwarden_table::{InstanceName, Invalid, Owner, Revision, Selector, State, WorkerName};
use prost::Message as _;
use tonic::Status;

use super::convert;
use super::freshness::Freshness;
use super::method::{Encoded, Method, Reply};
use super::pagination::{PAGE_SOFT_BYTES, malformed_token, page_size};
use super::state::Services;
use crate::api::{Api, Context};
use crate::errors::{self, Failure};
use crate::handler::Route;

/// Maximum number of records that a page examines, including those that its filter excludes.
const EXAMINED_MAX: usize = 100_000;
/// A record with many ports and labels takes longer to examine. Each eight of them count as one
/// more record.
const ITEMS_PER_RECORD: usize = 8;
/// Maximum number of groups in a page of sums.
const GROUPS_MAX: usize = 5_000;
/// Maximum number of gaps in a page. The oldest ones are merged.
const GAPS_MAX: usize = 64;

struct Filter {
    since_ms: u64,
    until_ms: u64,
    worker: Option<WorkerName>,
    port: Option<u32>,
    gpu: Option<u32>,
    name: Option<InstanceName>,
    any_prefix: bool,
    with_parts: bool,
    name_prefix: String,
    /// [`HistoryQuery::page`] checks this condition, because it has the caller.
    mine: bool,
    /// A record matches if it has one of these owners, or if the list is empty.
    owners: Vec<String>,
    selector: Selector,
    with_gpus: bool,
}

impl Filter {
    fn parse(filter: &v1::HistoryFilter) -> Result<Filter, Status> {
        let v1::HistoryFilter { since_ms, worker, port, name, owner, .. } = filter;
        let until_ms = if filter.until_ms == 0 { u64::MAX } else { filter.until_ms };
        if *since_ms > until_ms {
            let limit = format!("at most until_ms, which is {until_ms}");
            return Err(errors::invalid(Invalid::new("filter.since_ms", since_ms, limit)));
        }

        // `alice` can be a token or a Unix user. The table cannot resolve the name, because the
        // token may have been revoked since. So the filter matches both.
        let owners = match owner.strip_prefix("token:") {
            _ if owner.is_empty() => Vec::new(),
            Some(token) => vec![token.into()],
            None => vec![owner.clone(), format!("unix:{owner}")],
        };
        if let Some(owner) = owners.first() {
            Owner::parse(owner).map_err(errors::invalid)?;
        }

        Ok(Filter {
            since_ms: *since_ms,
            until_ms,
            worker: (!worker.is_empty())
                .then(|| convert::worker_name("filter.worker", worker))
                .transpose()?,
            port: (*port > 0)
                .then(|| convert::port("filter.port", *port).map(|_| *port))
                .transpose()?,
            gpu: filter.gpu,
            name: (!name.is_empty()).then(|| convert::instance(name)).transpose()?,
            any_prefix: filter.any_prefix,
            with_parts: filter.with_parts,
            name_prefix: filter.name_prefix.clone(),
            mine: filter.mine,
            owners,
            selector: convert::selector(&filter.selector)?,
            with_gpus: filter.with_gpus,
        })
    }

    /// Returns true if a period overlaps that of the filter. `until_ms` is 0 for a period that has
    /// not ended. After a step of the clock, it can be less than `from_ms`.
    fn overlaps(&self, from_ms: u64, until_ms: u64) -> bool {
        let until_ms = if until_ms == 0 { u64::MAX } else { until_ms };
        from_ms.min(until_ms) <= self.until_ms && from_ms.max(until_ms) >= self.since_ms
    }

    fn matches(&self, record: &v1::HistoryRecord) -> bool {
        let had_port = |port| {
            let mut periods = record.ports.iter();
            periods.any(|p| p.numbers().contains(&port) && self.overlaps(p.from_ms, p.until_ms))
        };
        let has_name = |name: &InstanceName| {
            let matches = |full: &str| {
                let Some(prefix) = full.strip_suffix(name.as_str()) else { return false };
                prefix.is_empty() || self.any_prefix && prefix.ends_with('/')
            };
            matches(&record.name) || self.with_parts && record.parents().any(matches)
        };

        self.overlaps(record.granted_at_ms, record.end.as_ref().map_or(0, |end| end.at_ms))
            && self.worker.as_ref().is_none_or(|worker| worker.as_str() == record.worker)
            && self.name.as_ref().is_none_or(has_name)
            && record.name.starts_with(&self.name_prefix)
            && (self.owners.is_empty() || self.owners.contains(&record.owner))
            && self.port.is_none_or(had_port)
            && (self.gpu.is_none() && !self.with_gpus || self.gpus(record).next().is_some())
            && (self.selector.terms().is_empty()
                || convert::parse_labels(&record.labels)
                    .is_ok_and(|labels| self.selector.matches(&labels)))
    }

    fn gpus<'a>(&self, record: &'a v1::HistoryRecord) -> impl Iterator<Item = &'a v1::Gpu> {
        record.gpus.iter().filter(|gpu| self.gpu.is_none_or(|index| index == gpu.index))
    }

    /// The query for the records that may match.
    fn query(&self, keys: std::ops::Range<Key>) -> Query {
        let name = self.name.as_ref().map(|name| IndexTerm::name(name.as_str()));
        Query {
            keys,
            since_ms: self.since_ms,
            until_ms: self.until_ms,
            term: self.port.map(IndexTerm::port).or(name).or(self.gpu.map(IndexTerm::gpu)),
            worker: self.worker.as_ref().map(|worker| Tag::of(worker.as_str())),
            owner: self.owners.first().map(|owner| owner_tag(owner)),
        }
    }
}

/// The start of a page within the two parts of a listing.
#[derive(Clone)]
enum Position {
    Existing { after: Option<InstanceName> },
    Ended { before: Key },
}

/// A page token. Its text is `REVISION.existing.NAME` or `REVISION.ended.REVISION.POSITION`.
#[derive(Clone)]
struct Cursor {
    revision: Revision,
    position: Position,
}

impl Cursor {
    fn parse(text: &str) -> Option<Cursor> {
        let (revision, part, rest) = text.splitn(3, '.').collect_tuple()?;
        let position = match (part, rest.split_once('.')) {
            ("existing", _) => Position::Existing { after: Some(rest.parse().ok()?) },
            ("ended", Some((revision, position))) => {
                Position::Ended { before: (revision.parse().ok()?, position.parse().ok()?) }
            }
            _ => return None,
        };
        Some(Cursor { revision: Revision(revision.parse().ok()?), position })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let revision = self.revision;
        match &self.position {
            Position::Existing { after } => {
                write!(f, "{revision}.existing.{}", after.as_ref().map_or("", |name| name.as_str()))
            }
            Position::Ended { before } => write!(f, "{revision}.ended.{}.{}", before.0, before.1),
        }
    }
}

/// The parts of a request that both methods have.
pub(crate) struct HistoryQuery {
    filter: Filter,
    freshness: Freshness,
    /// `None` for the first page.
    cursor: Option<Cursor>,
}

/// The parts of a response that both methods have.
struct PageEnd {
    gaps: Vec<v1::HistoryGap>,
    next_page_token: String,
    revision: u64,
}

impl HistoryQuery {
    fn parse(
        filter: Option<&v1::HistoryFilter>,
        read: Option<&v1::ReadOptions>,
        page_token: &str,
    ) -> Result<Arc<HistoryQuery>, Status> {
        Ok(Arc::new(HistoryQuery {
            filter: Filter::parse(&filter.cloned().unwrap_or_default())?,
            freshness: Freshness::parse(read)?,
            cursor: (!page_token.is_empty())
                .then(|| Cursor::parse(page_token).ok_or_else(|| malformed_token(page_token)))
                .transpose()?,
        }))
    }

    /// Builds one page. `add` gets each matching record, and returns whether the page has room for
    /// more.
    async fn page<T: Default + Send + 'static>(
        self: &Arc<HistoryQuery>,
        api: &Api,
        &Context { deadline, ref caller, .. }: &Context,
        mut add: impl FnMut(&mut T, v1::HistoryRecord) -> bool + Send + 'static,
    ) -> Result<(T, PageEnd), Failure> {
        let node = api.node();
        let required = match (&self.cursor, self.freshness) {
            (Some(cursor), _) => cursor.revision,
            (None, Freshness::Stale { min }) => min,
            (None, _) => api.latest_revision(deadline).await?,
        };
        let view = node.read_stale(required, deadline).await.map_err(Failure::Call)?.state.clone();

        let first =
            Cursor { revision: view.revision, position: Position::Existing { after: None } };
        let cursor = self.cursor.clone().unwrap_or(first);
        let needed = match cursor.position {
            Position::Existing { .. } => view.revision,
            Position::Ended { .. } => cursor.revision,
        };
        node.history().flush(needed, deadline).await?;

        let search = self.clone();
        let caller = caller.principal().map(|caller| caller.name.clone()).unwrap_or_default();
        let history = node.history().clone();
        let built = api.inner.builders.run(deadline, move || {
            let mut page = T::default();
            let mut walk = |reader: Option<&Reader>| {
                let walk =
                    Walk { filter: &search.filter, view: &view, reader, revision: cursor.revision };
                walk.page(cursor.position.clone(), needed, |record| {
                    let is_excluded = search.filter.mine && record.granted_by != *caller;
                    is_excluded || add(&mut page, record)
                })
            };
            let end = if history.is_enabled() {
                history.read(|reader| walk(Some(reader)))
            } else {
                walk(None).map_err(|error| error.to_string())
            };

            // The store of this node has failed. After `NOT_READY`, the client retries at another
            // node.
            let end = end.map_err(CallError::NotReady)?;
            let mut end = end.ok_or_else(errors::page_expired)?;
            if history.is_enabled() {
                let steps = history.clock_steps().map_err(CallError::NotReady)?;
                end.gaps.extend(clock_gap(steps, &search.filter, wall_clock().0));
            }
            Ok((page, end))
        });
        built.await?
    }
}

/// Visits the records of a listing.
struct Walk<'a> {
    filter: &'a Filter,
    view: &'a State,
    /// `None` if the node keeps no history.
    reader: Option<&'a Reader>,
    /// The revision of the first page.
    revision: Revision,
}

impl Walk<'_> {
    /// Visits the records of one page, which needs the store up to revision `needed`. `None`: the
    /// listing has expired.
    fn page(
        &self,
        start: Position,
        needed: Revision,
        mut add: impl FnMut(v1::HistoryRecord) -> bool,
    ) -> Result<Option<PageEnd>, Error> {
        let mut examined = 0;
        let mut visit = |record: v1::HistoryRecord| {
            examined += 1 + (record.ports.len() + record.labels.len()) / ITEMS_PER_RECORD;
            (!self.filter.matches(&record) || add(record)) && examined < EXAMINED_MAX
        };

        let end = |next: Option<Position>| {
            let next =
                next.map(|position| Cursor { revision: self.revision, position }.to_string());
            let gaps = self.gaps(needed);
            let revision = self.revision.0;
            Ok(Some(PageEnd { gaps, next_page_token: next.unwrap_or_default(), revision }))
        };

        let before = match start {
            Position::Ended { before } => before,
            Position::Existing { after } => {
                let Some(ended) = self.ended_since(after.as_ref())? else { return Ok(None) };
                for record in self.in_table(after.as_ref()).merge_by(ended, |a, b| a.name < b.name)
                {
                    let name = record.name.clone();
                    if !visit(record) {
                        return end(Some(Position::Existing { after: name.parse().ok() }));
                    }
                }
                (self.revision.0 + 1, 0)
            }
        };

        end(self.scan((0, 0)..before, visit)?.map(|before| Position::Ended { before }))
    }

    fn scan(
        &self,
        keys: std::ops::Range<Key>,
        mut visit: impl FnMut(v1::HistoryRecord) -> bool,
    ) -> Result<Option<Key>, Error> {
        let Some(reader) = self.reader else { return Ok(None) };
        reader.scan(&self.filter.query(keys), |data| Ok(visit(decode_record(data)?)))
    }

    /// The allocations of the first page's revision that still exist, by name.
    fn in_table(&self, after: Option<&InstanceName>) -> impl Iterator<Item = v1::HistoryRecord> {
        let name = if self.filter.any_prefix { None } else { self.filter.name.as_ref() };
        let prefix = name.map_or(self.filter.name_prefix.as_str(), |name| name.as_str());
        let held = match self.filter.worker.as_ref().and_then(|name| self.view.worker(name)) {
            Some(worker) => Either::Left(self.view.allocations_on(worker, after)),
            None => Either::Right(self.view.allocations_named(prefix, after)),
        };
        held.filter(|held| held.grant.token.0 <= self.revision.0)
            .map(|held| record_of(held, self.view.worker(&held.worker), None))
    }

    /// The allocations of the first page's revision that have ended since, by name. `None` if
    /// finding them takes too long, or if a restore has changed the tokens.
    fn ended_since(
        &self,
        after: Option<&InstanceName>,
    ) -> Result<Option<Vec<v1::HistoryRecord>>, Error> {
        let mut found = Vec::new();
        let mut examined = 0;
        let keys = (self.revision.0 + 1, 0)..(self.view.revision.0 + 1, 0);
        let rest = self.scan(keys, |record| {
            if record.token <= self.revision.0
                && after.is_none_or(|name| name.as_str() < record.name.as_str())
            {
                found.push(record);
            }
            examined += 1;
            examined < EXAMINED_MAX
        })?;
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok((rest.is_none() && !self.view.revision.is_restored_since(self.revision))
            .then_some(found))
    }

    fn gaps(&self, needed: Revision) -> Vec<v1::HistoryGap> {
        let everything = Gap { from_ms: 0, until_ms: None, is_expired: false };
        let gaps = self.reader.map_or(vec![everything], |reader| reader.gaps(needed.0));
        gap_messages(gaps, self.filter.since_ms)
    }
}

/// Converts the gaps that affect a period, which begins at `since_ms`.
fn gap_messages(mut gaps: Vec<Gap>, since_ms: u64) -> Vec<v1::HistoryGap> {
    gaps.retain(|gap| gap.until_ms.is_none_or(|until_ms| until_ms >= since_ms));
    if gaps.len() > GAPS_MAX {
        let from_ms = gaps[0].from_ms;
        gaps.drain(..gaps.len() - GAPS_MAX);
        gaps[0].from_ms = from_ms;
    }
    let message = |gap: Gap| v1::HistoryGap {
        from_ms: gap.from_ms,
        until_ms: gap.until_ms.unwrap_or(0),
        cause: if gap.is_expired { Cause::Expired } else { Cause::Missing }.into(),
    };
    gaps.into_iter().map(message).collect()
}

/// Returns one gap for all steps of the clock that affect the period.
fn clock_gap(
    mut steps: BTreeSet<ClockStep>,
    filter: &Filter,
    now_ms: u64,
) -> Option<v1::HistoryGap> {
    // If the period begins in the future, the clock of the client differs from that of this node.
    steps.extend(ClockStep::if_later(filter.since_ms, now_ms));
    steps.retain(|step| {
        step.affects(filter.since_ms, now_ms.clamp(filter.since_ms, filter.until_ms))
    });
    let from_ms = steps.first()?.low_ms;
    let until_ms = steps.iter().map(|step| step.high_ms).max()?;
    Some(v1::HistoryGap { from_ms, until_ms, cause: Cause::Clock.into() })
}

pub(crate) struct List;

impl Method for List {
    type Request = v1::ListHistoryRequest;
    type Response = v1::ListHistoryResponse;
    type Parsed = (Arc<HistoryQuery>, usize);
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::HISTORY_LIST;
    const IS_LARGE: bool = true;

    fn parse(request: &Self::Request) -> Result<Self::Parsed, Status> {
        let Self::Request { filter, read, page_token, .. } = request;
        let search = HistoryQuery::parse(filter.as_ref(), read.as_ref(), page_token)?;
        Ok((search, page_size(request.page_size)?))
    }

    fn route(_: &Self::Parsed) -> Route {
        Route::Local
    }

    async fn run(
        services: &Services,
        (search, size): &Self::Parsed,
        context: &Context,
    ) -> Reply<Self> {
        let size = *size;
        let mut bytes = 0;
        let add = move |records: &mut Vec<_>, record: v1::HistoryRecord| {
            bytes += record.encoded_len();
            records.push(record);
            records.len() < size && bytes < PAGE_SOFT_BYTES
        };
        let (records, PageEnd { gaps, next_page_token, revision }) =
            search.page(&services.api, context, add).await?;
        Ok(Encoded::new(&v1::ListHistoryResponse { records, gaps, next_page_token, revision }))
    }
}

pub(crate) struct Sum;

impl Method for Sum {
    type Request = v1::SumHistoryRequest;
    type Response = v1::SumHistoryResponse;
    type Parsed = (Arc<HistoryQuery>, Group);
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::HISTORY_SUM;
    const IS_LARGE: bool = true;

    fn parse(request: &Self::Request) -> Result<Self::Parsed, Status> {
        let unknown =
            |_| errors::invalid(Invalid::new("by", request.by, "OWNER, WORKER or PROGRAM"));
        let by = Group::try_from(request.by).map_err(unknown)?;
        let Self::Request { filter, read, page_token, .. } = request;
        Ok((HistoryQuery::parse(filter.as_ref(), read.as_ref(), page_token)?, by))
    }

    fn route(_: &Self::Parsed) -> Route {
        Route::Local
    }

    async fn run(
        services: &Services,
        (search, by): &Self::Parsed,
        context: &Context,
    ) -> Reply<Self> {
        let (of, by, now_ms) = (search.clone(), *by, wall_clock().0);
        let add = move |sums: &mut BTreeMap<String, v1::HistorySum>, record: v1::HistoryRecord| {
            let part = use_of(&record, &of.filter, now_ms);
            let group = match by {
                Group::Owner => record.owner,
                Group::Worker => record.worker,
                Group::Program => record.program,
            };
            sums.entry(group).or_default().add(&part);
            sums.len() < GROUPS_MAX
        };

        let (sums, PageEnd { gaps, next_page_token, revision }) =
            search.page(&services.api, context, add).await?;
        let sums = sums.into_iter().map(|(group, sum)| v1::HistorySum { group, ..sum }).collect();
        Ok(Encoded::new(&v1::SumHistoryResponse { sums, gaps, next_page_token, revision }))
    }
}

/// The use by one allocation during the period of the filter.
fn use_of(record: &v1::HistoryRecord, filter: &Filter, now_ms: u64) -> v1::HistorySum {
    let until_ms = record.end.as_ref().map_or(now_ms, |end| end.at_ms).min(filter.until_ms);
    let held_ms = until_ms.saturating_sub(record.granted_at_ms.max(filter.since_ms));
    let grants = u64::from(record.granted_at_ms >= filter.since_ms);
    let wait_ms = grants * record.granted_at_ms.saturating_sub(record.requested_at_ms);

    let of_gpu = |gpu: &v1::Gpu| {
        let capacity = record.gpu_capacity_bytes.get(&gpu.index);
        let fraction = capacity.map_or(1.0, |capacity| gpu.memory_bytes as f64 / *capacity as f64);
        (held_ms as f64 * fraction).round() as u64
    };
    let gpu_ms = filter.gpus(record).map(of_gpu).fold(0, u64::saturating_add);

    v1::HistorySum {
        group: String::new(),
        allocations: 1,
        gpu_ms,
        gpu_ms_is_upper_bound: gpu_ms > 0 && record.is_upper_bound(),
        grants,
        wait_ms,
        longest_wait_ms: wait_ms,
    }
}

#[cfg(test)]
mod tests;
