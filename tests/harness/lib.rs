//! The clients and the checkers that the fault runs and the simulation share.
//!
//! A [`workload`] sends requests through a [`caller`], and a [`watcher`] follows the table. Both
//! record everything in a [`history`], which the [`checker`] and [`linearizability`] read
//! after the run.

pub mod caller;
pub mod checker;
pub mod history;
pub mod linearizability;
pub mod watcher;
pub mod workload;
