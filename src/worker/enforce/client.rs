//! The requests of `run` and `hold` to the agent that enforces their machine.

use std::io::{self, BufRead as _, BufReader};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use portwarden_proto::v1;
use portwarden_util::spawn_blocking;
use rustix::io::retry_on_intr;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags};
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::error::cannot;
use crate::protocol::{Action, Request, Response, SUCCESS, VisibleGpus};
use crate::store;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// A request is retried for this long, which covers a restart of the agent.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
/// The first retry follows at once, because the agent receives a grant at about the same time as
/// its holder.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// One request, prepared so that a child process can send it between `fork` and `exec`.
#[derive(Debug)]
pub struct Call {
    socket: UnixStream,
    address: SocketAddrUnix,
    request: String,
}

impl Call {
    pub fn new(held: &v1::Allocation, action: Action) -> io::Result<Call> {
        let family = AddressFamily::UNIX;
        let flags = SocketFlags::CLOEXEC;
        let socket =
            UnixStream::from(net::socket_with(family, net::SocketType::STREAM, flags, None)?);
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        let request = Request { key: held.into(), version: held.version, action };
        let address = SocketAddrUnix::new(store::path(store::SOCKET))?;
        Ok(Call { socket, address, request: serde_json::to_string(&request)? + "\n" })
    }

    /// Sends the request, and fails unless the agent accepts it. This only makes system calls, and
    /// leaves the response in the socket for [`Call::response`].
    pub fn send(&self) -> io::Result<()> {
        retry_on_intr(|| net::connect(&self.socket, &self.address))?;
        // The agent can refuse a connection before the request, and its response has the reason.
        let _ = net::send(&self.socket, self.request.as_bytes(), SendFlags::NOSIGNAL);
        let mut start = [0; SUCCESS.len()];
        retry_on_intr(|| net::recv(&self.socket, &mut start, RecvFlags::PEEK))?;
        if start == *SUCCESS { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
    }

    /// Reads the response after [`Call::send`], also if a child process has called that.
    pub fn response(&self) -> io::Result<VisibleGpus> {
        self.socket.set_nonblocking(true)?;
        let line = BufReader::new(&self.socket).lines().next().and_then(Result::ok);
        let line = line.ok_or_else(|| io::Error::other("the enforcing agent does not respond"))?;
        serde_json::from_str::<Response>(&line)?.map_err(io::Error::other)
    }

    async fn run(self) -> io::Result<VisibleGpus> {
        let called = spawn_blocking(move || {
            let _ = self.send(); // the response has the better error
            self.response()
        });
        called.await?
    }
}

/// Waits until the kernel has the rules of an allocation. Returns `None` if its worker is not
/// enforced on this machine.
pub async fn wait_for_rules(held: &v1::Allocation) -> io::Result<Option<VisibleGpus>> {
    request(held, Action::Check).await
}

/// Fails if the worker is enforced, and its agent does not confirm that the whole GPUs of a job are
/// unused. There is no retry, because the agent frees them later in any case.
pub async fn finish(held: &v1::Allocation) -> io::Result<()> {
    if held.gpus.iter().any(|gpu| gpu.exclusive) && store::is_enforced(&held.worker)? {
        // The agent may not have received the confirmation of a short program yet.
        let held = v1::Allocation { version: 0, ..held.clone() };
        Call::new(&held, Action::Finish)?.run().await?;
    }
    Ok(())
}

/// Sends a request until the agent accepts it, or the enforcement ends.
pub async fn request(held: &v1::Allocation, action: Action) -> io::Result<Option<VisibleGpus>> {
    let started = Instant::now();
    let mut warn_at = Some(started + 3 * RETRY_DELAY_MAX);
    while store::is_enforced(&held.worker)? {
        let error = match Call::new(held, action.clone())?.run().await {
            Ok(visible) => return Ok(Some(visible)),
            Err(error) => cannot(format!("get access to the grant of {}", held.name))(error),
        };
        if started.elapsed() > RETRY_TIMEOUT {
            return Err(error);
        }
        if warn_at.take_if(|at| Instant::now() > *at).is_some() {
            warn!("{error}; retrying");
        }
        sleep((started.elapsed() / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)).await;
    }
    Ok(None)
}
