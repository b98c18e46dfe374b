//! Formats the overview of `portwarden gpus`: compact by default, and complete with `-o wide`.
//!
//! Models, programs, owners and reasons come from other users, so they pass [`printable`] before
//! they get a color.

use console::{Alignment, measure_text_width, pad_str, style, truncate_str};
use itertools::Itertools as _;
use portwarden_daemon::terminal::printable;
use portwarden_probes::wall_clock_ms;

use super::{ForeignProcess, Gpu, Holder, Overview};
use crate::layout::Kind::Fixed;
use crate::layout::{Format, Table};
use crate::output::{self, duration};
use crate::user::queue;

/// Maximum number of waiting requests in the compact overview.
const WAITING_SHOWN_MAX: usize = 10;
const BAR_COLUMNS: u64 = 10;
/// The width of the model on a terminal with 80 columns. A wider terminal shows more.
const MODEL_COLUMNS: usize = 14;
/// The least indentation of a line that continues a row.
const INDENT_COLUMNS: usize = 5;
/// These words do not distinguish models, so a terminal omits them.
const BRANDS: [&str; 5] = ["NVIDIA", "GeForce", "Tesla", "AMD", "Instinct"];
const UNKNOWN: &str = "?";
const NO_GPUS: &str = "no GPUs; `portwarden gpus --all` covers all workers";

/// Formats one line for each GPU, without colors. `now_ms` is Unix time.
pub(super) fn wide(overview: &Overview, now_ms: u64) -> String {
    let notes = |gpu: &Gpu| {
        let marks = marks(gpu).into_iter().map(|(Mark::Idle(text) | Mark::Fault(text))| text);
        gpu.unknown.iter().map(|why| format!("usage unknown: {why}")).chain(marks).join("; ")
    };
    let gpus = Table::of(&overview.gpus)
        .column(Fixed, "WORKER", |gpu| &gpu.worker)
        .column(Fixed, "PHASE", |gpu| gpu.worker_phase)
        .column(Fixed, "GPU", |gpu| gpu.index)
        .column(Fixed, "MODEL", |gpu| &gpu.model)
        .column(Fixed, "USED", |gpu| gpu.used_bytes.map_or(UNKNOWN.into(), output::bytes))
        .column(Fixed, "GRANTED", |gpu| output::bytes(gpu.granted_bytes))
        .column(Fixed, "TOTAL", |gpu| output::bytes(gpu.memory_bytes))
        .column(Fixed, "UTIL", utilization)
        .column(Fixed, "MEASURED", |gpu| gpu.age_ms.map_or("-".into(), |ms| duration(ms) + " ago"))
        .column(Fixed, "HOLDERS", |gpu| users(gpu, now_ms).join("; "))
        .column(Fixed, "NOTES", notes)
        .render(Format::Wide);

    match overview.waiting.as_slice() {
        [] => gpus,
        waiting => {
            format!("{gpus}\n\n{}", queue::table(&queue::rows(waiting)).render(Format::Wide))
        }
    }
}

/// Formats the overview with bars, and with colors on a terminal. No line is longer than `columns`.
pub(super) fn compact(overview: &Overview, now_ms: u64, columns: usize) -> String {
    let mut lines = gpu_lines(&overview.gpus, now_ms, columns);
    let waiting = queue::rows(&overview.waiting);
    let (shown, hidden) = waiting.split_at(waiting.len().min(WAITING_SHOWN_MAX));
    if !shown.is_empty() {
        lines.push(String::new());
        let table = queue::table(shown).render_within(Format::Table, columns);
        lines.extend(table.lines().map(String::from));
    }
    if !hidden.is_empty() {
        lines.push(format!("… and {} more; `portwarden queue` shows all", hidden.len()));
    }
    lines.iter().map(|line| truncate_str(line, columns, "…")).join("\n")
}

/// Returns the escape sequences and the text that replace the content of a terminal with this size.
/// The first line has the time, so that a screen that is no longer updated does not look current.
pub(super) fn frame(text: &str, (rows, columns): (usize, usize)) -> String {
    let title = format!("{}  Ctrl-C quits", output::timestamp(wall_clock_ms()));
    let mut lines = vec![style(title).dim().to_string()];
    lines.extend(text.lines().map(String::from));
    // The cursor needs the last row.
    if lines.len() >= rows {
        let hidden = lines.split_off(rows.saturating_sub(2)).len();
        lines.push(format!("… and {hidden} more lines; --worker selects one worker"));
    }
    let lines = lines.iter().map(|line| format!("\x1b[2K{}\n", truncate_str(line, columns, "…")));
    format!("\x1b[H{}\x1b[J", lines.collect::<String>())
}

