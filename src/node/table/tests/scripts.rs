//! Runs the scripts in `scripts/`, in which each input stands beside its output (see the crate
//! `goldenscript`).
//!
//! Every file in that directory is a script, and starts with an empty table. To write one, leave
//! the output after `---` empty, run `UPDATE_GOLDENFILES=1 cargo test -p portwarden-table scripts`,
//! and review the result.
//!
//! [`Line`] is the syntax. In addition:
//!
//! - `!` marks a command that must be refused, and `(…)` hides the output of one that only prepares
//!   the table.
//! - The prefix `leader:` sends a command as the leader instead of an operator. The prefixes
//!   `agent:` and `operator:` send it as an identified caller with this role. `unix_ann:` is the
//!   Unix user ann. Any other prefix is the name of a scheduler.
//! - The tag `[gang]` keeps the claim of an `allocate`, and sends it together with that of the next
//!   one. The tag `[for_good]` makes a `release` or a `stop` one for good.
//!
//! Each command passes the checks of [`Table`]. It prints its outcome, and below it the revision
//! and the events. The events of the `Dispatch` commands that follow it come next.

use std::error::Error;
use std::fmt::Write as _;
use std::sync::Arc;

use goldenscript::Context;
use portwarden_identity::CertificateId;

use super::*;

/// More commands `Dispatch` after one line mean that a head changes back and forth.
const DISPATCHES_MAX: u32 = 100;

