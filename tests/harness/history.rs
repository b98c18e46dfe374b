//! The history of a run: every request, response, watch message and fault, in the order in which
//! the test process saw them.
//!
//! A history file contains one JSON object per line, each a [`Record`]. The first one is the
//! [`Header`]. `at` is the time in nanoseconds since the start of the run, on one monotonic clock.
//! A request is an `Invoke` record and, later, one record with its end:
//!
//! - `Ok` or `Refused`: the response of the table.
//! - `Fail`: the cluster certainly did not execute the request.
//! - `Unknown`, or no record at all: the cluster may have executed the request, or may still
//!   execute it.
//!
//! [`Recorder`] writes the file during a run. [`History`] is the parsed form that the checker
//! reads.

use std::collections::BTreeMap;
use std::io::{BufRead, BufWriter, Write};
use std::path::Path;
use std::time::Instant;

use parking_lot::Mutex;
use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use serde::{Deserialize, Serialize};
use tonic::Status;
use tonic_types::StatusExt as _;

pub type Nanos = u64;

/// A line of a history file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "record", rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "about half of them are Ok")]
pub enum Record {
    Header(Header),
    Invoke {
        at: Nanos,
        op: u64,
        process: u32,
        /// The name of the caller. Empty if it has no identity.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        caller: String,
        /// The client library repeats the request if its outcome is unknown, so it may be executed
        /// more than once.
        #[serde(default)]
        repeats: bool,
        request: Request,
    },
    Ok {
        at: Nanos,
        op: u64,
        response: Response,
    },
    Refused {
        at: Nanos,
        op: u64,
        code: i32,
        /// The type of the failed precondition, or else that of the resource, or else the reason.
        #[serde(default)]
        detail: String,
        message: String,
    },
    Fail {
        at: Nanos,
        op: u64,
        why: String,
    },
    Unknown {
        at: Nanos,
        op: u64,
        why: String,
    },
    /// A watch begins at revision `from`. It ends when the same watcher begins another one.
    WatchBegins {
        at: Nanos,
        watcher: u32,
        endpoint: String,
        from: u64,
        /// Filter of the watch: only events that concern this worker. Empty: all events.
        #[serde(default)]
        worker: String,
    },
    Watched {
        at: Nanos,
        watcher: u32,
        message: v1::WatchResponse,
    },
    /// The process of an instance listens on its port. `Closed` follows when the process has ended.
    Listens {
        at: Nanos,
        name: String,
        token: u64,
        worker: String,
        port: u32,
    },
    Closed {
        at: Nanos,
        name: String,
        token: u64,
        worker: String,
        port: u32,
    },
    /// A digest of the local table of one node at a revision.
    Copy {
        at: Nanos,
        node: u64,
        revision: u64,
        digest: String,
    },
    /// A node exited because its table differs from that of the other nodes.
    Differs {
        at: Nanos,
        node: u64,
        why: String,
    },
    /// The cluster was bootstrapped at this feature level. Without this record, it has the highest.
    FirstLevel {
        at: Nanos,
        level: u32,
    },
    /// An operator begins to raise the feature level.
    RaisesLevel {
        at: Nanos,
        level: u32,
    },
    /// A node exited on its own.
    Ended {
        at: Nanos,
        node: u64,
        code: i32,
    },
    /// A description of a fault, for human readers. The checker ignores it.
    Fault {
        at: Nanos,
        what: String,
    },
    /// A fault that began at `from` has ended. The report shades this time.
    Injected {
        from: Nanos,
        at: Nanos,
        kind: String,
        what: String,
    },
    /// A majority of the voters has been healthy since `from`, and has received writes.
    MustServe {
        from: Nanos,
        at: Nanos,
    },
    /// A majority of the voters can sync and reach each other, so a release of this allocation must
    /// be acknowledged in time.
    MustRelease {
        at: Nanos,
        name: String,
        within_ms: u64,
    },
    /// The leader in the status of a node. `None` if the node names none, or does not respond.
    Follows {
        at: Nanos,
        endpoint: String,
        leader: Option<u64>,
    },
    /// At some moment since `from`, a node led in this term, and reached a quorum.
    Leads {
        from: Nanos,
        at: Nanos,
        node: u64,
        term: u64,
    },
    /// The process of a node starts.
    Starts {
        at: Nanos,
        node: u64,
    },
    /// A node was restarted after `status --check --members` had passed.
    Restarted {
        at: Nanos,
        node: u64,
        /// Describes the service that did not return in time, if any.
        outage: Option<String>,
    },
    /// An operator starts `recover`, which replaces all tokens.
    Recovers {
        at: Nanos,
    },
    /// The run has ended early, because the cluster failed one of its steps.
    Aborted {
        at: Nanos,
        why: String,
    },
    /// All faults have ended.
    Healed {
        at: Nanos,
    },
    /// Every node serves reads and writes again.
    Available {
        at: Nanos,
    },
    /// All allocations were released: the table must be empty from now on.
    Emptied {
        at: Nanos,
    },
}

