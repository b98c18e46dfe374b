//! Coalesces the small writes of a connection into fewer, larger ones.
//!
//! The HTTP/2 library flushes a connection as soon as one stream has written something. With many
//! calls in flight, every response would then be a write of its own, and so a packet of its own. A
//! packet costs more than the response itself: a system call, the way through the kernel's network
//! stack, and a wake-up of the receiver.
//!
//! [`Coalesced`] delays each flush until the other ready tasks of the runtime have run once. Their
//! responses go out with the same write. If no other task is ready, the flush happens at once.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufWriter, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};
use tower::{ServiceExt as _, service_fn};

use super::hosts::resolve;
use super::tcp::or_from_privileged_port;
use super::tls::{ClientTls, Socket};

/// Size of the write buffer. Larger writes bypass it.
const BUFFER_BYTES: usize = 8 << 10;

/// A connection whose flushes are delayed by one turn of the runtime.
#[derive(Debug)]
pub struct Coalesced<Io> {
    io: BufWriter<Io>,
    /// The current flush was delayed already, so the next attempt must write.
    yielded: bool,
}

impl<Io: AsyncWrite> Coalesced<Io> {
    pub fn new(io: Io) -> Self {
        Coalesced { io: BufWriter::with_capacity(BUFFER_BYTES, io), yielded: false }
    }
}

impl<Io: AsyncRead + AsyncWrite + Unpin> AsyncRead for Coalesced<Io> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(self.io.get_mut()).poll_read(cx, buf)
    }
}

impl<Io: AsyncWrite + Unpin> AsyncWrite for Coalesced<Io> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.io.buffer().is_empty() && !self.yielded {
            self.yielded = true;
            // The runtime puts a task that wakes itself at the end of its queue.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.yielded = false;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Creates a gRPC channel over TCP, with TLS if `tls` is given. It connects at the first call.
pub fn channel(endpoint: &Endpoint, tls: Option<&ClientTls>) -> Channel {
    channel_to(endpoint, None, tls)
}

/// Like [`channel`]. With an `address`, it connects there instead of resolving the host name. The
/// certificate of the server must still be valid for the name.
pub fn channel_to(
    endpoint: &Endpoint,
    address: Option<SocketAddr>,
    tls: Option<&ClientTls>,
) -> Channel {
    // The connector sets the port.
    let resolver =
        |host: Name| async move { resolve(format!("{host}:0")).await.map(Vec::into_iter) };
    let mut tcp = HttpConnector::new_with_resolver(service_fn(resolver));
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(endpoint.get_connect_timeout());

    let limit = endpoint.get_connect_timeout().unwrap_or(Duration::MAX);
    let tls = tls.cloned();
    let connector = service_fn(move |uri: Uri| {
        let (tcp, tls) = (tcp.clone(), tls.clone());
        async move {
            let host = uri.host().unwrap_or_default().to_string();
            let to = address.map_or(Ok(uri), |address| format!("http://{address}").parse())?;
            let attempt = tcp.oneshot(to.clone()).await.map(TokioIo::into_inner);
            let authority = to.authority().map_or("", |authority| authority.as_str());
            let tcp = or_from_privileged_port(attempt, authority).await?;

            let socket = match tls {
                Some(tls) => match timeout(limit, secure(&tls, &host, tcp)).await {
                    Ok(secured) => secured?,
                    Err(_) => return Err("the TLS handshake timed out".into()),
                },
                None => Socket::Left(tcp),
            };
            Ok::<_, Box<dyn Error + Send + Sync>>(TokioIo::new(Coalesced::new(socket)))
        }
    });

    // tonic's own timeout has no error that shows that there was no connection. So the connector
    // has the timeout.
    endpoint.clone().connect_timeout(Duration::MAX).connect_with_connector_lazy(connector)
}

/// Creates a gRPC channel over the Unix socket at `path`. It connects at the first call.
pub fn unix_channel(endpoint: &Endpoint, path: PathBuf) -> Channel {
    let connector = service_fn(move |_: Uri| {
        let path = path.clone();
        async move { Ok::<_, io::Error>(TokioIo::new(Coalesced::new(connect_unix(path).await?))) }
    });
    endpoint.connect_with_connector_lazy(connector)
}

async fn connect_unix(path: PathBuf) -> io::Result<UnixStream> {
    match UnixStream::connect(&path).await {
        // Both errors mean that no process listens there.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
        // The backlog is full. The kernel queues only blocking calls, so a flood would win against
        // each retry. The thread is not one of the runtime, whose shutdown would wait for it.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            let (done, connected) = tokio::sync::oneshot::channel();
            let connect = move || done.send(std::os::unix::net::UnixStream::connect(path));
            #[allow(clippy::disallowed_types)] // the simulation has no Unix sockets
            std::thread::Builder::new().spawn(connect)?;
            let stream = connected.await.map_err(io::Error::other)??;
            stream.set_nonblocking(true)?;
            UnixStream::from_std(stream)
        }
        connected => connected,
    }
}

