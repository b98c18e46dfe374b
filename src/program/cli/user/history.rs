//! `portwarden history`: shows who held ports and GPUs in the past, as records or as sums.

use std::collections::BTreeMap;
use std::num::NonZero;

use itertools::Itertools as _;
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{Timestamp, civil};
use portwarden_probes::wall_clock_ms;
use portwarden_proto::v1::sum_history_request::Group;
use portwarden_proto::{RANK_LABEL, v1};
use portwarden_table::{InstanceName, WorkerName};
use portwarden_user::names::find_in_history;

use crate::error::usage;
use crate::globals::Globals;
use crate::layout::Kind::{Elastic, Fixed, Name, Remark, Wide};
use crate::layout::Table;
use crate::output::{self, Format, json_objects, non_empty};
use crate::{account, parse};

const DEFAULT_PERIOD_MS: u64 = 24 * 3600 * 1000;
const HOUR_MS: f64 = 3_600_000.0;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden history --worker gpu1 --port 40052 --at '2025-12-24 03:00'
  portwarden history --gpu 2 --since 12h
  portwarden history --name train-7 --since 90d -o wide
  portwarden history --since 30d --sum owner -o csv

A time is an age such as 12h or 30d, a local time such as 2025-12-24 or
'2025-12-24 03:00', or a time with an offset such as 2025-12-24T02:00:00Z.
A time of day such as 03:00 means its latest occurrence. A local time that
daylight saving time repeats or skips needs an offset, and is shown with one.

≤ marks an upper bound: the holder did not report its end, and the cluster
noticed it later.

A note on stderr names each gap of the history that affects the result. Exit
code 1: nothing was found, but that proves nothing because of such a gap.")]
pub struct Args {
    /// Only allocations that existed during this second
    #[arg(
        long,
        value_name = "TIME",
        value_parser = past_time,
        conflicts_with_all = ["since", "until"]
    )]
    at: Option<u64>,
    /// Start of the period [default: 24h before its end]
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    since: Option<u64>,
    /// End of the period [default: now]
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<u64>,
    /// Only allocations on this worker
    #[arg(long, value_parser = parse::name::<WorkerName>)]
    worker: Option<String>,
    /// Only allocations that held this port
    #[arg(long, value_parser = parse::port)]
    port: Option<u32>,
    /// Only allocations that held this GPU
    #[arg(long, value_name = "INDEX")]
    gpu: Option<u8>,
    /// Only this instance, job or array
    #[arg(long, value_parser = parse::name::<InstanceName>)]
    name: Option<String>,
    /// Only allocations of this user, access token or @team
    #[arg(long)]
    owner: Option<String>,
    /// Only your own allocations
    #[arg(long)]
    mine: bool,
    /// Only allocations whose names have this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Only allocations with these labels; the forms are k=v, k!=v, k in (a,b), k notin (a,b), k,
    /// !k
    #[arg(long, value_parser = parse::selector)]
    selector: Option<String>,
    /// Show GPU hours and waiting times; one row for each owner, worker or program
    #[arg(long, value_name = "BY", hide_possible_values = true)]
    #[arg(value_parser = parse::choice(
        ["owner", "worker", "program"],
        [Group::Owner, Group::Worker, Group::Program],
    ))]
    sum: Option<Group>,
    /// Show at most this many allocations
    #[arg(
        long,
        value_name = "N",
        default_value = "100000",
        value_parser = clap::value_parser!(u32).range(1..),
        conflicts_with = "sum",
        help_heading = "Advanced"
    )]
    limit: u32,
}

