//! Summarizes the results: medians over the rounds, ratios between the systems, tables and plots.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use itertools::Itertools as _;
use portwarden_loadgen::load::Report;
use serde::Serialize;

use super::agents::Agents;
use super::failover::LeaderMove;
use super::interfaces::Figure;
use super::jobs::Jobs;
use super::network::Latency;
use super::overload::Overload;
use super::queue::Queue;
use super::services::ServiceRates;
use super::slow_disks::{SERVED_WITHIN, Slow, SlowFailover};
use super::{Round, Workload};

/// The name of a ratio, and the two series that it divides. A series has one value for each round.
/// The name of a workload alone stands for its rate.
type Ratio = (&'static str, &'static str, &'static str);

/// The ratios of the first table, with their descriptions.
const SUMMARY: &[(&str, Ratio)] = &[
    (
        "rate of unary allocations, 64 clients, against the bare programs",
        ("allocate_rpc_vs_bare_64", "portwarden/allocate@64", "bare/call@64"),
    ),
    (
        "rate of unary allocations, 256 clients, against the bare programs",
        ("allocate_rpc_vs_bare_256", "portwarden/allocate@256", "bare/call@256"),
    ),
    (
        "rate of unary allocations, 64 clients, against etcd's put",
        ("allocate_rpc_vs_etcd_put_64", "portwarden/allocate@64", "etcd/put@64"),
    ),
    (
        "rate of unary allocations, 256 clients, against etcd's put",
        ("allocate_rpc_vs_etcd_put_256", "portwarden/allocate@256", "etcd/put@256"),
    ),
    (
        "rate of the Rust client's ordinary calls, 256 callers, against etcd's put",
        ("allocate_stream_vs_etcd_put_256", "portwarden/batch@256", "etcd/put@256"),
    ),
    (
        "rate of batches, 2 048 commands in flight, against etcd's put",
        ("allocate_stream_vs_etcd_put_2048", "portwarden/batch@2048", "etcd/put@2048"),
    ),
    (
        "rate on one worker, 64 clients, against one unreplicated PostgreSQL",
        ("allocate_hot_vs_postgres_64", "portwarden/hot@64", "postgres/hot@64"),
    ),
    (
        "rate of linearizable reads, 256 callers of the leader, against etcd",
        ("get_vs_etcd_256", "portwarden/get@256", "etcd/get@256"),
    ),
    (
        "the same with the callers spread over the nodes",
        ("get_spread_vs_etcd_256", "portwarden/get-spread@256", "etcd/get-spread@256"),
    ),
    (
        "processor time of the nodes for a unary allocation, 256 clients, against etcd's put",
        ("allocate_cpu_vs_etcd_256", "portwarden/allocate@256 cpu", "etcd/put@256 cpu"),
    ),
    (
        "the same for a linearizable read at the leader",
        ("get_cpu_vs_etcd_256", "portwarden/get@256 cpu", "etcd/get@256 cpu"),
    ),
    (
        "rate of allocations with JSON, 64 clients, against etcd's JSON gateway",
        ("allocate_json_vs_etcd_json_64", "portwarden/json-allocate@64", "etcd/json-put@64"),
    ),
    (
        "rate of allocations with JSON, 256 clients, against etcd's JSON gateway",
        ("allocate_json_vs_etcd_json_256", "portwarden/json-allocate@256", "etcd/json-put@256"),
    ),
    (
        "rate of allocations with JSON, 256 clients, against our unary gRPC",
        ("allocate_json_vs_rpc_256", "portwarden/json-allocate@256", "portwarden/allocate@256"),
    ),
    (
        "rate of reads with JSON, 256 callers of the leader, against etcd's JSON gateway",
        ("get_json_vs_etcd_json_256", "portwarden/json-get@256", "etcd/json-get@256"),
    ),
    (
        "rate of reads with JSON, 256 callers of the leader, against our unary gRPC",
        ("get_json_vs_rpc_256", "portwarden/json-get@256", "portwarden/get@256"),
    ),
    (
        "time without writes if the leader hangs, against etcd",
        ("stopped_vs_etcd", "portwarden stopped", "etcd stopped"),
    ),
    (
        "time of one caller, against etcd's put",
        ("ours_p50_1_vs_etcd", "portwarden/allocate@1 p50", "etcd/put@1 p50"),
    ),
    (
        "time of one caller with JSON, against etcd's JSON gateway",
        ("json_p50_1_vs_etcd_json", "portwarden/json-allocate@1 p50", "etcd/json-put@1 p50"),
    ),
    (
        "time of one caller, against the bare programs",
        ("ours_p50_1_vs_bare", "portwarden/allocate@1 p50", "bare/call@1 p50"),
    ),
    (
        "time of one call in Python, against Rust",
        ("python_p50_vs_rust_1", "python/sync@1 p50", "portwarden/allocate@1 p50"),
    ),
    (
        "rate of 64 asyncio callers, against Rust's unary calls",
        ("asyncio_vs_rust_64", "python/asyncio@64", "portwarden/allocate@64"),
    ),
    (
        "time from `run` to the program, against Slurm's `srun`",
        ("start_vs_slurm", "portwarden start", "slurm start"),
    ),
    (
        "time from `run` to the program, against task-spooler",
        ("start_vs_task_spooler", "portwarden start", "task-spooler start"),
    ),
    (
        "time between two queued jobs, against Slurm",
        ("hand_over_vs_slurm", "portwarden hand-over", "slurm hand-over"),
    ),
    (
        "time between two queued jobs, against task-spooler",
        ("hand_over_vs_task_spooler", "portwarden hand-over", "task-spooler hand-over"),
    ),
    (
        "time for an array of empty jobs, against Slurm",
        ("array_vs_slurm", "portwarden array", "slurm array"),
    ),
    (
        "time for an array of empty jobs, against task-spooler",
        ("array_vs_task_spooler", "portwarden array", "task-spooler array"),
    ),
];

const DETAILS: &[Ratio] = &[
    ("allocate_hot_vs_etcd_any_64", "portwarden/hot@64", "etcd/any@64"),
    ("allocate_hot_vs_etcd_txn_64", "portwarden/hot@64", "etcd/hot@64"),
    ("allocate_hot_stream_vs_etcd_any_64", "portwarden/hot-batch@64", "etcd/any@64"),
    ("allocate_hot_stream_vs_etcd_txn_64", "portwarden/hot-batch@64", "etcd/hot@64"),
    ("allocate_hot_stream_vs_postgres_64", "portwarden/hot-batch@64", "postgres/hot@64"),
    ("allocate_hot_pipelined_vs_etcd_txn_64", "portwarden/hot-batch@2048", "etcd/hot@64"),
    ("allocate_hot_pipelined_vs_postgres_64", "portwarden/hot-batch@2048", "postgres/hot@64"),
    ("select_vs_allocate_stream_2048", "portwarden/select@2048", "portwarden/batch@2048"),
    ("etcd_p50_vs_ours_1", "etcd/put@1 p50", "portwarden/allocate@1 p50"),
    ("etcd_p50_vs_ours_stream_1", "etcd/put@1 p50", "portwarden/batch@1 p50"),
    ("ours_p50_1_vs_fdatasync", "portwarden/allocate@1 p50", "fdatasync"),
    ("ours_p50_stream_1_vs_fdatasync", "portwarden/batch@1 p50", "fdatasync"),
    ("ours_p99_vs_p50_256", "portwarden/allocate@256 p99", "portwarden/allocate@256 p50"),
    ("bare_p50_1_vs_fdatasync", "bare/call@1 p50", "fdatasync"),
    ("bare_rpc_vs_etcd_put_64", "bare/call@64", "etcd/put@64"),
    ("bare_rpc_vs_etcd_put_256", "bare/call@256", "etcd/put@256"),
    ("bare_stream_vs_postgres_hot_64", "bare/batch@64", "postgres/hot@64"),
    ("bare_stream_vs_etcd_txn_64", "bare/batch@64", "etcd/hot@64"),
    ("bare_stream_vs_etcd_put_2048", "bare/batch@2048", "etcd/put@2048"),
    ("get_stream_vs_etcd_256", "portwarden/get-batch@256", "etcd/get@256"),
    ("get_stale_vs_etcd_256", "portwarden/get-stale@256", "etcd/get-stale@256"),
    ("allocate_json_vs_etcd_rpc_256", "portwarden/json-allocate@256", "etcd/put@256"),
    ("get_json_vs_etcd_rpc_256", "portwarden/json-get@256", "etcd/get@256"),
    ("etcd_failover_vs_ours", "etcd killed", "portwarden killed"),
    ("etcd_stopped_vs_ours", "etcd stopped", "portwarden stopped"),
];

/// Whether the first table needs this workload.
pub fn is_in_summary(workload: &str) -> bool {
    let mut series = SUMMARY.iter().flat_map(|(_, (_, ours, theirs))| [ours, theirs]);
    series.any(|series| series.trim_end_matches(" p50") == workload)
}

#[derive(Debug, Default, Serialize)]
pub struct Results {
    pub commit: String,
    pub machine: String,
    pub rounds: u32,
    pub seconds_a_round: u64,
    /// Median time of `fdatasync` after an append of 4 KiB, measured before each round on the disk
    /// that all systems use.
    pub fdatasync_ms: f64,
    pub rows: Vec<Summary>,
    /// Milliseconds from the loss of the leader to the next successful write. The leader's process
    /// was killed (`failover_ms`) or suspended (`stopped_ms`).
    pub failover_ms: Failovers,
    pub stopped_ms: Failovers,
    pub leader_move: LeaderMove,
    pub slow_disks: Vec<SlowFailover>,
    pub overload: Vec<Overload>,
    pub network: Vec<Latency>,
    pub jobs: Vec<Jobs>,
    pub agents: Option<Agents>,
    pub queue: Option<Queue>,
    pub services: Vec<ServiceRates>,
    pub interfaces: Vec<Figure>,
    #[serde(skip)]
    series: BTreeMap<String, Vec<f64>>,
    /// Each ratio is computed for each round. This is the median over the rounds.
    pub ratios: BTreeMap<&'static str, f64>,
}

/// The result of one workload on one system. Rates are operations per second.
#[derive(Debug, Serialize)]
pub struct Summary {
    pub system: String,
    pub workload: String,
    pub clients: u32,
    pub what: String,
    pub median_per_second: f64,
    pub min_per_second: f64,
    pub max_per_second: f64,
    pub ports_per_second: f64,
    /// Medians of the latency over the rounds. In batches, a call has many commands.
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// The processor time of all nodes for one operation, for portwarden and etcd.
    pub processor_us: Option<f64>,
    pub errors: u64,
    pub example_error: Option<String>,
}

#[derive(Debug, Default, Serialize)]
pub struct Failovers {
    pub portwarden: Vec<f64>,
    pub etcd: Vec<f64>,
}

pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn processor_us(rounds: &[Round]) -> Option<Vec<f64>> {
    rounds.iter().map(|round| round.processor_us).collect()
}

impl Summary {
    fn of(workload: &Workload, rounds: &[Round]) -> Summary {
        let Workload { system, name: workload, clients, what } = *workload;
        let reports = rounds.iter().map(|round| &round.report).collect_vec();
        let rates = || reports.iter().map(|report| report.operations_per_second);
        let latency = |at: fn(&Report) -> f64| median(reports.iter().copied().map(at));
        Summary {
            system: system.into(),
            workload: workload.into(),
            clients,
            what: what.into(),
            median_per_second: median(rates()),
            min_per_second: rates().fold(f64::INFINITY, f64::min),
            max_per_second: rates().fold(0.0, f64::max),
            ports_per_second: latency(|report| report.ports_per_second),
            p50_ms: latency(|report| report.latency["all"].p50_ms),
            p99_ms: latency(|report| report.latency["all"].p99_ms),
            processor_us: processor_us(rounds).map(median),
            errors: reports.iter().map(|report| report.errors).sum(),
            example_error: reports.iter().find_map(|report| report.example_error.clone()),
        }
    }
}

impl Results {
    pub fn begin(rounds: u32, seconds_a_round: u64) -> Results {
        Results {
            commit: output("git", &["describe", "--always", "--dirty"]),
            machine: machine(),
            rounds,
            seconds_a_round,
            ..Results::default()
        }
    }

    /// Measures how long the disk itself takes for a sync.
    pub fn probe(&mut self, dir: &Path) -> anyhow::Result<()> {
        let path = dir.join("fdatasync");
        let mut file = fs::File::create(&path)?;
        let mut times = Vec::new();
        for _ in 0..100 {
            file.write_all(&[7; 4096])?;
            let began = Instant::now();
            file.sync_data()?;
            times.push(began.elapsed().as_secs_f64() * 1000.0);
        }
        fs::remove_file(&path)?;
        let rounds = self.series.entry("fdatasync".into()).or_default();
        rounds.push(median(times));
        self.fdatasync_ms = median(rounds.iter().copied());
        Ok(())
    }

    /// Adds a workload, with its report of each round.
    pub fn add(&mut self, workload: &Workload, rounds: &[Round]) {
        self.rows.push(Summary::of(workload, rounds));
        self.series.extend(processor_us(rounds).map(|us| (format!("{workload} cpu"), us)));
        let mut add = |suffix, value: fn(&Report) -> f64| {
            let values = rounds.iter().map(|round| value(&round.report));
            self.series.insert(format!("{workload}{suffix}"), values.collect());
        };
        add("", |report| report.operations_per_second);
        add(" p50", |report| report.latency["all"].p50_ms);
        add(" p99", |report| report.latency["all"].p99_ms);
    }

    /// The ratio in each round, in ascending order. `None` unless both sides were measured.
    fn by_round(&self, (_, ours, theirs): &Ratio) -> Option<Vec<f64>> {
        let pairs = self.series.get(*ours)?.iter().zip(self.series.get(*theirs)?);
        let ratios = pairs.map(|(ours, theirs)| ours / theirs).sorted_by(f64::total_cmp);
        Some(ratios.collect_vec()).filter(|ratios| !ratios.is_empty())
    }

    /// Computes the ratios for which both sides were measured.
    pub fn finish(&mut self) {
        for (loss, times) in [("killed", &self.failover_ms), ("stopped", &self.stopped_ms)] {
            self.series.insert(format!("portwarden {loss}"), times.portwarden.clone());
            self.series.insert(format!("etcd {loss}"), times.etcd.clone());
        }
        for Jobs { system, start_ms, hand_over_ms, array_ms } in &self.jobs {
            self.series.insert(format!("{system} start"), start_ms.clone());
            self.series.insert(format!("{system} hand-over"), hand_over_ms.clone());
            self.series.insert(format!("{system} array"), array_ms.clone());
        }
        let all = SUMMARY.iter().map(|(_, ratio)| ratio).chain(DETAILS);
        let ratios = all.filter_map(|ratio| Some((ratio.0, median(self.by_round(ratio)?))));
        self.ratios = ratios.collect();
    }

    /// The result as Markdown. It leaves out the parts that were not measured.
    pub fn text(&self) -> String {
        let machine = format!(
            "{}; commit {}; {} rounds of {} s",
            self.machine, self.commit, self.rounds, self.seconds_a_round
        );
        let row =
            |what: &str, ratio| Some(format!("{what} | {}", spread(&self.by_round(ratio)?, 2)));
        let jobs = self.jobs.iter().map(|Jobs { system, start_ms, hand_over_ms, array_ms }| {
            let cells = [spread(start_ms, 1), spread(hand_over_ms, 1), spread(array_ms, 0)];
            format!("{system} | {}", cells.join(" | "))
        });
        let sections = [
            Some(machine),
            table(
                "work | ratio (min–max)",
                SUMMARY.iter().filter_map(|(what, ratio)| row(what, ratio)),
            ),
            self.workloads_text(),
            table("system | start, ms | hand-over, ms | array, ms", jobs),
            table(
                "ratio | value (min–max)",
                DETAILS.iter().filter_map(|ratio| row(ratio.0, ratio)),
            ),
            self.failovers_text(),
            slow_disks_text(&self.slow_disks),
            overload_text(&self.overload),
            network_text(&self.network),
            self.agents.as_ref().and_then(agents_text),
            self.queue.as_ref().and_then(queue_text),
            services_text(&self.services),
            table(
                "interface | value (min–max)",
                self.interfaces.iter().map(|it| format!("{} | {}", it.what, spread(&it.rounds, 2))),
            ),
        ];
        sections.into_iter().flatten().join("\n\n")
    }

    fn workloads_text(&self) -> Option<String> {
        let rows = self.rows.iter().map(|row| {
            let Summary { system, workload, clients, p50_ms, p99_ms, errors, .. } = row;
            let rate = spread(&[row.min_per_second, row.median_per_second, row.max_per_second], 0);
            let us = row.processor_us.map_or("-".into(), |us| format!("{us:.1}"));
            format!(
                "{system} | {workload} | {clients} | {rate} | {p50_ms:.2} | {p99_ms:.2} | {us} | \
                 {errors}"
            )
        });
        let head = "system | workload | clients | per second (min–max) | p50 ms | p99 ms | \
                    processor µs | errors";
        Some(format!(
            "{}\n\nAn fdatasync of 4 KiB takes {:.2} ms.",
            table(head, rows)?,
            self.fdatasync_ms
        ))
    }

    fn failovers_text(&self) -> Option<String> {
        self.failover_ms.etcd.first()?;
        let list = |times: &[f64]| {
            times.iter().map(|ms| format!("{ms:.0}")).collect::<Vec<_>>().join(", ")
        };
        let LeaderMove { moves, requests, failed, longest_stall_ms, longest_without_ms } =
            &self.leader_move;
        Some(format!(
            "Leader killed, ms until the next successful write: portwarden {}; etcd {}. Leader \
             suspended: portwarden {}; etcd {}.\n\
             Leader moved {moves} times under {requests} requests: {failed} failed, the longest \
             took {longest_stall_ms:.0} ms ({longest_without_ms:.0} ms without moves).",
            list(&self.failover_ms.portwarden),
            list(&self.failover_ms.etcd),
            list(&self.stopped_ms.portwarden),
            list(&self.stopped_ms.etcd),
        ))
    }

    /// Writes a bar chart of the throughput by system and workload, on a logarithmic scale.
    pub fn plot(&self, dir: &Path) -> anyhow::Result<()> {
        const LEFT: f64 = 230.0;
        const WIDTH: f64 = 520.0;
        const BAR: f64 = 20.0;
        let most = self.rows.iter().map(|row| row.max_per_second).fold(10.0, f64::max).log10();
        let at = |rate: f64| (rate.max(1.0).log10() / most) * WIDTH;
        let height = 40.0 + BAR * self.rows.len() as f64;
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{}\" height=\"{}\" \
             font-family=\"sans-serif\" font-size=\"12\">\n\
             <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
             <text x=\"10\" y=\"18\">operations per second, median and range of {} rounds, \
             logarithmic</text>\n",
            LEFT + WIDTH + 90.0,
            height + 10.0,
            self.rounds
        );
        for (i, row) in self.rows.iter().enumerate() {
            let y = 30.0 + BAR * i as f64;
            let colour = match row.system.as_str() {
                "portwarden" => "#2b6cb0",
                "etcd" => "#9f7aea",
                _ => "#718096",
            };
            let (low, high) = (at(row.min_per_second), at(row.max_per_second));
            let _ = write!(
                svg,
                "<text x=\"{}\" y=\"{}\" text-anchor=\"end\">{} {} × {}</text>\n\
                 <rect x=\"{LEFT}\" y=\"{y}\" width=\"{:.1}\" height=\"14\" fill=\"{colour}\"/>\n\
                 <line x1=\"{:.1}\" x2=\"{:.1}\" y1=\"{}\" y2=\"{}\" stroke=\"black\"/>\n\
                 <text x=\"{:.1}\" y=\"{}\">{:.0}</text>\n",
                LEFT - 8.0,
                y + 12.0,
                row.system,
                row.workload,
                row.clients,
                at(row.median_per_second),
                LEFT + low,
                LEFT + high,
                y + 7.0,
                y + 7.0,
                LEFT + high + 6.0,
                y + 12.0,
                row.median_per_second
            );
        }
        svg.push_str("</svg>\n");
        fs::create_dir_all(dir)?;
        fs::write(dir.join("throughput.svg"), svg)?;
        Ok(())
    }
}

