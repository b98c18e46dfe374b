//! Setting up, monitoring and upgrading a cluster.

mod machines;
mod settings;
mod up;
mod upgrade;
