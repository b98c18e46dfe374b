//! Accompanies a grant over many calls: waits for it, starts its instance, and renews its lease.

pub(crate) mod conflicts;
pub(crate) mod hold;
pub(crate) mod keeper;
mod loss;
pub(crate) mod waiter;
