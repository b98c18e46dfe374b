//! Tests that use all processors, or measure time or memory under a flood. `.ci/run full` runs them
//! one at a time, on an optimised build.

mod churn;
mod concurrent_calls;
mod costly_requests;
mod floods;
mod ordinary_work;
mod power_loss;
mod starvation;
mod unfinished_calls;
