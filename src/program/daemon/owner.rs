//! Lets root restore or recover in the data directory of a service user.
//!
//! The owner of a directory can replace its files by links at any time, so root must not write
//! there. The process continues as that owner instead, whose node can then also use the new files.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Context as _;
use nix::unistd::{Gid, Uid, User, setgid, setgroups, setuid};
use portwarden_storage::DataDir;

use crate::paths::is_root;

/// The group of a user without an account, such as that of a container: `nogroup`.
const NO_GROUP: Gid = Gid::from_raw(65_534);

/// Permanently gives up the rights of root if the directory and its data belong to another user.
///
/// This is no check: the directory can change meanwhile. Opening it checks it for the new user.
pub(crate) fn become_owner(dir: &Path) -> anyhow::Result<()> {
    let Ok(owner) = dir.metadata().map(|dir| Uid::from_raw(dir.uid())) else { return Ok(()) };
    let has_other_data = DataDir::unix_user(dir).is_ok_and(|user| user != owner.as_raw());
    if !is_root() || owner.is_root() || has_other_data {
        return Ok(());
    }

    let switch = || {
        let group = User::from_uid(owner).ok().flatten().map_or(NO_GROUP, |user| user.gid);
        setgroups(&[])?;
        setgid(group)?;
        setuid(owner)
    };
    switch().with_context(|| {
        let dir = dir.display();
        format!("cannot become the user with the id {owner}, who owns {dir}; run this as that user")
    })
}