/// A line of a script. A command has the name of its [`Command::kind`]. A missing `token` is the
/// current one, and a missing `version` turns the check off.
#[derive(goldenscript::Command)]
enum Line {
    /// The range `service` begins at port 40000. `boot` gives the worker an agent. `gpus` adds GPUs
    /// with 80 GiB.
    RegisterWorker {
        name: String,
        #[arg(key)]
        ports: u16,
        #[arg(key)]
        gpu_gib: Option<u64>,
        #[arg(key)]
        boot: Option<String>,
        #[arg(key, optional)]
        gpus: usize,
        #[arg(key, optional)]
        model: String,
        #[arg(key, optional)]
        cpus: u32,
        #[arg(key, optional)]
        memory_gib: u64,
        /// The GPUs have unified memory.
        #[arg(key, optional)]
        unified: bool,
    },
    SetWorkerPhase(String, String),
    VerifyWorker(String),
    /// `labels` is a list such as `"a=1,b=2"`. `first_port` moves the range `service`, which then
    /// has 10 ports.
    UpdateWorker {
        name: String,
        #[arg(key)]
        labels: Option<String>,
        #[arg(key)]
        address: Option<String>,
        #[arg(key)]
        advertise: Option<String>,
        #[arg(key)]
        first_port: Option<u16>,
    },
    CreateJoinToken(String),
    RevokeAccessToken(String),
    /// A fingerprint is one repeated byte. Without `node`, the machine is only a worker.
    RecordCertificates {
        name: String,
        #[arg(key)]
        machine: String,
        #[arg(key)]
        node: Option<u8>,
        #[arg(key)]
        client: u8,
        #[arg(key)]
        token: Option<String>,
    },
    RevokeCertificates(String),
    /// Adds a member with this id and this certificate to the membership.
    Member(u64, String),
    /// Prints whether the cluster accepts a certificate with this name and fingerprint.
    Accepts(String, u8),
    /// Without `worker`, the claim selects among all workers. `port` requests a specific port, and
    /// `gpus` whole GPUs. `wait` is the waiting lease.
    Allocate {
        name: String,
        #[arg(key)]
        worker: Option<String>,
        #[arg(key)]
        ports: Option<u32>,
        #[arg(key)]
        port: Option<u16>,
        #[arg(key)]
        gpu_gib: Option<u64>,
        #[arg(key)]
        lease: Option<u64>,
        #[arg(key)]
        uid: Option<String>,
        #[arg(key)]
        slot: Option<String>,
        #[arg(key, optional)]
        distinct: bool,
        #[arg(key, optional)]
        spread: bool,
        /// A list such as `"a=1,b=2"`.
        #[arg(key)]
        labels: Option<String>,
        #[arg(key)]
        gpus: Option<u32>,
        #[arg(key)]
        model: Option<String>,
        #[arg(key)]
        wait: Option<u64>,
        #[arg(key, optional)]
        priority: i32,
        #[arg(key, optional)]
        preemptible: bool,
        #[arg(key, optional)]
        placeholder: bool,
        #[arg(key, optional)]
        moves: bool,
        #[arg(key)]
        time: Option<String>,
        /// The claim is that of a `run` with this pid.
        #[arg(key)]
        run: Option<u32>,
        /// The claim is that of a job of the array `sweep`, in this generation.
        #[arg(key)]
        job: Option<u64>,
        #[arg(key, optional)]
        handover: bool,
        #[arg(key, optional)]
        hold: bool,
        /// A worker such as `w`, or one of its GPUs, as in `"w:1"`.
        #[arg(key)]
        exclude: Option<String>,
        #[arg(key, optional)]
        cpus: u32,
        #[arg(key, optional)]
        memory_gib: u64,
        /// Sends the command `Replace` for this server instead.
        #[arg(key)]
        replaces: Option<String>,
        #[arg(key)]
        instead_of: Option<String>,
        /// Requests a server with this many ranks.
        #[arg(key)]
        nodes: Option<u32>,
    },
    CollectRank(String, #[arg(key = "lease")] u64, #[arg(key = "final_ports")] Option<bool>),
    Collect(String, #[arg(key = "lease")] u64, #[arg(key = "pid")] u32),
    StopArray(String),
    Evict(String),
    /// Lets this much time pass, such as `"90m"`. Only the last tick is shown.
    Wait(String),
    /// One tick, from this value of the clock.
    Tick(#[arg(key = "from_s")] u64, #[arg(key = "elapsed_s")] u64),
    Update(String, #[arg(key = "time")] Option<String>, #[arg(key = "priority")] Option<i32>),
    /// `idle` is a list of allocations with commas.
    StopIdle(String, #[arg(key = "idle")] String),
    /// Warns an allocation about its idle GPUs.
    SetNotice(String),
    Cancel(String),
    MarkOverdue(String),
    QuarantineGpus(String, u32),
    /// Without an owner, this sets the default quota.
    SetQuota {
        #[arg(key)]
        owner: Option<String>,
        #[arg(key)]
        gpus: Option<u64>,
        #[arg(key)]
        gpu_gib: Option<u64>,
        #[arg(key)]
        ports: Option<u64>,
        #[arg(key)]
        cpus: Option<u64>,
        #[arg(key)]
        memory_gib: Option<u64>,
        #[arg(key)]
        max_priority: Option<i32>,
        #[arg(key)]
        max_waiting: Option<u64>,
        #[arg(key)]
        max_time: Option<String>,
        #[arg(key)]
        max_idle: Option<String>,
        #[arg(key)]
        max_grace: Option<String>,
    },
    /// `members` is a list with commas.
    SetTeam(String, #[arg(key = "members")] String),
    /// Prints the waiting requests in their order, with the reasons as of two hours later.
    Queue,
    /// Prints whether a claim for this many GPUs fits on each worker.
    Explain(#[arg(key = "gpus")] u32),
    /// Replaces the table with the one that its snapshot contains.
    Restart,
    Confirm(
        String,
        #[arg(key = "token")] Option<u64>,
        #[arg(key = "lease")] Option<u64>,
        #[arg(key = "ready")] Option<bool>,
    ),
    Attach {
        name: String,
        #[arg(key)]
        token: Option<u64>,
        #[arg(key, optional)]
        version: u64,
        #[arg(key)]
        lease: Option<u64>,
    },
    TakeOver {
        name: String,
        #[arg(key)]
        token: Option<u64>,
        #[arg(key)]
        lease: u64,
        #[arg(key, optional)]
        force: bool,
    },
    /// Adopts a process of this boot, with a port and a whole GPU.
    Adopt {
        name: String,
        #[arg(key)]
        worker: String,
        #[arg(key)]
        boot: String,
        #[arg(key)]
        port: Option<u16>,
        #[arg(key)]
        gpu: Option<u32>,
        #[arg(key, optional)]
        preemptible: bool,
        #[arg(key)]
        slot: Option<String>,
        #[arg(key)]
        run: Option<u32>,
        #[arg(key)]
        ready: Option<bool>,
        #[arg(key)]
        time: Option<String>,
    },
    /// With `force`, an operator releases the allocation for this reason. `may_run` and `now` are
    /// those of the API.
    Release {
        name: String,
        #[arg(key)]
        token: Option<u64>,
        #[arg(key)]
        force: Option<String>,
        #[arg(key, optional)]
        may_run: bool,
        #[arg(key, optional)]
        now: bool,
    },
    Stop(String, #[arg(key = "token")] Option<u64>),
    Unlist(String),
    SetHealth(String, #[arg(key = "failure")] Option<String>),
    Quarantine(String, #[arg(key = "port")] u16),
    /// The leader's sample is of the current revision.
    LiftQuarantine(String, #[arg(key = "port")] u16),
    /// `also` is a list of further ports in use, such as `"40001,40002"`.
    ReportConflict {
        name: String,
        #[arg(key)]
        port: u16,
        #[arg(key, optional)]
        or_keep: bool,
        #[arg(key, optional)]
        also: String,
    },
    /// Reclaims an allocation that was not confirmed in time.
    Reclaim(String),
    GrantLease(#[arg(key = "ttl_ms")] u64),
    RevokeLease(u64),
    ExpireLease(u64),
    SetSizing {
        voters: u32,
        #[arg(key)]
        replace_after_ms: u64,
        #[arg(key, optional)]
        initial: bool,
    },
    /// Starts again with an empty table.
    Reset,
    /// Sets the advertised address of a worker, even if its ranges then overlap with others.
    ForceAdvertise(String, String),
    /// Replaces the table with the one that a restore from its backup creates.
    Restore,
    /// Prints the table.
    Show,
}

#[derive(Default)]
struct Runner {
    table: Table,
    /// The claims of the lines with the tag `[gang]` since the last request.
    gang: Vec<Claim>,
}

impl goldenscript::Runner for Runner {
    type Command = Line;

    fn run(&mut self, line: &Line, context: &Context) -> Result<String, Box<dyn Error>> {
        let (by, role) = match context.prefix.as_deref() {
            None => (Actor::Operator, None),
            Some("leader") => (Actor::Leader(LEADER), None),
            Some(role @ ("agent" | "operator")) => (Actor::Operator, Role::from_name(role)),
            Some(_) => (Actor::Operator, Some(Role::Scheduler)),
        };
        let state = &self.table.state;
        let held = |name: &str| state.allocation(&instance(name));
        let token_of = |name: &str, given: Option<u64>| {
            let waiting = state.request(&instance(name)).map(|request| request.token());
            given.map(Token).or(held(name).map(|held| held.token)).or(waiting).unwrap_or_default()
        };
        let stop_as = |name: &str, kind| {
            let token = token_of(name, None);
            Command::Stop { name: instance(name), token, reason: String::new(), kind }
        };
        let command = match line {
            Line::RegisterWorker {
                name,
                ports,
                gpu_gib,
                boot,
                gpus,
                model,
                cpus,
                memory_gib,
                unified,
            } => {
                let mut spec = spec(&[("service", 40000, 39999 + ports)], gpu_gib.as_slice());
                spec.gpus.extend(machine(&[(*gpus, model, 80)]).gpus);
                for gpu in &mut spec.gpus {
                    gpu.unified_memory = *unified;
                }
                (spec.cpus, spec.memory_bytes) = (*cpus, memory_gib * GIB);
                register(name, WorkerSpec { identity: boot.as_deref().map(booted), ..spec })
            }
            Line::SetWorkerPhase(name, phase) => {
                let phase = WorkerPhase::ALL.iter().copied().find(|known| known.name() == phase);
                Command::SetWorkerPhase { name: worker(name), phase: phase.ok_or("no phase")?, by }
            }
            Line::VerifyWorker(name) => Command::VerifyWorker { name: worker(name), by },
            Line::UpdateWorker { name, labels, address, advertise, first_port } => {
                let patch = WorkerPatch {
                    labels: labels.as_deref().map(parse_labels),
                    address: address.clone(),
                    advertise_address: advertise.clone(),
                    ranges: first_port
                        .map(|first| spec(&[("service", first, first + 9)], &[]).ranges),
                    ..WorkerPatch::default()
                };
                Command::UpdateWorker { name: worker(name), patch }
            }
            Line::CreateJoinToken(name) => Command::CreateAccessToken {
                principal: caller(name, Role::Reader),
                hash: [state.revision.0 as u8; 32],
                expires_at: Some(Millis(1)),
                bootstrap: false,
            },
            Line::RevokeAccessToken(name) => {
                Command::RevokeAccessToken { name: name.as_str().into() }
            }
            Line::RecordCertificates { name, machine, node, client, token } => {
                let record = CertificateRecord {
                    name: name.as_str().into(),
                    machine: Some(worker(machine)),
                    node: node.map(|byte| [byte; 32]),
                    client: Some([*client; 32]),
                    join_token: token.as_deref().map(Arc::from),
                    ..CertificateRecord::default()
                };
                Command::RecordCertificates { records: vec![record] }
            }
            Line::RevokeCertificates(name) => {
                Command::RevokeCertificates { name: name.as_str().into() }
            }
            Line::Member(id, certificate) => {
                self.table.state.remember_certificate(*id, certificate);
                return Ok(String::new());
            }
            Line::Accepts(name, byte) => {
                let shown = CertificateId { name: name.as_str().into(), fingerprint: [*byte; 32] };
                return Ok(format!("{name} {byte}: {}", state.certificates().accepts(&shown)));
            }
            Line::Allocate {
                name,
                worker,
                ports,
                port,
                gpu_gib,
                lease,
                uid,
                slot,
                distinct,
                spread,
                labels,
                gpus,
                model,
                wait,
                priority,
                preemptible,
                placeholder,
                moves,
                time,
                run,
                job,
                handover,
                hold,
                exclude,
                cpus,
                memory_gib,
                replaces,
                instead_of,
                nodes,
            } => {
                let mut asked = match worker {
                    Some(worker) => claim(name, worker),
                    None if *spread => claim(name, "any").select("", Policy::Spread),
                    None => claim(name, "any").select("", Policy::Binpack),
                };
                asked = ports.iter().fold(asked, |asked, count| asked.count(*count));
                asked = port.iter().fold(asked, |asked, number| asked.specific(*number));
                asked = gpu_gib.iter().fold(asked, |asked, gib| asked.gpu_gib(1, *gib));
                asked = gpus.iter().fold(asked, |asked, count| asked.gpus_alone(*count));
                asked = model.iter().fold(asked, |asked, model| asked.filter(models(model)));
                asked = uid.iter().fold(asked, |asked, uid| asked.uid(uid));
                (asked.cpus, asked.memory_bytes) = (*cpus, memory_gib * GIB);
                asked.slot = slot.as_deref().map(instance);
                asked.distinct_worker = *distinct;
                asked.labels = labels.as_deref().map(parse_labels).unwrap_or_default();
                if let Some(place) = exclude {
                    let (on, gpu) = place.split_once(':').unwrap_or((place, ""));
                    asked.exclusions.insert(on.parse()?, gpu.parse::<u32>().into_iter().collect());
                }
                let run = run.map(|pid| Holder::Run(runner(pid)));
                let handover = handover.then_some(Holder::Handover);
                let hold = hold.then_some(Holder::Hold);
                let holder =
                    run.or(job.map(job_of_sweep)).or(handover).or(hold).unwrap_or_default();
                let asked = Claim { lease: lease.map(LeaseId), holder, ..asked };
                self.gang.extend(ranks(nodes.iter().fold(asked, |all, n| with_ranks(all, *n))));
                if context.tags.contains("gang") {
                    return Ok(String::new());
                }
                let claims = std::mem::take(&mut self.gang);
                let options = RequestOptions {
                    priority: *priority,
                    preemptible: *preemptible,
                    wait: wait.map(LeaseId),
                    time: time.as_ref().map(duration),
                    extensions: crate::RequestExtensions {
                        is_placeholder: placeholder.then_some(true),
                        is_move: moves.then_some(true),
                        ..Default::default()
                    },
                };
                if let Some(old) = replaces {
                    let (claim, lease) = (claims[0].clone(), options.wait.ok_or("no lease")?);
                    with(succeed(old, token_of(old, None), claim, lease, *priority), |command| {
                        if let Command::Replace(succession) = command {
                            succession.instead_of = instead_of.as_deref().map(instance);
                        }
                    })
                } else if options == RequestOptions::default() {
                    allocate(&claims)
                } else {
                    submit(&claims, options)
                }
            }
            Line::Wait(time) => {
                let (end, mut text) =
                    (Millis(state.clock().now.0 + duration(time).0), String::new());
                while let left @ 1.. = end.since(self.table.state.clock().now).0 {
                    text = self.apply(&ORIGIN, tick(&self.table.state, left))?;
                }
                return Ok(text);
            }
            Line::Tick(from_s, elapsed_s) => Command::Tick {
                from: Millis(from_s * 1000),
                elapsed: Millis(elapsed_s * 1000),
                under: LEADER,
            },
            Line::Update(name, time, priority) => {
                update_options(name, token_of(name, None), time.as_ref().map(duration), *priority)
            }
            Line::StopIdle(name, idle) => stop_idle(
                name,
                &Vec::from_iter(idle.split(',').filter_map(held).map(|held| &**held)),
            ),
            Line::SetNotice(name) => set_notice(name, token_of(name, None), "idle"),
            Line::Cancel(name) => cancel(&[claim(name, "any")]),
            Line::MarkOverdue(name) => mark_overdue(name, token_of(name, None)),
            Line::QuarantineGpus(name, index) => quarantine_gpus(name, &[*index]),
            &Line::SetQuota {
                ref owner,
                gpus,
                gpu_gib,
                ports,
                cpus,
                memory_gib,
                max_priority,
                max_waiting,
                ref max_time,
                ref max_idle,
                ref max_grace,
            } => {
                let [max_time, max_idle, max_grace] =
                    [max_time, max_idle, max_grace].map(|text| text.as_ref().map(duration));
                let gpu_memory_bytes = gpu_gib.map(|gib| gib * GIB);
                set_quota(
                    owner.as_deref(),
                    Quota {
                        gpus,
                        gpu_memory_bytes,
                        ports,
                        cpus,
                        memory_bytes: memory_gib.map(|gib| gib * GIB),
                        max_priority,
                        max_waiting,
                        max_time,
                        max_idle,
                        max_grace,
                        extensions: Default::default(),
                    },
                )
            }
            Line::SetTeam(team, members) => set_team(team, &Vec::from_iter(members.split(','))),
            Line::Queue => return Ok(describe_queue(state.clone())?),
            Line::Explain(gpus) => {
                let asked = claim("new", "any").select("", Policy::Binpack).gpus_alone(*gpus);
                return Ok(format!("{:?}", explain(&mut state.clone(), &asked, None).workers));
            }
            Line::Restart => {
                self.table.state = rebuilt(state)?;
                return Ok(String::new());
            }
            Line::Confirm(name, token, lease, ready) => {
                let plain = confirm_with(name, token_of(name, *token), 0, None, lease.map(LeaseId));
                with_readiness(plain, *ready)
            }
            Line::Attach { name, token, version, lease } => {
                attach(name, token_of(name, *token), *version, lease.map(LeaseId))
            }
            Line::TakeOver { name, token, lease, force } => {
                take_over(name, token_of(name, *token), LeaseId(*lease), *force)
            }
            Line::Adopt { name, worker, boot, port, gpu, preemptible, slot, run, ready, time } => {
                let whole = |index| GpuChoice::indexes([index], GpuShare::Exclusive);
                let mut asked = port.iter().copied().fold(claim(name, worker), Ask::specific);
                asked.slot = slot.as_deref().map(instance);
                asked.holder = run.map(|pid| Holder::Run(runner(pid))).unwrap_or_default();
                asked.extensions.is_ready = *ready;
                let claims = [gpu.map(whole).into_iter().fold(asked, Ask::gpus).adopts(boot)];
                let (preemptible, time) = (*preemptible, time.as_ref().map(duration));
                if preemptible || time.is_some() {
                    submit(
                        &claims,
                        RequestOptions { preemptible, time, ..RequestOptions::default() },
                    )
                } else {
                    // The uid is older than every restore.
                    allocate_knowing(1, &claims)
                }
            }
            Line::Release { name, token, force: reason, may_run, now } => match reason {
                None if *may_run => release_may_run(name, token_of(name, *token)),
                None if *now => release_ended(name, token_of(name, *token), false),
                None => release(name, token_of(name, *token)),
                Some(reason) if *now => force_now(name, reason),
                Some(reason) => force(name, reason),
            },
            Line::Collect(name, lease, pid) => {
                collect(name, token_of(name, None), LeaseId(*lease), *pid)
            }
            Line::CollectRank(name, lease, is_final) => {
                collect_rank(name, token_of(name, None), LeaseId(*lease), *is_final == Some(true))
            }
            Line::StopArray(name) => stop_as(name, StopKind::Array),
            Line::Evict(name) => stop_as(name, StopKind::Evict),
            Line::SetHealth(name, failure) => {
                set_health(name, token_of(name, None), failure.as_deref())
            }
            Line::Unlist(name) => unlist(name, token_of(name, None)),
            Line::Stop(name, token) => stop(name, token_of(name, *token), ""),
            Line::Quarantine(name, port) if by == Actor::Operator => quarantine(name, &[*port]),
            Line::Quarantine(name, port) => observe(name, &[*port]),
            Line::LiftQuarantine(name, port) if by == Actor::Operator => lift(name, &[*port]),
            Line::LiftQuarantine(name, port) => clear(name, &[*port], state.revision),
            Line::ReportConflict { name, port, or_keep, also } => {
                let also: Vec<u16> =
                    also.split_terminator(',').map(|port| port.parse().unwrap()).collect();
                report_many(name, token_of(name, None), 0, *port, *or_keep, &also)
            }
            Line::Reclaim(name) => Command::Reclaim {
                name: instance(name),
                token: token_of(name, None),
                version: held(name).map(|held| held.version).unwrap_or_default(),
                ground: ReclaimReason::Unconfirmed,
                under: LEADER,
            },
            Line::GrantLease(ttl_ms) => grant_lease(*ttl_ms),
            Line::RevokeLease(id) => revoke(LeaseId(*id)),
            Line::ExpireLease(id) => expire(LeaseId(*id)),
            Line::SetSizing { voters, replace_after_ms, initial } => {
                let sizing = Sizing { voters: *voters, replace_after: Millis(*replace_after_ms) };
                Command::SetSizing { sizing, initial: *initial }
            }
            Line::Reset => {
                self.table.state = State::default();
                return Ok(String::new());
            }
            Line::ForceAdvertise(worker, address) => {
                force_advertise(&mut self.table.state, worker, address);
                return Ok(String::new());
            }
            Line::Restore => {
                self.table.state = state.restored(Millis(0));
                return Ok(String::new());
            }
            Line::Show => return Ok(describe_table(state)?),
        };
        let command = if context.tags.contains("for_good") { for_good(command) } else { command };
        let name = &context.prefix.as_deref().unwrap_or_default().replace("unix_", "unix:");
        self.apply(&Origin { caller: role.map(|role| caller(name, role)), ..ORIGIN }, command)
    }
}

impl Runner {
    fn apply(&mut self, origin: &Origin, command: Command) -> Result<String, Box<dyn Error>> {
        let table = &mut self.table;
        let mut text = answer(&Ok(table.apply_from(origin, command)?));
        if table.events.is_empty() {
            text += " (no change)";
        }
        for _ in 0..DISPATCHES_MAX {
            let events: Vec<_> = table.events.iter().map(describe_event).collect();
            if !events.is_empty() {
                write!(text, "\n  @{} {}", table.state.revision, events.join("; "))?;
            }
            if !table.state.needs_dispatch() {
                promises::check_settled(&table.state)?;
                return Ok(text);
            }
            table.ok(Command::Dispatch);
        }
        panic!("the queue does not settle: {text}")
    }
}

fn parse_labels(list: &str) -> Labels {
    let pairs = list.split(',').map(|text| text.split_once('=').expect("KEY=VALUE"));
    labels(&Vec::from_iter(pairs))
}

fn duration(text: impl AsRef<str>) -> Millis {
    let span: jiff::Span = text.as_ref().parse().expect("a duration");
    let span = span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).expect("no months");
    span.unsigned_abs().into()
}

/// A caller without a scope.
fn describe_event(event: &Event) -> String {
    match event {
        Event::Worker(worker) => format!("worker {}", worker.name),
        Event::Allocated(held) => format!("allocated {}", held.name()),
        Event::Changed(held) => format!("changed {}", held.name()),
        Event::Stopping(held) | Event::Draining(held) => {
            let grace = held.stop.as_ref().and_then(|stop| stop.grace);
            format!(
                "stopping {}{}",
                held.name(),
                grace.map_or(String::new(), |grace| format!(" within {grace}"))
            )
        }
        Event::Updated(held) => format!("updated {}", held.name()),
        Event::Tick(now) => format!("clock {now}"),
        Event::Released { allocation, why } => format!("{} {why}", allocation.name()),
        Event::LeaseGranted(lease) => format!("lease {} granted for {}", lease.id, lease.ttl),
        Event::LeaseEnded { lease, expired: true } => format!("lease {} expired", lease.id),
        Event::LeaseEnded { lease, expired: false } => format!("lease {} revoked", lease.id),
        Event::CertificatesRecorded(record) => format!("recorded {}", record.name),
        Event::CertificatesRevoked(name) => format!("revoked {name}"),
        Event::AccessToken { name, revoked: true } => format!("token {name} revoked"),
        Event::Queued(request) => format!("queued {}", request.name()),
        Event::Dequeued { request, why } => format!("{} {}", request.name(), why.name()),
        Event::RequestChanged(request) => {
            let places = request.reservation().into_iter().flat_map(|reserved| &reserved.places);
            let places = places.map(|Place { worker, ports, gpus }| {
                let ports = Vec::from_iter(ports.iter().map(|port| port.number));
                let gpus = Vec::from_iter(gpus.iter().map(|gpu| gpu.index));
                format!(" on {worker} ports {ports:?} gpus {gpus:?}")
            });
            format!("{} {}{}", request.name(), status(request), places.collect::<String>())
        }
        Event::VacancyEnded(vacancy) => format!("no place for {vacancy}"),
        Event::UidFenced(name) => format!("fenced {name}"),
        Event::Overdue(held) => format!("overdue {}", held.name()),
        Event::Quota(owner) => format!("quota {}", owner.as_ref().map_or("default", Owner::as_str)),
        other => format!("{other:?}"),
    }
}

fn describe_queue(mut state: State) -> Result<String, std::fmt::Error> {
    let (mut text, now) = (String::new(), Millis(ORIGIN.at.0 + 2 * 3_600_000));
    for (request, position) in state.queue_order().iter().zip(1..) {
        let reason = state.wait_reason(request);
        let start = reason.starts_in().map_or(String::new(), |time| format!(" (starts in {time})"));
        writeln!(text, "{position}. {} {}{start}", request.name(), reason.sentence(now))?;
    }
    let Usage { gpus, ports, .. } = state.idle_reserved();
    writeln!(text, "idle but reserved: {gpus} GPUs, {ports} ports")?;
    Ok(text)
}

fn describe_table(state: &State) -> Result<String, std::fmt::Error> {
    let mut text = String::new();
    for worker in state.workers_after(None) {
        write!(text, "worker {} {}", worker.name, worker.phase.name())?;
        if worker.phase_before != worker.phase {
            write!(text, ", returns to {}", worker.phase_before.name())?;
        }
        for (key, value) in &worker.spec.labels {
            write!(text, ", {key}={value}")?;
        }
        writeln!(text, ", {} ports free", worker.free_ports())?;
    }
    for lease in state.leases_after(None) {
        writeln!(text, "lease {} has {:?}", lease.id, Vec::from_iter(lease.allocations.keys()))?;
    }
    for held in state.allocations_after(None).map(Arc::as_ref) {
        write!(text, "allocation {}", describe_allocation(held))?;
        if let Some(remaining) = state.remaining(held) {
            write!(text, ", {remaining} left")?;
        }
        if let Some(reason) = held.lingering_reason() {
            write!(text, " ({reason}), confirmed: {}", held.is_confirmed())?;
        }
        writeln!(text)?;
    }
    for vacancy in state.vacancies() {
        let (gpus, left) = (gpus(&vacancy.ended), vacancy.until.since(state.clock().now));
        writeln!(text, "vacancy for {vacancy} gpus {gpus:?}, {left} left")?;
    }
    for (name, Tombstone { revision, at, worker, token, why, by }) in state.tombstones() {
        assert_eq!((*at, by), (ORIGIN.at, &None));
        writeln!(text, "tombstone {name} on {worker} token {token} revision {revision}: {why}")?;
    }
    if let Some(sizing) = state.sizing() {
        writeln!(text, "sizing {sizing}")?;
    }
    Ok(text)
}

#[test]
fn scripts_have_the_recorded_output() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts");
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        println!("{}", path.display());
        goldenscript::run(&mut Runner::default(), &path).unwrap();
    }
}