json_objects! {
    Record(r: v1::HistoryRecord) {
        name, uid, owner, worker,
        program: non_empty(&r.program),
        array: non_empty(&r.array),
        labels,
        ports: r.ports.iter().map(PortPeriod).collect_vec(),
        gpus: r.gpus.iter().map(output::Gpu).collect_vec(),
        token, requested_at_ms, granted_at_ms,
        granted_by: non_empty(&r.granted_by),
        end: r.end.as_ref().map(End),
        stop: r.stop.as_ref().map(output::Stop),
    }

    PortPeriod(p: v1::PortPeriod) {
        name: non_empty(&p.name), range, number, count, from_ms, until_ms: NonZero::new(p.until_ms),
    }

    End(e: v1::HistoryEnd) {
        at_ms, revision, cause, reason: non_empty(&e.reason), by: non_empty(&e.by), exit_code,
        is_upper_bound, lost_worker_removed,
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    // The period ends with the last millisecond of its second. The table shows whole seconds, and
    // `--at 03:00:07` must find an allocation that was granted at 03:00:07.4.
    let until_ms = args.at.or(args.until).map(|ms| ms - ms % 1000 + 999);
    let default_ms =
        until_ms.unwrap_or(u64::MAX).min(wall_clock_ms()).saturating_sub(DEFAULT_PERIOD_MS);
    let since_ms = args.at.map(|ms| ms - ms % 1000).or(args.since).unwrap_or(default_ms);
    let period = match until_ms {
        Some(until_ms) if until_ms < since_ms => {
            return Err(usage("--until: must not be before --since"));
        }
        Some(at_ms) if args.at.is_some() => format!("at {}", local(at_ms)),
        Some(until_ms) => format!("from {} to {}", local(since_ms), local(until_ms)),
        None => format!("since {}", local(since_ms)),
    };

    let mut filter = v1::HistoryFilter {
        since_ms,
        until_ms: until_ms.unwrap_or(0),
        worker: args.worker.unwrap_or_default(),
        port: args.port.unwrap_or_default(),
        gpu: args.gpu.map(u32::from),
        name: args.name.unwrap_or_default(),
        owner: args.owner.unwrap_or_default(),
        selector: args.selector.unwrap_or_default(),
        with_gpus: false,
        any_prefix: false,
        with_parts: true,
        name_prefix: args.prefix.unwrap_or_default(),
        mine: args.mine,
    };

    let client = globals.client()?;
    let format = globals.output;
    if !filter.name.is_empty() && !filter.name.contains('/') {
        filter.name =
            find_in_history(&client, &account::user(&globals, &client).await?, &filter).await?;
    }

    let (is_empty, gaps) = match args.sum {
        Some(group) => {
            let found = client.history_sums(filter, group).await?;
            print_sums(format, group.as_str_name(), &found.items)?;
            (found.items.is_empty(), found.gaps)
        }
        None => {
            let mut found = client.history(filter, args.limit as usize).await?;
            share_stops(&mut found.items);
            print_records(format, &found.items)?;
            if found.is_truncated {
                output::note(&format!("more than {} allocations match; see --limit", args.limit));
            }
            (found.items.is_empty(), found.gaps)
        }
    };

    let gaps = gaps.iter().map(gap_text).join("; ");
    if !gaps.is_empty() {
        anyhow::ensure!(!is_empty, "it is unknown whether an allocation matched {period}: {gaps}");
        output::note(&format!("the result may be incomplete: {gaps}"));
    } else if is_empty {
        output::note(&format!("no allocation matched {period}"));
    }
    Ok(())
}

/// Copies the stop mark of a rank to the other ranks of its attempt that were still running. The
/// mark has ended them too, although their programs may have exited with 0.
fn share_stops(records: &mut [v1::HistoryRecord]) {
    let attempt = |rank: &v1::HistoryRecord| (rank.token, rank.uid.clone());
    // The cluster marks the ranks of a server itself. The one without a mark has failed.
    let is_rank_of_job = |labels: &BTreeMap<String, String>| {
        labels.contains_key(RANK_LABEL) && !labels.contains_key("portwarden/service")
    };
    let ranks = records.iter_mut().filter(|record| is_rank_of_job(&record.labels)).collect_vec();
    let stops: BTreeMap<_, _> =
        ranks.iter().filter_map(|rank| Some((attempt(rank), rank.stop.clone()?))).collect();

    for rank in ranks.into_iter().filter(|rank| rank.stop.is_none()) {
        let end_ms = rank.end.as_ref().map_or(u64::MAX, |end| end.at_ms);
        rank.stop = stops.get(&attempt(rank)).filter(|stop| stop.at_ms <= end_ms).cloned();
    }
}

fn gap_text(gap: &v1::HistoryGap) -> String {
    let when = match (gap.from_ms, gap.until_ms) {
        (0, 0) => "at any time".into(),
        (0, until_ms) => format!("before {}", local(until_ms)),
        (from_ms, 0) => format!("after {}", local(from_ms)),
        (from_ms, until_ms) => format!("between {} and {}", local(from_ms), local(until_ms)),
    };
    match gap.cause() {
        v1::history_gap::Cause::Expired => {
            format!("the records of allocations that ended {when} have expired")
        }
        v1::history_gap::Cause::Missing => {
            format!("the history lacks the allocations that ended {when}")
        }
        v1::history_gap::Cause::Clock => {
            format!("a clock was stepped or is wrong, so times are uncertain {when}")
        }
    }
}

/// Formats the cells that differ between a table and CSV, which has UTC and plain numbers.
struct Style {
    time: fn(u64) -> String,
    duration: fn(u64) -> String,
    /// The end of the title of a column with durations.
    unit: &'static str,
    /// The prefix of an upper bound. CSV has only the column `upper_bound`.
    at_most: &'static str,
}

impl Style {
    fn of(format: Format) -> Style {
        match format {
            Format::Csv => Style {
                time: output::timestamp,
                duration: |ms| (ms / 1000).to_string(),
                unit: " SECONDS",
                at_most: "",
            },
            _ => Style { time: local, duration: output::duration, unit: "", at_most: "≤" },
        }
    }

    fn mark(&self, is_upper_bound: bool, cell: String) -> String {
        if is_upper_bound { format!("{}{cell}", self.at_most) } else { cell }
    }
}

fn print_records(format: Format, records: &[v1::HistoryRecord]) -> anyhow::Result<()> {
    let style @ Style { time, duration, unit, .. } = Style::of(format);
    let now_ms = wall_clock_ms();
    let end_ms = |r: &v1::HistoryRecord| r.end.as_ref().map(|end| end.at_ms);
    // The duration is unknown if the clock has stepped back to a time before the grant.
    let held = |r: &v1::HistoryRecord| {
        let ms = end_ms(r).unwrap_or(now_ms.max(r.granted_at_ms)).checked_sub(r.granted_at_ms);
        ms.map(|ms| style.mark(r.is_upper_bound(), duration(ms))).unwrap_or_default()
    };

    output::print(format, &records.iter().map(Record).collect_vec(), || {
        Table::of(records)
            .column(Name, "NAME", |r| &r.name)
            .column(Elastic, "OWNER", |r| &r.owner)
            .column(Wide, "PROGRAM", |r| &r.program)
            .column(Elastic, "WORKER", |r| &r.worker)
            .column(Elastic, "PORTS", |r| ports_text(r, time))
            .column(Elastic, "GPUS", |r| output::gpus_text(&r.gpus))
            .column(Fixed, "GRANTED", |r| time(r.granted_at_ms))
            .column(Wide, "ENDED", |r| {
                style.mark(r.is_upper_bound(), end_ms(r).map(time).unwrap_or_default())
            })
            .column(Remark, "OUTCOME", outcome)
            .column(Wide, "REQUESTED", |r| time(r.requested_at_ms))
            .column(Wide, "EXIT CODE", |r| {
                let code = r.end.as_ref().and_then(|end| end.exit_code);
                code.map(|code| code.to_string()).unwrap_or_default()
            })
            .column(Wide, "UID", |r| &r.uid)
            .column(Wide, "LABELS", |r| output::labels_text(&r.labels))
            .column(Fixed, &format!("DURATION{unit}"), held)
            .column(Wide, "UPPER BOUND", v1::HistoryRecord::is_upper_bound)
            .render(format)
    })
}

/// Formats ports as `http=40001 (until TIME),http=40002,40010-40013`.
fn ports_text(record: &v1::HistoryRecord, time: fn(u64) -> String) -> String {
    let end_ms = record.end.as_ref().map_or(0, |end| end.at_ms);
    let text = |p: &v1::PortPeriod| {
        let name = non_empty(&p.name).map(|name| format!("{name}="));
        let last = (p.count > 1).then(|| format!("-{}", p.numbers().end - 1));
        let replaced = (p.until_ms != end_ms).then(|| format!(" (until {})", time(p.until_ms)));
        [name, Some(p.number.to_string()), last, replaced].into_iter().flatten().join("")
    };
    record.ports.iter().map(text).join(",")
}

/// Describes why and by whom an allocation ended, as in `asked to stop by alice; exit code 143`.
fn outcome(record: &v1::HistoryRecord) -> String {
    let end = record.end.as_ref().map_or("still held".into(), |end| {
        let what = match (end.cause.as_str(), end.exit_code) {
            (_, Some(code)) => return format!("exit code {code}"),
            ("released", _) if end.by == record.granted_by => return "released".into(),
            ("released", _) => "released",
            _ if end.lost_worker_removed => "lost, and forced out",
            ("forced", _) => "forced out",
            _ => "reclaimed",
        };
        let by = non_empty(&end.by).map(|by| format!(" by {by}"));
        let reason = non_empty(&end.reason).map(|reason| format!(": {reason}"));
        format!("{what}{}{}", by.unwrap_or_default(), reason.unwrap_or_default())
    });
    record.stop.iter().map(v1::Stop::to_string).chain([end]).dedup().join("; ")
}

fn print_sums(format: Format, title: &str, sums: &[v1::HistorySum]) -> anyhow::Result<()> {
    let style @ Style { duration, unit, .. } = Style::of(format);
    let wait = |sum: &v1::HistorySum, ms| if sum.grants > 0 { duration(ms) } else { String::new() };
    output::print(format, &sums, || {
        Table::of(sums)
            .column(Name, title, |sum| &sum.group)
            .column(Fixed, "ALLOCATIONS", |sum| sum.allocations)
            .column(Fixed, "GPU HOURS", |sum| {
                style.mark(sum.gpu_ms_is_upper_bound, format!("{:.2}", sum.gpu_ms as f64 / HOUR_MS))
            })
            .column(Fixed, &format!("MEAN WAIT{unit}"), |sum| {
                wait(sum, sum.wait_ms / sum.grants.max(1))
            })
            .column(Fixed, &format!("LONGEST WAIT{unit}"), |sum| wait(sum, sum.longest_wait_ms))
            .column(Wide, "UPPER BOUND", |sum| sum.gpu_ms_is_upper_bound)
            .render(format)
    })
}

/// Formats Unix time in milliseconds in the time zone of this machine.
fn local(ms: u64) -> String {
    format_time(ms, &TimeZone::system())
}

/// A local time that occurs twice, as at the end of daylight saving time, gets its offset.
fn format_time(ms: u64, zone: &TimeZone) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let time = time.unwrap_or(Timestamp::MAX).to_zoned_datetime(zone.clone());
    let is_ambiguous = zone.to_ambiguous_timestamp(time.datetime()).is_ambiguous();
    time.strftime(if is_ambiguous { "%F %T%:z" } else { "%F %T" }).to_string()
}

