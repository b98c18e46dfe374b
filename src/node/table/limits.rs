//! All limits on the values and sizes that the table accepts.
//!
//! A value at its limit is accepted. A higher one is refused with an [`Invalid`](crate::Invalid),
//! which contains the field, the value and the limit. If a new limit changes the result of `apply`,
//! it needs a new feature level (see [`State::feature_level`](crate::State)), because all replicas
//! must apply the same limits.

/// Longest name of an instance or a worker, in bytes. Names are ASCII.
pub const NAME_MAX_BYTES: usize = 253;
/// Longest name of a range or of a port, in bytes.
pub const SHORT_NAME_MAX_BYTES: usize = 63;
/// Longest uid, in bytes.
pub const UID_MAX_BYTES: usize = 128;
/// Longest label key, in bytes.
pub const LABEL_KEY_MAX_BYTES: usize = 63;
/// Longest label value, in bytes; the empty value is allowed.
pub const LABEL_VALUE_MAX_BYTES: usize = 128;
/// Most labels on one worker or one claim.
pub const LABELS_MAX: usize = 32;
/// Longest selector text, in bytes.
pub const SELECTOR_MAX_BYTES: usize = 1024;
/// Most terms in one selector.
pub const SELECTOR_TERMS_MAX: usize = 16;
/// Most values in one `in (…)` or `notin (…)` term.
pub const SELECTOR_VALUES_MAX: usize = 32;
/// Longest worker address, in bytes.
pub const ADDRESS_MAX_BYTES: usize = 253;
/// Longest reason for an action, in bytes.
pub const REASON_MAX_BYTES: usize = 256;
/// Longest name of a program in a claim, in bytes.
pub const PROGRAM_MAX_BYTES: usize = 128;
/// Most claims in one `Allocate` command.
pub const CLAIMS_MAX: usize = 64;
/// Most port requests in one claim.
pub const PORT_REQUESTS_MAX: usize = 32;
/// Most ports in one claim, over all its port requests.
pub const PORTS_PER_CLAIM_MAX: u32 = 1024;
/// Most ports in one `Allocate` command, over all its claims.
pub const PORTS_PER_ALLOCATE_MAX: usize = 16_384;
/// Most GPUs in one claim.
pub const GPUS_PER_CLAIM_MAX: usize = 64;
/// Most GPU models that one claim names.
pub const GPU_MODELS_PER_CLAIM_MAX: usize = 16;
/// Most bytes of all GPU models that one claim names.
pub const GPU_MODELS_MAX_BYTES: usize = 256;
/// Most workers that one claim excludes, as a whole or with some of their GPUs.
pub const EXCLUSIONS_MAX: usize = 16;
/// Most preferred workers of a claim. Each server of a service stores the list.
pub const PREFERRED_WORKERS_MAX: usize = 256;
/// Most ranks of one server. Their grants must fit into one response of `Reconcile`.
pub const RANKS_MAX: u32 = 32;
/// Most ranges on one worker.
pub const RANGES_MAX: usize = 16;
/// Most reserved ports on one worker.
pub const RESERVED_PORTS_MAX: usize = 1024;
/// Most GPUs on one worker.
pub const GPUS_PER_WORKER_MAX: usize = 64;
/// Highest GPU index on a worker.
pub const GPU_INDEX_MAX: u32 = 255;
/// Most links between the GPUs of one worker: one for each pair.
pub const GPU_LINKS_MAX: usize = 2016;
/// Most NVLinks between two GPUs.
pub const NVLINKS_MAX: u8 = 64;
/// Most memory of one GPU: 16 TiB.
pub const GPU_MEMORY_MAX_BYTES: u64 = 16 << 40;
/// Longest GPU UUID or model name, in bytes.
pub const GPU_TEXT_MAX_BYTES: usize = 128;
/// Longest name of the vendor of a GPU, in bytes.
pub const GPU_VENDOR_MAX_BYTES: usize = 32;
/// Most memory of a GPU that can be granted, in percent of its size.
pub const GPU_OVERCOMMIT_MAX_PERCENT: u32 = 1000;
/// Most CPUs of one worker or one claim.
pub const CPUS_MAX: usize = 65_536;
/// Most host memory of one worker or one claim: 1 PiB.
pub const MEMORY_MAX_BYTES: usize = 1 << 50;
/// Most ports in one `Quarantine` or `LiftQuarantine` command.
pub const QUARANTINE_PORTS_MAX: usize = 1024;
/// Most further ports in one `ReportConflict` command.
pub const ALSO_IN_USE_MAX: usize = 65_535;
/// Most workers in the cluster.
pub const WORKERS_MAX: usize = 200_000;
/// Most allocations in the cluster.
pub const ALLOCATIONS_MAX: usize = 4_000_000;
/// Most leases in the cluster.
pub const LEASES_MAX: usize = 1_000_000;
/// Part of the limits on allocations, leases and waiting requests that only operators can use: one
/// in this many.
pub const OPERATOR_RESERVE_DIVISOR: usize = 16;
/// Most allocations on one lease. When the lease ends, a single command handles all of them.
pub const LEASE_ALLOCATIONS_MAX: usize = 4096;
/// Shortest time to live of a lease and shortest time to confirm an allocation, in milliseconds.
pub const SPAN_MIN_MS: u64 = 1_000;
/// Longest time to live of a lease and longest time to confirm an allocation: 24 hours, in
/// milliseconds.
pub const SPAN_MAX_MS: u64 = 86_400_000;
/// Longest time limit, and longest duration in a quota: 3650 days, in milliseconds.
pub const TIME_MAX_MS: u64 = 3650 * 86_400_000;
/// The grace of a stop by the cluster if no quota sets another one, in milliseconds.
pub const GRACE_DEFAULT_MS: u64 = 300_000;
/// The time after which an uncollected grant ends, in milliseconds.
pub const COLLECT_MAX_MS: u64 = 60_000;
/// The time for which a slot keeps its place after the end of its allocation, in milliseconds. A
/// scheduler has this long to request the restart, and the GPUs idle this long if it does not.
pub const VACANCY_TTL_MS: u64 = 30_000;
/// The time after which a slot whose servers all fail to start no longer keeps its place, in
/// milliseconds. It lets an operator roll a bad version back.
pub const FAILED_STARTS_TIMEOUT_MS: u64 = 1_800_000;
/// The time for which a replacement may keep its owner above a quota, in milliseconds. It is the
/// default of `run --start-timeout`. The old server is then evicted.
pub const QUOTA_EXCESS_TIMEOUT_MS: u64 = 3_600_000;
/// The time for which a placeholder keeps a free place, in milliseconds. It covers an election and
/// a further call of `Reconcile`. The placeholder then leaves the queue within a minute.
pub const PLACEHOLDER_TURN_MS: u64 = 120_000;
/// Most allocations that one `Tick` asks to end, and most vacancies that it examines. The others
/// follow with the next ticks.
pub const EXPIRIES_PER_TICK_MAX: usize = 4096;
/// Most allocations in one `StopIdle` command.
pub const IDLE_ALLOCATIONS_MAX: usize = 256;
/// Longest cgroup path of a liveness handle, in bytes.
pub const CGROUP_MAX_BYTES: usize = 1024;
/// Shortest container id in a liveness handle, in hexadecimal digits.
pub const CONTAINER_ID_MIN_BYTES: usize = 12;
/// Longest container id in a liveness handle, in hexadecimal digits.
pub const CONTAINER_ID_MAX_BYTES: usize = 64;
/// Most tombstones in the table.
pub const TOMBSTONES_MAX: usize = 10_000;
/// Most services of one caller that have a record, and most of all callers. A further service
/// works, but observers see neither its restarts nor the loss of its last server.
pub const SERVICE_RECORDS_PER_CALLER_MAX: u64 = 1024;
pub const SERVICE_RECORDS_MAX: usize = 65_536;
/// Most replaced clusters that a table records. A further replacement drops the oldest one.
pub const PREDECESSORS_MAX: usize = 8;
/// Most access tokens in the cluster. All of them fit into one response.
pub const ACCESS_TOKENS_MAX: usize = 4096;
/// Most machines with recorded certificates, or most revoked names. All of them fit into one block
/// of a snapshot.
pub const CERTIFICATES_MAX: usize = 20_000;
/// Most label keys that operators have set on workers.
pub const OPERATOR_LABELS_MAX: usize = 10_000;
/// Most ended pairs of name and uid in the fence, which protects against late copies of requests.
pub const ENDED_UIDS_MAX: usize = 65_536;
/// Most workers in one explanation.
pub const EXPLAINED_WORKERS_MAX: usize = 100;
/// Most port replacements of one allocation. After that, a port conflict ends the allocation.
pub const SWAPS_MAX: u32 = 32;
/// Most voters that the cluster maintains automatically.
pub const VOTERS_MAX: u32 = 7;

