//! The queue: requests that wait for ports and GPUs, and the quotas of their owners (decision 26).
//!
//! # Example
//!
//! Worker `w` has two GPUs. Allocation `a` holds GPU 0, and `b` holds GPU 1. Four requests of equal
//! priority arrive at revisions 5 to 8. Requests with the same owner and the same *shape* (priority
//! and resources) form a FIFO *line*, and only the *head* of each line can be granted:
//!
//! ```text
//! owner  shape   line
//! bob    2 GPUs  big (5)
//! ann    1 GPU   ann1 (6), ann2 (7)
//! cy     1 GPU   cy1 (8)
//! ```
//!
//! The heads are served in the order of their [`OrderKey`](crate::OrderKey):
//! `big`, `ann1`, `cy1`.
//!
//! ```text
//! release a     big does not fit, and reserves GPUs 0 and 1.
//!               GPU 0 stays idle, although ann1 would fit.
//! release b     big is granted.
//! release big   ann1 is granted.
//!               ann now holds one GPU and cy none, so cy1 is granted before ann2.
//! ```
//!
//! `tests/scripts/examples` runs this example.
//!
//! # Terms
//!
//! - A *place* is a worker, with the ports and GPUs for one claim. A *reservation* keeps places for
//!   a head until their holders have ended.
//! - A *soft* reservation lends its idle resources to preemptible jobs, and to *backfill*: jobs
//!   whose time limits end before the head needs them. A *hard* reservation lends nothing.
//! - A head's *horizon* is an age. The head takes an older holder for a server that never ends, and
//!   does not reserve its resources.
//! - Heads of the same priority are ordered by their *standing*: first those with a reservation,
//!   then those that were *passed over* for a day, then the others by the number of GPUs that their
//!   owners hold. Among equals, the owners take *turns*, in a round robin.
//! - A *vacancy* keeps the place of an ended server for its slot. A request for that slot is a
//!   *restart* (`rules/restarts.rs`).
//!
//! # Rules
//!
//! - A request cannot take resources that an earlier head has reserved. So a large request waits
//!   only for the current holders, once it has a reservation.
//! - Of the heads with the same shape, only the first one is tried. `cy1` needs the same resources
//!   as `ann1`, and must respect at least the same reservations. So if `ann1` does not fit, `cy1`
//!   cannot fit.
//! - A release does not search the queue. It only schedules a [`Scan`](crate::Scan) of the heads
//!   that could use its worker, and the command `Dispatch` runs the pending scans. So the cost of a
//!   command does not depend on the length of the queue.
//!
//! # Files
//!
//! | file | content |
//! |---|---|
//! | `admission` | the arrival and departure of requests |
//! | `dispatch` | the grant of a head |
//! | `reservation`, `horizon`, `preemption` | the rules of each |
//! | `fair_share`, `idle_gpus` | the rules that depend on an owner's usage (decision 31) |
//! | `waiting_slots` | the rules for claims with slots |
//! | `successors` | the guaranteed place of a server that replaces a running one |
//! | `wait_reason` | the order and the reasons that users see |
//!
//! `state/queue` stores the lines and the pending scans. Reservations and vacancies are *kept
//! places*. `placement/claimant.rs` decides who may use one, and `placement/queue_search.rs` finds
//! a place among them and the holders.

mod admission;
mod dispatch;
mod fair_share;
mod horizon;
mod idle_gpus;
mod preemption;
mod reservation;
mod successors;
pub(crate) mod wait_reason;
mod waiting_slots;
