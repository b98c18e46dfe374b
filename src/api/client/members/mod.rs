//! Decides which nodes a client calls.
//!
//! [`endpoints`] has the list, [`discovery`] keeps it current, and [`rotation`] selects the
//! endpoint for each attempt. The other modules keep the client with its own cluster (decision 35).

pub(crate) mod affinity;
pub(crate) mod bypass;
pub(crate) mod connection;
pub(crate) mod discovery;
pub(crate) mod endpoints;
pub(crate) mod replaced;
pub(crate) mod rotation;
pub(crate) mod saved_members;
pub(crate) mod switch;
