//! A proxy that delays the first attempt of one request.
//!
//! It keeps back the first piece of data that contains the request, and closes the client's
//! connection. The client's retry passes. The node receives the first attempt only when the test
//! delivers it.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

pub struct LateCopy {
    pub endpoint: String,
    kept: Arc<Mutex<Option<Kept>>>,
}

struct Kept {
    node: TcpStream,
    data: Vec<u8>,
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

    pub fn deliver(&self) -> Result<(), String> {
        let mut kept = self.kept.lock();
        let Kept { node, data } = kept.as_mut().ok_or("the request did not pass the proxy")?;
        node.write_all(data).map_err(|e| format!("cannot deliver the late copy: {e}"))
    }
}

fn forward(
    mut client: TcpStream,
    node: &str,
    request: &[u8],
    kept: &Mutex<Option<Kept>>,
) -> std::io::Result<()> {
    let mut node = TcpStream::connect(node)?;
    let (mut from_node, mut to_client) = (node.try_clone()?, client.try_clone()?);
    std::thread::spawn(move || std::io::copy(&mut from_node, &mut to_client));

    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        let data = &buffer[..length];
        let mut kept = kept.lock();
        if kept.is_none() && data.windows(request.len()).any(|window| window == request) {
            *kept = Some(Kept { node, data: data.to_vec() });
            return client.shutdown(Shutdown::Both);
        }
        node.write_all(data)?;
    }
    node.shutdown(Shutdown::Both)
}
