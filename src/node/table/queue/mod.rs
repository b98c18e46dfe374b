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
//! The heads are served in the order of their [`Rank`]: `big`, `ann1`, `cy1`.
//!
//! ```text
//! release a     big does not fit, and reserves GPUs 0 and 1.
//!               GPU 0 stays idle, although ann1 would fit.
//! release b     big is granted.
//! release big   ann1 is granted.
//!               ann is now on one GPU and cy on none, so cy1 is granted before ann2.
//! ```
//!
//! `tests/scripts/examples` runs this example.
//!
//! # Rules
//!
//! - A request cannot take resources that a head with an earlier rank has reserved. So large
//!   requests do not starve.
//! - Of the heads with the same shape, only the first one is tried. `cy1` needs the same resources
//!   as `ann1`, and must respect at least the same reservations. So if `ann1` does not fit, `cy1`
//!   cannot fit.
//! - A release does not search the queue. It only schedules a [`Scan`] of the heads that could use
//!   its worker, and the command `Dispatch` runs the pending scans. So the cost of a command does
//!   not depend on the length of the queue.
//!
//! # Files
//!
//! | file | content |
//! |---|---|
//! | `request`, `teams` | the records |
//! | `lines`, `index` | the waiting requests and their indexes |
//! | `scans` | the heads that `Dispatch` has yet to examine |
//! | `admission` | the arrival and departure of requests |
//! | `dispatch` | the grant of a head |
//! | `search` | the search for a place among reservations and holders |
//! | `reservation`, `preemption`, `quota` | the rules of each |
//! | `shares`, `outlook`, `idle` | the rules that depend on time and on what an owner holds (decision 31) |
//! | `reason` | the order and the reasons that users see |
//! | `snapshot` | the stored form, and its invariants |

mod admission;
mod dispatch;
mod idle;
mod index;
mod lines;
mod outlook;
mod preemption;
mod quota;
mod reason;
mod request;
mod reservation;
mod scans;
mod search;
mod shares;
mod snapshot;
mod teams;

pub(crate) use self::admission::{check_cancelled, check_priority, check_terms};
pub(crate) use self::lines::Queue;
pub(crate) use self::outlook::Loan;
pub(crate) use self::quota::Quotas;
pub use self::quota::{Excess, Limit, Quota, Usage};
pub use self::reason::{Busy, WaitReason};
pub(crate) use self::request::Shape;
pub use self::request::{Departure, Rank, Request, Standing, Status, Terms};
pub use self::reservation::Reservation;
pub use self::scans::Scan;
pub(crate) use self::search::QueueSearch;
pub use self::snapshot::QueueRecord;
pub(crate) use self::snapshot::check_queue;
pub(crate) use self::teams::check_team;
pub use crate::owner::Owner;
