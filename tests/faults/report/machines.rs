//! The report of a run that judges the machines. `machines.html` is its template.

use std::ops::Range;

use itertools::Itertools as _;
use minijinja::value::Serde;
use plotters::style::RGBColor;
use serde_json::json;

use super::charts::{Bar, Timeline, VIOLATION, css};
use super::{FAULT, STYLE};
use crate::machines::checker::{Findings, RULES};
use crate::machines::records::{Event, Record, Resource, Time};

const HAS: RGBColor = RGBColor(195, 220, 245);
const USES: RGBColor = RGBColor(110, 170, 235);
/// A close-up shows this many seconds before and after its overlap.
const CLOSE_UP_MARGIN_S: f64 = 3.0;

pub fn render(records: &[Record], findings: &Findings) -> anyhow::Result<String> {
    let (mut command, mut faults) = ("", Vec::new());
    for Record { at, event } in records {
        match event {
            Event::Began { command: line, .. } => command = line,
            Event::Injected { from, fault } => {
                let (lane, text) = (fault.clone(), String::new());
                faults.push(Bar { lane, time: *from..*at, color: FAULT, text });
            }
            _ => {}
        }
    }
    let end = records.last().map_or(1.0, |record| record.at.max(1.0));
    let timeline = Timeline {
        time: 0.0..end,
        faults: Vec::new(),
        violations: findings.violations.iter().map(|violation| violation.at).collect(),
    };

    let mut close_ups = Vec::new();
    for overlap in &findings.overlaps {
        let Range { start, end: until } = overlap.time;
        let time = (start - CLOSE_UP_MARGIN_S).max(0.0)..(until + CLOSE_UP_MARGIN_S).min(end);
        let bars = bars(findings, overlap.resource, &time);
        let chart = Timeline { time, faults: Vec::new(), violations: Vec::new() }.lanes(&bars)?;
        close_ups.push(json!({ "text": overlap.to_string(), "chart": chart }));
    }

    let resources = findings.lives.iter().flat_map(|life| life.holding.resources());
    let resources = resources.sorted().dedup();
    let holders = resources.flat_map(|resource| bars(findings, resource, &timeline.time));
    let rules = RULES.map(|rule| {
        let own = findings.violations.iter().filter(|violation| violation.rule == rule);
        let violations = own.map(|violation| &violation.what).collect_vec();
        let verdict = findings.verdict_of(rule).name();
        json!({ "name": rule, "verdict": verdict, "violations": violations })
    });
    let page = json!({
        "style": STYLE,
        "command": command,
        "verdict": findings.verdict().name(),
        "doubt": findings.doubt,
        "rules": rules,
        "close_ups": close_ups,
        "faults": timeline.lanes(&faults)?,
        "legend": [("has it", css(HAS)), ("uses it", css(USES)), ("overlap", css(VIOLATION))],
        "holders": timeline.lanes(&holders.collect_vec())?,
    });
    let templates = minijinja::Environment::new();
    Ok(templates.render_named_str("machines.html", include_str!("machines.html"), Serde(page))?)
}

/// The processes of one resource, and its overlaps. Concurrent processes get lanes of their own.
fn bars(findings: &Findings, resource: Resource, shown: &Range<Time>) -> Vec<Bar> {
    let is_shown = |time: &Range<Time>| time.end > shown.start && time.start < shown.end;
    let (mut bars, mut lane_ends) = (Vec::new(), Vec::new());
    for life in &findings.lives {
        if !life.holding.resources().contains(&resource) || !is_shown(&life.time) {
            continue;
        }

        let Range { start, end } = life.time;
        let row = lane_ends.iter().position(|last| *last <= start).unwrap_or(lane_ends.len());
        lane_ends.resize(lane_ends.len().max(row + 1), end);
        lane_ends[row] = end;

        let lane = if row == 0 { resource.to_string() } else { format!("{resource} +{row}") };
        let used_from = life.used_from.unwrap_or(end);
        for (time, color) in [(start..used_from, HAS), (used_from..end, USES)] {
            if !time.is_empty() && is_shown(&time) {
                bars.push(Bar {
                    lane: lane.clone(),
                    time,
                    color,
                    text: life.holding.program.clone(),
                });
            }
        }
    }

    for overlap in &findings.overlaps {
        if overlap.resource == resource && is_shown(&overlap.time) {
            let (lane, time) = (format!("{resource} twice"), overlap.time.clone());
            bars.push(Bar { lane, time, color: VIOLATION, text: overlap.to_string() });
        }
    }
    bars
}
