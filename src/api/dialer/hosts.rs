//! Resolves host names, optionally with a fallback to their last known addresses.
//!
//! A DNS query needs an ephemeral port, and any user can bind all of them. The fallback keeps that
//! user from cutting an enforcing agent off its cluster. Its addresses are in files, because the
//! attack can begin before the agent starts.

use std::fs;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use portwarden_util::{Publish, spawn_blocking, write_file};

/// The directory has a file for each host name, with one address on each line.
static CACHE_DIR: OnceLock<PathBuf> = OnceLock::new();

/// Turns the fallback on for this process. It stores the addresses in `dir`.
pub fn remember_in(dir: PathBuf) {
    CACHE_DIR.get_or_init(|| dir);
}

/// Returns the addresses of `HOST:PORT`. This blocks while the resolver waits for a response.
pub fn resolve_blocking(endpoint: &str) -> io::Result<Vec<SocketAddr>> {
    let found = endpoint.to_socket_addrs().map(Vec::from_iter);
    match CACHE_DIR.get() {
        Some(dir) if endpoint.parse::<SocketAddr>().is_err() => with_cache(dir, endpoint, found),
        _ => found,
    }
}

/// Calls [`resolve_blocking`] on a thread for blocking work.
pub async fn resolve(endpoint: String) -> io::Result<Vec<SocketAddr>> {
    spawn_blocking(move || resolve_blocking(&endpoint)).await?
}

/// Saves the result of a lookup, or replaces its error with the saved addresses.
fn with_cache(
    dir: &Path,
    endpoint: &str,
    found: io::Result<Vec<SocketAddr>>,
) -> io::Result<Vec<SocketAddr>> {
    let parts = endpoint.rsplit_once(':').filter(|(host, _)| !host.contains('/'));
    let Some((host, Ok(port))) = parts.map(|(host, port)| (host, port.parse())) else {
        return found;
    };

    let file = dir.join(host);
    let saved = fs::read_to_string(&file).unwrap_or_default();
    match found {
        Ok(found) => {
            let text: String = found.iter().map(|address| format!("{}\n", address.ip())).collect();
            let save = || {
                fs::create_dir_all(dir)
                    .and_then(|()| write_file(&file, &text, 0o644, Publish::Replace))
            };
            if text != saved
                && let Err(error) = save()
            {
                tracing::warn!(host, %error, "cannot save the addresses of a host");
            }
            Ok(found)
        }
        Err(error) if saved.is_empty() => Err(error),
        Err(_) => {
            Ok(saved.lines().flat_map(str::parse).map(|ip| SocketAddr::new(ip, port)).collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_lookup_returns_the_last_addresses_of_its_host() {
        let dir = tempfile::tempdir().unwrap();
        let parse = |all: &[&str]| all.iter().map(|text| text.parse().unwrap()).collect::<Vec<_>>();
        let fail = |endpoint| with_cache(dir.path(), endpoint, Err(io::ErrorKind::Other.into()));
        for found in [&["10.0.0.1:1"][..], &["10.0.0.2:1", "[fd00::2]:1"]] {
            with_cache(dir.path(), "node:1", Ok(parse(found))).unwrap();
        }
        assert_eq!(fail("node:2").unwrap(), parse(&["10.0.0.2:2", "[fd00::2]:2"]));
        assert!(fail("other:2").is_err() && fail("./node:2").is_err());
    }
}
