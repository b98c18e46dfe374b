//! GPUs, with a stand-in for their driver.

mod enforcement;
mod profiles;
