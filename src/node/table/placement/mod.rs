//! Placement: the choice of a worker for a claim, and of the ports and GPUs on it
//! (docs/concepts/placement.md).
//!
//! # Example
//!
//! Three workers have four equal GPUs each. A claim with a selector requests two whole GPUs and one
//! port:
//!
//! ```text
//! worker  idle GPUs         next port  with the policy Binpack
//! w3      GPU 3             40000      skipped: the index shows that it has too few
//! w2      GPUs 2, 3         40001      tried first, as the fullest worker that has enough
//! w1      GPUs 0, 1, 2, 3   40000      not tried
//! ```
//!
//! The claim gets GPUs 2 and 3 and port 40001 of `w2`. So `w1` stays free for a claim that needs
//! four GPUs. `Spread` would choose `w1`, the emptiest worker. `tests/scripts/examples` runs this
//! example.
//!
//! # Steps
//!
//! The rules call [`decision::decide`]. A claim that names its worker gets that one or is refused.
//! A claim with a selector is placed as follows:
//!
//! 1. [`candidates`] orders the ready workers by the policy of the claim, with the index of free
//!    capacity. [`spread`] moves those with fewer servers of the claim's service to the front.
//! 2. [`worker_search`] chooses the first one that matches and can serve the whole claim. If its
//!    GPUs would be in foreign use, of mixed models or without NVLink, a better one among the next
//!    [`PLACEMENT_LOOKAHEAD_MAX`](crate::limits::PLACEMENT_LOOKAHEAD_MAX) workers is preferred.
//! 3. [`gpus`] and [`ports`] choose the resources on that worker.
//!
//! [`gang`] places the claims of one request together, and [`worker_copies`] lets the queue place
//! them on modified copies of workers. [`claimant`] decides who may use a place that is kept for
//! somebody. Every search is limited, and a refusal names the limit that has ended it. All replicas
//! must choose the same worker, so the code uses integers only.

mod at_quota;
mod backfill;
pub(crate) mod budget;
pub(crate) mod candidates;
pub(crate) mod claimant;
pub(crate) mod decision;
pub(crate) mod explain;
pub(crate) mod gang;
mod gpus;
pub(crate) mod ports;
pub(crate) mod queue_search;
mod restart;
pub(crate) mod spread;
mod topology;
pub(crate) mod worker_copies;
pub(crate) mod worker_search;
