//! `run --ready PATH`: polls a program over HTTP until it can serve. A model server listens long
//! before that.

use std::io;
use std::time::Duration;

use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::spec::SUMMARY_TARGET;

/// Pause between two requests.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout of one request. Some servers run their model to answer it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns once a GET request for `path` has a response with a status of 2xx. Logs each new kind of
/// failure.
pub async fn wait_until_healthy(address: &str, port: u16, path: &str) {
    let mut last_failure = String::new();
    loop {
        let failure = match timeout(REQUEST_TIMEOUT, get(address, port, path)).await {
            Ok(Ok(status)) if status.is_success() => return,
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {REQUEST_TIMEOUT:?}"),
        };
        if failure != last_failure {
            info!(target: SUMMARY_TARGET, "waiting for {path} on port {port}: {failure}");
        }
        last_failure = failure;
        sleep(RETRY_DELAY).await;
    }
}

/// Sends one request. The worker's `address` is tried last, because this host may not reach it, as
/// behind NAT.
async fn get(address: &str, port: u16, path: &str) -> io::Result<StatusCode> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await;
    for host in ["::1", address] {
        if stream.is_err() {
            stream = TcpStream::connect((host, port)).await;
        }
    }
    let stream = stream?;
    let request = Request::get(path).header(HOST, stream.peer_addr()?.to_string());
    let request = request.body(String::new()).map_err(io::Error::other)?;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The task ends when `sender` and the response are dropped.
    tokio::spawn(connection);
    Ok(sender.send_request(request).await.map_err(io::Error::other)?.status())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn server_is_found_at_a_loopback_address_or_at_that_of_the_worker() {
        for host in ["127.0.0.1", "::1", "127.0.0.2"] {
            let listener = TcpListener::bind((host, 0)).await.unwrap();
            let at = listener.local_addr().unwrap();
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let expected = format!("GET /up?deep=1 HTTP/1.1\r\nhost: {at}\r\n\r\n");
                let mut request = vec![0; expected.len()];
                stream.read_exact(&mut request).await.unwrap();
                assert_eq!(String::from_utf8_lossy(&request), expected);
                stream.write_all(b"HTTP/1.0 204 No Content\r\n\r\n").await.unwrap();
            };
            let path = "/up?deep=1";
            let (status, ()) = tokio::join!(get("127.0.0.2", at.port(), path), serve);
            assert_eq!(status.unwrap(), StatusCode::NO_CONTENT, "{host}");
        }
    }
}
