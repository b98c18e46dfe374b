//! Disks, damaged files, backups and restores.

mod durability;
mod replacement;
mod restore;
mod space;
mod system_calls;
