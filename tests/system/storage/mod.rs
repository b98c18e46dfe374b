//! Disks, damaged files, backups and restores.

mod durability;
mod replacement;
mod space;
mod system_calls;
