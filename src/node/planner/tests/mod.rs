//! Runs the planner against the real table, with imitated `run`s and in simulated time. Each plan
//! passes the checks of `promises.rs`, and each run those of `checker.rs`.

#![expect(clippy::disallowed_methods, reason = "the checks must not rely on the planner's inputs")]

mod checker;
mod health;
mod program;
mod quota_checker;
mod random;
mod random_ranks;
mod random_situations;
mod requests;
mod scripts;
mod world;
