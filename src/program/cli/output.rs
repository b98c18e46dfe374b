//! Prints results on stdout: as JSON for programs, or as tables for people.
//!
//! `json_objects!` defines the JSON. Scripts depend on its fields, and tests check their shapes.
//! The comments in `proto/portwarden/v1` describe the fields. The tables may change at any time.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, BufWriter, Write};
use std::num::NonZero;
use std::sync::LazyLock;

use indicatif::{ProgressBar, ProgressStyle};
use itertools::Itertools as _;
use jiff::Timestamp;
use portwarden_daemon::terminal::Escaping;
use portwarden_probes::wall_clock_ms;
use portwarden_proto::v1::liveness::Handle;
use portwarden_proto::v1::{self, holder};
use portwarden_table::{Millis, Sizing};
use portwarden_util::stderr::Stderr;
use serde::Serialize;
use serde_json::{Value, json};

pub use crate::layout::Format;
use crate::layout::Kind::{Elastic, Endpoint, Fixed, Name, Optional, Remark, Wide};
use crate::layout::{Table, wrap};

/// Writes to stdout. It is not an error if the reader has closed the pipe, as in
/// `portwarden list | head`.
pub fn emit(text: &str) -> anyhow::Result<()> {
    try_emit(text).map(drop)
}

/// Writes to stdout, for commands that print repeatedly. Returns false if the reader has closed the
/// pipe.
pub fn try_emit(text: &str) -> anyhow::Result<bool> {
    write_to(Escaping(io::stdout().lock()), text)
}

/// Like [`try_emit`], for a layout with colors or cursor movements. Its cells must be printable
/// already.
pub fn try_emit_styled(text: &str) -> anyhow::Result<bool> {
    write_to(io::stdout().lock(), text)
}

/// Like [`emit`], for a long text that `write` produces piece by piece.
pub fn emit_with(write: impl FnOnce(&mut LongOutput) -> io::Result<()>) -> anyhow::Result<()> {
    let mut out = BufWriter::with_capacity(64 << 10, Escaping(io::stdout().lock()));
    is_open(write(&mut out).and_then(|()| out.flush())).map(drop)
}

/// Buffered stdout, which escapes control characters.
pub type LongOutput = BufWriter<Escaping<io::StdoutLock<'static>>>;

fn write_to(mut out: impl Write, text: &str) -> anyhow::Result<bool> {
    is_open(out.write_all(text.as_bytes()).and_then(|()| out.flush()))
}

/// Returns false if the write has failed because the reader has closed the pipe.
fn is_open(written: io::Result<()>) -> anyhow::Result<bool> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        written => Ok(written.map(|()| true)?),
    }
}

