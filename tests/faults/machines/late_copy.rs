//! A proxy that delays the first attempt of one request.
//!
//! It keeps back the first piece of data that contains the request, and closes the client's
//! connection. The client's retry passes. The node receives the first attempt only when the test
//! delivers it.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use parking_lot::Mutex;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct LateCopy {
    pub endpoint: String,
    kept: Arc<Mutex<Option<Kept>>>,
}

struct Kept {
    node: TcpStream,
    data: Vec<u8>,
    /// Gets a message at the end of each response of the node.
    responses: Receiver<()>,
}

impl LateCopy {
    /// Starts a proxy for a node without TLS. `request` is the encoded message.
    pub fn start(node: String, request: Vec<u8>) -> LateCopy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let endpoint = listener.local_addr().expect("an address").to_string();
        let kept = Arc::new(Mutex::new(None));
        let shared = kept.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (node, request, kept) = (node.clone(), request.clone(), shared.clone());
                std::thread::spawn(move || forward(client, &node, &request, &kept));
            }
        });
        LateCopy { endpoint, kept }
    }

    /// Sends the first attempt, and waits until the node has answered it.
    pub fn deliver(&self) -> Result<(), String> {
        let kept = self.kept.lock().take();
        let Kept { mut node, data, responses } =
            kept.ok_or("the request did not pass the proxy")?;
        responses.try_iter().for_each(drop);
        node.write_all(&data).map_err(|e| format!("cannot deliver the late copy: {e}"))?;
        responses.recv_timeout(RESPONSE_TIMEOUT).map_err(|_| "the late copy has no response".into())
    }
}

fn forward(
    mut client: TcpStream,
    node: &str,
    request: &[u8],
    kept: &Mutex<Option<Kept>>,
) -> std::io::Result<()> {
    let mut node = TcpStream::connect(node)?;
    let (from_node, to_client) = (node.try_clone()?, client.try_clone()?);
    let (responded, responses) = channel();
    std::thread::spawn(move || return_frames(from_node, to_client, &responded));

    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        let data = &buffer[..length];
        let mut kept = kept.lock();
        if kept.is_none() && data.windows(request.len()).any(|window| window == request) {
            *kept = Some(Kept { node, data: data.to_vec(), responses });
            return client.shutdown(Shutdown::Both);
        }
        node.write_all(data)?;
    }
    node.shutdown(Shutdown::Both)
}

/// Copies the node's frames of HTTP/2 to the client, and continues after the client has gone.
fn return_frames(
    mut node: TcpStream,
    mut client: TcpStream,
    responded: &Sender<()>,
) -> std::io::Result<()> {
    const HEADERS: u8 = 1;
    const END_STREAM: u8 = 1;

    loop {
        let mut head = [0; 9];
        node.read_exact(&mut head)?;
        let [a, b, c, kind, flags, ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        node.read_exact(&mut payload)?;

        if kind == HEADERS && flags & END_STREAM != 0 {
            let _ = responded.send(());
        }
        let _ = client.write_all(&[&head[..], &payload].concat());
    }
}
