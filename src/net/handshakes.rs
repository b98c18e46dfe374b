//! Limits the TLS handshakes that a listener performs at the same time.
//!
//! Anybody can begin a handshake, so the limit is small. A client that does not finish its handshake must not keep others
//! out. So if all places are taken, the next connection gets the place of the oldest handshake:
//!
//! - A client that has sent nothing loses its place at once, because real clients begin the handshake when they connect.
//! - Any other client keeps its place for at least [`PROTECTED`]. If many real clients connect at the same time, they wait
//!   for each other instead of ending each other's handshakes.

use std::io;
use std::time::Duration;

use portwarden_identity::Principal;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;

use super::tls::ServerTls;

/// Maximum number of concurrent TLS handshakes on one listener. If the process can open fewer than 32 times as many
/// files, the limit is a 32nd of those.
pub const HANDSHAKES_MAX: usize = 256;
/// Maximum duration of a TLS handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// How long a handshake that has begun cannot be replaced.
const PROTECTED: Duration = Duration::from_millis(250);

/// The places for handshakes on one listener.
pub struct Handshakes {
    free: Semaphore,
    /// Has a permit for each connection that waits for a place. A handshake that acquires a permit must end.
    newcomers: Semaphore,
}

impl Handshakes {
    pub fn new(max: usize) -> Handshakes {
        Handshakes { free: Semaphore::new(max), newcomers: Semaphore::new(0) }
    }

    /// Waits for a place, and performs the handshake on a new connection. Returns the identity of the client, if it has
    /// a certificate.
    pub async fn perform(
        &self,
        tls: &ServerTls,
        tcp: TcpStream,
    ) -> io::Result<(TlsStream<TcpStream>, Option<Principal>)> {
        let _place = self.enter().await;
        let handshake = async {
            // A new socket counts as readable until somebody has tried to read from it.
            let mut first = [0];
            tokio::select! {
                biased;
                peeked = tcp.peek(&mut first) => drop(peeked?),
                () = self.replaced(Duration::ZERO) => return Err(overtaken()),
            }
            tokio::select! {
                biased;
                accepted = tls.accept(tcp) => accepted,
                () = self.replaced(PROTECTED) => Err(overtaken()),
            }
        };
        timeout(HANDSHAKE_MAX, handshake)
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Waits for a place. If none is free, the oldest handshake that can be replaced ends.
    async fn enter(&self) -> SemaphorePermit<'_> {
        if let Ok(place) = self.free.try_acquire() {
            return place;
        }
        self.newcomers.add_permits(1);
        let place = self.free.acquire().await.expect("the semaphore is never closed");
        // If a handshake has ended by itself, no other one needs to end.
        if let Ok(unused) = self.newcomers.try_acquire() {
            unused.forget();
        }
        place
    }

    /// Returns when the handshake must end for a newer connection, but not before the time `protected` has passed.
    /// Semaphores of tokio are fair, so the oldest handshake ends first.
    async fn replaced(&self, protected: Duration) {
        if !protected.is_zero() {
            sleep(protected).await;
        }
        let newcomer = self.newcomers.acquire().await;
        newcomer.expect("the semaphore is never closed").forget();
    }
}

fn overtaken() -> io::Error {
    io::Error::other("too many handshakes at the same time, and this one was the oldest")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn newcomer_gets_the_place_of_the_oldest_handshake() {
        let handshakes = Handshakes::new(2);
        let places = [handshakes.enter().await, handshakes.enter().await];
        let mut oldest = Box::pin(handshakes.replaced(Duration::ZERO));
        let mut second = Box::pin(handshakes.replaced(Duration::ZERO));
        assert!(oldest.as_mut().now_or_never().is_none(), "nobody waits for a place");
        assert!(second.as_mut().now_or_never().is_none());

        let mut newcomer = Box::pin(handshakes.enter());
        assert!(newcomer.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());
        assert!(oldest.now_or_never().is_some());
        drop(places);
        let _place = newcomer.now_or_never().expect("there is a free place");
        assert!(second.now_or_never().is_none(), "one handshake ends for one newcomer");
    }

    #[tokio::test(start_paused = true)]
    async fn handshake_that_has_begun_is_protected() {
        let handshakes = Handshakes::new(1);
        let place = handshakes.enter().await;
        let began = Instant::now();
        let mut newcomer = Box::pin(handshakes.enter());
        assert!(newcomer.as_mut().now_or_never().is_none());
        handshakes.replaced(PROTECTED).await;
        assert!(began.elapsed() >= PROTECTED);
        drop(place);
        assert!(newcomer.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn finished_handshake_replaces_no_other() {
        let handshakes = Handshakes::new(1);
        let finished = handshakes.enter().await;
        let mut newcomer = Box::pin(handshakes.enter());
        assert!(newcomer.as_mut().now_or_never().is_none());
        drop(finished);
        let _place = newcomer.now_or_never().expect("there is a free place");
        assert!(handshakes.replaced(Duration::ZERO).now_or_never().is_none());
    }
}
