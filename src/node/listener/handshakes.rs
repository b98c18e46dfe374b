//! Limits the TLS handshakes that a listener performs at the same time.
//!
//! Any client can start a handshake, so the limit is small. A client that does not finish its
//! handshake must not lock out others. So if all permits are taken, the next connection gets the
//! permit of the oldest handshake:
//!
//! - A client keeps its permit for at least [`EVICTION_DELAY`]. If many legitimate clients connect
//!   at the same time, they wait for each other instead of ending each other's handshakes.
//! - The share of a source address is an eighth of the permits. A connection beyond that share has
//!   no such protection until it has sent its first byte, because legitimate clients begin the
//!   handshake when they connect.
//!
//! While a connection waits for a permit, the listener accepts no others. So a source that stalls
//! its handshakes would slow down every client. If no permit is free, a connection beyond the share
//! is closed at once if the oldest handshake of its source has taken longer than
//! [`EVICTION_DELAY`].
//!
//! The handshakes of all listeners are computed on one thread of their own. So a flood of them
//! delays neither Raft nor the requests on open connections.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use portwarden_identity::Principal;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use super::tls::{ServerTls, Socket};

/// Maximum number of concurrent TLS handshakes on one listener. If the process can open fewer than
/// 32 times as many files, the limit is a 32nd of those.
pub const HANDSHAKES_MAX: usize = 256;
/// Maximum duration of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a handshake that has begun cannot be evicted.
const EVICTION_DELAY: Duration = Duration::from_millis(250);

/// The first byte of every TLS connection: the type of a handshake record.
const TLS_HANDSHAKE: u8 = 0x16;

/// The runtime of the thread for handshakes. It needs no I/O driver, because each socket stays
/// registered with the runtime that has accepted it.
static RUNTIME: LazyLock<io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).thread_name("tls").build());

/// A connection after its handshake, with the identity in the certificate of the client, or the
/// Unix user for whom the client relays the connection.
type Accepted = (Socket, Option<Principal>);

/// The permits for handshakes on one listener.
pub struct Handshakes {
    free: Semaphore,
    /// Counts the connections that wait for `free`. A handshake that acquires this semaphore must
    /// end.
    newcomers: Semaphore,
    /// The number of handshakes that a source can always have.
    source_share: usize,
    /// The source, the start and a unique number of each handshake.
    running: Mutex<BTreeSet<(IpAddr, Instant, u64)>>,
    next_number: AtomicU64,
}

/// A handshake that counts for its source until this value is dropped.
struct Running<'a> {
    handshakes: &'a Handshakes,
    key: (IpAddr, Instant, u64),
    is_beyond_share: bool,
}

impl Running<'_> {
    /// How long the handshake cannot be evicted while its client has sent nothing.
    fn silence_allowed(&self) -> Duration {
        if self.is_beyond_share { Duration::ZERO } else { EVICTION_DELAY }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.handshakes.running.lock().remove(&self.key);
    }
}

/// The source for which a connection counts: an IPv4 address, or the /64 network of an IPv6
/// address. A host can use all addresses of its network, and a local user all loopback addresses.
pub(super) fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        address if address.is_loopback() => Ipv6Addr::LOCALHOST.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

impl Handshakes {
    pub fn new(max: usize) -> Handshakes {
        Handshakes {
            free: Semaphore::new(max),
            newcomers: Semaphore::new(0),
            source_share: max.div_ceil(8),
            running: Mutex::default(),
            next_number: AtomicU64::new(0),
        }
    }

    /// Counts a new handshake for its source address. Returns `None` if no permit is free, and the
    /// source is beyond its share and has a handshake that is stalling.
    fn admit(&self, source: IpAddr) -> Option<Running<'_>> {
        let (now, mut running) = (Instant::now(), self.running.lock());
        let mut earlier = running.iter().filter(|(from, ..)| *from == source).peekable();
        let is_stalling = earlier.peek().is_some_and(|(_, at, _)| now - *at > EVICTION_DELAY);
        let is_beyond_share = earlier.count() >= self.source_share;
        if self.free.available_permits() == 0 && is_stalling && is_beyond_share {
            return None;
        }
        let key = (source, now, self.next_number.fetch_add(1, Ordering::Relaxed));
        running.insert(key);
        Some(Running { handshakes: self, key, is_beyond_share })
    }

    /// Waits for a permit, and performs the handshake on a new connection.
    pub async fn perform(&self, tls: &ServerTls, tcp: TcpStream) -> io::Result<Accepted> {
        let stalling = || io::Error::other("this address has too many unfinished handshakes");
        let running = self.admit(source_of(tcp.peer_addr()?.ip())).ok_or_else(stalling)?;
        let _permit = self.enter().await;

        let handshake = async {
            // `peek` really waits for the first byte. A check for readability would not, because a
            // new socket counts as readable until the first read.
            let mut first = [0];
            tokio::select! {
                biased;
                peeked = tcp.peek(&mut first) => { peeked?; }
                () = self.evicted(running.silence_allowed()) => return Err(overtaken()),
            }

            tokio::select! {
                biased;
                accepted = accept(tls, tcp, first[0]) => accepted,
                () = self.evicted(EVICTION_DELAY) => Err(overtaken()),
            }
        };

        timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Waits for a permit. If none is free, the oldest handshake that can be evicted ends.
    async fn enter(&self) -> SemaphorePermit<'_> {
        if let Ok(permit) = self.free.try_acquire() {
            return permit;
        }
        self.newcomers.add_permits(1);
        let permit = self.free.acquire().await.expect("the semaphore is never closed");
        // If the permit came from a handshake that finished normally, the request for an eviction
        // is withdrawn.
        if let Ok(unused) = self.newcomers.try_acquire() {
            unused.forget();
        }
        permit
    }

    /// Returns when the handshake must end for a newer connection, but not before the time
    /// `protected` has passed. Semaphores of tokio are fair, so the oldest handshake ends first.
    async fn evicted(&self, protected: Duration) {
        if !protected.is_zero() {
            sleep(protected).await;
        }
        let newcomer = self.newcomers.acquire().await;
        newcomer.expect("the semaphore is never closed").forget();
    }
}