/// Formats values as "median (min–max)".
fn spread(values: &[f64], digits: usize) -> String {
    let (min, max) = values.iter().copied().minmax().into_option().unwrap_or_default();
    format!("{:.digits$} ({min:.digits$}–{max:.digits$})", median(values.iter().copied()))
}

/// A table in Markdown, or `None` without rows. ` | ` separates the cells of the head and of each
/// row.
fn table(head: &str, rows: impl IntoIterator<Item = String>) -> Option<String> {
    let rows = rows.into_iter().map(|row| format!("\n| {row} |")).join("");
    let rule = "|---".repeat(head.split(" | ").count());
    (!rows.is_empty()).then(|| format!("| {head} |\n{rule}|{rows}"))
}

fn slow_disks_text(rows: &[SlowFailover]) -> Option<String> {
    let seconds = |rounds: &[Option<f64>]| {
        let mut rounds = rounds.iter().map(|round| match round {
            Some(ms) => format!("{:.1}", ms / 1000.0),
            None => format!("over {}", SERVED_WITHIN.as_secs()),
        });
        rounds.join(", ")
    };
    let rows = rows.iter().map(|SlowFailover { sync_ms, slow, portwarden_ms, etcd_ms }| {
        let slow = match slow {
            Slow::OneFollower => "one follower",
            Slow::AllNodes => "all nodes",
        };
        format!("{slow} | {sync_ms} ms | {} | {}", seconds(portwarden_ms), seconds(etcd_ms))
    });
    let table = table("slow disks | sync | portwarden, s | etcd, s", rows)?;
    Some(format!("From a killed leader to the next write, in each round:\n\n{table}"))
}

