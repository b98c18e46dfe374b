//! Carries one call to the cluster.
//!
//! [`call`] makes the attempts, and decides about their outcome. [`batch`] lets concurrent attempts
//! share a request.

pub(crate) mod batch;
pub(crate) mod batch_state;
pub(crate) mod call;
pub(crate) mod request_id;
