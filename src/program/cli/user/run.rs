//! `portwarden run`: allocates ports and GPUs, runs a program on them, and releases them when it
//! has ended.
//!
//! This file turns the flags into a [`JobSpec`]. [`portwarden_run`] does the work, and
//! `to_exit_code` maps its errors to exit codes.

pub(crate) mod mistakes;
mod program_name;
pub(crate) mod sections;
pub(crate) mod slurm;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue};
use portwarden_client::Client;
use portwarden_daemon::logging::{LogFormat, log_to_stderr};
use portwarden_jobs::{JobError, LogSettings, Plan, Spec, free_elsewhere, run_attached};
use portwarden_proto::v1::claim::Placement;
use portwarden_proto::{MASTER_PORT, PRIVATE_LABEL, RANK_LABEL, v1};
use portwarden_run::{
    self as run, ContainerSource, GrantSpec, JobSpec, OnLeaseLost, Ready, RunError,
};
use portwarden_table::{InstanceName, Millis, limits};
use portwarden_user::names::{Named, look_up};
use tonic::codegen::http::uri::PathAndQuery;
use tracing::info;

use self::program_name::public_word;
pub(crate) use self::program_name::{generated_name, program_name};
use self::sections::{FIRST_OF_RUN, Sections as _};
use crate::error::{NOTHING_FITS, conflict, exit_with, failure, not_granted, timed_out, usage};
use crate::globals::Globals;
use crate::scheduler::allocate::ClaimFlags;
use crate::user::queue::RankFlags;
use crate::{account, output, parse};

