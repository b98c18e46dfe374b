//! Serves the requests of `run`. The kernel names the user and the process of each connection.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_proto::v1;
use portwarden_util::spawn_blocking;
use rustix::net::SendFlags;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use crate::callers::{Caller, Callers, JOBS_PER_ACCOUNT_MAX};
use crate::job::Job;
use crate::protocol::{Action, Request, Response, VisibleGpus};
use crate::state::{State, not_the_account};
use crate::store;

const REQUEST_MAX_BYTES: usize = 2048;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after each request of an account, which limits the work that it can cause.
const TURN_DELAY: Duration = Duration::from_millis(1);
/// The pause after a failure to accept a connection. The usual reason is a lack of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Length of the kernel's queue of unaccepted connections. It is short, because a flood keeps it
/// full, and the connections of other users then wait behind all of it.
const BACKLOG: i32 = 256;

/// Fails if the GPU driver shows a process on the GPUs of an allocation, or does not respond.
pub type DriverCheck = Arc<dyn Fn(&v1::Allocation) -> io::Result<()> + Send + Sync>;

pub fn bind() -> io::Result<UnixListener> {
    store::delete(store::SOCKET)?;
    listen_for_all_users(&store::path(store::SOCKET))
}

/// Creates a Unix socket to which all users can connect, and which accepts no descriptors from
/// them.
///
/// The kernel closes an unwanted descriptor in the thread of its receiver. A sender can make that
/// block, for example with `SO_LINGER`. Linux can refuse descriptors only from version 6.16 on, so
/// a failure of that option is ignored.
pub fn listen_for_all_users(path: &Path) -> io::Result<UnixListener> {
    const SO_PASSRIGHTS: libc::c_int = 83;
    let listener = UnixListener::bind(path)?;
    let off = libc::c_int::from(false);
    let value = (&raw const off).cast();
    let size = size_of_val(&off) as libc::socklen_t;
    // SAFETY: the descriptor is open, and `value` points to `size` bytes.
    unsafe { libc::setsockopt(listener.as_raw_fd(), libc::SOL_SOCKET, SO_PASSRIGHTS, value, size) };
    rustix::net::listen(&listener, BACKLOG)?;
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// Yields to the other tasks, and then waits for the next connection. Failures are logged and
/// retried.
///
/// Without the yield, tokio would accept 128 connections of a flood before each step of another
/// user's request.
pub async fn accept_in_turn(listener: &UnixListener) -> UnixStream {
    loop {
        tokio::task::yield_now().await;
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => tracing::warn!(%error, "cannot accept the connection of a local user"),
        }
        sleep(ACCEPT_RETRY_DELAY).await;
    }
}

pub async fn serve(listener: &UnixListener, callers: &Callers, handler: Handler) -> ! {
    let _root = callers.admit(0);
    loop {
        let mut stream = accept_in_turn(listener).await;
        let admitted = stream.peer_cred().and_then(|peer| {
            let caller = callers.get(peer.uid()).ok_or_else(|| not_the_account(peer.uid()))?;
            let permit = caller.connections.clone().try_acquire_owned().map_err(|_| {
                io::Error::other(format!("this user has {JOBS_PER_ACCOUNT_MAX} requests in flight"))
            })?;
            Ok((caller, permit))
        });

        let handler = handler.clone();
        match admitted {
            Err(error) => respond(&stream, Err(error)),
            Ok((caller, permit)) => drop(tokio::spawn(async move {
                if let Err(error) = answer(&mut stream, &caller, handler).await {
                    respond(&stream, Err(error));
                }
                drop(permit);
            })),
        }
    }
}

async fn answer(stream: &mut UnixStream, caller: &Caller, handler: Handler) -> io::Result<()> {
    let pid = stream.peer_cred()?.pid().unwrap_or(0);
    let uid = caller.uid;
    let mut line = String::new();
    let mut reader = BufReader::new(stream.take(REQUEST_MAX_BYTES as u64));
    timeout(REQUEST_TIMEOUT, reader.read_line(&mut line)).await??;
    let _turn = caller.turn.lock().await;
    let request = serde_json::from_str(&line)?;
    let handled = spawn_blocking(move || handler.handle(request, pid, uid));
    respond(stream, handled.await?);
    sleep(TURN_DELAY).await;
    Ok(())
}

/// Executes the requests of all connections.
#[derive(Clone)]
pub struct Handler {
    pub state: Arc<Mutex<State>>,
    pub check_driver: DriverCheck,
}

impl Handler {
    fn handle(&self, request: Request, pid: i32, uid: u32) -> io::Result<VisibleGpus> {
        let Handler { state, check_driver } = self;
        let visible = state.lock().authorize(&request, uid)?;

        match request.action {
            Action::Check => {}
            Action::Share(cgroups) => state.lock().share(&request.key, cgroups)?,
            Action::Enter(settings) => {
                state.lock().admit_job(&request.key, uid)?;
                // The kernel takes milliseconds to move a process, so the state is not locked
                // meanwhile.
                let job = Job::create(request.key, pid, uid, settings)?;
                state.lock().add_job(job)?;
            }
            Action::Finish => {
                // The driver can take seconds, too.
                let held = state.lock().finish_job(&request.key)?;
                if let Some(held) = held {
                    check_driver(&held)?;
                }
            }
        }
        Ok(visible)
    }
}

/// A response fits into the buffer of a new connection, so this never waits. The caller may be
/// gone.
fn respond(stream: &UnixStream, result: io::Result<VisibleGpus>) {
    let response: Response = result.map_err(|error| error.to_string());
    let line = serde_json::json!(response).to_string() + "\n";
    let _ = rustix::net::send(stream, line.as_bytes(), SendFlags::NOSIGNAL);
}
