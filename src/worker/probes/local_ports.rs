//! Reads the port range from which the kernel chooses the local ports of outgoing connections.

use std::fs::File;
use std::io::{self, Read as _};

use crate::ranges::{LocalPorts, parse_spans};

/// More than the longest possible list of reserved ports, which has about 250 KB.
const SETTING_MAX_BYTES: usize = 256 << 10;

/// Reads a setting with a single call. The kernel cuts the text to the size of the first read, and
/// then reports the end of the file. So `fs::read_to_string` would return only 32 bytes.
fn read_setting(path: &str) -> io::Result<String> {
    let mut buffer = vec![0; SETTING_MAX_BYTES];
    let length = File::open(path)?.read(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into())
}

pub fn local_ports() -> io::Result<LocalPorts> {
    let read = |name: &str| {
        let path = format!("/proc/sys/net/ipv4/{name}");
        read_setting(&path).map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}")))
    };
    let malformed =
        |text: &str| io::Error::other(format!("unexpected text in /proc/sys/net/ipv4: {text:?}"));
    let range = read("ip_local_port_range")?;
    let mut ends = range.split_whitespace().map(str::parse);
    let (Some(Ok(first)), Some(Ok(last))) = (ends.next(), ends.next()) else {
        return Err(malformed(&range));
    };
    let reserved = read("ip_local_reserved_ports")?;
    let reserved = parse_spans(&reserved).ok_or_else(|| malformed(&reserved))?;
    Ok(LocalPorts { first, last, reserved })
}
