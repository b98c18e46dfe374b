//! Data directories and backups.

mod old_data;
