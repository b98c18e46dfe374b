//! Serves the requests of clients.
//!
//! | request | entry point | mechanism |
//! |---|---|---|
//! | write | [`Writer`] | [`disk_space`], [`throttle`] and [`grant_gate`] admit it, and the [`proposer`] batches it into the log |
//! | read | [`Reader`] | [`read_rounds`] on the leader, [`follower_reads`] on the other nodes; a [`witness`] saves a round trip |
//! | any, on a follower | [`forward`] | the leader runs it |
//! | watch, long poll | [`watch`], [`departures`] | the state machine notifies them of each change |
//! | backup | [`backups`] | a thread streams a copy of the table |
//!
//! [`certificates`] and [`access_tokens`] check the credentials of the caller against the table.

pub(crate) mod access_tokens;
pub mod backups;
pub(crate) mod certificates;
pub(crate) mod departures;
pub(crate) mod disk_space;
mod event_weight;
pub(crate) mod follower_reads;
pub(crate) mod forward;
pub(crate) mod grant_gate;
pub(crate) mod proposer;
pub(crate) mod read_rounds;
mod reader;
pub(crate) mod throttle;
pub mod watch;
pub(crate) mod witness;
mod writer;

pub(crate) use self::certificates::CertificateCheck;
pub(crate) use self::reader::Reader;
pub(crate) use self::writer::Writer;