async fn accept(tls: &ServerTls, tcp: TcpStream, first_byte: u8) -> io::Result<Accepted> {
    if tls.is_optional && first_byte != TLS_HANDSHAKE {
        return Ok((Socket::Left(tcp), None));
    }
    let runtime = RUNTIME.as_ref().map_err(io::Error::other)?;
    let tls = tls.clone();
    // The task ends when its handle is dropped, for example after an eviction.
    let (task, handshake) = async move { tls.accept(tcp).await }.remote_handle();
    runtime.spawn(task);
    let (stream, principal) = handshake.await?;
    Ok((Socket::Right(Box::new(stream.into())), principal))
}

fn overtaken() -> io::Error {
    io::Error::other("too many handshakes at the same time, and this one was the oldest")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn newcomer_gets_the_permit_of_the_oldest_handshake() {
        let handshakes = Handshakes::new(2);
        let permits = [handshakes.enter().await, handshakes.enter().await];
        let mut oldest = Box::pin(handshakes.evicted(Duration::ZERO));
        let mut second = Box::pin(handshakes.evicted(Duration::ZERO));
        assert!(oldest.as_mut().now_or_never().is_none(), "nobody waits for a permit");
        assert!(second.as_mut().now_or_never().is_none());

        let mut newcomer = Box::pin(handshakes.enter());
        assert!(newcomer.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());
        assert!(oldest.now_or_never().is_some());
        drop(permits);
        let _permit = newcomer.now_or_never().expect("there is a free permit");
        assert!(second.now_or_never().is_none(), "one handshake ends for one newcomer");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stalling_source_is_held_to_its_share() {
        let handshakes = Handshakes::new(16);
        let admit = |address: &str| handshakes.admit(source_of(address.parse().unwrap()));
        let mut burst: Vec<_> = (0..3).map(|_| admit("fd00::1").expect("a burst passes")).collect();
        let _slow = admit("10.0.0.1");
        sleep(2 * EVICTION_DELAY).await;
        burst.pop();
        assert!(admit("fd00::2").is_some(), "there are free permits");
        let _all = handshakes.free.try_acquire_many(16).unwrap();
        assert!(admit("fd00::2").is_none(), "the network has its share");
        assert!(admit("fd00:0:0:1::1").is_some() && admit("::ffff:10.0.0.1").is_some());
        burst.pop();
        assert!(admit("fd00::1").is_some());
    }

    /// The first packet of a legitimate client can arrive after the node has accepted the
    /// connection.
    #[tokio::test(start_paused = true)]
    async fn flood_of_another_source_does_not_evict_a_client_before_its_first_byte() {
        let handshakes = Handshakes::new(16);
        let admit = |address: &str| handshakes.admit(address.parse().unwrap()).expect("a permit");
        let flood = ["10.0.0.1"; 3].map(admit);
        let allowed = flood.each_ref().map(Running::silence_allowed);
        assert_eq!(allowed, [EVICTION_DELAY, EVICTION_DELAY, Duration::ZERO]);
        assert_eq!(admit("10.0.0.2").silence_allowed(), EVICTION_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn handshake_that_has_begun_is_protected() {
        let handshakes = Handshakes::new(1);
        let permit = handshakes.enter().await;
        let began = Instant::now();
        let mut newcomer = Box::pin(handshakes.enter());
        assert!(newcomer.as_mut().now_or_never().is_none());
        handshakes.evicted(EVICTION_DELAY).await;
        assert!(began.elapsed() >= EVICTION_DELAY);
        drop(permit);
        assert!(newcomer.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn finished_handshake_replaces_no_other() {
        let handshakes = Handshakes::new(1);
        let finished = handshakes.enter().await;
        let mut newcomer = Box::pin(handshakes.enter());
        assert!(newcomer.as_mut().now_or_never().is_none());
        drop(finished);
        let _permit = newcomer.now_or_never().expect("there is a free permit");
        assert!(handshakes.evicted(Duration::ZERO).now_or_never().is_none());
    }
}
