//! Real programs under `portwarden run`, and the agent that observes them.

mod commands;
mod ending;
mod run;
mod shown_grants;
mod time;
