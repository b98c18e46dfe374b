//! Real programs under `portwarden run`, and the agent that observes them.

mod agent;
mod ending;
mod run;
mod time;