fn gpu_lines(gpus: &[Gpu], now_ms: u64, columns: usize) -> Vec<String> {
    if gpus.is_empty() {
        return vec![NO_GPUS.into()];
    }

    let header = ["GPU", "MODEL", "MEMORY", "USED", "GRANTED", "UTIL"].map(String::from);
    let model_columns = MODEL_COLUMNS + columns.saturating_sub(80) / 3;
    let rows = gpus.iter().map(|gpu| cells(gpu, model_columns)).collect_vec();

    let widths: [usize; 6] = std::array::from_fn(|at| {
        rows.iter().chain([&header]).map(|row| measure_text_width(&row[at])).max().unwrap_or(0)
    });
    let padded = |row: &[String; 6]| -> String {
        use Alignment::{Left, Right};
        let cells = row.iter().zip(widths).zip([Right, Left, Left, Right, Right, Right]);
        cells
            .map(|((cell, width), side)| pad_str(cell, width, side, None).into_owned() + "  ")
            .collect()
    };

    let mut lines = vec![style(padded(&header) + "HOLDERS").dim().to_string()];
    for (at, (gpu, row)) in gpus.iter().zip(&rows).enumerate() {
        if at == 0 || gpus[at - 1].worker != gpu.worker {
            lines.push(heading(gpu));
        }
        lines.extend(with_remarks(padded(row), &remarks(gpu, now_ms), columns));
    }
    lines
}

/// Names the worker of a GPU, with the age of its usage.
fn heading(gpu: &Gpu) -> String {
    let phase = match gpu.worker_phase {
        "READY" => String::new(),
        phase => format!("{}, ", style(phase).red()),
    };
    let usage = match (gpu.age_ms, &gpu.unknown) {
        (Some(ms), _) => style(format!("measured {} ago", duration(ms))).dim(),
        (None, why) => {
            style(format!("usage unknown: {}", printable(why.as_deref().unwrap_or_default())))
                .yellow()
        }
    };
    format!("{}  {phase}{usage}", style(printable(&gpu.worker)).bold())
}

fn cells(gpu: &Gpu, model_columns: usize) -> [String; 6] {
    let model = gpu.model.split(' ').skip_while(|word| BRANDS.contains(word)).join(" ");
    let granted = match gpu.memory_bytes {
        0 => "-".into(),
        total => format!("{}/{}", gib(gpu.granted_bytes).trim_end_matches("Gi"), gib(total)),
    };
    [
        gpu.index.to_string(),
        truncate_str(&printable(output::non_empty(&model).unwrap_or("-")), model_columns, "…")
            .into_owned(),
        bar(gpu),
        gpu.used_bytes.map_or(UNKNOWN.into(), gib),
        granted,
        utilization(gpu),
    ]
}

/// Draws the used memory, the rest of the granted memory, and the free memory.
fn bar(gpu: &Gpu) -> String {
    let used = match gpu.used_bytes {
        Some(used) if gpu.memory_bytes > 0 => used,
        _ => return style(UNKNOWN.repeat(BAR_COLUMNS as usize)).dim().to_string(),
    };
    let cells = |bytes: u64| {
        let total = gpu.memory_bytes;
        ((bytes.min(total) * BAR_COLUMNS + total / 2) / total) as usize
    };
    let used = cells(used);
    // Even the smallest grant is visible.
    let granted = cells(gpu.granted_bytes).max(used).max(usize::from(gpu.granted_bytes > 0));
    let filled = style("█".repeat(used));
    format!(
        "{}{}{}",
        if gpu.overused == Some(true) { filled.red() } else { filled.green() },
        style("▒".repeat(granted - used)).green(),
        style("·".repeat(BAR_COLUMNS as usize - granted)).dim(),
    )
}

/// The holders and the marks of a GPU, in their colors.
fn remarks(gpu: &Gpu, now_ms: u64) -> Vec<String> {
    let holders = users(gpu, now_ms).map(|user| printable(&user));
    let marks = marks(gpu).into_iter().map(|mark| match mark {
        Mark::Idle(text) => style(text).yellow().bold().to_string(),
        Mark::Fault(text) => style(printable(&text)).red().bold().to_string(),
    });
    holders.chain(marks).collect()
}