/// Most ports that are quarantined because one allocation reported them. Further ones are replaced,
/// but stay in use.
pub const CONFLICTS_PER_ALLOCATION_MAX: u32 = 8;
/// Part of a range that may be quarantined because of reports by holders: one port in this many.
pub const CONFLICTS_PER_RANGE_DIVISOR: u32 = 4;

/// Highest priority of a request. The lowest is its negative.
pub const PRIORITY_MAX: i32 = 1000;
/// Most waiting requests in the cluster.
pub const QUEUE_MAX: usize = 1_000_000;
/// Most waiting requests of an owner whose quota sets no other number.
pub const WAITING_DEFAULT_MAX: u64 = 100_000;
/// Most different shapes among the waiting requests of one owner: with selectors, and for each
/// named worker.
pub const LINES_MAX: usize = 256;
/// Most reservations on one worker.
pub const RESERVATIONS_MAX: u64 = 1024;
/// Bounds the workers with reservations to one in this many, rounded up. The first of competing
/// heads may exceed it.
pub const RESERVED_WORKERS_DIVISOR: usize = 4;
/// Most owners with a quota of their own.
pub const QUOTAS_MAX: usize = 10_000;
/// Most members of all teams together.
pub const TEAM_MEMBERS_MAX: usize = 10_000;

