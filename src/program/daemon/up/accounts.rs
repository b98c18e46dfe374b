//! The share of the local socket that each Unix account has: its connections, and the rate of its
//! bytes (decision 32).
//!
//! Every request, ping and reset is bytes at the socket, so one rate covers all of them. An account
//! above its rate is only slowed, and its requests wait in its own socket buffers. Responses need
//! no rate, because the node builds them in the account's turns.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_listener::caps::{ACCOUNT_CONNECTIONS_MAX, ACCOUNT_SENT_PER_SECOND_MAX_BYTES};
use portwarden_probes::accounts::{account_of, administers};
use portwarden_util::TokenBucket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// How long the account of a user id is cached.
const LOOKUP_TTL: Duration = Duration::from_secs(10);

pub struct Accounts {
    /// Maximum number of connections of one account. It is at most a quarter of all.
    share: usize,
    connections_max: usize,
    /// The connections of all ordinary accounts. Administrators can always connect.
    connections: Arc<Semaphore>,
    /// Bounds the connections that wait for a directory service.
    lookups: Semaphore,
    by_uid: Mutex<BTreeMap<u32, (Arc<Account>, Instant)>>,
    by_name: Mutex<BTreeMap<String, Arc<Account>>>,
}

pub struct Account {
    pub name: String,
    connections: Arc<Semaphore>,
    bytes: Mutex<TokenBucket>,
}

impl Accounts {
    pub fn new(connections_max: usize) -> Accounts {
        let (by_uid, by_name) = Default::default();
        let connections = Arc::new(Semaphore::new(connections_max));
        let lookups = Semaphore::new(connections_max);
        let share = ACCOUNT_CONNECTIONS_MAX.min(connections_max / 4);
        Accounts { share, connections_max, connections, lookups, by_uid, by_name }
    }

    /// Returns the account of a user id. Its subordinate ids have the same one.
    pub async fn find(&self, uid: u32) -> io::Result<Arc<Account>> {
        if let Some((account, at)) = self.by_uid.lock().get_mut(&uid) {
            if at.elapsed() < LOOKUP_TTL {
                return Ok(account.clone());
            }
            // Only this connection waits for the refresh.
            *at = Instant::now();
        }
        let _lookup = self.lookups.try_acquire().map_err(io::Error::other)?;
        let name = spawn_blocking(move || account_of(uid)).await??;
        let create = |name: &String| {
            let second = Duration::from_secs(1);
            let bytes = Mutex::new(TokenBucket::new(ACCOUNT_SENT_PER_SECOND_MAX_BYTES, second));
            let connections = Arc::new(Semaphore::new(self.share));
            Arc::new(Account { name: name.clone(), connections, bytes })
        };
        let account = self.by_name.lock().entry(name).or_insert_with_key(create).clone();
        self.by_uid.lock().insert(uid, (account.clone(), Instant::now()));
        Ok(account)
    }

    /// Counts a connection until the permits are dropped. The error names the limit that is
    /// reached.
    pub fn enter(&self, account: &Account, uid: u32) -> Result<Vec<OwnedSemaphorePermit>, String> {
        let take = |of: &Arc<Semaphore>, whose: &str, limit: usize| {
            let full = |_| format!("the limit of {limit} connections for {whose} is reached");
            of.clone().try_acquire_owned().map_err(full)
        };
        let mut permits = vec![take(&account.connections, &account.name, self.share)?];
        if !administers(uid.into()) {
            permits.push(take(&self.connections, "all ordinary accounts", self.connections_max)?);
        }
        Ok(permits)
    }
}

impl Account {
    /// Waits until the rate of the account allows this many bytes. Returns whether it had to wait.
    pub async fn wait_for_turn(&self, bytes: usize) -> bool {
        let delay = self.bytes.lock().take(bytes);
        if !delay.is_zero() {
            sleep(delay).await;
        }
        !delay.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn users_cannot_take_the_connections_of_each_other_or_of_root() {
        let accounts = Accounts::new(8);
        let enter = async |uid| accounts.enter(&accounts.find(uid).await.unwrap(), uid);
        let first = 4_000_000_000;
        let mut held = Vec::new();
        for uid in first..first + 4 {
            held.extend([enter(uid).await.unwrap(), enter(uid).await.unwrap()]);
            assert!(enter(uid).await.unwrap_err().contains("2 connections for unix:uid/"));
        }
        assert!(enter(first + 4).await.unwrap_err().contains("8 connections for all"));
        assert!(enter(0).await.is_ok());
        held.clear();
        assert!(enter(first).await.is_ok());
    }
}
