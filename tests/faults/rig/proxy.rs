//! Slow links without netem, which some kernels lack. Peers connect to a proxy on the host of a
//! node. The proxy forwards all data in order after a delay.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use portwarden_runner::network::Host;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// Maximum size of one piece of data, and maximum number of delayed pieces in one direction.
const PIECE_BYTES: usize = 64 << 10;
const PIECES_AHEAD: usize = 256;

/// A running proxy. Dropping it closes the proxy and all its connections.
pub struct Proxy {
    delay_ms: Arc<AtomicU64>,
    stop: watch::Sender<bool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Proxy {
    /// Starts a proxy from one port of the host to another.
    pub fn start(host: &Host, from: u16, to: u16) -> Proxy {
        let delay_ms = Arc::new(AtomicU64::new(0));
        let (stop, mut stopped) = watch::channel(false);
        let (host, delay) = (host.clone(), delay_ms.clone());
        let thread = std::thread::spawn(move || {
            host.enter();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                let serving = std::pin::pin!(serve(host.address, from, to, delay));
                let stopped = std::pin::pin!(stopped.wait_for(|stop| *stop));
                futures::future::select(serving, stopped).await;
            });
        });
        Proxy { delay_ms, stop, thread: Some(thread) }
    }

    /// Sets the delay for data that arrives from now on. Data that already waits keeps its old
    /// delay.
    pub fn slow(&self, by: Duration) {
        self.delay_ms.store(by.as_millis() as u64, Ordering::Release);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join(); // a panic of the thread is already in the output
        }
    }
}

async fn serve(address: Ipv4Addr, from: u16, to: u16, delay: Arc<AtomicU64>) {
    let listener = TcpListener::bind((address, from)).await.expect("a port of our own host");
    loop {
        let Ok((near, _)) = listener.accept().await else { continue };
        let delay = delay.clone();
        tokio::spawn(async move {
            // If the node does not listen, the incoming connection ends.
            if let Ok(far) = TcpStream::connect(SocketAddr::from((address, to))).await {
                join(near, far, delay).await;
            }
        });
    }
}

/// Forwards both directions until one side closes the connection.
async fn join(near: TcpStream, far: TcpStream, delay: Arc<AtomicU64>) {
    let _ = (near.set_nodelay(true), far.set_nodelay(true)); // an error only adds latency
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    tokio::select! {
        () = forward(near_in, far_out, &delay) => {}
        () = forward(far_in, near_out, &delay) => {}
    }
}

/// Forwards one direction. A queue with due times keeps the order.
async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: &AtomicU64) {
    let (pieces, mut waiting) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES_AHEAD);
    let receive = async move {
        loop {
            let mut piece = vec![0; PIECE_BYTES];
            match from.read(&mut piece).await {
                Ok(0) | Err(_) => return,
                Ok(read) => piece.truncate(read),
            }
            let due = Instant::now() + Duration::from_millis(delay.load(Ordering::Acquire));
            if pieces.send((due, piece)).await.is_err() {
                return;
            }
        }
    };
    let send = async move {
        while let Some((due, piece)) = waiting.recv().await {
            sleep_until(due).await;
            if to.write_all(&piece).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(receive, send);
}
