//! Caps the clients that have shown neither a certificate nor a valid access token so far.
//!
//! Such a client may turn out to be a scheduler, so its connection has the settings of one. Until
//! then, all of them together have 512 connections, and 4 096 requests × 16 KiB of headers =
//! 64 MiB. A request counts until its connection authenticates or closes, because the client may
//! never read the refusal. A legitimate client authenticates with its first request.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::pool::CloseSignal;

/// One more connection closes the oldest one.
const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 512;
/// One more request closes the connection that has sent the most.
const UNAUTHENTICATED_REQUESTS_MAX: usize = 4_096;

/// The connections by their ids, and so oldest first.
#[derive(Default)]
pub(crate) struct Unauthenticated(BTreeMap<u64, Connection>);

struct Connection {
    requests: usize,
    closing: Arc<CloseSignal>,
}

impl Unauthenticated {
    pub fn add_connection(&mut self, id: u64, closing: Arc<CloseSignal>) {
        self.0.insert(id, Connection { requests: 0, closing });
        if self.0.len() > UNAUTHENTICATED_CONNECTIONS_MAX
            && let Some((_, oldest)) = self.0.pop_first()
        {
            oldest.closing.close();
        }
    }

    /// Counts a request, unless its connection was removed.
    pub fn add_request(&mut self, id: u64) {
        let Some(connection) = self.0.get_mut(&id) else { return };
        connection.requests += 1;

        let requests: usize = self.0.values().map(|connection| connection.requests).sum();
        if requests > UNAUTHENTICATED_REQUESTS_MAX
            && let Some((&id, busiest)) =
                self.0.iter().max_by_key(|(_, connection)| connection.requests)
        {
            busiest.closing.close();
            self.remove(id);
        }
    }

    pub fn remove(&mut self, id: u64) {
        self.0.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use itertools::Itertools as _;

    use super::*;

    #[test]
    fn oldest_connection_and_that_with_the_most_requests_are_closed() {
        let mut clients = Unauthenticated::default();
        let mut signals = Vec::new();
        for id in 0..=UNAUTHENTICATED_CONNECTIONS_MAX {
            signals.push(Arc::<CloseSignal>::default());
            clients.add_connection(id as u64, signals[id].clone());
        }
        let closed = || signals.iter().positions(|signal| signal.is_closed()).collect_vec();
        // Connection 1 authenticates, so its requests do not count.
        clients.remove(1);
        for _ in 0..UNAUTHENTICATED_REQUESTS_MAX {
            clients.add_request(1);
            clients.add_request(7);
        }
        assert_eq!(closed(), [0]);
        clients.add_request(2);
        assert_eq!(closed(), [0, 7]);
    }
}
