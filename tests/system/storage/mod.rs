//! Disks, damaged files, backups and restores.

mod backup_mounts;
mod durability;
mod replacement;
mod restore;
mod space;
mod system_calls;
