//! Tells a client why its connection is refused.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::sleep;

/// The time that a refused client gets to send its request, and then to read the reason.
const REFUSAL_DELAY: Duration = Duration::from_millis(100);

/// Closes a connection with two frames of HTTP/2: empty `SETTINGS`, and a `GOAWAY` with
/// `ENHANCE_YOUR_CALM` and the reason, which gRPC clients show (RFC 9113, section 6.8). The caller
/// must limit how many connections wait here.
pub async fn refuse(mut client: impl AsyncWrite + Unpin, why: &str) -> io::Result<()> {
    let settings = [0, 0, 0, 0x4, 0, 0, 0, 0, 0];
    let [_, length @ ..] = (8 + why.len() as u32).to_be_bytes();
    let goaway = [0x7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xb];
    // The client reports the reason only if it has a request in flight.
    sleep(REFUSAL_DELAY).await;
    client.write_all(&[&settings[..], &length, &goaway, why.as_bytes()].concat()).await?;
    sleep(REFUSAL_DELAY).await;
    Ok(())
}
