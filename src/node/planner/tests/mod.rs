//! Runs the planner against the real table, with imitated `run`s and in simulated time. Each plan
//! also passes the checks of `promises.rs`.

mod random;
mod requests;
mod scripts;
mod world;
