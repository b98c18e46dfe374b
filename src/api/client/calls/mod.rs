//! The methods of [`Client`](crate::Client), with one module for each subject of the API.

pub(crate) mod allocations;
pub(crate) mod backup;
pub(crate) mod certificates;
pub(crate) mod claim;
pub(crate) mod cluster;
pub(crate) mod grants;
pub(crate) mod history;
pub(crate) mod leases;
pub(crate) mod listing;
pub(crate) mod queue;
pub(crate) mod readiness;
pub(crate) mod release;
pub(crate) mod replicas;
pub(crate) mod services;
pub(crate) mod stop;
pub(crate) mod tokens;
pub(crate) mod withdrawal;
pub(crate) mod workers;
