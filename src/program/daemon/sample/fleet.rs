//! The workers and the jobs of the sample, and the reports that their agents would send.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_proto::v1;

const GIB: u64 = 1 << 30;

pub struct Worker {
    pub name: &'static str,
    /// The value of the label `pool`, by which jobs select their workers.
    pool: &'static str,
    gpus: u32,
    model: &'static str,
    memory_gib: u64,
    /// NVLink connects the GPUs in groups of this size.
    linked: u32,
}

const H100: Worker =
    Worker { name: "", pool: "train", gpus: 8, model: "H100 80GB", memory_gib: 80, linked: 8 };
const A100: Worker =
    Worker { name: "", pool: "research", gpus: 4, model: "A100 40GB", memory_gib: 40, linked: 2 };
const L4: Worker =
    Worker { name: "", pool: "serve", gpus: 4, model: "L4", memory_gib: 24, linked: 1 };

pub const WORKERS: [Worker; 9] = [
    Worker { name: "gpu1", pool: "infer", ..H100 },
    Worker { name: "gpu2", ..H100 },
    Worker { name: "gpu3", ..H100 },
    Worker { name: "gpu4", ..A100 },
    Worker { name: "gpu5", pool: "batch", ..A100 },
    Worker { name: "gpu6", ..L4 },
    Worker { name: "gpu7", ..L4 },
    Worker { name: "gpu8", pool: "desk", gpus: 2, model: "RTX 4090", ..L4 },
    Worker { name: "web1", pool: "web", gpus: 0, ..L4 },
];

/// The agent of this worker stops its reports once the worker has an allocation.
pub const LOST: &str = "gpu5";
pub const CORDONED: &str = "gpu8";
/// The agent of this worker reports that this GPU fails.
const FAULTY_GPU: (&str, u32) = ("gpu3", 7);
/// The agent of this worker reports that another program listens on this port.
const FOREIGN_PORT: (&str, u32) = ("web1", 40_052);

/// A kind of job. Its user keeps `copies` of it running or waiting.
pub struct Job {
    pub user: &'static str,
    /// The value of the label `app`, and the beginning of the names.
    pub app: &'static str,
    program: &'static str,
    pool: &'static str,
    gpus: u32,
    /// The memory of a shared GPU. 0: the job has whole GPUs.
    share_gib: u64,
    ports: u32,
    pub copies: usize,
    /// The average run time. 0: the job runs until somebody stops it.
    minutes: u64,
    /// The memory that the job uses, in percent of its grant.
    used_percent: u64,
    utilization_percent: u32,
    pub preemptible: bool,
}

const JOB: Job = Job {
    user: "",
    app: "",
    program: "python",
    pool: "train",
    gpus: 1,
    share_gib: 0,
    ports: 1,
    copies: 1,
    minutes: 0,
    used_percent: 85,
    utilization_percent: 90,
    preemptible: false,
};
const SERVICE: Job = Job { user: "erin", program: "vllm", utilization_percent: 55, ..JOB };

#[rustfmt::skip]
pub const JOBS: [Job; 13] = [
    Job { app: "llama-70b", pool: "infer", gpus: 4, used_percent: 92, ..SERVICE },
    Job { app: "qwen", pool: "serve", share_gib: 14, copies: 5, used_percent: 92, ..SERVICE },
    Job { app: "embed", pool: "serve", share_gib: 10, copies: 3, used_percent: 45, ..SERVICE },
    Job {
        user: "alice", app: "pretrain", program: "torchrun", gpus: 8, ports: 8, copies: 2,
        minutes: 220, ..JOB
    },
    Job {
        user: "bob", app: "finetune", program: "accelerate", gpus: 2, ports: 2, copies: 4,
        minutes: 200, used_percent: 60, ..JOB
    },
    Job {
        user: "carol", app: "eval", pool: "infer", copies: 4, minutes: 90, used_percent: 30,
        utilization_percent: 65, ..JOB
    },
    Job {
        user: "dave", app: "notebook", program: "jupyter", pool: "research",
        used_percent: 20, utilization_percent: 0, ..JOB
    },
    Job {
        user: "carol", app: "sweep", pool: "research", copies: 2, minutes: 150,
        preemptible: true, ..JOB
    },
    Job { user: "bob", app: "whisper", pool: "batch", gpus: 2, ..JOB },
    Job {
        user: "dave", app: "diffusion", pool: "serve", share_gib: 13, copies: 2,
        used_percent: 113, ..JOB
    },
    Job { user: "alice", app: "render", program: "blender", pool: "desk", used_percent: 50, ..JOB },
    Job { user: "alice", app: "tensorboard", program: "tensorboard", pool: "web", gpus: 0, ..JOB },
    Job {
        user: "bob", app: "tests", program: "pytest", pool: "web", gpus: 0, ports: 4,
        copies: 3, minutes: 1, ..JOB
    },
];

