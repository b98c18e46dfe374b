//! A proxy that delays TCP connections, because some kernels lack netem.
//!
//! The data passes through threads, since a timer of tokio can be a whole millisecond late.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Maximum size of a chunk of data, and maximum number of delayed chunks in one direction.
const CHUNK_MAX_BYTES: usize = 64 << 10;
const CHUNKS_MAX: usize = 1024;

/// The proxies in front of the peer ports of nodes. They accept connections until this is dropped.
pub struct Proxies {
    round_trip: Duration,
    listeners: JoinSet<()>,
}

impl Proxies {
    pub fn new(round_trip: Duration) -> Proxies {
        Proxies { round_trip, listeners: JoinSet::new() }
    }

    /// Starts a proxy that listens at `from`.
    pub async fn add(&mut self, from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        let listener = TcpListener::bind(from).await?;
        let delay = self.round_trip / 2;

        self.listeners.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                // The node may not listen yet. Its peer then connects again.
                let _ = client.into_std().and_then(|client| connect(client, to, delay));
            }
        });
        Ok(())
    }
}

fn connect(client: TcpStream, to: SocketAddr, delay: Duration) -> io::Result<()> {
    client.set_nonblocking(false)?;
    let server = TcpStream::connect(to)?;

    relay(client.try_clone()?, server.try_clone()?, delay)?;
    relay(server, client, delay)
}

/// Copies one direction of a connection in the background, until either side closes it.
fn relay(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (chunks, delayed) = mpsc::sync_channel(CHUNKS_MAX);

    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_MAX_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if chunks.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });

    thread::spawn(move || {
        for (due, chunk) in delayed {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}
