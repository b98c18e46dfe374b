//! Runs portwarden as real processes, for all test suites, the fault runs and the benchmark
//! `peers`. Test files export nothing: code that several of them need is here.
//!
//! | a test needs | it uses | root |
//! |---|---|---|
//! | nodes of `serve` on loopback addresses | [`cluster::Cluster`] | no |
//! | a worker, its agent, or `run` beside them | [`worker`], [`gpus`] | no |
//! | hosts with addresses and ports of their own | [`network::Network`] | yes |
//! | a worker that loses its connection to the nodes | [`remote::RemoteHost`] | yes |
//! | `up` on such hosts, with files that the test can edit | [`up::UpHost`] | yes |
//! | Unix accounts, default paths, devices, sshd or reboots | [`machine::Machine`] | yes |
//! | a disk that is full, or that loses unsynced writes | [`mounts`], [`lossy_fs`] | yes |

#![expect(clippy::new_without_default, reason = "these constructors create files and processes")]

pub mod backups;
pub mod cli;
pub mod cluster;
pub mod gpus;
pub mod json;
pub mod load;
pub mod lossy_fs;
pub mod machine;
pub mod members;
pub mod mounts;
pub mod network;
pub mod node;
pub mod peer;
pub mod problems;
pub mod queue;
pub mod random;
pub mod releases;
pub mod remote;
pub mod shapes;
pub mod spawned;
pub mod tls;
pub mod up;
pub mod wait;
pub mod wire;
pub mod worker;