fn overload_text(rows: &[Overload]) -> Option<String> {
    let rows = rows.iter().map(|Overload { busy_threads, seconds, elections, longest_call_ms }| {
        format!("{busy_threads} | {seconds:.0} | {elections} | {longest_call_ms:.0}")
    });
    table("busy threads | seconds | needless elections | longest call, ms", rows)
}

fn network_text(rows: &[Latency]) -> Option<String> {
    let rows = rows.iter().map(|Latency { round_trip_ms, what, portwarden_ms, etcd_ms }| {
        let ratios = portwarden_ms.iter().zip(etcd_ms).map(|(ours, etcd)| ours / etcd);
        let ratio = spread(&ratios.collect_vec(), 2);
        let [ours, etcd] = [portwarden_ms, etcd_ms].map(|rounds| median(rounds.iter().copied()));
        format!("{round_trip_ms} ms | {what} | {ours:.1} | {etcd:.1} | {ratio}")
    });
    table("round trip | callers | portwarden, p50 ms | etcd, p50 ms | ratio (min–max)", rows)
}

fn agents_text(agents: &Agents) -> Option<String> {
    let Agents { agents, seconds, reports, failed, lost, without, with } = agents;
    let rows = [(0, without), (*agents, with)].map(|(agents, nodes)| {
        let each = |values: &[f64]| values.iter().map(|value| format!("{value:.0}")).join(", ");
        let loads = nodes.allocations.iter().map(|report| {
            let all = &report.latency["all"];
            format!("{:.0}, {:.2}, {:.2}", report.operations_per_second, all.p50_ms, all.p99_ms)
        });
        let (cpu, memory) = (each(&nodes.cpu_percent), each(&nodes.resident_mib));
        format!("{agents} | {cpu} | {memory} | {}", loads.format(" | "))
    });
    let head = "agents | % of a core, leader first | resident MiB | 1 caller: per second, p50 ms, \
                p99 ms | 64 callers";
    Some(format!(
        "{}\n\nThe agents sent {reports} reports in {seconds:.0} s. {failed} of their calls \
         failed, and {lost} workers were lost.",
        table(head, rows)?
    ))
}

