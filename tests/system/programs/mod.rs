//! Real programs under `portwarden run`, and the agent that observes them.

mod agent;
mod containers;
mod run;
mod serving;
mod supervision;
mod terminal;