/// Time for a confirmation after `--start-timeout`, when `--confirm-within` is not given.
const CONFIRM_MARGIN: Duration = Duration::from_secs(60);
/// The exit code after a preemption: `EX_TEMPFAIL` of sysexits.h.
const PREEMPTED: u8 = 75;
/// The exit code after the time limit, as of timeout(1).
const EXPIRED: u8 = 124;
/// The exit code of a shell for a program that does not exist.
const NO_PROGRAM: u8 = 127;
/// The exit code after `portwarden stop`. A shell shows it for a program that SIGTERM has ended.
pub(crate) const STOPPED: u8 = 143;
/// A `run` that still waits after this time looks for free GPUs on other machines.
const HINT_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(
    mut_group("some-ports", |group| group.arg("grant")),
    with_sections(FIRST_OF_RUN),
    override_usage = "portwarden run [OPTIONS] [NAME] -- <CMD>...",
    after_long_help = "Examples:
  portwarden run --gpus 1 -- python train.py
  portwarden run --gpus 2 --time 4h --wait 10m -- python train.py
  portwarden run --gpus 4 --preemptible --requeue -- python sweep.py
  portwarden run --anywhere --gpus 1 -- bash
  portwarden run --nodes 2 --gpus 4 -- torchrun train.py
  portwarden run --cpus 8 --memory 32GiB -- python prepare.py
  portwarden run web --ports 1 -- python3 -m http.server {port}
  portwarden run llm --ports 1 --ready /health -- llama-server --port {port}
  portwarden run api --port http=any --port metrics=any \\
    -- ./api --listen 0.0.0.0:{port:http}
  portwarden run web --ports 1 \\
    -- docker run --rm --cidfile {cidfile} -p {port}:80 nginx

`run` allocates on a new lease, replaces ports that are in use, prints one line
on stderr, and starts the program. It confirms the allocation once the program
listens and has passed --ready, and releases it when all processes of the
program have ended.

If the ports or GPUs are busy, `run` waits for its turn, and prints its place
and the reason. Ctrl-C leaves the queue; `portwarden queue` shows it.

A job without GPUs and ports gets one CPU. Unless you have set OMP_NUM_THREADS,
it is --cpus divided by the number of GPUs. A program above its --memory gets a
warning, and is the first that the kernel kills if the machine runs out of
memory. portwarden itself kills nothing for memory.

`run` warns shortly before the end of --time, and `portwarden update` extends
it. If the cluster stops the program (time, idleness, preemption or eviction),
SIGKILL comes at the end of the quota's grace of 5m, or after a shorter
--stop-timeout. --stop-delay can take half of the grace. Unless you have set
TORCH_ELASTIC_SHUTDOWN_TIMEOUT, it lets torchrun wait as long for its workers.

Each stop begins with a notice: the file $PORTWARDEN_STOP_FILE appears, and
SIGTERM follows after --stop-delay. After the notice, even the exit code 0 is no
success. A container needs `-v {stop_dir}:{stop_dir} -e PORTWARDEN_STOP_FILE`.

If NAME is a `portwarden hold` of yours, the program runs in it, with its time
limit and priority. The hold stays afterwards, unless the job was asked to stop
or `run` has received SIGTERM.

With --grant, `run` requests nothing, and NAME gets no prefix. Of several `run`s
for one grant, only one starts its program. The others exit with code 4, as they
do if the grant has ended.

{port}, {ports}, {port:NAME}, {gpus}, {address} and {cidfile} are replaced in
the arguments, except after a $. Write {{port}} for a literal {port}. The
environment has PORT (the first port), PORTS, PORT_<NAME>, PORTWARDEN_NAME,
PORTWARDEN_WORKER, PORTWARDEN_ADDRESS and the fencing token PORTWARDEN_TOKEN.
The GPUs are in CUDA_VISIBLE_DEVICES, NVIDIA_VISIBLE_DEVICES and
CUDA_DEVICE_ORDER (NVIDIA), or ROCR_VISIBLE_DEVICES, HIP_VISIBLE_DEVICES and
AMD_VISIBLE_DEVICES (AMD). {gpus} and CUDA_VISIBLE_DEVICES have indexes, or
UUIDs where an index could name another GPU. Unless you have set SPT_NOENV, it
is 1, so that setproctitle does not hide the variables from the agent. Set other
variables before `portwarden`, and not after `--`.

PET_MASTER_PORT has a free port, which torchrun uses in place of 29500. `run`
does not set it if you have, or if the command has an --nnodes other than 1.

With --nodes, the program runs once on each machine, and all start together.
Each such rank has MASTER_ADDR, MASTER_PORT, NODE_RANK, NNODES and
NPROC_PER_NODE, also with torchrun's prefix PET_, and as placeholders such as
{node_rank}. If one rank fails or is stopped, all stop, and the exit code is
that of the first failure. Each line of output begins with its rank. No rank has
a terminal, and only the first has stdin.

A --grant that is a rank of a server gets the same variables, but its own
{port}. Only rank 0 has --ready and --listens, and it gets SIGTERM first.

A container needs {cidfile}, --container or --cgroup, so that the allocation is
held until it has ended. `run` refuses a command of docker, podman or nerdctl
that has none of them, or whose container could use the GPUs of other jobs.

The program has the terminal, the pipes and the job control that it has under
`env`. These are the differences:
  - Processes that outlive the program, such as daemons, get SIGTERM, and
    SIGKILL after --stop-timeout. Run a server in the foreground.
  - A program with ports is stopped if it does not listen within
    --start-timeout. Use `--listens none` for a shell.
  - If another process takes a port before the program listens on it, the
    program is started again on another port, with a warning. `--retries 0`
    prevents that.
  - SIGTERM, SIGINT, SIGHUP and SIGQUIT to `run` go to every process of the
    program; SIGUSR1, SIGUSR2, SIGALRM and SIGWINCH to the program alone.
    SIGKILL kills `run` and the program, and without a terminal also the
    program's process group. SIGSTOP stops only `run`.
    `run` cannot signal processes of another user, such as those of `sudo`.
    They keep the allocation until they have ended.
  - SIGTERM first takes the instance out of service discovery, for good. It
    reaches the program after --stop-delay. SIGKILL follows only after a stop,
    which `Reconcile` requests for each such server of a service.
  - In a terminal, a signal to the whole job, as by `kill %1`, arrives twice.
    Ctrl-C arrives once. Without a terminal, the program has its own process
    group.
  - On another machine, Ctrl-Z does not suspend the program. It has a terminal
    only if nothing is redirected, and gets SIGHUP when the connection ends.
  - A suspended job reacts to `portwarden stop` only when it resumes.
  - PORTWARDEN_TOKEN is outdated after a restore from a backup.
  - On a worker without an agent, a job that is suspended for longer than its
    lease is killed when it resumes.
  - A pipe of the program stays open until `run` ends. A closed stdin, stdout or
    stderr becomes /dev/null, and an ignored SIGPIPE has its default action.

The exit code is that of the program, or 128 + n if signal n ended it.
Otherwise:
  4        the allocation is lost, or the worker or --grant is unusable
  5        nothing was free within --wait, or the request can never fit
  6        the program was not ready in time, or the lease or ssh was lost
  75       the program was preempted, or evicted for maintenance
  124      the time limit is over
  126, 127 the program cannot be started; `run` also checks before it waits
  143      `portwarden stop` has ended the program or the wait, or the
           program's GPUs were idle for longer than the quota allows"
)]
pub struct Args {
    #[command(flatten)]
    job: JobFlags,
    /// Run on this machine in the grant NAME, which has this fencing token; a scheduler has
    /// requested it, as with `allocate --handover`
    #[arg(
        long,
        value_name = "TOKEN",
        value_parser = parse::FencingToken,
        requires = "name",
        conflicts_with_all = ["ClaimFlags", "RankFlags", "nodes", "private", "requeue"]
    )]
    grant: Option<u64>,
}

