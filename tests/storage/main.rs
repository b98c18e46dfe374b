//! Tests of the storage layer through its public interface. They cover openraft's own test suite,
//! crashes, damaged files, system calls, and the formats on disk and between peers.

mod cluster;
mod codec;
mod corpora;
mod examples;
mod log;
mod samples;
mod snapshots;
