//! The queue: requests that wait for ports and GPUs, and the quotas of their owners (decision 26).
//!
//! - The *shape* of a [`Request`] is what it asks for, with its priority. A *line* is the requests of one owner with one
//!   shape, in order of arrival. Only the *head* of a line is ever placed.
//! - The heads are ordered by [`Rank`]. A request cannot take what a head with an earlier rank has reserved.
//! - A *front* is the first of the heads with the same shape and the same kind of [`Status`]. It has more rights than
//!   the others, so if it does not fit, they do not either.
//!
//! A command that may let a head proceed only adds a [`Visit`] to the agenda. The command `Dispatch` works through the
//! agenda in the order of the ranks. So the work of a command does not depend on the length of the queue.
//!
//! | file | content |
//! |---|---|
//! | `request`, `owner` | the records |
//! | `lines`, `index` | the waiting requests and their indexes |
//! | `agenda` | the heads that are still to be examined |
//! | `admission` | the arrival and departure of requests |
//! | `dispatch` | the grant of a head |
//! | `search` | the search for a place among reservations and holders |
//! | `reservation`, `preemption`, `quota` | the rules of each |
//! | `reason` | the order and the reasons that users see |
//! | `snapshot` | the stored form, and its invariants |

mod admission;
mod agenda;
mod dispatch;
mod index;
mod lines;
mod owner;
mod preemption;
mod quota;
mod reason;
mod request;
mod reservation;
mod search;
mod snapshot;

pub(crate) use self::admission::{check_cancelled, check_terms};
pub use self::agenda::Visit;
pub(crate) use self::lines::Queue;
pub use self::owner::Owner;
pub(crate) use self::owner::check_team;
pub(crate) use self::quota::Quotas;
pub use self::quota::{Excess, Limit, Quota, Usage};
pub use self::reason::{Busy, WaitReason};
pub(crate) use self::request::Shape;
pub use self::request::{Departure, Rank, Request, Status, Terms};
pub use self::reservation::Reservation;
pub(crate) use self::search::Search;
pub use self::snapshot::QueueRecord;
pub(crate) use self::snapshot::check_queue;