/// Quotes a word for a shell, if that is necessary.
pub fn quoted(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref().to_string_lossy();
    let is_plain =
        !word.is_empty() && word.chars().all(|c| c.is_alphanumeric() || "-_./:={}".contains(c));
    if is_plain { word.into() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Prints progress or a warning on stderr, so that stdout has only results.
pub fn note(text: &str) {
    // A closed stderr must not end the command.
    let _ = Escaping(Stderr).write_all(format!("note: {text}\n").as_bytes());
}

/// Prints `value` as JSON, or the text that `table` returns.
pub fn print<T: Serialize>(
    format: Format,
    value: &T,
    table: impl FnOnce() -> String,
) -> anyhow::Result<()> {
    let text = if format == Format::Json { serde_json::to_string_pretty(value)? } else { table() };
    emit(&(text + "\n"))
}

/// Formats one line of a stream: `value` as compact JSON, or the text that `text` returns.
pub fn line(format: Format, value: &impl Serialize, text: impl FnOnce() -> String) -> String {
    let json = || serde_json::to_string(value).expect("the keys of all results are texts");
    (if format == Format::Json { json() } else { text() }) + "\n"
}

/// Creates a progress bar, which is visible if stderr is a terminal.
pub fn progress_bar(template: &'static str, length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(length).with_style(style)
}

/// Formats sentences from the cluster as a list with a title, after an empty line. An empty list
/// has no text.
pub fn section(title: &str, items: &[String], format: Format) -> String {
    let mut items = items.iter().map(|item| wrap_around_commands(&format!("- {item}"), format));
    if items.len() == 0 { String::new() } else { format!("\n\n{title}:\n{}", items.join("\n")) }
}

/// Keeps each command in backticks on one line, so that it can be copied.
fn wrap_around_commands(text: &str, format: Format) -> String {
    const NO_BREAK_SPACE: &str = "\u{a0}";
    let spaces = [" ", NO_BREAK_SPACE].into_iter().cycle();
    let text = text.split('`').zip(spaces).map(|(part, space)| part.replace(' ', space)).join("`");
    wrap(&text, format.width()).replace(NO_BREAK_SPACE, " ")
}

/// Defines the JSON of protobuf messages. `Name(m: Message) { fields }` defines a type that borrows
/// a message. It serializes as an object with these fields, in this order. A field without an
/// expression has the same value as in the message. An object can also combine several messages.
///
/// `v1::Member`, `v1::Identity`, `v1::Lease` and `v1::AccessToken` need no such type: they are
/// serialized as they are.
macro_rules! json_objects {
    (@value $same:expr) => { &$same };
    (@value $same:expr, $value:expr) => { &$value };
    ($(
        $(#[$doc:meta])*
        $name:ident($message:ident: $of:ty $(, $other:ident: $other_of:ty)*) {
            $($field:ident $(: $value:expr)?),* $(,)?
        }
    )*) => {$(
        $(#[$doc])*
        pub struct $name<'a>(pub &'a $of $(, pub &'a $other_of)*);

        impl serde::Serialize for $name<'_> {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeMap as _;
                let $name($message $(, $other)*) = self;
                let mut object = serializer.serialize_map(None)?;
                $(object.serialize_entry(
                    stringify!($field),
                    json_objects!(@value $message.$field $(, $value)?),
                )?;)*
                object.end()
            }
        }
    )*};
}
pub(crate) use json_objects;

json_objects! {
    Allocation(a: v1::Allocation) {
        name, uid,
        owner: non_empty(owner(a)),
        worker, address,
        ports: a.ports.iter().map(Port).collect_vec(),
        gpus: a.gpus.iter().map(Gpu).collect_vec(),
        token, version,
        phase: a.phase().as_str_name(),
        lease: NonZero::new(a.lease),
        labels,
        reason: non_empty(&a.reason),
        liveness: a.liveness.as_ref().map(liveness_text),
        granted_at_ms,
        granted_by: non_empty(&a.granted_by),
        changed_at_ms,
        changed_by: non_empty(&a.changed_by),
        confirm_within_ms, swaps, cpus, memory_bytes,
        program: non_empty(&a.program),
        stop: a.stop.as_ref().map(Stop),
        unhealthy,
        preemptible, priority,
        time_ms: NonZero::new(a.time_ms),
        remaining_ms,
        notice: non_empty(&a.notice),
        slot: non_empty(&a.slot),
        rank,
        worker_lost, uncollected, first_token, loopback_ports,
        holder: a.holder.as_ref().and_then(holder_json),
        runner, supervised, lease_ended, confirmed,
        state: a.state.map(|_| a.state().as_str_name()),
        fills_slot,
        discovery: a.discovery.map(|_| a.discovery().as_str_name()),
    }

    Stop(s: v1::Stop) {
        cause: s.cause().as_str_name(), reason: non_empty(&s.reason), by: non_empty(&s.by), at_ms,
        grace_ms: NonZero::new(s.grace_ms),
    }

    Port(p: v1::Port) { name: non_empty(&p.name), range, number }

    Gpu(g: v1::Gpu) {
        index, uuid: non_empty(&g.uuid), memory_bytes, exclusive, vendor: non_empty(&g.vendor)
    }

    Worker(w: v1::Worker) {
        name,
        address: spec(w).address,
        advertise_address: non_empty(&spec(w).advertise_address),
        phase: w.phase().as_str_name(),
        phase_before: phase_before(w),
        labels: spec(w).labels,
        ranges: w.ranges.iter().map(Range).collect_vec(),
        reserved: spec(w).reserved,
        gpus: w.gpus.iter().zip(&spec(w).gpus).map(|(g, spec)| WorkerGpu(g, spec)).collect_vec(),
        gpu_links: spec(w).gpu_links,
        gpu_overcommit_percent: spec(w).gpu_overcommit_percent,
        memory_bytes: spec(w).memory_bytes,
        memory_held_bytes,
        cpus: spec(w).cpus,
        cpus_held,
        allocations, created, version,
        identity: spec(w).identity,
    }

    Range(r: v1::RangeUse) {
        name, first, last, managed, free, held, reserved, quarantined_count, closing_count, closing,
        quarantined: r.quarantined.iter().map(QuarantinedPort).collect_vec(),
    }

    QuarantinedPort(q: v1::QuarantinedPort) { number, reason, since }

    WorkerGpu(g: v1::GpuUse, spec: v1::GpuSpec) {
        index,
        uuid: non_empty(&spec.uuid),
        model: non_empty(&spec.model),
        vendor: non_empty(&spec.vendor),
        unified_memory: spec.unified_memory,
        resident_bytes: spec.resident_bytes,
        memory_bytes, held_bytes, exclusive, holder_count, holders, foreign_use,
        quarantined: g.quarantine.as_ref().map(QuarantinedGpu),
    }

    QuarantinedGpu(q: v1::GpuQuarantine) { reason, since }

    Status(s: v1::StatusResponse) {
        cluster_id,
        leader: NonZero::new(s.leader),
        revision, term, feature_level, sizing, workers, allocations, load, node, members, problems,
        problem_details: s.problem_details.iter().map(Problem).collect_vec(),
        notes,
    }

    Problem(p: v1::Problem) {
        kind: (p.kind() != v1::problem::Kind::Unspecified).then(|| p.kind().as_str_name()),
        subject: p.subject.clone().unwrap_or_default(),
        text,
        advice: non_empty(&p.advice),
        concerns_table,
    }
}

/// Formats a holder as in the API, such as `{"hold": {}}`.
fn holder_json(holder: &v1::Holder) -> Option<Value> {
    Some(match holder.kind.as_ref()? {
        holder::Kind::Run(requester) => json!({ "run": requester }),
        holder::Kind::Hold(_) => json!({ "hold": {} }),
        holder::Kind::Job(job) => json!({ "job": job }),
        holder::Kind::Handover(_) => json!({ "handover": {} }),
    })
}

/// Returns `None`, which is `null` in JSON, for an empty text.
pub fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Returns the team or the caller that owns an allocation. It is empty for a caller without an
/// identity.
pub fn owner(a: &v1::Allocation) -> &str {
    if a.granted_by.is_empty() { "" } else { &a.owner }
}

/// Returns the description of a worker. Nodes always send it, but protobuf has no required fields.
fn spec(worker: &v1::Worker) -> &v1::WorkerSpec {
    static EMPTY: LazyLock<v1::WorkerSpec> = LazyLock::new(v1::WorkerSpec::default);
    worker.spec.as_ref().unwrap_or(&EMPTY)
}

/// Returns the phase that a `LOST` or `UNVERIFIED` worker will have again. Other workers have none.
fn phase_before(worker: &v1::Worker) -> Option<&'static str> {
    let before = worker.phase_before();
    (before != v1::WorkerPhase::Unspecified).then(|| before.as_str_name())
}

/// Formats a number for which 0 means "none", such as a lease, or the token of a dry run.
pub fn unless_zero(number: u64) -> String {
    if number == 0 { String::new() } else { number.to_string() }
}

/// The table of the commands for schedulers: where to start each instance, and its fencing token.
pub fn grants<'a>(
    allocations: impl IntoIterator<Item = &'a v1::Allocation>,
) -> Table<'a, v1::Allocation> {
    Table::of(allocations)
        .column(Name, "NAME", |a| &a.name)
        .column(Elastic, "WORKER", |a| &a.worker)
        .column(Endpoint, "ADDRESS", |a| &a.address)
        .column(Endpoint, "PORTS", |a| ports_text(&a.ports))
        .column(Elastic, "GPUS", |a| gpus_text(&a.gpus))
        .column(Optional, "CPUS", |a| unless_zero(a.cpus.into()))
        .column(Fixed, "PHASE", |a| a.phase().as_str_name())
        .column(Fixed, "TOKEN", |a| unless_zero(a.token))
        .column(Wide, "VERSION", |a| unless_zero(a.version))
}

