//! Owners, which take turns in the queue, have quotas, and get their kept ports again.

use derive_more::Display;
use portwarden_identity::{Principal, Role, Scope, USERS};
use smol_str::SmolStr;

use super::encoding::stored_as;
use super::invalid::Invalid;
use super::names::InstanceName;

pub(crate) const TEAM: char = '@';

/// The name of a caller, such as `unix:alice` or that of a token, or a team such as `@vision`. The
/// name of a caller cannot contain `@`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Display)]
pub struct Owner(SmolStr);

stored_as!(Owner, |owner| owner.as_str(), |text: &str| Owner::parse(text));

impl Owner {
    /// All callers without an identity.
    pub const ANONYMOUS: Owner = Owner(SmolStr::new_inline("@anonymous"));

    /// # Errors
    ///
    /// Fails if the text, without the prefix of a team, is not a valid name of a [`Principal`].
    pub fn parse(text: &str) -> Result<Owner, Invalid> {
        let name = text.strip_prefix(TEAM).unwrap_or(text);
        match Principal::new(name, Role::Reader, Scope::default()) {
            Ok(_) => Ok(Owner(text.into())),
            Err((_, _, limit)) => Err(Invalid::new("owner", text, limit)),
        }
    }

    /// The owner of a caller's requests, without regard to teams.
    pub fn of(caller: Option<&str>) -> Owner {
        caller.map_or(Owner::ANONYMOUS, |name| Owner(name.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name for messages, without the prefix `unix:`. A user and a token can therefore have the
    /// same one.
    pub fn short(&self) -> &str {
        self.0.strip_prefix(USERS).unwrap_or(&self.0)
    }

    /// `alice/train-7`, or only the name if there is no identity or the name already has the
    /// prefix.
    pub(crate) fn qualify(&self, name: &InstanceName) -> String {
        if *self == Owner::ANONYMOUS || self.is_prefix_of(name) {
            name.to_string()
        } else {
            format!("{}/{name}", self.short())
        }
    }

    /// Whether the name begins with that of the owner and a slash, like the names of submitted
    /// jobs.
    pub fn is_prefix_of(&self, name: &InstanceName) -> bool {
        name.as_str().strip_prefix(self.short()).is_some_and(|rest| rest.starts_with('/'))
    }

    pub fn is_team(&self) -> bool {
        self.0.starts_with(TEAM)
    }
}