// The flags that `run` shares with `submit`.
#[derive(Debug, clap::Args)]
#[command(
    mut_arg("worker", |arg| arg.help(
        "Worker to run on; another machine is reached with ssh [default: this machine]"
    )),
)]
pub struct JobFlags {
    /// Name of the job; that of a Unix user gets a prefix, as in alice/train [default: the
    /// program's name with a random suffix]
    #[arg(value_parser = parse::name::<InstanceName>)]
    name: Option<String>,
    #[command(flatten)]
    claim: ClaimFlags,
    /// Run on any machine, with ssh; it must share this directory and ~/.local/state
    #[arg(
        long,
        env = "PORTWARDEN_ANYWHERE",
        value_parser = clap::builder::BoolishValueParser::new()
    )]
    anywhere: bool,
    /// Run on N machines at once, as for torchrun; each has --gpus, and the first has the ports.
    /// This implies --anywhere
    #[arg(long, value_name = "N", conflicts_with = "private")]
    #[arg(value_parser = parse::up_to(limits::CLAIMS_MAX as u32))]
    nodes: Option<u32>,
    /// The program serves only this machine, as a notebook on 127.0.0.1 does: keep it out of
    /// service discovery. This sets the label portwarden/private=true, and keeps other users out
    /// only under `up --enforce`
    #[arg(long)]
    private: bool,
    /// Number of other ports to try if a port is in use
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        value_parser = clap::value_parser!(u32).range(0..=i64::from(limits::SWAPS_MAX))
    )]
    retries: u32,
    /// TTL of the lease, which is renewed while the program runs (1s to 24h)
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "30s",
        value_parser = parse::duration
    )]
    lease_ttl: Duration,
    /// Keep or stop the program if the lease cannot be renewed. Without an agent, its ports are
    /// granted again when the lease expires [default: keep if the worker has an agent, else stop]
    #[arg(long, value_name = "ACTION")]
    #[arg(value_parser = parse::choice(["keep", "stop"], [OnLeaseLost::Keep, OnLeaseLost::Stop]))]
    on_lease_lost: Option<OnLeaseLost>,
    /// Timeout for the program to listen on its ports, and to pass --ready (1s to 24h)
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1h",
        value_parser = parse::duration
    )]
    start_timeout: Duration,
    /// Give up if the ports and GPUs are not available after this time (0s to 365d) [default: wait
    /// in the queue without a limit, and retry transient errors for 90s]
    #[arg(long, value_name = "DURATION", value_parser = parse::wait)]
    wait: Option<Duration>,
    #[command(flatten)]
    rank: RankFlags,
    /// After a preemption or an eviction, wait for the next turn and start the program again
    #[arg(long)]
    requeue: bool,
    /// Name or id of the container that the program starts
    #[arg(long, value_name = "NAME", conflicts_with = "cgroup")]
    container: Option<String>,
    /// Cgroup of the processes that the program starts, as a path below the root of the cgroup file
    /// system
    #[arg(long, value_name = "PATH")]
    cgroup: Option<String>,
    /// Ports on which the program must listen before the allocation is confirmed
    #[arg(long, default_value = "all")]
    #[arg(value_parser = parse::choice(
        ["all", "any", "none"],
        [Ready::All, Ready::Any, Ready::Started],
    ))]
    listens: Ready,
    /// Confirm the allocation only after an HTTP GET of this path, at the first port, has returned
    /// a status of 2xx. The check then repeats every 2s
    #[arg(
        long,
        value_name = "PATH",
        value_parser = http_path,
        requires = "some-ports",
        group = "health-check"
    )]
    ready: Option<PathAndQuery>,
    /// Like --ready, but with a shell command that must exit with 0, such as a real request with
    /// curl. It can use {port} or $PORT, and repeats every 10s
    #[arg(
        long,
        value_name = "COMMAND",
        value_parser = clap::builder::NonEmptyStringValueParser::new(),
        requires = "some-ports",
        group = "health-check"
    )]
    ready_command: Option<String>,
    /// Take the server out of discovery once its check has failed for this long, until it passes
    /// again. The program is never stopped for that (up to 24h; 0s: no checks after the start)
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "30s",
        value_parser = parse::duration_or_zero,
        requires = "health-check"
    )]
    unhealthy_after: Duration,
    /// Time between the notice to stop ($PORTWARDEN_STOP_FILE appears) and SIGTERM, in which a
    /// training can save, and load balancers can remove a server (0s to 24h) [default: 0s; with
    /// `submit --continue`, 2m]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration_or_zero)]
    pub(crate) stop_delay: Option<Duration>,
    /// Time between SIGTERM and SIGKILL when `run` stops the program or its remaining processes (1s
    /// to 24h) [default: the quota's grace if the cluster stops the program, else 10s]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse::duration
    )]
    stop_timeout: Option<Duration>,
    /// Leave CUDA_VISIBLE_DEVICES or ROCR_VISIBLE_DEVICES unchanged if no GPU of that vendor is
    /// granted
    #[arg(long)]
    all_gpus_visible: bool,
    /// Log level (error, warn, info, debug or trace) or filter [default: warnings, and one line
    /// with the allocation; with -v: info]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// Format of the log lines
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t)]
    log_format: LogFormat,
    /// The program and its arguments, in which {port} is replaced
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    start_log(&args.job.log(&globals))?;
    match args.grant {
        Some(token) => run_in_grant(args.job, token, globals).await,
        None => request_and_run(args.job, globals).await,
    }
}