fn time(text: &str) -> Result<u64, String> {
    parse_time(text, wall_clock_ms(), &TimeZone::system())
}

fn past_time(text: &str) -> Result<u64, String> {
    let ms = time(text)?;
    let now_ms = wall_clock_ms();
    if ms <= now_ms {
        Ok(ms)
    } else {
        Err(format!("must not be in the future; it is now {}", local(now_ms)))
    }
}

/// Parses an age, a time with an offset, or a time or a time of day in this zone. Returns Unix time
/// in milliseconds.
fn parse_time(text: &str, now_ms: u64, zone: &TimeZone) -> Result<u64, String> {
    if let Some(age) = parse::any_duration(text) {
        return Ok(now_ms.saturating_sub(parse::ms(age)));
    }
    let time = match (text.parse::<Timestamp>(), local_time(text, now_ms, zone)) {
        (Err(_), Some(local)) => Some(unambiguous(local, zone)?),
        (with_offset, _) => with_offset.ok(),
    };
    time.and_then(|time| u64::try_from(time.as_millisecond()).ok()).ok_or_else(|| {
        "must be an age such as 12h, or a time such as 03:00 or '2025-12-24 03:00'".into()
    })
}

/// Parses a date with an optional time, or a time of day, which gets the date of its latest
/// occurrence.
fn local_time(text: &str, now_ms: u64, zone: &TimeZone) -> Option<civil::DateTime> {
    text.parse().ok().or_else(|| {
        // Without a colon, `12` would be noon.
        if !text.contains(':') {
            return None;
        }

        let time = format!("{text:0>5}").parse().ok()?;
        let now = Timestamp::from_millisecond(now_ms.try_into().ok()?).ok()?;
        let today = zone.to_datetime(now).date().to_datetime(time);
        let has_occurred = zone.to_ambiguous_timestamp(today).earlier().ok()? <= now;
        if has_occurred { Some(today) } else { today.yesterday().ok() }
    })
}

