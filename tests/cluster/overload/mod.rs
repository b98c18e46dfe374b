//! Valid callers, such as schedulers, that overload a node. It must keep serving the others, with bounded memory.

mod concurrent_calls;
mod costly_requests;
mod unfinished_calls;
