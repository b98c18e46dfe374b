//! Tests of the storage layer through its public interface. They cover openraft's own test suite,
//! crashes, damaged files, system calls, and the formats on disk and between peers.

#[path = "storage/cluster.rs"]
mod cluster;
#[path = "storage/codec.rs"]
mod codec;
#[path = "storage/damage.rs"]
mod damage;
#[path = "storage/durable.rs"]
mod durable;
#[path = "storage/log.rs"]
mod log;
#[path = "storage/members.rs"]
mod members;
#[path = "storage/samples.rs"]
mod samples;
#[path = "storage/snapshots.rs"]
mod snapshots;
#[path = "storage/suite.rs"]
mod suite;
