//! Connections that a machine of `portwarden up` relays for its Unix users (decision 23).
//!
//! The machine connects with its own certificate, and with [`RELAY_PROTOCOL`] as the application protocol. It sends one
//! line that names the user, and then the bytes of the user:
//!
//! ```text
//! scheduler unix:alice
//! ```
//!
//! The role in the line is `admin` or `scheduler`. The node limits it by the certificate ([`Principal::user`]). A node of
//! an older version refuses the handshake, so a user never gets the rights of the machine.

use std::io;

use portwarden_identity::{PRINCIPAL_TEXT_MAX_BYTES, Principal, Role};
use portwarden_transport::tls::{ClientTls, RELAY_PROTOCOL};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::{client, server};

use super::host_of;

const LINE_MAX_BYTES: usize = "scheduler \n".len() + PRINCIPAL_TEXT_MAX_BYTES;

/// Opens a connection to the node at `endpoint` for the user with this name. The caller must set a timeout.
pub async fn connect(
    tls: &ClientTls,
    endpoint: &str,
    user: &str,
    administers: bool,
) -> io::Result<client::TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(endpoint).await?;
    tcp.set_nodelay(true)?;
    let mut stream = tls.connect_as_relay(host_of(endpoint), tcp).await?;
    let role = if administers { Role::Admin } else { Role::Scheduler };
    stream.write_all(format!("{} {user}\n", role.name()).as_bytes()).await?;
    Ok(stream)
}

/// Reads the user of a new connection. `None` if the connection is not relayed. `machine` is the identity in the
/// certificate of the client.
pub(super) async fn read_user(
    stream: &mut server::TlsStream<TcpStream>,
    machine: Option<&Principal>,
) -> io::Result<Option<Principal>> {
    if stream.get_ref().1.alpn_protocol() != Some(RELAY_PROTOCOL) {
        return Ok(None);
    }
    let mut line = String::new();
    stream.take(LINE_MAX_BYTES as u64).read_line(&mut line).await?;
    let user = line.strip_suffix('\n').and_then(|line| line.split_once(' '));
    let user = user.and_then(|(role, name)| machine?.user(name, role == Role::Admin.name()));
    let refused = || io::Error::other(format!("the caller cannot relay for the user {line:?}"));
    user.map(Some).ok_or_else(refused)
}
