//! Further subcommands for people who share GPU machines.

pub mod adopt;
pub mod completion;
pub mod get;
pub mod history;
pub mod hold;
pub mod man;
pub mod resolve;
pub mod ui;
pub mod update;
