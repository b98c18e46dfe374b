//! The share of each account in the agent's socket.
//!
//! Only root and the accounts of allocations have one. So a user cannot multiply a share with
//! subordinate user ids.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Maximum number of jobs of one account on a machine, and of its connections to the agent.
pub const JOBS_PER_ACCOUNT_MAX: usize = 1024;

pub struct Caller {
    pub uid: u32,
    pub connections: Arc<Semaphore>,
    /// The agent serves one request of an account at a time.
    pub turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
pub struct Callers(Mutex<BTreeMap<u32, Weak<Caller>>>);

impl Callers {
    /// The account can connect while the result exists.
    pub fn admit(&self, uid: u32) -> Arc<Caller> {
        self.get(uid).unwrap_or_else(|| {
            let connections = Arc::new(Semaphore::new(JOBS_PER_ACCOUNT_MAX));
            let caller = Arc::new(Caller { uid, connections, turn: Default::default() });
            let mut callers = self.0.lock();
            callers.retain(|_, caller| caller.strong_count() > 0);
            callers.insert(uid, Arc::downgrade(&caller));
            caller
        })
    }

    pub fn get(&self, uid: u32) -> Option<Arc<Caller>> {
        self.0.lock().get(&uid)?.upgrade()
    }
}
