//! The report of a run: one HTML file without scripts or external resources. It depends only on the
//! history.
//!
//! This module extracts the data, [`charts`] draws it, and `page.html` is the template of the page.

mod charts;
pub mod machines;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use itertools::Itertools as _;
use minijinja::value::Serde;
use plotters::style::RGBColor;
use portwarden_harness::checker::Rule;
use portwarden_harness::history::{History, Nanos, Record};
use portwarden_harness::linearizability::model::Action;
use portwarden_harness::linearizability::{Anomaly, Operation, Partition, Verdict};
use serde_json::{Value, json};

use self::charts::{Bar, Series, Timeline, VIOLATION, css};
use crate::verdicts::Verdicts;

/// The ways in which a request ends. The colors follow Jepsen's `:ok`, `:fail` and `:info`.
type Outcome = (&'static str, RGBColor);
const OK: Outcome = ("ok", RGBColor(74, 150, 230));
const REFUSED: Outcome = ("refused", RGBColor(140, 150, 165));
const FAILED: Outcome = ("not executed", RGBColor(240, 90, 175));
const UNKNOWN: Outcome = ("unknown", RGBColor(245, 160, 20));
const OUTCOMES: [Outcome; 4] = [OK, REFUSED, FAILED, UNKNOWN];

const FAULT: RGBColor = RGBColor(240, 205, 130);
const LEADER: RGBColor = RGBColor(95, 180, 135);
/// Consecutive holders of a port alternate between these colors.
const HOLDERS: [RGBColor; 3] =
    [RGBColor(135, 185, 240), RGBColor(125, 205, 180), RGBColor(190, 170, 235)];
const SECOND_HOLDER: RGBColor = RGBColor(255, 135, 135);
const STYLE: &str = include_str!("style.css");
const RATE_INTERVAL_S: f64 = 0.5;

pub fn render(verdicts: &Verdicts) -> anyhow::Result<String> {
    let Verdicts { history, rules, partitions } = verdicts;
    let (faults, leaders, latencies) = (faults(history), leaders(history), latencies(history));
    let ends = latencies.iter().flat_map(|series| &series.points).map(|(at, ms)| at + ms / 1e3);
    let end = ends.chain(faults.iter().map(|bar| bar.time.end)).fold(1.0, f64::max);
    let timeline = Timeline {
        time: 0.0..end,
        faults: faults.iter().map(|bar| bar.time.clone()).collect(),
        violations: violation_times(verdicts),
    };
    let rates = latencies.iter().map(|series| rate(series, end)).collect_vec();

    let mut workers = Vec::new();
    for partition in partitions
        .iter()
        .sorted_by_key(|partition| Reverse((partition.verdict, partition.operations.len())))
    {
        workers.push(json!({
            "name": partition.worker,
            "verdict": partition.verdict.name(),
            "operations": partition.operations.len(),
            "chart": timeline.lanes(&holders(partition))?,
        }));
    }
    let anomalies = verdicts.anomalies().into_iter();
    let anomalies: Vec<_> = anomalies.map(|(of, anomaly)| explain(of, anomaly)).try_collect()?;
    let outcomes = OUTCOMES.iter().zip([rules.ok, rules.refused, rules.failed, rules.unknown]);
    let page = json!({
        "style": STYLE,
        "header": history.header,
        "verdict": verdicts.overall().name(),
        "linearizability": verdicts.linearizability().name(),
        "rules": Rule::ALL.map(|(rule, _, meaning)| rule_verdict(verdicts, rule, meaning)),
        "too_few_successes": verdicts.too_few_successes(),
        "anomalies": anomalies,
        "outcomes": outcomes.map(|((name, color), count)| (name, css(*color), count)).collect_vec(),
        "faults": timeline.lanes(&faults)?,
        "leaders": timeline.lanes(&leaders)?,
        "latencies": timeline.latencies(&latencies)?,
        "rates": timeline.rates(&rates)?,
        "workers": workers,
        "events": events(history),
        "notes": rules.notes,
    });
    let templates = minijinja::Environment::new();
    Ok(templates.render_named_str("page.html", include_str!("page.html"), Serde(page))?)
}

fn seconds(at: Nanos) -> f64 {
    at as f64 / 1e9
}

fn span(from: Nanos, until: Nanos) -> Range<f64> {
    seconds(from)..seconds(until)
}

fn rule_verdict(verdicts: &Verdicts, rule: Rule, meaning: &str) -> Value {
    let violations = verdicts.rules.violations.iter().filter(|violation| violation.rule == rule);
    let violations = violations.map(|violation| &violation.what).collect_vec();
    let verdict = match (violations.is_empty(), rule.applies_to(verdicts.history)) {
        (false, _) => Verdict::Invalid.name(),
        (true, true) => verdicts.without_violation().name(),
        (true, false) => "unchecked",
    };
    json!({
        "name": rule.to_string(),
        "meaning": meaning,
        "verdict": verdict,
        "violations": violations,
    })
}

/// The times of all anomalies, and of the first violation of each rule whose text has "op N" or "N
/// ns".
fn violation_times(verdicts: &Verdicts) -> Vec<f64> {
    let time_in = |text: &str| {
        let words = text.split(|c: char| !c.is_alphanumeric()).tuple_windows();
        let times = words.filter_map(|pair| match pair {
            (at, "ns") => at.parse().ok().filter(|at| *at != Nanos::MAX),
            ("op", id) => {
                let id: u64 = id.parse().ok()?;
                verdicts.history.ops.iter().find(|op| op.id == id).map(|op| op.invoked)
            }
            _ => None,
        });
        times.max()
    };
    let first = verdicts.rules.violations.iter().dedup_by(|a, b| a.rule == b.rule);
    let anomalies = verdicts.anomalies().into_iter().map(|(_, anomaly)| anomaly.operation.returned);
    first.filter_map(|violation| time_in(&violation.what)).chain(anomalies).map(seconds).collect()
}

fn faults(history: &History) -> Vec<Bar> {
    let bars = history.records.iter().filter_map(|record| {
        let Record::Injected { from, at, kind, what } = record else { return None };
        Some(Bar { lane: kind.clone(), time: span(*from, *at), color: FAULT, text: what.clone() })
    });
    bars.sorted_by(|a, b| a.time.start.total_cmp(&b.time.start)).collect()
}

/// One bar for each series of samples that name the same leader.
fn leaders(history: &History) -> Vec<Bar> {
    let mut samples: Vec<(Nanos, Option<u64>)> = Vec::new();
    for record in &history.records {
        if let Record::Follows { at, leader, .. } = record {
            samples.push((*at, *leader));
        }
    }
    let series = samples.chunk_by(|a, b| a.1 == b.1);
    let bars = series.filter_map(|samples| {
        let (&(from, leader), &(until, _)) = samples.first().zip(samples.last())?;
        let lane = format!("node {}", leader?);
        Some(Bar { lane, time: span(from, until), color: LEADER, text: String::new() })
    });
    bars.sorted_by_key(|bar| bar.lane.clone()).collect()
}

/// For each of the [`OUTCOMES`], the start and the milliseconds of each request.
fn latencies(history: &History) -> [Series; 4] {
    let invoked: BTreeMap<_, _> = history.ops.iter().map(|op| (op.id, op.invoked)).collect();
    let ends = history.records.iter().filter_map(|record| match record {
        Record::Ok { at, op, .. } => Some((OK, invoked.get(op)?, at)),
        Record::Refused { at, op, .. } => Some((REFUSED, invoked.get(op)?, at)),
        Record::Fail { at, op, .. } => Some((FAILED, invoked.get(op)?, at)),
        Record::Unknown { at, op, .. } => Some((UNKNOWN, invoked.get(op)?, at)),
        _ => None,
    });
    OUTCOMES.map(|wanted @ (_, color)| {
        let ends = ends.clone().filter(|(outcome, ..)| *outcome == wanted);
        let points = ends.map(|(_, from, until)| (seconds(*from), seconds(until - from) * 1e3));
        Series { color, points: points.collect() }
    })
}

/// The requests that end per second.
fn rate(latencies: &Series, end: f64) -> Series {
    let interval_of = |at: f64| (at / RATE_INTERVAL_S) as usize;
    let counts = latencies.points.iter().counts_by(|(at, ms)| interval_of(at + ms / 1e3));
    let points = (0..interval_of(end)).map(|interval| {
        let count = counts.get(&interval).copied().unwrap_or(0);
        ((interval as f64 + 0.5) * RATE_INTERVAL_S, count as f64 / RATE_INTERVAL_S)
    });
    Series { color: latencies.color, points: points.collect() }
}

/// One bar for each port of each holding.
fn holders(partition: &Partition) -> Vec<Bar> {
    let mut ports: BTreeMap<u32, Vec<Bar>> = BTreeMap::new();
    for (holding, lifetime) in
        partition.lifetimes.iter().sorted_by_key(|(_, lifetime)| lifetime.certain.start)
    {
        let time = span(lifetime.certain.start, lifetime.certain.end);
        for port in &holding.ports {
            let bars = ports.entry(*port).or_default();
            let is_second = !time.is_empty() && bars.iter().any(|bar| bar.time.end > time.start);
            let color = if is_second { SECOND_HOLDER } else { HOLDERS[bars.len() % HOLDERS.len()] };
            let text = holding.name.into();
            bars.push(Bar { lane: port.to_string(), time: time.clone(), color, text });
        }
    }
    if let Some(Anomaly { operation, contradiction }) = &partition.anomaly
        && let Some(holding) = contradiction.holding()
    {
        for port in &holding.ports {
            let bar = operation_bar(port.to_string(), operation, VIOLATION);
            ports.entry(*port).or_default().push(bar);
        }
    }
    ports.into_values().flatten().collect()
}

fn operation_bar(lane: String, operation: &Operation, color: RGBColor) -> Bar {
    let time = span(operation.invoked, operation.returned);
    Bar { lane, time, color, text: operation.action.to_string() }
}

/// Shows the rejected operation beside the first and the last one of the holding that contradicts
/// it.
fn explain(partition: &Partition, anomaly: &Anomaly) -> anyhow::Result<Value> {
    let Anomaly { operation: rejected, contradiction } = anomaly;
    let holding = contradiction.holding();
    let contains = |op: &&Operation| holding.is_some_and(|holding| op.action.contains(holding));
    let mut others =
        partition.operations.iter().filter(contains).filter(|op| op.invoked != rejected.invoked);
    let first = others.next();
    let last = others.find_or_last(|op| matches!(op.action, Action::Free(..)));
    let shown = first.into_iter().chain(last).map(|other| (other, HOLDERS[0]));
    let shown = shown.chain([(rejected, VIOLATION)]);
    let (mut bars, mut steps) = (Vec::new(), Vec::new());
    for (operation, color) in shown.sorted_by_key(|(operation, _)| operation.invoked) {
        let lane = operation.request.map_or("inferred".into(), |op| format!("op {}", op.id));
        let bar = operation_bar(lane, operation, color);
        steps.push(format!("{:.4} to {:.4} s  {operation}", bar.time.start, bar.time.end));
        bars.push(bar);
    }
    let time = bars[0].time.start..bars.iter().map(|bar| bar.time.end).fold(0.0, f64::max);
    if let Some(holding) = holding {
        let certain = &partition.lifetimes[holding].certain;
        bars.push(Bar {
            lane: "allocated".into(),
            time: span(certain.start, certain.end),
            color: HOLDERS[1],
            text: holding.to_string(),
        });
    }
    let closeup = Timeline { time, faults: Vec::new(), violations: Vec::new() };
    Ok(json!({
        "text": format!("Worker {}: {rejected}, but {contradiction}", partition.worker),
        "chart": closeup.lanes(&bars)?,
        "steps": steps,
    }))
}

/// All faults and recoveries as lines of text.
fn events(history: &History) -> Vec<String> {
    let events = history.records.iter().filter_map(|record| match record {
        Record::Injected { from, at, kind, what } => {
            Some((from, format!("{kind}: {what}, until {:.3} s", seconds(*at))))
        }
        Record::Fault { at, what } | Record::Aborted { at, why: what } => Some((at, what.clone())),
        Record::Ended { at, node, code } => {
            Some((at, format!("node {node} exited on its own with status {code}")))
        }
        Record::Restarted { at, node, .. } => Some((at, format!("node {node} was restarted"))),
        Record::Healed { at } => Some((at, "all faults have ended".into())),
        Record::Available { at } => Some((at, "all nodes serve".into())),
        Record::Emptied { at } => Some((at, "all allocations are released".into())),
        _ => None,
    });
    events.sorted().map(|(at, what)| format!("{:>8.3} s  {what}", seconds(*at))).collect()
}
