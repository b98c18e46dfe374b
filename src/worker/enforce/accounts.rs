//! Finds the Unix account of an allocation. The lookups block, because they can wait for a
//! directory service.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use nix::unistd::{Group, User};
use portwarden_identity::unix_account;
use portwarden_proto::v1;

/// The label with which a scheduler or root names the account that uses an allocation.
pub const USER_LABEL: &str = "portwarden/user";
/// The members of this group can open all GPUs outside of jobs.
const EXEMPT_GROUP: &str = "portwarden-exempt";

/// Returns the user id of the `run` that has requested an allocation, if it is alive.
pub type UserOfProcess = fn(&v1::Allocation) -> Option<u32>;

pub struct Accounts {
    pub user_of_process: UserOfProcess,
    /// The results of earlier lookups, so that many allocations of an account cost one.
    pub cache: BTreeMap<String, Option<u32>>,
}

impl Accounts {
    /// Returns the first of these accounts that the allocation has:
    ///
    /// 1. The Unix user that has requested it, unless that is root.
    /// 2. The account in [`USER_LABEL`].
    /// 3. The user of its `run`.
    pub fn uid_of(&mut self, held: &v1::Allocation) -> Option<u32> {
        let caller = unix_account(&held.granted_by).map(|name| self.look_up(&name));
        match (caller, held.labels.get(USER_LABEL)) {
            (Some(uid), _) if uid != Some(0) => uid,
            (_, Some(name)) => self.look_up(name),
            _ => (self.user_of_process)(held).or(caller.flatten()),
        }
    }

    /// Takes a name, or a user id as `1001` or `uid/1001`. A name comes first, because it can
    /// consist of digits.
    fn look_up(&mut self, name: &str) -> Option<u32> {
        *self.cache.entry(name.into()).or_insert_with(|| match User::from_name(name).ok()? {
            Some(user) => Some(user.uid.as_raw()),
            None => name.trim_start_matches("uid/").parse().ok(),
        })
    }
}

pub fn exempt_users() -> io::Result<BTreeSet<u32>> {
    let members = Group::from_name(EXEMPT_GROUP)?.into_iter().flat_map(|group| group.mem);
    let users = members.filter_map(|name| User::from_name(&name).transpose());
    users.map(|user| Ok(user?.uid.as_raw())).collect()
}