/// Most workers that the placement of one claim with a selector examines.
pub const PLACEMENT_CANDIDATES_MAX: usize = 1024;
/// Most ports that the placement of one claim with a selector examines to find contiguous ports. A
/// range counts as a whole for each request.
pub const PLACEMENT_PORTS_MAX: u64 = 2 << 20;
/// Most workers that are examined for better GPUs after one has been found on which the claim fits.
pub const PLACEMENT_LOOKAHEAD_MAX: usize = 16;
/// Most steps of the searches for all claims of one `Allocate` command. They take about 20 ms.
pub const PLACEMENT_STEPS_MAX: u64 = 200_000;
/// Most partial sets of GPUs that are compared to find the best connected set of a worker.
pub const GPU_SETS_MAX: u64 = 32_768;
/// Most kinds of GPUs that placement ranks. Further kinds are tried last.
pub const GPU_KINDS_MAX: usize = 256;
/// Fewest granted GPUs after which the demand for a model is halved.
pub const DEMAND_HALF_LIFE_MIN_GPUS: u64 = 64;
/// Most windows that the search for contiguous ports compares.
pub const CONTIGUOUS_WINDOWS_MAX: usize = 64;

/// Most units of work that one caller can cause in one log entry. Its last command may exceed this.
pub const WORK_PER_CALLER_MAX: u64 = 16_384;
/// Most units of work in one log entry, for its commands and the queue together. The last command
/// may exceed this.
pub const WORK_PER_ENTRY_MAX: u64 = 65_536;

// The caps of an ordinary Unix account (decision 32). Its worst case follows from them by
// multiplication.
//
// Memory: a claim has at most 20 KiB of text. Of these, 6 KiB are labels (32 × 191 bytes), 4 KiB
// are names of ports and ranges (32 × 126 bytes), 4 KiB are excluded workers (16 × 253 bytes), and
// the selector and the cgroup have 1 KiB each. So 2 000 claims have at most 40 MiB of text.
//
// Work: a scan of the queue examines one request of each shape, and these have 64 claims together.
// Each request needs a few searches: for a free place, for victims and for a reservation. One
// search for each request covers at most:
//
//     64 claims × 2 048 steps    = 131 072 steps of backtracking
//     64 shapes × 1 024 ports    =  65 536 ports that the account has reserved
//     64 shapes × 2 000 holders  = 128 000 of its allocations, if all of them are in the way of
//     each request
//
// The first two fit into one log entry. The third takes several, and the account cannot restart the
// scan meanwhile.

/// Most claims of an account, granted and waiting ones together.
pub const ACCOUNT_CLAIMS_MAX: usize = 2_000;
/// Most leases of an account.
pub const ACCOUNT_LEASES_MAX: usize = 2_000;
/// Most GPU shares below 1 GiB in the claims of an account. The memory of a GPU bounds the number
/// of large shares, but each claim could have a tiny share of every GPU.
pub const ACCOUNT_SMALL_SHARES_MAX: usize = 2_000;
/// Most claims in one request of an account.
pub const ACCOUNT_GANG_MAX: usize = 16;
/// Most distinct shapes among the waiting requests of an account. The shape of a gang counts once
/// for each claim.
pub const ACCOUNT_SHAPES_MAX: usize = 64;
/// Most ports in these shapes together. This also bounds the ports that the account can reserve.
pub const ACCOUNT_SHAPE_PORTS_MAX: usize = 1024;
/// Most steps of backtracking for each claim of a gang that a Unix user has in the queue.
pub const ACCOUNT_BACKTRACKING_STEPS_MAX: u64 = 2048;

/// The guarded settings that the table remembers. A client with an older guard needs one more
/// attempt, so only a flood of this many settings between two attempts can delay it.
pub const RECENT_SETTINGS_MAX: usize = 4096;
