//! Setting up, monitoring and upgrading a cluster.

mod aliases;
mod first_year;
mod hanging_mounts;
mod machines;
mod reinstalled;
mod request_logs;
mod settings;
mod up;
mod upgrade;
