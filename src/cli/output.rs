//! Prints results on stdout: as JSON for programs, or as tables for people.
//!
//! `json_objects!` defines the JSON. Scripts depend on its fields, and tests check their shapes. The comments in
//! `proto/portwarden/v1` describe the fields. The tables may change at any time.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::num::NonZero;
use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;
use clap::ValueEnum;
use comfy_table::{Table, presets};
use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_table::{Millis, Sizing};
use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Table,
    Json,
    /// The table with additional columns, if the command has any
    Wide,
    /// Comma-separated values, only for `history`
    Csv,
}

/// Writes to stdout. It is not an error if the reader has closed the pipe, as in `portwarden list | head`.
pub fn emit(text: &str) -> anyhow::Result<()> {
    try_emit(text).map(drop)
}

/// Writes to stdout, for commands that print repeatedly. Returns false if the reader has closed the pipe.
pub fn try_emit(text: &str) -> anyhow::Result<bool> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        written => Ok(written.map(|()| true)?),
    }
}

/// Prints progress or a warning on stderr, so that stdout has only results.
pub fn note(text: &str) {
    // A closed stderr must not end the command.
    let _ = writeln!(io::stderr(), "note: {text}");
}

/// Prints `value` as JSON, or the text that `table` returns.
pub fn print<T: Serialize>(
    format: Format,
    value: &T,
    table: impl FnOnce() -> String,
) -> anyhow::Result<()> {
    let mut text = match format {
        Format::Json => serde_json::to_string_pretty(value)?,
        Format::Table | Format::Wide | Format::Csv => table(),
    };
    text.push('\n');
    emit(&text)
}

/// Formats a table without borders, with two spaces between the columns.
pub fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.to_vec());
    table
        .add_rows(rows.into_iter().map(|row| row.iter().map(|cell| printable(cell)).collect_vec()));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().map(|line| line.trim_end().to_string()).join("\n")
}

/// Replaces control characters, and the characters that reorder the following text. So text from another user cannot
/// change what else a terminal shows.
pub fn printable(text: &str) -> String {
    let reorders = |c| matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(|c: char| c.is_control() || reorders(c), "\u{fffd}")
}

/// Defines the JSON of protobuf messages. `Name(m: Message) { fields }` defines a type that borrows a message. It
/// serializes as an object with these fields, in this order. A field without an expression has the same value as in
/// the message. An object can also combine several messages.
///
/// `v1::Member`, `v1::Identity`, `v1::Lease` and `v1::AccessToken` need no such type: they are serialized as they are.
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
pub(super) use json_objects;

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
        confirm_within_ms, swaps, memory_bytes,
        program: non_empty(&a.program),
        stop: a.stop.as_ref().map(Stop),
        preemptible,
    }

    Stop(s: v1::Stop) { cause: s.cause().as_str_name(), reason: non_empty(&s.reason), by: non_empty(&s.by), at_ms }

    Port(p: v1::Port) { name: non_empty(&p.name), range, number }

    Gpu(g: v1::Gpu) { index, uuid: non_empty(&g.uuid), memory_bytes, exclusive, vendor: non_empty(&g.vendor) }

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
        memory_bytes, held_bytes, exclusive, holder_count, holders,
        quarantined: g.quarantine.as_ref().map(QuarantinedGpu),
    }

    QuarantinedGpu(q: v1::GpuQuarantine) { reason, since }

    Status(s: v1::StatusResponse) {
        cluster_id,
        leader: NonZero::new(s.leader),
        revision, term, feature_level, sizing, workers, allocations, node, members, problems, notes,
    }
}

/// Returns `None`, which is `null` in JSON, for an empty text.
pub fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Returns the team or the caller that owns an allocation. It is empty for a caller without an identity.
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

const ALLOCATION_HEADER: [&str; 8] =
    ["NAME", "WORKER", "ADDRESS", "PORTS", "GPUS", "PHASE", "TOKEN", "VERSION"];

fn allocation_row(a: &v1::Allocation) -> Vec<String> {
    vec![
        a.name.clone(),
        a.worker.clone(),
        a.address.clone(),
        none_as_dash(ports_text(&a.ports)),
        none_as_dash(gpus_text(&a.gpus)),
        a.phase().as_str_name().to_string(),
        number_or_dash(a.token),
        number_or_dash(a.version),
    ]
}

/// Formats a token, version or lease. 0 means that there is none, as in the result of a dry run.
pub fn number_or_dash(number: u64) -> String {
    if number == 0 { "-".into() } else { number.to_string() }
}

pub fn allocations_table<'a>(allocations: impl IntoIterator<Item = &'a v1::Allocation>) -> String {
    table(&ALLOCATION_HEADER, allocations.into_iter().map(allocation_row))
}

