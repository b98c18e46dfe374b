//! The identity of a Unix user, for whom a machine of `portwarden up` relays connections (decision
//! 23).

use std::fmt::Write as _;

use super::principal::{InvalidPrincipal, Principal, Role};

/// The names of Unix users begin with this. No access token and no certificate can have such a
/// name.
pub const USERS: &str = "unix:";

/// Whether this is the name of a Unix user, and not of a token or a certificate.
pub fn is_user_name(caller: &str) -> bool {
    caller.starts_with(USERS)
}

/// Returns the name of the caller with this user id and account. Different accounts have different
/// names.
///
/// An account name can have characters that a caller's name cannot have. Each such byte becomes `:`
/// and two hexadecimal digits, so `alice@corp` is `unix:alice:40corp`.
pub fn user_name(uid: u32, account: Option<&str>) -> String {
    let Some(account) = account else { return format!("{USERS}uid/{uid}") };
    let mut name = USERS.to_string();
    for byte in account.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
            name.push(byte.into());
        } else {
            // Writing to a String cannot fail.
            let _ = write!(name, ":{byte:02x}");
        }
    }
    name
}

/// Reverses [`user_name`]: returns the account, or `uid/1001` for a user without one. `None` for
/// other callers.
pub fn unix_account(caller: &str) -> Option<String> {
    let mut parts = caller.strip_prefix(USERS)?.split(':');
    let mut account = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        account.push(u8::from_str_radix(digits, 16).ok()?);
        account.extend(rest.bytes());
    }
    String::from_utf8(account).ok()
}

impl Principal {
    /// Returns true if the caller is a Unix user, and not the holder of a token or a certificate.
    pub fn is_user(&self) -> bool {
        is_user_name(&self.name)
    }

    /// Fails if a token or a certificate with this principal could pass for a Unix user.
    pub fn for_credential(self) -> Result<Principal, InvalidPrincipal> {
        if self.is_user() {
            let limit = format!("a name that does not begin with {USERS}, which is for Unix users");
            return Err(("name", self.name.to_string(), limit));
        }
        Ok(self)
    }

    /// Returns a user of the machine that has this certificate. `None` if the certificate cannot
    /// stand for users, or if the name is not that of a user.
    ///
    /// A user never has more rights than the certificate. Only the machine of an admin has users
    /// that are admins. All other users are schedulers, with the scope of the certificate.
    pub fn user(&self, name: &str, administers: bool) -> Option<Principal> {
        let role = match self.role {
            Role::Admin if administers => Role::Admin,
            Role::Admin | Role::Operator | Role::Agent => Role::Scheduler,
            _ => return None,
        };
        Principal::new(name, role, self.scope.clone()).ok().filter(Principal::is_user)
    }

    /// Returns true if the caller can change only the allocations and leases that it has created.
    pub fn is_limited_to_own(&self) -> bool {
        self.is_user() && !self.role.allows(Role::Operator)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Scope;

    #[test]
    fn account_can_be_read_from_the_name() {
        for account in ["alice", "alice@corp", "CORP\\jürgen", "a:40"] {
            assert_eq!(unix_account(&user_name(1, Some(account))).as_deref(), Some(account));
        }
        assert_eq!(unix_account("scheduler"), None);
    }

    #[test]
    fn different_accounts_have_different_valid_names() {
        for (account, name) in [
            (Some("alice"), "unix:alice"),
            (Some("alice@corp"), "unix:alice:40corp"),
            (Some("CORP\\bö b"), "unix:CORP:5cb:c3:b6:20b"),
            (Some("1234"), "unix:1234"),
            (Some("uid/1234"), "unix:uid:2f1234"),
            (None, "unix:uid/1234"),
        ] {
            assert_eq!(user_name(1234, account), name);
            let user = Principal::new(name, Role::Scheduler, Scope::default()).unwrap();
            assert!(user.for_credential().is_err(), "{name}");
        }
    }

    #[test]
    fn user_has_no_more_rights_than_the_certificate_of_the_machine() {
        let machine = |role| Principal::new("gpu1", role, Scope::default()).unwrap();
        let role_of = |role, administers| Some(machine(role).user("unix:a", administers)?.role);
        assert_eq!(role_of(Role::Admin, true), Some(Role::Admin));
        assert_eq!(role_of(Role::Admin, false), Some(Role::Scheduler));
        assert_eq!(role_of(Role::Operator, true), Some(Role::Scheduler));
        for role in [Role::Node, Role::Bootstrap, Role::Join, Role::Reader, Role::Scheduler] {
            assert_eq!(role_of(role, false), None, "{role:?}");
        }
        let root = machine(Role::Agent).user("unix:root", true).unwrap();
        assert_eq!((root.role, &*root.scope.worker), (Role::Scheduler, "gpu1"));
        assert_eq!(machine(Role::Admin).user("team-a", false), None, "it is the name of a token");
    }
}