impl Record {
    pub fn refused(at: Nanos, op: u64, status: &Status) -> Record {
        let details = status.get_error_details();
        let violation = details.precondition_failure().and_then(|all| all.violations.first());
        let detail = violation
            .map(|violation| &violation.r#type)
            .or(details.resource_info().map(|info| &info.resource_type))
            .or(details.error_info().map(|info| &info.reason));
        Record::Refused {
            at,
            op,
            code: status.code() as i32,
            detail: detail.cloned().unwrap_or_default(),
            message: status.message().into(),
        }
    }
}

/// The parameters of a run that the checker needs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Header {
    /// The command that repeats the run.
    pub command: String,
    pub seed: u64,
    /// The table was empty at the start, and the history contains all requests of clients. Only
    /// then can the checker replay the history.
    pub complete: bool,
    /// The default confirmation deadline of the servers, in milliseconds.
    pub confirm_within_ms: u64,
    /// Maximum time from `Healed` to `Available`, in milliseconds.
    pub available_within_ms: u64,
    /// The size with which the nodes were started, if any. The leader stores it in the table, which
    /// takes one revision.
    pub initial_size: Option<ClusterSize>,
}

/// The values of `serve --voters` and `--replace-after`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ClusterSize {
    pub voters: u32,
    pub replace_after_ms: u64,
}

/// How a request ended. The module documentation explains the variants.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "almost all are Ok")]
pub enum End {
    Ok(Response),
    Refused { code: i32, detail: String, message: String },
    Fail,
    Unknown,
}

/// A request with its end.
#[derive(Debug, Clone, PartialEq)]
pub struct Op {
    pub id: u64,
    pub process: u32,
    pub caller: String,
    pub repeats: bool,
    pub request: Request,
    pub invoked: Nanos,
    /// Time of the end; [`Nanos::MAX`] without a response.
    pub returned: Nanos,
    pub end: End,
}

/// A watch, with the messages that it delivered.
#[derive(Debug, Clone, PartialEq)]
pub struct Stream {
    pub watcher: u32,
    pub endpoint: String,
    pub from: u64,
    pub worker: String,
    /// The messages, each with the time of its arrival.
    pub messages: Vec<(Nanos, v1::WatchResponse)>,
}

/// A parsed history.
#[derive(Debug, Clone, PartialEq)]
pub struct History {
    pub header: Header,
    /// All requests, in the order of their start.
    pub ops: Vec<Op>,
    pub streams: Vec<Stream>,
    /// All records, in the order of the file.
    pub records: Vec<Record>,
}

impl History {
    pub fn read(path: &Path) -> Result<History, String> {
        let file = std::fs::File::open(path).map_err(|e| format!("{}: {e}", path.display()))?;
        let mut records = Vec::new();
        for (at, line) in std::io::BufReader::new(file).lines().enumerate() {
            let line = line.map_err(|e| format!("{}: {e}", path.display()))?;
            let record = serde_json::from_str(&line)
                .map_err(|e| format!("{}:{}: {e}", path.display(), at + 1))?;
            records.push(record);
        }
        History::new(records)
    }