/// Formats a list of allocations, with the owner and the time since the last change of each. Lingering and
/// stopping allocations also show their reason. `wide` adds the uid, the lease, the labels and the caller of the last
/// change. `now_ms` is Unix time.
pub fn allocations_list(allocations: &[v1::Allocation], now_ms: u64, wide: bool) -> String {
    let mut header = ALLOCATION_HEADER.to_vec();
    header.extend(["OWNER", "PROGRAM", "CHANGED"]);
    let lingers = allocations.iter().any(|a| !a.reason.is_empty() || a.stop.is_some());
    if lingers {
        header.push("REASON");
    }
    if wide {
        header.extend(["UID", "LEASE", "LABELS", "CHANGED BY"]);
    }
    let rows = allocations.iter().map(|a| {
        let mut row = allocation_row(a);
        row.push(none_as_dash(owner(a).into()));
        row.push(none_as_dash(a.program.clone()));
        row.push(age(now_ms.saturating_sub(a.changed_at_ms)));
        if lingers {
            row.push(
                a.stop.as_ref().map_or_else(|| none_as_dash(a.reason.clone()), v1::Stop::to_string),
            );
        }
        if wide {
            row.extend([a.uid.clone(), number_or_dash(a.lease), labels_text(&a.labels)]);
            row.push(none_as_dash(a.changed_by.clone()));
        }
        row
    });
    table(&header, rows)
}

fn labels_text(labels: &BTreeMap<String, String>) -> String {
    none_as_dash(labels.iter().map(|(key, value)| format!("{key}={value}")).join(","))
}