pub fn print_grant(format: Format, allocation: &v1::Allocation) -> anyhow::Result<()> {
    print(format, &Allocation(allocation), || grants([allocation]).render(format))
}

/// The table of `list`: who runs what, where, and since when.
pub fn allocations<'a>(
    allocations: impl IntoIterator<Item = &'a v1::Allocation>,
) -> Table<'a, v1::Allocation> {
    Table::of(allocations)
        .column(Name, "NAME", |a| &a.name)
        .column(Elastic, "OWNER", owner)
        .column(Elastic, "PROGRAM", |a| &a.program)
        .column(Elastic, "WORKER", |a| &a.worker)
        .column(Endpoint, "PORTS", |a| ports_text(&a.ports))
        .column(Elastic, "GPUS", |a| gpus_text(&a.gpus))
        .column(Optional, "CPUS", |a| unless_zero(a.cpus.into()))
        .column(Fixed, "AGE", |a| since(a.granted_at_ms))
        .column(Optional, "LEFT", |a| a.remaining_ms.map(duration).unwrap_or_default())
        .column(Wide, "STATE", |a| a.state().as_str_name())
        .column(Wide, "PHASE", |a| a.phase().as_str_name())
        .column(Remark, "NOTE", allocation_note)
        .column(Wide, "ADDRESS", |a| &a.address)
        .column(Wide, "TOKEN", |a| a.token)
        .column(Wide, "VERSION", |a| a.version)
        .column(Wide, "LEASE", |a| unless_zero(a.lease))
        .column(Wide, "LABELS", |a| labels_text(&a.labels))
        .column(Wide, "CHANGED", |a| format!("{} ago", since(a.changed_at_ms)))
        .column(Wide, "CHANGED BY", |a| &a.changed_by)
}

