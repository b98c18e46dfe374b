//! The account to which a user id belongs.

use std::{fs, io};

use nix::unistd::{Uid, User, geteuid};
use portwarden_identity::user_name;

use super::absence::{GONE, absent_if};

/// Returns the name that a user id has as a caller. The lookup can wait for a directory service.
///
/// A subordinate id, as rootless containers use them, belongs to its user. Those of an
/// administrator are one separate account for each range, because they exist to keep containers
/// from acting as that user.
pub fn account_of(uid: u32) -> io::Result<String> {
    if let Some(account) = User::from_uid(uid.into())? {
        return Ok(user_name(uid, Some(&account.name)));
    }
    let ranges = absent_if(&[GONE], fs::read_to_string("/etc/subuid"))?;
    let ranges = ranges.unwrap_or_default();
    let Some((owner, first)) = find_range(&ranges, uid) else { return Ok(user_name(uid, None)) };
    let owner = match owner.parse() {
        Ok(number) => User::from_uid(Uid::from_raw(number))?,
        Err(_) => User::from_name(owner)?,
    };
    let owner = owner.filter(|owner| !administers(owner.uid));
    Ok(user_name(first, owner.as_ref().map(|owner| &*owner.name)))
}

/// Whether this is root, or the user of this process.
pub fn administers(user: Uid) -> bool {
    user.is_root() || user == geteuid()
}

/// Returns the owner and the first id of the range that contains `uid`. The lines are
/// `OWNER:FIRST:COUNT`: see subuid(5).
pub(super) fn find_range(ranges: &str, uid: u32) -> Option<(&str, u32)> {
    ranges.lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let (owner, range) = line.trim().split_once(':')?;
        let (first, count) = range.split_once(':')?;
        let first = first.parse().ok()?;
        (uid.checked_sub(first)? < count.parse().ok()?).then_some((owner, first))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_includes_its_first_id_and_excludes_its_end() {
        let ranges = "#old:0:999\nbroken\nann:100:10\n1001:110:1\n";
        let found = [99, 100, 109, 110, 111].map(|uid| find_range(ranges, uid));
        assert_eq!(
            found,
            [None, Some(("ann", 100)), Some(("ann", 100)), Some(("1001", 110)), None]
        );
    }
}