/// Formats an age in the largest unit that gives a number of at least 2, such as `119s` or `47h`.
pub fn age(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7_200 => format!("{}m", seconds / 60),
        7_200..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Describes an allocation in one line, for `watch`.
pub fn allocation_line(a: &v1::Allocation) -> String {
    let held = [ports_text(&a.ports), gpus_text(&a.gpus)];
    let held = held.into_iter().filter(|text| !text.is_empty()).join(" ");
    format!("{} on {}: {held}, token {}", a.phase().as_str_name(), a.worker, a.token)
}

/// Formats one allocation as a table line, followed by the details that do not fit into it. `now_ms` is Unix time.
pub fn allocation_text(allocation: &v1::Allocation, now_ms: u64) -> String {
    let mut lines = Vec::new();
    let age = |since_ms: u64| age(now_ms.saturating_sub(since_ms));
    let v1::Allocation { granted_at_ms, changed_at_ms, reason, lease, swaps, uid, labels, .. } =
        allocation;
    if *granted_at_ms > 0 {
        let by = |caller: &str| non_empty(caller).map_or(String::new(), |by| format!(" by {by}"));
        lines.push(format!(
            "granted {} ago{}, changed {} ago{}",
            age(*granted_at_ms),
            by(&allocation.granted_by),
            age(*changed_at_ms),
            by(&allocation.changed_by),
        ));
    }
    if allocation.phase() == v1::Phase::Reserved && allocation.confirm_within_ms > 0 {
        let within = Duration::from_millis(allocation.confirm_within_ms);
        let within = humantime::format_duration(within);
        lines.push(format!("must be confirmed within {within} of its last change"));
    }
    if !reason.is_empty() {
        lines.push(format!("lingers: {reason}; released once the agent reports that it has ended"));
    }
    if let Some(stop) = &allocation.stop {
        lines.push(format!("{stop} ({} ago)", age(stop.at_ms)));
    }
    if allocation.preemptible {
        lines.push("preemptible: it is asked to end when another request needs it".into());
    }
    if !allocation.program.is_empty() {
        lines.push(format!("program {}", allocation.program));
    }
    if *lease > 0 {
        lines.push(format!("on lease {lease}"));
    }
    if let Some(liveness) = &allocation.liveness {
        lines.push(format!("liveness: {}", liveness_text(liveness)));
    }
    if *swaps > 0 {
        let ports = if *swaps == 1 { "1 port was".into() } else { format!("{swaps} ports were") };
        lines.push(format!("{ports} replaced because of conflicts"));
    }
    lines.push(format!("uid {uid}"));
    if !labels.is_empty() {
        lines.push(format!("labels {}", labels_text(labels)));
    }
    format!("{}\n{}", allocations_table([allocation]), lines.join("\n"))
}

/// Formats Unix time in milliseconds, as `2026-11-25T06:20:00Z`.
pub fn timestamp(ms: u64) -> String {
    // humantime cannot format dates after the year 9999, and `to_string` would panic.
    let ms = ms.min(253_402_300_799_000);
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

fn liveness_text(liveness: &v1::Liveness) -> String {
    let started = match &liveness.handle {
        Some(Handle::Process(process)) => format!(", started at tick {}", process.start_ticks),
        _ => String::new(),
    };
    let handle = liveness.handle.as_ref().map_or("unknown".into(), Handle::to_string);
    format!("{handle}{started}, of boot {}", liveness.boot_id)
}

pub fn none_as_dash(text: String) -> String {
    if text.is_empty() { "-".into() } else { text }
}

/// Formats ports as `http=40001,40003-40006`. Contiguous ports with the same name, or without one, become a span.
fn ports_text(ports: &[v1::Port]) -> String {
    let mut spans: Vec<(&str, u32, u32)> = Vec::new();
    for port in ports {
        match spans.last_mut() {
            Some((name, _, last)) if *name == port.name && *last + 1 == port.number => {
                *last = port.number;
            }
            _ => spans.push((port.name.as_str(), port.number, port.number)),
        }
    }
    let text = |(name, first, last): (&str, u32, u32)| {
        let name = if name.is_empty() { String::new() } else { format!("{name}=") };
        if first == last { format!("{name}{first}") } else { format!("{name}{first}-{last}") }
    };
    spans.into_iter().map(text).join(",")
}

pub fn gpus_text(gpus: &[v1::Gpu]) -> String {
    let text = |g: &v1::Gpu| match g.exclusive {
        true => format!("{}:exclusive", g.index),
        false => format!("{}:{}", g.index, bytes(g.memory_bytes)),
    };
    gpus.iter().map(text).join(",")
}

pub fn bytes(n: u64) -> String {
    ByteSize(n).display().iec().to_string()
}

/// Formats the phase of a worker. `LOST,CORDONED` is a lost worker that will be `CORDONED` again, not `READY`.
fn phases(worker: &v1::Worker) -> String {
    let ready = v1::WorkerPhase::Ready.as_str_name();
    let phase = worker.phase().as_str_name();
    match phase_before(worker).filter(|before| *before != ready) {
        Some(before) => format!("{phase},{before}"),
        None => phase.to_string(),
    }
}

const WORKER_HEADER: [&str; 7] =
    ["NAME", "ADDRESS", "PHASE", "PORTS FREE", "GPUS FREE", "ALLOCATIONS", "LABELS"];

fn worker_row(w: &v1::Worker) -> Vec<String> {
    let ports = w.ranges.iter().map(|r| format!("{}:{}/{}", r.name, r.free, r.managed)).join(",");
    let gpu = |g: &v1::GpuUse| {
        let free = g.memory_bytes.saturating_sub(g.held_bytes);
        match (&g.quarantine, g.memory_bytes) {
            (Some(_), _) => format!("{}:quarantined", g.index),
            (None, 0) if g.holder_count == 0 => format!("{}:whole", g.index),
            (None, 0) => format!("{}:held", g.index),
            (None, size) => format!("{}:{}/{}", g.index, bytes(free), bytes(size)),
        }
    };
    vec![
        w.name.clone(),
        spec(w).address.clone(),
        phases(w),
        none_as_dash(ports),
        none_as_dash(w.gpus.iter().map(gpu).join(",")),
        w.allocations.to_string(),
        labels_text(&spec(w).labels),
    ]
}

pub fn workers_table<'a>(workers: impl IntoIterator<Item = &'a v1::Worker>) -> String {
    table(&WORKER_HEADER, workers.into_iter().map(worker_row))
}

/// Formats a list of workers. `wide` adds the number of quarantined ports, the version, and the machine of the agent.
pub fn workers_list(workers: &[v1::Worker], wide: bool) -> String {
    if !wide {
        return workers_table(workers);
    }
    let header = [&WORKER_HEADER[..], &["QUARANTINED", "VERSION", "AGENT ON"]].concat();
    let rows = workers.iter().map(|w| {
        let quarantined: u32 = w.ranges.iter().map(|range| range.quarantined_count).sum();
        let agent = spec(w).identity.as_ref().map(|identity| identity.machine_id.clone());
        let more = [
            quarantined.to_string(),
            w.version.to_string(),
            none_as_dash(agent.unwrap_or_default()),
        ];
        [worker_row(w), more.to_vec()].concat()
    });
    table(&header, rows)
}

/// Formats one worker as a table line, followed by the details that do not fit into it.
pub fn worker_text(worker: &v1::Worker) -> String {
    let mut text = workers_table([worker]);
    for range in &worker.ranges {
        let v1::RangeUse { name, first, last, free, held, reserved, .. } = range;
        let (quarantined, closing) = (range.quarantined_count, range.closing_count);
        text.push_str(&format!(
            "\nrange {name} {first}-{last}: {free} free, {held} held, {reserved} reserved, {quarantined} quarantined"
        ));
        if closing > 0 {
            text.push_str(&format!(", {closing} released but not reported closed yet"));
        }
        for v1::QuarantinedPort { number, reason, since, .. } in &range.quarantined {
            text.push_str(&format!("\n  {number} {}", quarantine_text(*since, reason)));
        }
    }
    let v1::WorkerSpec { advertise_address, memory_bytes, gpu_overcommit_percent, .. } =
        spec(worker);
    if !advertise_address.is_empty() {
        text.push_str(&format!("\nclients reach its instances at {advertise_address}"));
    }
    if *memory_bytes > 0 {
        let free = memory_bytes.saturating_sub(worker.memory_held_bytes);
        text.push_str(&format!("\nhost memory: {} of {} free", bytes(free), bytes(*memory_bytes)));
    }
    if *gpu_overcommit_percent > 100 {
        text.push_str(&format!(
            "\nGPU memory: {gpu_overcommit_percent} % of each GPU can be granted"
        ));
    }
    if let Some(before) = phase_before(worker) {
        text.push_str(&format!("\n{before} again when its agent reports, or when it is verified"));
    }
    match &spec(worker).identity {
        Some(v1::Identity { machine_id, boot_id, namespace, .. }) => text.push_str(&format!(
            "\nagent: network namespace {namespace} of machine {machine_id}, boot {boot_id}"
        )),
        None => text.push_str("\nagent: none; allocations end together with their lease"),
    }
    for gpu in &worker.gpus {
        if gpu.holder_count > 0 {
            text.push_str(&format!("\nGPU {}: used by {}", gpu.index, gpu.holders.join(", ")));
        }
        if let Some(v1::GpuQuarantine { reason, since, .. }) = &gpu.quarantine {
            text.push_str(&format!("\nGPU {}: {}", gpu.index, quarantine_text(*since, reason)));
        }
    }
    if !spec(worker).gpu_links.is_empty() && worker.gpus.len() > 1 {
        text.push_str(&format!("\n\n{}", links_table(spec(worker))));
    }
    text
}

fn quarantine_text(since: u64, reason: &str) -> String {
    let separator = if reason.is_empty() { "" } else { ": " };
    format!("quarantined since revision {since}{separator}{reason}")
}

/// Formats the links between the GPUs as `nvidia-smi topo -m` does.
fn links_table(spec: &v1::WorkerSpec) -> String {
    let links: BTreeMap<_, _> = spec.gpu_links.iter().map(|l| ((l.a, l.b), &*l.link)).collect();
    let link = |a: u32, b: u32| match links.get(&(a.min(b), a.max(b))) {
        Some(link) => link,
        None if a == b => "X",
        None => "SYS",
    };
    let gpus = spec.gpus.iter().sorted_by_key(|gpu| gpu.index).collect_vec();
    let names = gpus.iter().map(|gpu| format!("GPU{}", gpu.index)).collect_vec();
    let header = [""].into_iter().chain(names.iter().map(String::as_str)).chain(["MODEL"]);
    let rows = gpus.iter().zip(&names).map(|(gpu, name)| {
        let links = gpus.iter().map(|other| link(gpu.index, other.index).to_string());
        [name.clone()].into_iter().chain(links).chain([none_as_dash(gpu.model.clone())]).collect()
    });
    table(&header.collect_vec(), rows)
}

/// Describes the number of voters that the cluster maintains automatically.
pub fn sizing_text(sizing: Option<&v1::Sizing>) -> String {
    let text = |sizing: &v1::Sizing| {
        let replace_after = Millis(sizing.replace_after_ms);
        Sizing { voters: sizing.voters, replace_after }.to_string()
    };
    sizing.map_or("not kept by the cluster (see `portwarden member size`)".into(), text)
}

pub fn members_table(members: &[v1::Member]) -> String {
    let header =
        ["ID", "NAME", "ROLE", "STATE", "ENDPOINT", "PEER ENDPOINT", "APPLIED", "LAG", "VERSION"];
    let known = |m: &v1::Member, n: u64| match m.state.as_str() {
        "unreachable" => "-".to_string(),
        _ => n.to_string(),
    };
    let state = |m: &v1::Member| match m.replaced_in_ms {
        // A pending member is unreachable because it has never been started.
        _ if m.pending => "pending".into(),
        Some(ms) => format!("{}, replaced in {}", m.state, age(ms)),
        None => m.state.clone(),
    };
    let rows = members.iter().map(|m| {
        vec![
            m.id.to_string(),
            none_as_dash(m.name.clone()),
            if m.spare { "spare".into() } else { m.role.clone() },
            state(m),
            none_as_dash(m.endpoint.clone()),
            m.peer_endpoint.clone(),
            known(m, m.applied),
            known(m, m.lag),
            none_as_dash(m.version.clone()),
        ]
    });
    table(&header, rows)
}
