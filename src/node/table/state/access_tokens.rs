//! Access tokens, by which callers identify themselves.

use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use imbl::OrdMap;
use portwarden_identity::{Principal, Role};

use crate::values::names::Millis;

/// The SHA-256 of the secret text of an access token.
pub type TokenHash = [u8; 32];

/// An access token, without its secret text.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct AccessToken {
    /// The caller that the token identifies. The token has the same name.
    pub principal: Arc<Principal>,
    pub hash: TokenHash,
    /// The time from which nodes refuse the token. They check it at each request; `apply` has no
    /// clock.
    pub expires_at: Option<Millis>,
    /// The leader's wall clock at the creation, for display only.
    pub created_at: Millis,
    pub created_by: Option<Arc<str>>,
}

/// The names of join tokens begin with this.
pub const JOIN_TOKENS: &str = "join:";
/// The names of join tokens for machines without a node begin with this. A name that ends with
/// `/gpu1` also lets the machine take over the existing worker `gpu1`.
pub const WORKER_JOIN_TOKENS: &str = "join:worker:";

impl AccessToken {
    /// Returns the caller that the token identifies.
    ///
    /// The log has no role `join`. The table stores a join token as that of a reader that expires,
    /// and its name tells the two apart.
    pub fn caller(&self) -> Arc<Principal> {
        let is_join_token = self.principal.role == Role::Reader
            && self.principal.name.starts_with(JOIN_TOKENS)
            && self.expires_at.is_some();
        if is_join_token {
            Arc::new(Principal { role: Role::Join, ..(*self.principal).clone() })
        } else {
            self.principal.clone()
        }
    }
}

/// All access tokens.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AccessTokens {
    by_hash: OrdMap<TokenHash, Arc<AccessToken>>,
    by_name: OrdMap<Arc<str>, Arc<AccessToken>>,
    /// The first token was created with the secret of a node. This works once.
    pub(crate) bootstrapped: bool,
}

impl AccessTokens {
    pub fn with_hash(&self, hash: &TokenHash) -> Option<&Arc<AccessToken>> {
        self.by_hash.get(hash)
    }

    pub fn with_name(&self, name: &str) -> Option<&Arc<AccessToken>> {
        self.by_name.get(name)
    }

    /// The tokens in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<AccessToken>> {
        self.by_name.values()
    }

    /// The tokens whose names are those of join tokens.
    pub fn for_joining(&self) -> impl Iterator<Item = &Arc<AccessToken>> {
        let found = self.by_name.range::<_, str>((Included(JOIN_TOKENS), Unbounded));
        found.take_while(|(name, _)| name.starts_with(JOIN_TOKENS)).map(|(_, token)| token)
    }

    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrapped
    }

    /// Restores the tokens of a snapshot.
    ///
    /// # Errors
    ///
    /// Fails if a name or a hash occurs twice.
    pub fn restore(
        bootstrapped: bool,
        tokens: impl IntoIterator<Item = AccessToken>,
    ) -> Result<AccessTokens, String> {
        let mut restored = AccessTokens { bootstrapped, ..AccessTokens::default() };
        for token in tokens {
            let name = token.principal.name.clone();
            if restored.with_name(&name).or(restored.with_hash(&token.hash)).is_some() {
                return Err(format!("access token {name} is recorded twice"));
            }
            restored.insert(token);
        }
        Ok(restored)
    }

    /// Adds a token, whose name and hash must be new.
    pub(crate) fn insert(&mut self, token: AccessToken) -> Arc<AccessToken> {
        let token = Arc::new(token);
        self.by_hash.insert(token.hash, token.clone());
        self.by_name.insert(token.principal.name.clone(), token.clone());
        token
    }

    pub(crate) fn remove(&mut self, name: &str) -> bool {
        let removed = self.by_name.remove(name);
        removed.is_some_and(|token| self.by_hash.remove(&token.hash).is_some())
    }
}
