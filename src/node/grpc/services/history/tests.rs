use portwarden_table::make;
use tonic::Code;

use super::*;
use crate::testing::{TestNode, allocate};
use crate::tests::call;

/// An allocation of alice from 1 s to 5 s, which waited for 400 ms. Port 41 replaced port 40 at
/// 2 s.
fn record() -> v1::HistoryRecord {
    let port = |number, count, from_ms, until_ms| v1::PortPeriod {
        number,
        count,
        from_ms,
        until_ms,
        ..Default::default()
    };
    v1::HistoryRecord {
        name: "a".into(),
        owner: "unix:alice".into(),
        worker: "w".into(),
        labels: [("app".into(), "llm".into())].into(),
        gpus: [0, 2].map(|index| v1::Gpu { index, ..Default::default() }).into(),
        ports: vec![port(40, 1, 1000, 2000), port(41, 1, 2000, 5000), port(50, 3, 1000, 5000)],
        requested_at_ms: 600,
        granted_at_ms: 1000,
        end: Some(v1::HistoryEnd { at_ms: 5000, ..Default::default() }),
        ..Default::default()
    }
}

fn filter(json: &str) -> Result<Filter, Status> {
    Filter::parse(&serde_json::from_str(json).unwrap())
}

#[test]
fn filter_needs_all_its_conditions() {
    for (json, matches) in [
        ("{}", true),
        (r#"{"since_ms": 5000}"#, true),
        (r#"{"since_ms": 5001}"#, false),
        (r#"{"until_ms": 1000}"#, true),
        (r#"{"until_ms": 999}"#, false),
        (r#"{"port": 40, "since_ms": 2000}"#, true),
        (r#"{"port": 40, "since_ms": 2001}"#, false),
        (r#"{"port": 41, "until_ms": 1999}"#, false),
        (r#"{"port": 52}"#, true),
        (r#"{"port": 53}"#, false),
        (r#"{"gpu": 0, "worker": "w", "name": "a", "selector": "app=llm"}"#, true),
        (r#"{"gpu": 1}"#, false),
        (r#"{"worker": "v"}"#, false),
        (r#"{"name": "b"}"#, false),
        (r#"{"selector": "!app"}"#, false),
        (r#"{"owner": "alice"}"#, true),
        (r#"{"owner": "unix:alice"}"#, true),
        (r#"{"owner": "token:alice"}"#, false),
    ] {
        assert_eq!(filter(json).unwrap().matches(&record()), matches, "{json}");
    }
    let without_gpus = v1::HistoryRecord { gpus: Vec::new(), ..record() };
    assert!(!filter(r#"{"with_gpus": true}"#).unwrap().matches(&without_gpus));
    for json in [r#"{"since_ms": 2, "until_ms": 1}"#, r#"{"port": 65536}"#, r#"{"owner": "a b"}"#] {
        assert_eq!(filter(json).err().unwrap().code(), Code::InvalidArgument, "{json}");
    }
}

#[test]
fn name_of_an_array_or_a_job_matches_its_parts() {
    let rank = v1::HistoryRecord {
        name: "alice/sweep-3.rank1".into(),
        array: "alice/sweep".into(),
        labels: [(portwarden_proto::RANK_LABEL.into(), "1".into())].into(),
        ..record()
    };
    let namesake = v1::HistoryRecord { name: rank.name.clone(), ..record() };
    for (json, expected) in [
        (r#"{"name": "alice/sweep"}"#, [false, false]),
        (r#"{"name": "alice/sweep", "with_parts": true}"#, [true, false]),
        (r#"{"name": "alice/sweep-3", "with_parts": true}"#, [true, false]),
        (r#"{"name": "sweep", "with_parts": true}"#, [false, false]),
        (r#"{"name": "sweep", "with_parts": true, "any_prefix": true}"#, [true, false]),
        (r#"{"name_prefix": "alice/sw"}"#, [true, true]),
        (r#"{"name_prefix": "sw"}"#, [false, false]),
    ] {
        let filter = filter(json).unwrap();
        assert_eq!([&rank, &namesake].map(|record| filter.matches(record)), expected, "{json}");
    }
}

#[test]
fn record_that_ends_before_its_grant_matches_the_time_between() {
    let stepped = v1::HistoryRecord { granted_at_ms: 9000, ..record() };
    let matches_at = |ms: u64| {
        filter(&format!(r#"{{"since_ms": {ms}, "until_ms": {ms}}}"#)).unwrap().matches(&stepped)
    };
    assert_eq!([4999, 5000, 9000, 9001].map(matches_at), [false, true, true, false]);
}

#[test]
fn periods_near_a_clock_step_and_in_the_future_have_a_gap() {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    // On day 10, the clock was briefly a year ahead. It is day 20 now.
    let steps = BTreeSet::from([ClockStep { low_ms: 10 * DAY_MS, high_ms: 375 * DAY_MS }]);
    let gap_since = |day: u64| {
        let filter = filter(&format!(r#"{{"since_ms": {}}}"#, day * DAY_MS)).unwrap();
        let gap = clock_gap(steps.clone(), &filter, 20 * DAY_MS)?;
        Some((gap.from_ms / DAY_MS, gap.until_ms / DAY_MS))
    };
    assert_eq!(
        [0, 11, 12, 30].map(gap_since),
        [Some((10, 375)), Some((10, 375)), None, Some((20, 30))]
    );
}

#[test]
fn sums_count_only_the_use_within_the_period() {
    let sum = |record: &v1::HistoryRecord, json| {
        let sum = use_of(record, &filter(json).unwrap(), 9000);
        (sum.gpu_ms, sum.grants, sum.wait_ms)
    };
    assert_eq!(sum(&record(), "{}"), (8000, 1, 400));
    assert_eq!(sum(&record(), r#"{"gpu": 2}"#), (4000, 1, 400));
    assert_eq!(sum(&record(), r#"{"since_ms": 2000, "until_ms": 3000}"#), (2000, 0, 0));
    assert_eq!(sum(&v1::HistoryRecord { end: None, ..record() }, "{}"), (16_000, 1, 400));
}

/// Field failure opencost-3828: each share of a GPU was counted as a whole GPU.
#[test]
fn opencost_3828() {
    const HOUR_MS: u64 = 3_600_000;
    let share = v1::HistoryRecord {
        gpus: vec![v1::Gpu { memory_bytes: 10 << 30, ..Default::default() }],
        gpu_capacity_bytes: [(0, 80 << 30)].into(),
        ..Default::default()
    };
    let gpu_ms = |record| use_of(record, &filter("{}").unwrap(), 12 * HOUR_MS).gpu_ms;
    assert_eq!(8 * gpu_ms(&share), 12 * HOUR_MS);
    let whole_gpu = v1::HistoryRecord { gpu_capacity_bytes: [].into(), ..share.clone() };
    assert_eq!(gpu_ms(&whole_gpu), 12 * HOUR_MS);
}

#[test]
fn gaps_affect_all_earlier_periods_and_the_oldest_are_merged() {
    let gap =
        |at_ms| Gap { from_ms: at_ms * 10, until_ms: Some(at_ms * 10 + 5), is_expired: false };
    let shown = |count: usize, since_ms| {
        let gaps = gap_messages((1..=count as u64).map(gap).collect(), since_ms);
        (gaps.len(), gaps.first().map(|gap| (gap.from_ms, gap.until_ms)))
    };
    assert_eq!(shown(2, 15), (2, Some((10, 15))));
    assert_eq!(shown(2, 16), (1, Some((20, 25))));
    assert_eq!(shown(2, 26), (0, None));
    assert_eq!(shown(GAPS_MAX, 0), (GAPS_MAX, Some((10, 15))));
    assert_eq!(shown(GAPS_MAX + 1, 0), (GAPS_MAX, Some((10, 25))));
}

async fn release(node: &TestNode, name: &str) {
    let token = node.state().allocation(&make::instance(name)).unwrap().token;
    node.apply(make::release(name, token)).await;
}

async fn list(node: &TestNode, page_token: &str) -> Result<v1::ListHistoryResponse, Status> {
    let request = v1::ListHistoryRequest {
        page_size: 2,
        page_token: page_token.into(),
        ..Default::default()
    };
    call(&node.services, methods::HISTORY_LIST, request).await
}

#[tokio::test]
async fn listing_shows_each_allocation_once_while_they_end() {
    let node = TestNode::start().await;
    for name in ["b", "c", "d", "e", "x", "y", "z"] {
        node.apply(allocate(name)).await;
    }
    for name in ["y", "x", "z"] {
        release(&node, name).await;
    }
    let mut page = list(&node, "").await.unwrap();
    // The first page has `a` but not `d`, and `f` is newer than the listing.
    node.apply(allocate("f")).await;
    node.apply(allocate("g")).await;
    for name in ["a", "d", "f"] {
        release(&node, name).await;
    }
    let mut found = Vec::new();
    loop {
        assert_eq!(page.gaps, []);
        found.extend(
            page.records
                .iter()
                .map(|r| format!("{}{}", r.name, if r.end.is_some() { "." } else { "" })),
        );
        if page.next_page_token.is_empty() {
            break;
        }
        page = list(&node, &page.next_page_token).await.unwrap();
    }
    assert_eq!(found.join(" "), "a b c d. e z. x. y.");
    for token in ["7", "7.existing.", "7.ended.1", "x.ended.1.1"] {
        assert_eq!(list(&node, token).await.unwrap_err().code(), Code::InvalidArgument, "{token}");
    }

    let sums = call(&node.services, methods::HISTORY_SUM, Default::default()).await.unwrap().sums;
    assert_eq!(
        sums.iter().map(|sum| (&*sum.group, sum.allocations)).collect_vec(),
        [("@anonymous", 10)]
    );
}

#[tokio::test]
async fn restored_cluster_reports_its_past_as_a_gap() {
    let node = TestNode::restored(&TestNode::start().await.state()).await;
    let page = list(&node, "").await.unwrap();
    assert_eq!((page.records.len(), page.gaps), (1, vec![v1::HistoryGap::default()]));
    release(&node, "a").await;
    let page = list(&node, "").await.unwrap();
    let until_ms = page.records[0].end.as_ref().unwrap().at_ms;
    assert_eq!(page.gaps, [v1::HistoryGap { until_ms, ..Default::default() }]);
    assert_eq!(list(&node, "2.existing.a").await.unwrap_err().code(), Code::Aborted);
}
