//! Comparison of worker addresses, so that two workers do not manage the same port of the same
//! host.

use core::net::IpAddr;

use imbl::OrdSet;
use smol_str::SmolStr;

use crate::values::names::WorkerName;
use crate::values::worker_spec::RangeSpec;

/// A port range of a worker together with the worker's address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site {
    /// The address in the form that `comparable` returns.
    pub address: SmolStr,
    pub first: u16,
    pub last: u16,
    pub worker: WorkerName,
}

impl Site {
    pub(crate) fn overlaps(&self, range: &RangeSpec) -> bool {
        range.first.get() <= self.last && self.first <= range.last.get()
    }
}

/// The sites at an address, from an index of sites.
pub(crate) fn at<'a>(
    index: &'a OrdSet<Site>,
    address: &str,
) -> impl Iterator<Item = &'a Site> + use<'a> {
    comparable(address).into_iter().flat_map(|address| {
        let lowest =
            Site { address: address.clone(), first: 0, last: 0, worker: WorkerName::lowest() };
        index.range(lowest..).take_while(move |site| site.address == address)
    })
}

/// Returns an address in a normal form, in which equal addresses are equal texts. An IPv4-mapped
/// IPv6 address becomes an IPv4 address, an IPv6 address gets its canonical text, and a host name
/// becomes lower case without a trailing dot. Host names are not resolved.
///
/// `None` for the loopback addresses, `localhost` and the unspecified address. They mean a
/// different host on each worker, so they are not compared.
pub(super) fn comparable(address: &str) -> Option<SmolStr> {
    let name = address.strip_suffix('.').unwrap_or(address).to_ascii_lowercase();
    match name.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) if ip.is_loopback() || ip.is_unspecified() => None,
        Ok(ip) => Some(ip.to_string().into()),
        Err(_) if name == "localhost" || name.ends_with(".localhost") => None,
        Err(_) => Some(name.into()),
    }
}

/// Whether an address is an IP address in its standard form, or a host name. Clients accept more,
/// such as `0x0a000002`, `10.2` and `[10.0.0.2]`, which [`comparable`] would take for host names.
pub(crate) fn is_plain(address: &str) -> bool {
    let name = address.strip_suffix('.').unwrap_or(address).to_ascii_lowercase();
    let last = name.rsplit('.').next().unwrap_or_default();
    let is_number = match last.strip_prefix("0x") {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => last.bytes().all(|byte| byte.is_ascii_digit()),
    };
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    address.parse::<IpAddr>().is_ok() || (is_name && !is_number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_addresses_have_the_same_form() {
        for (address, expected) in [
            ("10.9.9.9", "10.9.9.9"),
            ("::ffff:10.9.9.9", "10.9.9.9"),
            ("::FFFF:0a09:0909", "10.9.9.9"),
            ("2001:DB8:0:0::0001", "2001:db8::1"),
            ("GPU1.Example.", "gpu1.example"),
        ] {
            assert_eq!(comparable(address).as_deref(), Some(expected), "{address}");
        }
    }

    #[test]
    fn loopback_addresses_are_not_compared() {
        for address in [
            "127.0.0.1",
            "127.8.8.8",
            "::1",
            "::ffff:127.0.0.1",
            "LocalHost.",
            "a.localhost",
            "0.0.0.0",
        ] {
            assert_eq!(comparable(address), None, "{address}");
        }
    }

    #[test]
    fn other_spellings_of_ip_addresses_are_not_plain() {
        for address in ["10.0.0.2", "2001:db8::1", "gpu-1.Example.", "7f", "1.example"] {
            assert!(is_plain(address), "{address}");
        }
        for address in
            ["0X0a000002", "167772162", "10.2", "012.0.0.2", "[::1]", "a@10.0.0.2", "a:80", "a.."]
        {
            assert!(!is_plain(address), "{address}");
        }
    }
}
