//! The parts that a user's commands share with submitted jobs: the meaning of [`names`], the
//! [`Selection`] of objects by filters, and the [`Connection`] to the cluster.

mod connection;
pub mod names;
mod selection;

pub use self::connection::Connection;
pub use self::selection::{Selection, is_owner};