/// Appends remarks to the cells of a row. If they do not fit into one line, each one gets a line of
/// its own. These lines are aligned with the column HOLDERS, or begin further left if the longest
/// remark needs more room.
fn with_remarks(cells: String, remarks: &[String], columns: usize) -> Vec<String> {
    let line = format!("{cells}{}", remarks.join("; "));
    if measure_text_width(&line) <= columns {
        return vec![line.trim_end().into()];
    }
    let start = measure_text_width(&cells);
    let fits = |first: &&String| start + measure_text_width(first) <= columns;
    let (beside, below) = remarks.split_at(remarks.iter().take(1).filter(fits).count());
    let longest = below.iter().map(|remark| measure_text_width(remark)).max().unwrap_or(0);
    let indent = " ".repeat(columns.saturating_sub(longest).min(start).max(INDENT_COLUMNS));
    let first = format!("{cells}{}", beside.concat()).trim_end().to_string();
    [first].into_iter().chain(below.iter().map(|remark| format!("{indent}{remark}"))).collect()
}

/// The holders of a GPU, its foreign processes, and the request that gets it next.
fn users(gpu: &Gpu, now_ms: u64) -> impl Iterator<Item = String> {
    let holders = gpu.holders.iter().map(move |holder| holder_text(holder, now_ms));
    let next = gpu.reserved_for.iter().map(|name| format!("reserved for {name}"));
    holders.chain(gpu.foreign.iter().flatten().map(foreign_text)).chain(next)
}

fn foreign_text(process: &ForeignProcess) -> String {
    let used = process.used_bytes.map(gib);
    let kind = if process.resident { "desktop" } else { "foreign" };
    let pid = format!("(pid {}, {kind})", process.pid);
    let user = process.user.as_deref().map(short_owner);
    [user, process.program.as_deref(), used.as_deref(), Some(&pid)].into_iter().flatten().join(" ")
}

fn holder_text(holder: &Holder, now_ms: u64) -> String {
    let left = holder.remaining_ms.map(|ms| format!(", {} left", duration(ms)));
    let since = duration(now_ms.saturating_sub(holder.granted_at_ms)) + &left.unwrap_or_default();
    let owner = holder.owner.as_deref().map(short_owner);
    let phase = Some(holder.phase).filter(|phase| *phase != "BOUND");
    let parts = [owner, holder.program.as_deref(), Some(&since), phase];
    format!("{} ({})", parts.into_iter().flatten().join(" "), holder.name)
}

fn short_owner(owner: &str) -> &str {
    owner.strip_prefix("unix:").unwrap_or(owner)
}

/// A condition of a GPU that needs attention, with its text.
enum Mark {
    Idle(String),
    Fault(String),
}

fn marks(gpu: &Gpu) -> Vec<Mark> {
    let mut marks = Vec::new();
    for holder in gpu.holders.iter().filter(|holder| holder.overused == Some(true)) {
        let used = gib(holder.used_bytes.unwrap_or(0));
        let granted = gib(holder.granted_bytes);
        marks.push(Mark::Fault(format!("overused: {} uses {used} of {granted}", holder.name)));
    }
    if marks.is_empty() && gpu.overused == Some(true) {
        marks.push(Mark::Fault("overused".into()));
    }
    if gpu.idle == Some(true) {
        let idle = format!("idle for {}", duration(gpu.idle_ms.unwrap_or(0)));
        marks.push(Mark::Idle(idle));
    }
    if let Some(reason) = &gpu.quarantined {
        marks.push(Mark::Fault(format!("quarantined: {reason}")));
    }
    marks
}

fn utilization(gpu: &Gpu) -> String {
    gpu.utilization_percent.map_or(UNKNOWN.into(), |percent| format!("{percent}%"))
}

/// Formats bytes as GiB with at least two digits, such as `0.5Gi`, `8Gi` or `61Gi`. It rounds down,
/// so a request for the printed size fits.
fn gib(bytes: u64) -> String {
    let gib = bytes as f64 / f64::from(1 << 30);
    format!("{}Gi", if gib < 10.0 { (gib * 10.0).floor() / 10.0 } else { gib.floor() })
}

#[cfg(test)]
mod tests {
    use console::strip_ansi_codes;
    use portwarden_proto::v1;
    use serde_json::json;

    use super::*;
    use crate::user::gpus::join;

    const GIB: u64 = 1 << 30;
    const NOW_MS: u64 = 3 * 3_600_000;