    /// Groups the records by request and by watch. Fails if they contradict each other, for example
    /// if a request ends twice.
    pub fn new(records: Vec<Record>) -> Result<History, String> {
        let Some(Record::Header(header)) = records.first() else {
            return Err("a history must start with a header".into());
        };
        let header = header.clone();
        let mut ops: Vec<Op> = Vec::new();
        let mut places = BTreeMap::new();
        let mut streams: Vec<Stream> = Vec::new();
        let mut open: BTreeMap<u32, usize> = BTreeMap::new();
        for record in &records {
            match record.clone() {
                Record::Invoke { at, op, process, caller, repeats, request } => {
                    if places.insert(op, ops.len()).is_some() {
                        return Err(format!("op {op} starts twice"));
                    }
                    let (id, invoked, returned, end) = (op, at, Nanos::MAX, End::Unknown);
                    let op = Op { id, process, caller, repeats, request, invoked, returned, end };
                    ops.push(op);
                }
                Record::Ok { at, op, response } => {
                    finish(&mut ops, &places, op, at, End::Ok(response))?;
                }
                Record::Refused { at, op, code, detail, message } => {
                    finish(&mut ops, &places, op, at, End::Refused { code, detail, message })?;
                }
                Record::Fail { at, op, .. } => finish(&mut ops, &places, op, at, End::Fail)?,
                Record::WatchBegins { watcher, endpoint, from, worker, .. } => {
                    open.insert(watcher, streams.len());
                    streams.push(Stream { watcher, endpoint, from, worker, messages: Vec::new() });
                }
                Record::Watched { at, watcher, message } => {
                    let stream = open.get(&watcher).ok_or("a watch message without a watch")?;
                    streams[*stream].messages.push((at, message));
                }
                _ => {}
            }
        }
        Ok(History { header, ops, streams, records })
    }
}

/// Sets the end of a request.
fn finish(
    ops: &mut [Op],
    places: &BTreeMap<u64, usize>,
    id: u64,
    at: Nanos,
    end: End,
) -> Result<(), String> {
    let place = places.get(&id).ok_or_else(|| format!("op {id} ends but never started"))?;
    let op = &mut ops[*place];
    if op.returned != Nanos::MAX {
        return Err(format!("op {id} ends twice"));
    }
    (op.returned, op.end) = (at, end);
    Ok(())
}

/// Writes a history file during a run. All threads of the run share one recorder.
pub struct Recorder {
    began: Instant,
    out: Mutex<Out>,
}

struct Out {
    file: BufWriter<std::fs::File>,
    next_op: u64,
    successes: usize,
    /// Time of the last record, in nanoseconds.
    last: Nanos,
}

impl Recorder {
    pub fn create(path: &Path, header: Header) -> std::io::Result<Recorder> {
        let file = BufWriter::new(std::fs::File::create(path)?);
        let out = Mutex::new(Out { file, next_op: 1, successes: 0, last: 0 });
        let recorder = Recorder { began: Instant::now(), out };
        recorder.put(|_| Record::Header(header));
        Ok(recorder)
    }

    fn out(&self) -> parking_lot::MutexGuard<'_, Out> {
        self.out.lock()
    }

    /// The current time in nanoseconds since the start. The caller holds the lock, and two records
    /// never get the same time, so the order of the lines is the order of the times.
    fn now(&self, out: &mut Out) -> Nanos {
        out.last = (out.last + 1).max(self.began.elapsed().as_nanos() as Nanos);
        out.last
    }

    /// The time that a record would get now.
    pub fn elapsed(&self) -> Nanos {
        self.now(&mut self.out())
    }

    /// The number of requests that have succeeded so far.
    pub fn successes(&self) -> usize {
        self.out().successes
    }

    /// Appends the record that `record` returns for the current time.
    pub fn put(&self, record: impl FnOnce(Nanos) -> Record) {
        let mut out = self.out();
        let at = self.now(&mut out);
        out.write(&record(at));
    }

    /// Appends the start of a request, and returns its number.
    pub fn invoke(&self, process: u32, caller: &str, repeats: bool, request: Request) -> u64 {
        let mut out = self.out();
        let op = out.next_op;
        out.next_op += 1;
        let (at, caller) = (self.now(&mut out), caller.into());
        out.write(&Record::Invoke { at, op, process, caller, repeats, request });
        op
    }

    /// Appends a description of a fault.
    pub fn fault(&self, what: impl Into<String>) {
        let what = what.into();
        self.put(|at| Record::Fault { at, what });
    }

    pub fn flush(&self) {
        let flushed = self.out().file.flush();
        flushed.expect("the history can be written");
    }
}

impl Out {
    fn write(&mut self, record: &Record) {
        self.successes += usize::from(matches!(record, Record::Ok { .. }));
        serde_json::to_writer(&mut self.file, record).expect("the history can be written");
        self.file.write_all(b"\n").expect("the history can be written");
    }
}
