//! The replicated table in real files and processes. `tests/scenarios/replication` has the tests
//! of order and time.

mod agreement;
mod compaction;
mod survival;
