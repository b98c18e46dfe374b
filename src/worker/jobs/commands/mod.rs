//! The work of the user's commands. The command line only parses their flags and prints the result.
//!
//! | command | modules |
//! |---|---|
//! | `submit` | [`plan`], then [`standbys`] |
//! | `run --anywhere`, `run --nodes` | [`plan`], then [`attached`] and [`attached_gang`] |
//! | `jobs`, `get` | [`status`] |
//! | `stop`, `update` | the [`targets`] of a [`submitter`], then [`stop`] or [`update`] |

pub(crate) mod attached;
pub(crate) mod attached_gang;
pub(crate) mod plan;
pub(crate) mod rank_output;
pub(crate) mod standbys;
pub(crate) mod status;
pub(crate) mod stop;
pub(crate) mod submitter;
pub(crate) mod targets;
pub(crate) mod update;