/// Describes how an allocation differs from one whose program simply runs.
fn allocation_note(a: &v1::Allocation) -> String {
    let phase = match a.phase() {
        _ if a.uncollected => Some("not started yet".into()),
        v1::Phase::Reserved => Some("not confirmed".into()),
        v1::Phase::Lingering => Some(format!("lingers: {}", a.reason)),
        v1::Phase::Bound | v1::Phase::Unspecified => None,
    };
    let stop = a.stop.as_ref().map(|stop| format!("{stop} ({} ago)", since(stop.at_ms)));
    let notice = non_empty(&a.notice).map(String::from);
    let preemptible = a.preemptible.then(|| "preemptible".into());
    let lost = a.worker_lost.then(|| "its worker is LOST".into());
    let unhealthy = a.unhealthy.as_ref().map(unhealthy_text);
    [lost, unhealthy, phase, stop.or(notice), preemptible].into_iter().flatten().join("; ")
}

fn unhealthy_text(mark: &v1::Unhealthy) -> String {
    let colon = if mark.reason.is_empty() { "" } else { ": " };
    let health = if mark.starting { "starting" } else { "unhealthy" };
    format!("{health} for {}{colon}{}", since(mark.at_ms), mark.reason)
}

pub fn labels_text(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).join(",")
}