async fn run_in_grant(args: JobFlags, token: u64, globals: Globals) -> anyhow::Result<()> {
    let job = to_unchecked_job(args, &globals)?;
    check_executable(&job.command[0])?;
    globals.wait_for_up(job.grant.retry_timeout()).await?;

    let client = globals.patient_client()?;
    exit_with(run::run(client, job, Some(token)).await.or_else(to_exit_code)?)
}

async fn request_and_run(args: JobFlags, globals: Globals) -> anyhow::Result<()> {
    let anywhere = args.is_anywhere();
    let has_placement = args.claim.has_placement();
    let log = args.log(&globals);
    let mut job = to_job(args, &globals)?;
    check_executable(&job.command[0])?;
    let code = mistakes::code_of(&job.command);
    mistakes::check(&job, &code).map_err(usage)?;
    slurm::check(&job, None, &code).map_err(usage)?;
    globals.wait_for_up(job.grant.retry_timeout()).await?;

    // `client.toml` may have appeared during the wait.
    let here = Some(Placement::Worker(globals.own_worker()?));
    let claim = &mut job.grant.claim;
    if !anywhere && !has_placement {
        claim.placement.clone_from(&here);
    }
    let client = globals.patient_client()?;
    claim.name = account::user(&globals, &client).await?.name_for_claim(&claim.name);

    // The ranks of a gang are connected through the files of a plan, even if there is only one.
    let needs_plan = anywhere || job.grant.nodes.is_some();
    if needs_plan || claim.placement != here {
        // With --anywhere, this is the first request that has to outlast an outage.
        let planner = if anywhere {
            client.with_timeout(job.grant.retry_timeout().max(globals.timeout()))
        } else {
            globals.client()?
        };
        let spec = Spec { is_attached: true, ..to_spec(job.clone(), log, &globals)? };
        match Plan::new(&planner, spec, anywhere).await {
            Ok(mut plan) if needs_plan || !plan.remote.is_empty() => {
                let store = account::store()?;
                plan.check(&client, &store, globals.optional_timeout()).await?;
                return match Box::pin(run_attached(&client, &store, plan)).await {
                    Err(JobError::Run(error)) => exit_with(to_exit_code(error)?),
                    ended => exit_with(ended?),
                };
            }
            Err(error) if needs_plan => return Err(error.into()),
            // A local `run` retries after transient errors, and refuses a worker on another
            // machine.
            _ => {}
        }
    }

    tokio::spawn(mention_other_machines(client.clone(), job.grant.claim.clone()));
    exit_with(run::run(client, job, None).await.or_else(to_exit_code)?)
}