impl Worker {
    pub fn spec(&self, number: usize) -> v1::WorkerSpec {
        let gpu = |index| v1::GpuSpec {
            index,
            model: self.model.into(),
            memory_bytes: self.memory_gib * GIB,
            ..Default::default()
        };
        let pairs = (0..self.gpus).array_combinations();
        let linked = pairs.filter(|[a, b]| a / self.linked == b / self.linked);
        v1::WorkerSpec {
            // These addresses are reserved for examples (RFC 5737).
            address: format!("192.0.2.{number}"),
            labels: [("pool".into(), self.pool.into())].into(),
            ranges: vec![v1::PortRange { name: "service".into(), first: 40_000, last: 40_063 }],
            gpus: (0..self.gpus).map(gpu).collect(),
            gpu_links: linked.map(|[a, b]| v1::GpuLink { a, b, link: "NV12".into() }).collect(),
            identity: Some(self.identity()),
            ..Default::default()
        }
    }

    fn identity(&self) -> v1::Identity {
        let id = format!("sample-{}", self.name);
        v1::Identity { machine_id: id.clone(), boot_id: id, namespace: 1, cookie: 0 }
    }

    /// Invents a sample of this worker, in which each allocation uses what it holds.
    pub fn report(&self, all: &[v1::Allocation], revision: u64, now_ms: u64) -> v1::ReportRequest {
        let own = all.iter().filter(|held| held.worker == self.name).collect_vec();
        let here = |(worker, number): (&str, u32)| (worker == self.name).then_some(number);
        let ports = own.iter().flat_map(|held| &held.ports).map(|port| port.number);
        let ports = ports.chain(here(FOREIGN_PORT)).unique();
        let fault = |index| v1::GpuFault { index, reason: "the GPU has fallen off the bus".into() };
        let working = (0..self.gpus).filter(|index| Some(*index) != here(FAULTY_GPU));

        v1::ReportRequest {
            worker: self.name.into(),
            identity: Some(self.identity()),
            revision,
            sample: now_ms,
            run: "sample".into(),
            ports: ports
                .map(|number| v1::PortInUse { number, listening: true, pid: 4242 })
                .collect(),
            gpus: working.map(|index| gpu_usage(index, &own, now_ms)).collect(),
            gpu_faults: here(FAULTY_GPU).map(fault).into_iter().collect(),
            ..Default::default()
        }
    }
}

fn gpu_usage(index: u32, allocations: &[&v1::Allocation], now_ms: u64) -> v1::GpuInUse {
    let mut usage = v1::GpuInUse { index, ..Default::default() };
    let mut utilization = 0;
    for held in allocations {
        let share = held.gpus.iter().find(|gpu| gpu.index == index);
        let (Some(share), Some(job)) = (share, Job::of(&held.name)) else { continue };

        let used_bytes = share.memory_bytes * job.used_percent / 100;
        usage.holders.push(v1::HolderUsage {
            name: held.name.clone(),
            used_bytes,
            overused: false,
        });
        usage.processes += 1;
        usage.used_bytes += used_bytes;
        utilization = utilization.max(job.utilization_percent);
        if job.utilization_percent == 0 {
            usage.idle_ms = now_ms.saturating_sub(held.granted_at_ms);
        }
    }

    let noise = ((now_ms + 7 * u64::from(index)) % 11) as u32;
    usage.utilization_percent = Some(if utilization == 0 { 0 } else { utilization + noise });
    usage
}

impl Job {
    /// Finds the job of an allocation or a request by its name. `None`: it is not part of the
    /// sample.
    pub fn of(name: &str) -> Option<&'static Job> {
        let (app, _) = name.rsplit_once('-')?;
        JOBS.iter().find(|job| job.app == app)
    }

    /// The run time of the allocation with this token: 0.5 to 1.5 times the average.
    pub fn run_time(&self, token: u64) -> Duration {
        match self.minutes {
            0 => Duration::MAX,
            minutes => Duration::from_millis(minutes * 600 * (50 + token * 37 % 100)),
        }
    }

    pub fn claim(&self, number: u64, uid: String) -> v1::Claim {
        use v1::gpu_request::Share;
        let share = match self.share_gib {
            0 => Share::Exclusive(true),
            gib => Share::MemoryBytes(gib * GIB),
        };
        let gpus = v1::GpuRequest { count: self.gpus, share: Some(share), ..Default::default() };
        let ports = v1::PortRequest {
            name: if self.ports == 1 { "http".into() } else { String::new() },
            ports: Some(v1::port_request::Ports::Count(self.ports)),
            ..Default::default()
        };

        // Shared GPUs are spread over their workers, so that the sample has no empty ones.
        let policy = if self.share_gib == 0 { v1::Policy::Binpack } else { v1::Policy::Spread };
        let selection =
            v1::Selection { selector: format!("pool={}", self.pool), policy: policy.into() };

        v1::Claim {
            name: format!("{}-{number}", self.app),
            uid,
            placement: Some(v1::claim::Placement::Select(selection)),
            ports: vec![ports],
            gpus: (self.gpus > 0)
                .then_some(v1::GpuRequest { policy: Some(v1::Policy::Binpack.into()), ..gpus }),
            labels: [("app".into(), self.app.into())].into(),
            program: self.program.into(),
            ..Default::default()
        }
    }
}