/// Formats a duration in its two largest units, such as `45s`, `3h20m` or `2d`.
pub fn duration(ms: u64) -> String {
    let seconds = ms / 1000;
    let (large, unit, small, small_unit) = match seconds {
        0..60 => return format!("{seconds}s"),
        60..3_600 => (seconds / 60, 'm', seconds % 60, 's'),
        3_600..86_400 => (seconds / 3_600, 'h', seconds / 60 % 60, 'm'),
        _ => (seconds / 86_400, 'd', seconds / 3_600 % 24, 'h'),
    };
    if small == 0 { format!("{large}{unit}") } else { format!("{large}{unit}{small}{small_unit}") }
}

/// Formats a time limit, for which 0 means "none".
pub fn time_limit(ms: u64) -> String {
    if ms == 0 { String::new() } else { duration(ms) }
}

/// Formats the time that has passed since a Unix time in milliseconds.
pub fn since(ms: u64) -> String {
    duration(wall_clock_ms().saturating_sub(ms))
}

/// Describes an allocation in one line, for `watch`.
pub fn allocation_line(a: &v1::Allocation) -> String {
    let held =
        [ports_text(&a.ports), gpus_text(&a.gpus), amounts(0, 0, a.cpus.into(), a.memory_bytes)];
    let held = held.into_iter().filter(|text| !text.is_empty()).join(" ");
    let lost = if a.worker_lost { " (LOST)" } else { "" };
    let state = a.state().as_str_name();
    format!("{state} on {}{lost}: {held}, token {}", a.worker, a.token)
}

/// Formats Unix time in milliseconds, as `2026-11-25T06:20:00Z`.
pub fn timestamp(ms: u64) -> String {
    let time = Timestamp::from_second((ms / 1000) as i64).unwrap_or(Timestamp::MAX);
    format!("{time:.0}")
}

fn liveness_text(liveness: &v1::Liveness) -> String {
    let started = match &liveness.handle {
        Some(Handle::Process(process)) => format!(", started at tick {}", process.start_ticks),
        _ => String::new(),
    };
    let handle = liveness.handle.as_ref().map_or("unknown".into(), Handle::to_string);
    format!("{handle}{started}, of boot {}", liveness.boot_id)
}

/// Joins consecutive numbers that have the same label: (a, 1), (a, 2), (b, 3) become (a, "1-2"),
/// (b, "3").
fn spans<L: PartialEq>(
    numbers: impl Iterator<Item = (L, u32)>,
) -> impl Iterator<Item = (L, String)> {
    let single = numbers.map(|(label, number)| (label, number, number));
    let joined = single.coalesce(|(label, first, last), (next_label, next_first, next_last)| {
        if label == next_label && last + 1 == next_first {
            Ok((label, first, next_last))
        } else {
            Err(((label, first, last), (next_label, next_first, next_last)))
        }
    });
    joined.map(|(label, first, last)| {
        (label, if first == last { first.to_string() } else { format!("{first}-{last}") })
    })
}

/// Formats ports as `http=40001,40003-40006`.
fn ports_text(ports: &[v1::Port]) -> String {
    let spans = spans(ports.iter().map(|port| (&port.name, port.number)));
    spans
        .map(|(name, span)| if name.is_empty() { span } else { format!("{name}={span}") })
        .join(",")
}

/// Formats whole GPUs as `#0-3`, and a share as `#4:8GiB`. Without the `#`, an index would read as
/// a count.
pub fn gpus_text(gpus: &[v1::Gpu]) -> String {
    let share = |gpu: &v1::Gpu| {
        if gpu.exclusive {
            String::new()
        } else {
            format!(":{}", bytes(gpu.memory_bytes).replace(' ', ""))
        }
    };
    let spans = spans(gpus.iter().map(|gpu| (share(gpu), gpu.index)));
    spans.map(|(share, span)| format!("#{span}{share}")).join(",")
}

