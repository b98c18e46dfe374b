//! The members of the cluster: how a node enters it, and how the leader changes them.

pub(crate) mod bootstrap;
pub(crate) mod changes;
pub mod formation;
pub(crate) mod machines;
pub(crate) mod member_change;
pub(crate) mod moves;
pub(crate) mod probe;
pub(crate) mod replacements;
pub(crate) mod rollback_check;
pub(crate) mod sizing;
pub(crate) mod view;

pub use self::changes::{MEMBERS_MAX, MemberChange, NotChanged, PROMOTE_LAG_MAX_ENTRIES};
