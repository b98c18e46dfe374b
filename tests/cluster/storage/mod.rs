//! Disks, damaged files, backups and restores.

mod old_data;