/// Formats resources as `4 GPUs, 1 port, 8 CPUs, 32 GiB`, without those that are 0.
pub fn amounts(gpus: u64, ports: u64, cpus: u64, memory_bytes: u64) -> String {
    let counts =
        [(gpus, "GPU"), (ports, "port"), (cpus, "CPU")].into_iter().filter(|(n, _)| *n > 0);
    let counts = counts.map(|(n, unit)| format!("{n} {unit}{}", if n == 1 { "" } else { "s" }));
    counts.chain((memory_bytes > 0).then(|| bytes(memory_bytes))).join(", ")
}

/// Formats a size so that a flag reads it back: `8 GiB`, `1.5 GiB`, `40 GB` or `24564 MiB`.
///
/// A measured size has no such short form. It is rounded down, so a request for it still fits.
pub fn bytes(n: u64) -> String {
    const BINARY: [(u64, &str); 5] =
        [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];
    const OTHERS: [(u64, &str); 3] = [(1_000_000_000, "GB"), (1_000_000, "MB"), (1 << 20, "MiB")];

    let (size, unit) = BINARY.into_iter().find(|(size, _)| n >= *size).unwrap_or((1, "B"));
    // A flag drops the fraction of a byte, so `1.1GiB` is slightly less than 1.1 GiB.
    let tenths = ((n % size + 1) * 10 - 1) / size;
    let rounded = match tenths {
        1.. if size > 1 => format!("{}.{tenths} {unit}", n / size),
        _ => format!("{} {unit}", n / size),
    };
    if crate::parse::size(&rounded) == Ok(n) {
        return rounded;
    }

    let exact = OTHERS.into_iter().find(|(size, _)| n.is_multiple_of(*size));
    exact.map_or(rounded, |(size, unit)| format!("{} {unit}", n / size))
}

/// Formats the phase of a worker. `LOST,CORDONED` is a lost worker that will be `CORDONED` again,
/// not `READY`.
fn phases(worker: &v1::Worker) -> String {
    let ready = v1::WorkerPhase::Ready.as_str_name();
    let phase = worker.phase().as_str_name();
    match phase_before(worker).filter(|before| *before != ready) {
        Some(before) => format!("{phase},{before}"),
        None => phase.to_string(),
    }
}

/// The table of `worker list`. A free GPU has no holder, quarantine or foreign process.
pub fn workers<'a>(workers: impl IntoIterator<Item = &'a v1::Worker>) -> Table<'a, v1::Worker> {
    let ports = |w: &v1::Worker, of: fn(&v1::RangeUse) -> u32| w.ranges.iter().map(of).sum::<u32>();
    let is_free =
        |gpu: &&v1::GpuUse| gpu.holder_count == 0 && gpu.quarantine.is_none() && !gpu.foreign_use;
    let models =
        |w: &v1::Worker| spec(w).gpus.iter().flat_map(|g| non_empty(&g.model)).unique().join(", ");

    Table::of(workers)
        .column(Name, "NAME", |w| &w.name)
        .column(Fixed, "PHASE", phases)
        .column(Fixed, "FREE GPUS", |w| {
            part_of(w.gpus.iter().filter(is_free).count(), w.gpus.len())
        })
        .column(Elastic, "MODEL", models)
        .column(Fixed, "FREE PORTS", |w| part_of(ports(w, |r| r.free), ports(w, |r| r.managed)))
        .column(Fixed, "ALLOCATIONS", |w| w.allocations)
        .column(Wide, "ADDRESS", |w| &spec(w).address)
        .column(Wide, "FREE GPU MEMORY", |w| {
            let gpus = w.gpus.iter().zip(&spec(w).gpus);
            gpus.map(|(g, spec)| format!("#{}: {}", g.index, free_memory(g, spec.resident_bytes)))
                .join(", ")
        })
        .column(Wide, "FREE CPUS", |w| {
            part_of(spec(w).cpus.saturating_sub(w.cpus_held), spec(w).cpus)
        })
        .column(Wide, "QUARANTINED PORTS", |w| ports(w, |r| r.quarantined_count))
        .column(Wide, "LABELS", |w| labels_text(&spec(w).labels))
        .column(Wide, "VERSION", |w| w.version)
        .column(Wide, "AGENT ON", |w| {
            spec(w).identity.as_ref().map_or("", |identity| &identity.machine_id)
        })
}