fn queue_text(queue: &Queue) -> Option<String> {
    let Queue { workers, waiting, ports_per_second, jobs_per_second } = queue;
    let rows = [
        ("allocations and releases of ports, on a full fleet", ports_per_second),
        ("jobs, on an empty fleet and on a full one", jobs_per_second),
    ];
    let rows = rows.map(|(what, [without, with])| {
        format!("{what} | {without:.0} | {with:.0} | {:.2}", with / without)
    });
    table(&format!("per second, {workers} workers | no queue | {waiting} waiting | ratio"), rows)
}

fn services_text(tables: &[ServiceRates]) -> Option<String> {
    let rows = tables.iter().map(|rates| {
        let ServiceRates { servers, other_allocations, reconcile_per_second, list_per_second } =
            rates;
        let costs = list_per_second.iter().zip(reconcile_per_second).map(|(list, own)| list / own);
        let [reconciles, lists] = [reconcile_per_second, list_per_second].map(|of| spread(of, 0));
        let cost = spread(&costs.collect_vec(), 2);
        format!("{servers} | {other_allocations} | {reconciles} | {lists} | {cost}")
    });
    table("servers | other allocations | Reconcile/s | List/s | cost in Lists", rows)
}

fn output(program: &str, args: &[&str]) -> String {
    let run = Command::new(program).args(args).output();
    run.map(|out| String::from_utf8_lossy(&out.stdout).trim().to_string()).unwrap_or_default()
}

fn machine() -> String {
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split(": ").nth(1));
    format!("{cpus} cores, {}, Linux {}", model.unwrap_or("unknown"), output("uname", &["-r"]))
}