/// Performs the TLS handshake, and waits for the first bytes of the server, which HTTP/2 servers
/// send at once.
///
/// A server refuses a certificate only after the client's part of the handshake. Without the wait,
/// the first call would fail with an unknown outcome.
async fn secure(tls: &ClientTls, host: &str, tcp: TcpStream) -> io::Result<Socket> {
    let mut stream = tls.connect(host, tcp).await?;
    if stream.fill_buf().await?.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Socket::Right(Box::new(stream.into())))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use futures::FutureExt as _;
    use portwarden_proto::v1::StatusRequest;
    use portwarden_proto::v1::cluster_client::ClusterClient;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpSocket, TcpStream};
    use tokio::time::timeout;

    use super::*;
    use crate::error::is_connect_error;

    /// Records each write.
    #[derive(Default)]
    struct Writes(Vec<Vec<u8>>);

    impl AsyncWrite for Writes {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(buf.to_vec());
            Poll::Ready(Ok(buf.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncRead for Writes {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    fn write(connection: &mut Coalesced<Writes>, bytes: &[u8]) {
        connection.write_all(bytes).now_or_never().expect("there is room").unwrap();
    }

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn flush_waits_for_other_tasks_once_and_includes_their_writes() {
        let mut connection = Coalesced::new(Writes::default());
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let mut cx = Context::from_waker(&waker);
        let mut flush = |connection: &mut Coalesced<Writes>| {
            Pin::new(connection).poll_flush(&mut cx).is_ready()
        };
        assert!(flush(&mut connection), "there is nothing to write");
        for round in 1..=2 {
            write(&mut connection, b"one,");
            assert!(!flush(&mut connection));
            assert_eq!(woken.0.load(Ordering::Relaxed), round, "it comes back by itself");
            write(&mut connection, b"another");
            assert!(flush(&mut connection));
            assert_eq!(connection.io.get_ref().0, vec![b"one,another"; round]);
        }
    }

    #[tokio::test]
    async fn connect_timeout_counts_as_never_connected() {
        let soon = Duration::from_millis(50);
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let full = socket.listen(1).unwrap();
        let address = full.local_addr().unwrap();
        let mut waiting = Vec::new();
        while let Ok(connected) = timeout(soon, TcpStream::connect(address)).await {
            waiting.push(connected.unwrap());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let mut client = ClusterClient::new(channel(&endpoint.connect_timeout(soon), None));
        let error = client.status(StatusRequest::default()).await.unwrap_err();
        assert!(is_connect_error(&error), "{error:?}");
    }

    #[test]
    fn large_writes_bypass_the_buffer_and_shutdown_flushes_it() {
        let mut connection = Coalesced::new(Writes::default());
        let large = vec![7; BUFFER_BYTES];
        write(&mut connection, b"small");
        write(&mut connection, &large);
        assert_eq!(connection.io.get_ref().0, [b"small".to_vec(), large.clone()]);
        write(&mut connection, b"last");
        connection.shutdown().now_or_never().expect("it ends").unwrap();
        assert_eq!(connection.io.get_ref().0, [b"small".to_vec(), large, b"last".to_vec()]);
    }
}
