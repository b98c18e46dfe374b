//! Disks, damaged files, backups and restores.

mod backup;
mod damage;
mod damaged_log;
mod openraft_suite;
mod replacement;