/// Fails if the program cannot be started, with advice for a script.
pub(crate) fn check_executable(program: &OsStr) -> anyhow::Result<()> {
    let Err(error) = run::check_executable(program) else { return Ok(()) };
    if Path::new(program).is_file() {
        let file = program.to_string_lossy();
        let advice = if file.contains('/') {
            format!("run `chmod +x {file}`, or name its interpreter, as in `-- bash {file}`")
        } else {
            format!("for a script in this directory, write `-- bash {file}` or `-- ./{file}`")
        };
        output::note(&advice);
    }
    exit_with(to_exit_code(error)?)
}

pub(crate) fn to_spec(job: JobSpec, log: LogSettings, globals: &Globals) -> anyhow::Result<Spec> {
    Ok(Spec {
        job,
        log,
        connection: globals.connection()?,
        origin: globals.own_worker()?,
        ..Spec::default()
    })
}

async fn mention_other_machines(client: Client, claim: v1::Claim) {
    tokio::time::sleep(HINT_DELAY).await;
    if let Ok(Named::Waiting(_)) = look_up(&client, &claim.name).await
        && let Some(hint) = free_elsewhere(&client, &claim).await
    {
        info!(target: run::SUMMARY_TARGET, "{hint}");
    }
}

pub(crate) fn to_job(args: JobFlags, globals: &Globals) -> anyhow::Result<JobSpec> {
    let job = to_unchecked_job(args, globals)?;
    job.check_commands().map_err(usage)?;
    Ok(job)
}

/// Like [`to_job`], but the command may use ports and GPUs that the flags do not request.
fn to_unchecked_job(args: JobFlags, globals: &Globals) -> anyhow::Result<JobSpec> {
    let confirm_within = args.claim.confirm_within;
    let anywhere = args.is_anywhere();
    let program = public_word(&args.command[0]).map_err(|why| failure(NO_PROGRAM, why))?;
    let name = args.name.unwrap_or_else(|| generated_name(program));
    let flags =
        if anywhere { args.claim } else { args.claim.or_worker(|| globals.own_worker())? };

    let mut claim = flags.claim(name)?;
    if claim.ports.is_empty() && claim.gpus.is_none() {
        claim.cpus = claim.cpus.max(1);
    }
    claim.program = program_name(program);
    check_labels(&claim, args.private, args.nodes.is_some())?;
    if args.private {
        claim.labels.insert(PRIVATE_LABEL.into(), "true".into());
    }
    if let Some(nodes) = args.nodes {
        prepare_gang(&mut claim, nodes)?;
    }

    if let Some(within) = confirm_within
        && within < args.start_timeout
    {
        return Err(usage(format!(
            "--confirm-within {} is less than --start-timeout {}: the allocation could expire \
             during the start",
            Millis::from(within),
            Millis::from(args.start_timeout),
        )));
    }
    mention_gpu_index(&claim);

    if claim.confirm_within_ms == 0 {
        // The program may also have to wait for closing connections on its ports.
        let wait = args.wait.unwrap_or(run::RETRY_TIMEOUT);
        let within = parse::ms(args.start_timeout + wait + CONFIRM_MARGIN);
        claim.confirm_within_ms = within.min(limits::SPAN_MAX_MS);
    }

    let cidfile = run::names_cidfile(&args.command).then_some(ContainerSource::Cidfile);
    let named =
        args.container.map(ContainerSource::Container).or(args.cgroup.map(ContainerSource::Cgroup));
    if cidfile.is_some() && named.is_some() {
        let text = "{cidfile} already names the container: remove --container and --cgroup";
        return Err(usage(text));
    }

    Ok(JobSpec {
        grant: GrantSpec { nodes: args.nodes, ..args.rank.grant(claim, args.wait, args.lease_ttl) },
        may_span_machines: run::may_span_machines(&args.command, &[]),
        command: args.command,
        contained: cidfile.or(named),
        requeue: args.requeue,
        retries: args.retries,
        on_lease_lost: args.on_lease_lost,
        start_timeout: args.start_timeout,
        ready: args.listens,
        ready_path: args.ready.map(|path| path.to_string()),
        ready_command: args.ready_command,
        unhealthy_after: (!args.unhealthy_after.is_zero()).then_some(args.unhealthy_after),
        stop_delay: args.stop_delay.unwrap_or_default(),
        stop_grace: args.stop_timeout,
        all_gpus_visible: args.all_gpus_visible,
    })
}

