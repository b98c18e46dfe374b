//! The identity of this host: its machine id, boot id and network namespace.

use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::{fs, io};

use portwarden_proto::v1;
use rustix::net::{AddressFamily, SocketType, socket};

use super::absence::{FORBIDDEN, GONE, absent_if};

/// The files that may contain the machine's id, in order of preference. systemd writes the first
/// one at the first boot. The last one comes from the firmware, and only root can read it.
const MACHINE_ID_FILES: [&str; 3] =
    ["/etc/machine-id", "/var/lib/dbus/machine-id", "/sys/class/dmi/id/product_uuid"];

/// The identity of the network namespace that this process is in.
pub fn identity() -> io::Result<v1::Identity> {
    Ok(v1::Identity {
        machine_id: machine_id()?,
        boot_id: boot_id()?,
        namespace: fs::metadata("/proc/self/ns/net")?.ino(),
        cookie: namespace_cookie(),
    })
}

fn machine_id() -> io::Result<String> {
    for path in MACHINE_ID_FILES {
        let text = absent_if(&[GONE, FORBIDDEN], fs::read_to_string(path))?;
        match text.as_deref().map(str::trim) {
            // systemd writes "uninitialized" until the first boot is complete.
            None | Some("" | "uninitialized") => {}
            Some(id) => return Ok(id.into()),
        }
    }
    let name = host_name().filter(|name| name != "localhost");
    name.map(|name| format!("host:{name}")).ok_or_else(|| {
        let files = MACHINE_ID_FILES.join(", ");
        io::Error::other(format!("no machine id in {files}, and no host name"))
    })
}

/// The name of this host, if it has one.
pub fn host_name() -> Option<String> {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    Some(name.trim().to_string()).filter(|name| !name.is_empty())
}

pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_string())
}

/// The kernel's cookie of this process's network namespace; 0 if the kernel does not support
/// cookies (before Linux 5.14).
fn namespace_cookie() -> u64 {
    // Every socket has the cookie of the namespace that it was opened in.
    let Ok(socket) = socket(AddressFamily::UNIX, SocketType::DGRAM, None) else { return 0 };
    let mut cookie = 0_u64;
    let mut length = size_of::<u64>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to `cookie`, and both outlive the call.
    let failed = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if failed == 0 && length as usize == size_of::<u64>() { cookie } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Field failure systemd-42151: the inode number of a namespace that had ended was given to a
    /// new one. The cookie distinguishes them.
    #[test]
    fn network_namespace_has_a_cookie_since_linux_5_14() {
        let own = namespace_cookie();
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let version: Vec<u32> = release.split('.').map_while(|part| part.parse().ok()).collect();
        assert_eq!(own != 0, version.as_slice() >= [5, 14].as_slice(), "Linux {release}");
        assert_eq!(own, namespace_cookie(), "it stays the same");
    }
}