/// Refuses a local time that the zone repeats or skips.
fn unambiguous(local: civil::DateTime, zone: &TimeZone) -> Result<Timestamp, String> {
    let time = zone.to_ambiguous_timestamp(local);
    let (problem, before, after) = match time.offset() {
        AmbiguousOffset::Unambiguous { .. } => return time.earlier().map_err(|e| e.to_string()),
        AmbiguousOffset::Fold { before, after } => ("occurs twice", before, after),
        AmbiguousOffset::Gap { before, after } => ("does not exist", before, after),
    };
    Err(format!("{problem} in the local time zone; write {local}{before} or {local}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_ages_local_times_or_have_an_offset() {
        let parse = |text| parse_time(text, 50_000_000, &TimeZone::fixed(jiff::tz::offset(1))).ok();
        assert_eq!(parse("12h"), Some(6_800_000));
        assert_eq!(parse("30d"), Some(0));
        assert_eq!(parse("1970-01-02"), Some(23 * 3_600_000));
        assert_eq!(parse("1970-01-01 03:00"), Some(2 * 3_600_000));
        assert_eq!(parse("1970-01-01T03:00:00Z"), Some(3 * 3_600_000));
        assert_eq!(parse("1970-01-01T03:00:00.5+02:00"), Some(3_600_500));
        assert_eq!(parse("3:00"), Some(2 * 3_600_000));
        let after_midnight = |text| parse_time(text, 25 * 3_600_000, &TimeZone::UTC).ok();
        assert_eq!(after_midnight("01:00"), Some(25 * 3_600_000));
        assert_eq!(after_midnight("01:00:01"), Some(3_601_000));
        for invalid in ["", "12", "25:00", "1969-01-01", "2025-02-30", "yesterday"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn xdmod_1779() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let ms = |utc: &str| utc.parse::<Timestamp>().unwrap().as_millisecond() as u64;
        // The clocks were set back from 03:00 to 02:00 ten minutes ago.
        let parse = |text| parse_time(text, ms("2025-10-26T01:10Z"), &zone);
        for (utc, shown) in [
            ("2025-10-25T23:59:59Z", "2025-10-26 01:59:59"),
            ("2025-10-26T00:30:00Z", "2025-10-26 02:30:00+02:00"),
            ("2025-10-26T01:30:00Z", "2025-10-26 02:30:00+01:00"),
            ("2025-10-26T02:00:00Z", "2025-10-26 03:00:00"),
        ] {
            assert_eq!(format_time(ms(utc), &zone), shown);
            assert_eq!(parse(shown), Ok(ms(utc)));
        }
        let twice = "occurs twice in the local time zone; write 2025-10-26T02:30:00+02 or \
                     2025-10-26T02:30:00+01";
        assert_eq!(parse("2025-10-26 02:30"), Err(twice.into()));
        assert_eq!(parse("02:30"), Err(twice.into()));
        assert_eq!(parse("2025-10-26T02:30:00+01"), Ok(ms("2025-10-26T01:30Z")));
        assert_eq!(parse("03:00"), Ok(ms("2025-10-25T01:00Z")));
        assert!(parse("2025-03-30 02:30").unwrap_err().starts_with("does not exist"));
    }
}