/// Refuses a `--label` that contradicts another flag.
fn check_labels(claim: &v1::Claim, is_private: bool, has_nodes: bool) -> anyhow::Result<()> {
    for (key, value) in &claim.labels {
        let flag = match key.as_str() {
            PRIVATE_LABEL if is_private && value != "true" => "--private, which sets it to true",
            PRIVATE_LABEL if has_nodes && value == "true" => {
                "--nodes, whose ranks connect to each other"
            }
            RANK_LABEL if has_nodes => "--nodes, which sets it for each rank",
            _ => continue,
        };
        return Err(usage(format!("--label {key}={value} contradicts {flag}; remove one of them")));
    }
    Ok(())
}

/// Points out that `--gpu 2` is an index, because the user may have meant `--gpus 2`.
fn mention_gpu_index(claim: &v1::Claim) {
    if let Some(gpus) = &claim.gpus
        && let [index] = gpus.indexes[..]
        && index > 0
    {
        output::note(&format!(
            "--gpu {index} requests the GPU with index {index}; for a number of GPUs, use --gpus"
        ));
    }
}

/// Checks the claim of a job with `--nodes`, and adds the rendezvous port unless `--port master=…`
/// has.
fn prepare_gang(claim: &mut v1::Claim, nodes: u32) -> anyhow::Result<()> {
    if let (Some(Placement::Worker(worker)), 2..) = (&claim.placement, nodes) {
        return Err(usage(format!(
            "--nodes {nodes} needs {nodes} workers, and --worker {worker} names one; use --selector"
        )));
    }
    if !claim.ports.iter().any(|port| port.name == MASTER_PORT) {
        claim.ports.push(v1::PortRequest {
            name: MASTER_PORT.into(),
            ports: Some(v1::port_request::Ports::Count(1)),
            ..Default::default()
        });
    }
    Ok(())
}

fn http_path(text: &str) -> Result<PathAndQuery, &'static str> {
    match text.parse() {
        Ok(path) if text.starts_with('/') => Ok(path),
        _ => Err("must be the path of a URL, such as /health"),
    }
}

