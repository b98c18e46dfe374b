//! Sends requests to the kernel over netlink(7).

use std::io;

use netlink_packet_core::{NLM_F_DUMP_INTR, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer};
use netlink_sys::{Socket, SocketAddr};

/// Size of the buffer for one datagram. The kernel sends no larger ones.
const DATAGRAM_MAX_BYTES: usize = 32 << 10;
/// Maximum number of datagrams in one response of the kernel; no host has sockets or firewall rules
/// for so many.
const DATAGRAMS_MAX: usize = 1 << 16;
const HEADER_BYTES: usize = 16;

/// Returns the payloads of the response. `flags` must have `NLM_F_DUMP` or `NLM_F_ACK`, so that the
/// kernel marks its end.
pub fn request(protocol: i32, kind: u16, flags: u16, payload: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    request_first(usize::MAX, protocol, kind, flags, payload)
}

/// Like [`request`], but stops reading after `count` payloads.
pub fn request_first(
    count: usize,
    protocol: i32,
    kind: u16,
    flags: u16,
    payload: &[u8],
) -> io::Result<Vec<Vec<u8>>> {
    let mut request = NetlinkBuffer::new([&[0; HEADER_BYTES], payload].concat());
    request.set_length((HEADER_BYTES + payload.len()) as u32);
    request.set_message_type(kind);
    request.set_flags(NLM_F_REQUEST | flags);

    let socket = Socket::new(protocol)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&request.into_inner(), 0)?;

    let mut payloads = Vec::new();
    let mut datagram = vec![0; DATAGRAM_MAX_BYTES];
    for _ in 0..DATAGRAMS_MAX {
        let length = socket.recv(&mut datagram, 0)?;

        let mut rest = &datagram[..length];
        while !rest.is_empty() {
            let message = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            if message.flags() & NLM_F_DUMP_INTR != 0 {
                return Err(io::Error::other("the kernel's list has changed while it was read"));
            }
            if matches!(message.message_type(), NLMSG_ERROR | NLMSG_DONE) {
                return match message.payload().first_chunk().copied().map(i32::from_ne_bytes) {
                    Some(code @ ..0) => Err(io::Error::from_raw_os_error(-code)),
                    _ => Ok(payloads),
                };
            }

            payloads.push(message.payload().to_vec());
            if payloads.len() == count {
                return Ok(payloads);
            }
            rest = rest.get((message.length() as usize).next_multiple_of(4)..).unwrap_or_default();
        }
    }
    Err(io::Error::other("the kernel's response is too long"))
}