/// Formats `3 of 8`, or nothing if the whole is 0.
pub fn part_of<N: Default + PartialEq + std::fmt::Display>(part: N, whole: N) -> String {
    if whole == N::default() { String::new() } else { format!("{part} of {whole}") }
}

fn free_memory(gpu: &v1::GpuUse, resident_bytes: u64) -> String {
    match gpu.memory_bytes {
        0 => "an unknown size".into(),
        // Such a GPU is only granted whole.
        size if resident_bytes >= size && gpu.holder_count == 0 => {
            part_of(bytes(size), bytes(size))
        }
        size => part_of(bytes(size.saturating_sub(gpu.held_bytes + resident_bytes)), bytes(size)),
    }
}

/// Formats one worker as a row of the table, followed by its ranges, its GPUs and its settings.
pub fn worker_text(worker: &v1::Worker, format: Format) -> String {
    let v1::WorkerSpec { address, advertise_address, labels, gpu_overcommit_percent, .. } =
        spec(worker);
    let mut lines = vec![format!("address: {address}")];
    if !advertise_address.is_empty() {
        lines.push(format!("clients reach its instances at {advertise_address}"));
    }
    if !labels.is_empty() {
        lines.push(format!("labels: {}", labels_text(labels).replace(',', ", ")));
    }
    lines.push(match &spec(worker).identity {
        Some(identity) => format!("agent: on machine {}", identity.machine_id),
        None => "agent: none; allocations end together with their lease".into(),
    });
    if let Some(before) = phase_before(worker) {
        lines.push(if worker.phase() == v1::WorkerPhase::Lost {
            format!("{before} again when its agent reports")
        } else {
            format!("{before} again when it is verified; see `portwarden worker verify --help`")
        });
    }

    if let cpus @ 1.. = spec(worker).cpus {
        lines.push(format!("CPUs: {} of {cpus} free", cpus.saturating_sub(worker.cpus_held)));
    }
    if let size @ 1.. = spec(worker).memory_bytes {
        let free = size.saturating_sub(worker.memory_held_bytes);
        lines.push(format!("host memory: {} of {} free", bytes(free), bytes(size)));
    }
    if *gpu_overcommit_percent > 100 {
        lines.push(format!("GPU memory: {gpu_overcommit_percent} % of each GPU can be granted"));
    }
    lines.extend(worker.ranges.iter().flat_map(range_lines));
    for (gpu, v1::GpuSpec { resident_bytes, .. }) in worker.gpus.iter().zip(&spec(worker).gpus) {
        lines.extend(gpu_lines(gpu, *resident_bytes));
    }

    let details = lines.iter().map(|line| wrap(line, format.width())).join("\n");
    let mut text = format!("{}\n\n{details}", workers([worker]).render(format));
    if !spec(worker).gpu_links.is_empty() && worker.gpus.len() > 1 {
        text.push_str(&format!("\n\n{}", links_table(spec(worker), format)));
    }
    text
}

fn gpu_lines(gpu: &v1::GpuUse, resident_bytes: u64) -> Vec<String> {
    let index = gpu.index;
    let free = free_memory(gpu, resident_bytes);
    let usage = if gpu.holder_count == 0 {
        format!("GPU {index}: {free} free")
    } else {
        format!("GPU {index}: used by {}; {free} free", gpu.holders.join(", "))
    };

    let mut lines = vec![usage];
    if gpu.memory_bytes > 0 && resident_bytes >= gpu.memory_bytes {
        lines.push(format!("GPU {index}: it is only granted whole; `portwarden doctor` says why"));
    } else if resident_bytes > 0 {
        lines.push(format!("GPU {index}: {} are kept for a desktop", bytes(resident_bytes)));
    }
    if let Some(v1::GpuQuarantine { reason, since, .. }) = &gpu.quarantine {
        lines.push(format!("GPU {index}: {}", quarantine_text(*since, reason)));
    }
    lines
}

