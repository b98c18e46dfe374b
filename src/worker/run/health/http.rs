//! One health check with an HTTP request.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Limits for reading the body of a response, which may be an endless stream.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);
const BODY_FRAMES_MAX: usize = 64;

/// Succeeds if a response with a status of 2xx arrives within `limit`.
pub async fn check(address: &str, port: u16, path: &str, limit: Duration) -> Result<(), String> {
    match timeout(limit, get(address, port, path)).await {
        Ok(Ok(status)) if status.is_success() => Ok(()),
        Ok(Ok(status)) => Err(status.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no response within {limit:?}")),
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

    let response = sender.send_request(request).await.map_err(io::Error::other)?;
    let status = response.status();
    let _ = timeout(BODY_TIMEOUT, discard(response.into_body())).await;
    Ok(status)
}

/// Reads a body to its end. The server would otherwise log a reset connection for each check.
async fn discard(mut body: Incoming) {
    for _ in 0..BODY_FRAMES_MAX {
        let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        if !matches!(frame, Some(Ok(_))) {
            return;
        }
    }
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

    #[tokio::test(start_paused = true)]
    async fn silent_server_fails_after_the_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let result = check("127.0.0.1", port, "/", Duration::from_secs(30)).await;
        assert_eq!(result.unwrap_err(), "no response within 30s");
    }
}
