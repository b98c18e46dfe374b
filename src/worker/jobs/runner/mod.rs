//! Starts a job on its granted worker. An [`order`] reaches that machine, and the process that
//! [executes](execute) it becomes the job's `run`.

pub(crate) mod execute;
pub(crate) mod logout;
pub(crate) mod order;
pub(crate) mod rank;
pub(crate) mod rendezvous;
