//! GPUs, with a stand-in for their driver.

mod idle;
mod reports;