/// Describes the use of a port range, and each of its quarantined ports.
fn range_lines(range: &v1::RangeUse) -> Vec<String> {
    let v1::RangeUse { name, first, last, free, held, reserved, quarantined_count, .. } = range;
    let mut summary = format!(
        "range {name} {first}-{last}: {free} free, {held} held, {reserved} reserved, \
         {quarantined_count} quarantined"
    );
    if range.closing_count > 0 {
        summary += &format!(", {} released but not reported closed yet", range.closing_count);
    }
    let ports = range.quarantined.iter();
    let ports = ports.map(|q| format!("  {} {}", q.number, quarantine_text(q.since, &q.reason)));
    [summary].into_iter().chain(ports).collect()
}

fn quarantine_text(since: u64, reason: &str) -> String {
    let separator = if reason.is_empty() { "" } else { ": " };
    format!("quarantined since revision {since}{separator}{reason}")
}

/// Formats the links between the GPUs as `nvidia-smi topo -m` does.
fn links_table(spec: &v1::WorkerSpec, format: Format) -> String {
    let links: BTreeMap<_, _> = spec.gpu_links.iter().map(|l| ((l.a, l.b), &*l.link)).collect();
    let link = |a: u32, b: u32| match links.get(&(a.min(b), a.max(b))) {
        Some(link) => link,
        None if a == b => "X",
        None => "SYS",
    };
    let gpus = spec.gpus.iter().sorted_by_key(|gpu| gpu.index).collect_vec();
    let name = |gpu: &v1::GpuSpec| format!("GPU{}", gpu.index);
    let mut table = Table::of(gpus.clone()).column(Fixed, "", name);
    for other in gpus {
        table = table.column(Fixed, &name(other), |gpu| link(gpu.index, other.index));
    }
    table.column(Elastic, "MODEL", |gpu| &gpu.model).render(format)
}

/// Describes the number of voters that the cluster maintains automatically.
pub fn sizing_text(sizing: Option<&v1::Sizing>) -> String {
    let text = |sizing: &v1::Sizing| {
        let replace_after = Millis(sizing.replace_after_ms);
        Sizing { voters: sizing.voters, replace_after }.to_string()
    };
    sizing.map_or("not kept by the cluster (see `portwarden member size`)".into(), text)
}

pub fn members_table(members: &[v1::Member], format: Format) -> String {
    let known =
        |m: &v1::Member, n: u64| if m.is_reachable() { n.to_string() } else { String::new() };
    let has_spare = members.iter().any(|m| m.spare && !m.pending && m.is_reachable());
    let replacement = |ms| {
        if has_spare {
            format!("replaced in {}", duration(ms))
        } else {
            "no spare can replace it".into()
        }
    };

    Table::of(members)
        .column(Name, "ID", |m| m.id)
        .column(Elastic, "NAME", |m| &m.name)
        .column(Fixed, "ROLE", |m| if m.spare { "spare" } else { &m.role })
        // A pending member is unreachable because it has never been started.
        .column(Fixed, "STATE", |m| if m.pending { "pending" } else { &m.state })
        .column(Elastic, "ENDPOINT", |m| &m.endpoint)
        .column(Fixed, "LAG", |m| known(m, m.lag))
        .column(Wide, "APPLIED", |m| known(m, m.applied))
        .column(Wide, "PEER ENDPOINT", |m| &m.peer_endpoint)
        .column(Wide, "VERSION", |m| &m.version)
        .column(Remark, "NOTE", |m| m.replaced_in_ms.map(replacement).unwrap_or_default())
        .render(format)
}