    /// Worker `gpu1` has an idle GPU, a shared one, and one without data. Worker `gpu2` is lost.
    fn overview(program: &str) -> Overview {
        let gpu = |index| json!({"index": index, "model": "NVIDIA A100", "memory_bytes": 80 * GIB});
        let held = |name, worker, index, gib: u64| {
            json!({"name": name, "worker": worker, "granted_by": "unix:alice",
                "owner": "unix:alice", "program": program, "phase": v1::Phase::Bound as i32,
                "gpus": [{"index": index, "memory_bytes": gib * GIB}]})
        };
        let listings = json!([
            [
                {"name": "gpu1", "phase": v1::WorkerPhase::Ready as i32,
                    "spec": {"gpus": [gpu(0), gpu(1), gpu(2)]}},
                {"name": "gpu2", "phase": v1::WorkerPhase::Lost as i32, "spec": {"gpus": [gpu(0)]}},
            ],
            [
                held("a", "gpu1", 0, 80), held("b", "gpu1", 1, 8), held("c", "gpu1", 1, 32),
                held("d", "gpu2", 0, 80),
            ],
            [
                {"worker": "gpu1", "age_ms": 2000, "reserved_for": {"2": "e"}, "gpus": [
                    {"index": 0, "used_bytes": 61 * GIB, "utilization_percent": 0,
                        "idle": true, "idle_ms": 7_200_000},
                    {"index": 1, "used_bytes": 24 * GIB, "utilization_percent": 97,
                        "overused": true,
                        "holders": [{"name": "b", "used_bytes": 12 * GIB, "overused": true}],
                        "foreign": [{"pid": 77, "used_bytes": 2 * GIB, "user": "unix:bob",
                            "program": program}]},
                ]},
                {"worker": "gpu2", "unknown": "the agent has stopped reporting"},
            ],
        ]);
        let (workers, allocations, usage): (Vec<_>, Vec<_>, Vec<_>) =
            serde_json::from_value(listings).unwrap();
        Overview { gpus: join(&workers, &allocations, &usage), waiting: Vec::new() }
    }

    #[test]
    fn terminal_shows_bars_holders_marks_and_unknown_usage() {
        let expected = "\
GPU  MODEL  MEMORY      USED  GRANTED  UTIL  HOLDERS
gpu1  measured 2s ago
  0  A100   ████████▒▒  61Gi  80/80Gi    0%  alice vllm 3h (a); idle for 2h
  1  A100   ███▒▒·····  24Gi  40/80Gi   97%  alice vllm 3h (b)
                                             alice vllm 3h (c)
                                             bob vllm 2Gi (pid 77, foreign)
                                             overused: b uses 12Gi of 8Gi
  2  A100   ??????????     ?   0/80Gi     ?  reserved for e
gpu2  LOST, usage unknown: the agent has stopped reporting
  0  A100   ??????????     ?  80/80Gi     ?  alice vllm 3h (d)";
        assert_eq!(strip_ansi_codes(&compact(&overview("vllm"), NOW_MS, 80)), expected);
    }

    #[test]
    fn unknown_usage_is_null_in_json() {
        let gpus =
            serde_json::to_value(crate::user::gpus::Json(&overview("vllm"))).unwrap()["gpus"]
                .take();
        for field in ["used_bytes", "utilization_percent", "idle", "overused", "foreign"] {
            let known = gpus.as_array().unwrap().iter().map(|gpu| !gpu[field].is_null());
            assert_eq!(known.collect_vec(), [true, true, false, false], "{field}");
        }
    }

    #[test]
    fn hostile_text_neither_controls_nor_overflows_the_terminal() {
        let hostile = format!("\x07\x1b]0;x\u{9b}\r\n\u{202e}{}", "長".repeat(100));
        let mut overview = overview(&hostile);
        overview.gpus[0].model.clone_from(&hostile);
        overview.gpus[1].quarantined = Some(hostile.clone());
        let request =
            v1::WaitingRequest { owner: hostile.clone(), reason: hostile, ..Default::default() };
        overview.waiting = vec![request; WAITING_SHOWN_MAX + 1];
        let terminal = compact(&overview, NOW_MS, 80);
        assert!(terminal.ends_with("… and 1 more; `portwarden queue` shows all"), "{terminal}");
        assert!(terminal.lines().all(|line| measure_text_width(line) <= 80), "{terminal}");
        for text in [&terminal, &wide(&overview, NOW_MS)] {
            assert!(
                !text.contains(['\x07', '\u{9b}', '\r', '\u{202e}']) && !text.contains("\x1b]")
            );
        }
        assert_eq!(frame(&terminal, (10, 80)).matches('\n').count(), 9);
    }
}
