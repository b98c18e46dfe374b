//! Support for the tests of this crate and of others. The program uses none of it.

pub mod lab;
pub mod make;
pub mod promises;
mod restart_promises;