/// Adds a tip to the error of a `run` without `--`, or of another scheduler's command. `words` is
/// the command line, and `program` the root command.
pub(crate) fn with_tip(
    mut error: clap::Error,
    program: &clap::Command,
    words: &[OsString],
) -> clap::Error {
    let subcommand = words.iter().skip(1).find_map(|word| program.find_subcommand(word));
    let is_run = subcommand.is_some_and(|command| ["run", "submit"].contains(&command.get_name()));
    let tip = match words.get(1).and_then(|word| equivalent_of(word.to_str()?)) {
        Some(tip) => tip,
        None if !is_run || words.iter().any(|word| word == "--" || word == "--script") => {
            return error;
        }
        None if subcommand.is_some_and(|command| command.get_name() == "submit") => {
            "put `--` before the program, as in `--gpus 1 -- python3 train.py`, or pass a script \
             as `--script job.sh`"
        }
        None => "put `--` before the program, as in `--gpus 1 -- python3 train.py`",
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

fn equivalent_of(command: &str) -> Option<&'static str> {
    Some(match command {
        "sbatch" => "use `portwarden submit --gpus 1 --script job.sh`",
        "srun" | "salloc" => "use `portwarden run --anywhere --gpus 1 -- bash`",
        "squeue" | "sacct" | "ps" => {
            "`portwarden jobs` shows your jobs; `list` and `queue` show those of all users"
        }
        "scancel" | "cancel" | "kill" => "use `portwarden stop NAME`, or `portwarden stop --mine`",
        "sinfo" => "use `portwarden gpus --all`",
        _ => return None,
    })
}

impl JobFlags {
    pub(crate) fn is_anywhere(&self) -> bool {
        self.anywhere || self.nodes > Some(1)
    }

    pub(crate) fn log(&self, globals: &Globals) -> LogSettings {
        let filter = self.log_level.clone().or(globals.verbose.then(|| "info".into()));
        LogSettings { filter, is_json: self.log_format == LogFormat::Json }
    }
}

pub(crate) fn start_log(settings: &LogSettings) -> anyhow::Result<()> {
    let filter = settings.filter.as_deref();
    let format = if settings.is_json { LogFormat::Json } else { LogFormat::Text };
    let quiet = format!("warn,{}=info", run::SUMMARY_TARGET);
    match (filter, format) {
        (None, LogFormat::Text) => log_to_stderr(&quiet, LogFormat::Plain),
        _ => log_to_stderr(filter.unwrap_or(&quiet), format),
    }
}

/// Chooses the exit code of a job that has failed or was interrupted. A requested stop is not
/// reported as an error.
pub(crate) fn to_exit_code(error: RunError) -> anyhow::Result<u8> {
    let text = error.to_string();
    Err(match error {
        RunError::Requested(_) => {
            info!(target: run::SUMMARY_TARGET, "{text}");
            return Ok(STOPPED);
        }
        RunError::Call(error) => error.into(),
        RunError::NoPortLeft(_) => failure(NOTHING_FITS, text),
        RunError::NotGranted(_) => not_granted(text),
        RunError::Elsewhere(_)
        | RunError::Gone(_)
        | RunError::Held(_)
        | RunError::UnusableGrant { .. } => conflict(text),
        RunError::NotListening { .. }
        | RunError::NotHealthy { .. }
        | RunError::RanksMissing { .. }
        | RunError::PortClosing { .. }
        | RunError::LeaseEnds
        | RunError::PlaceLost
        | RunError::GrantLost(_)
        | RunError::AgentBehind(_) => timed_out(text),
        RunError::NotStarted { code, .. } => failure(code, text),
        RunError::Stopped(signal) => failure((128 + signal.as_raw()).try_into().unwrap_or(1), text),
        RunError::Preempted(_) | RunError::Requeue(_) => failure(PREEMPTED, text),
        RunError::Expired(_) => failure(EXPIRED, text),
        RunError::Host(_) => anyhow::anyhow!(text),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_without_the_separator_gets_a_tip() {
        for (line, has_tip) in [
            ("portwarden run --gpus 1 python3 x.py", true),
            ("portwarden run --gpus 1 python3 -m x", true),
            ("portwarden run --gpus 1 nvidia-smi", true),
            ("portwarden -o json run --gpus 1 ./x.py", true),
            ("portwarden run --gpus x -- true", false),
            ("portwarden submit --gpus x --script job.sh", false),
            ("portwarden run -h", false),
            ("portwarden get run x", false),
        ] {
            let words: Vec<_> = line.split(' ').map(OsString::from).collect();
            let mut program = <crate::Cli as clap::CommandFactory>::command();
            let error = program.try_get_matches_from_mut(&words).unwrap_err();
            let text = with_tip(error, &program, &words).to_string();
            assert_eq!(text.contains("tip: put `--` before"), has_tip, "{line}: {text}");
        }
    }
}
