//! Parsers for the values of settings.
//!
//! An error is the end of a sentence that the caller begins, such as
//! `invalid value '4' for '--voters <N>':`. So it starts with "must be", and names the limits:
//! `must be 1, 3, 5 or 7`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use bytesize::{ByteSize, ParseOptions};
use derive_more::Display;
use itertools::Itertools as _;
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use portwarden_grpc::check_host_port;
use portwarden_listener::host_of;
use portwarden_server::NodeId;
use portwarden_table::{Invalid, limits};
use tokio_rustls::rustls::pki_types::ServerName;

/// Largest number of nodes that can create a cluster. More voters only add latency.
pub(crate) const INITIAL_NODES_MAX: usize = 7;
pub const DAY: Duration = Duration::from_secs(24 * 3600);

pub fn limit(error: Invalid) -> String {
    format!("must be {}", error.limit)
}

/// Checks a name of the given type, such as `InstanceName`, and returns it as text.
pub fn name<T: FromStr<Err = Invalid>>(text: &str) -> Result<String, String> {
    text.parse::<T>().map(|_| text.to_string()).map_err(limit)
}

/// Parses a duration such as `500ms`, `1h 30m`, `7d` or `0`. A year has 365.25 days, and a month
/// 30.44, as in the durations that we print.
pub fn any_duration(text: &str) -> Option<Duration> {
    const YEAR: Duration = Duration::from_secs(31_557_600);
    const MONTH: Duration = Duration::from_secs(2_630_016);

    if text == "0" {
        return Some(Duration::ZERO);
    }
    // jiff would read `1,000s` as one second, and the time of day `03:00:00` as three hours.
    if text.contains([',', ':']) {
        return None;
    }

    let span = SpanParser::new().parse_span(text.trim()).ok()?;
    let years = YEAR * u32::try_from(span.get_years()).ok()?;
    let months = MONTH * u32::try_from(span.get_months()).ok()?;
    let rest = span.years(0).months(0).to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Some(years + months + Duration::try_from(rest).ok()?)
}

/// Parses a duration within limits. `shown` describes the limits in the error.
pub fn duration_in(
    limits: RangeInclusive<Duration>,
    shown: &str,
    text: &str,
) -> Result<Duration, String> {
    let duration = any_duration(text).filter(|duration| limits.contains(duration));
    duration.ok_or_else(|| format!("must be {shown}, such as 30s, 5m, 12h or 1d"))
}

/// Parses a time to live, a deadline or an interval, within the limits that the table has for them.
pub fn duration(text: &str) -> Result<Duration, String> {
    let [least, most] = [limits::SPAN_MIN_MS, limits::SPAN_MAX_MS].map(Duration::from_millis);
    duration_in(least..=most, "1s to 24h", text)
}

/// Parses a time of up to 100 years, such as the time until an access token expires.
pub fn long_duration(text: &str) -> Result<Duration, String> {
    duration_in(Duration::from_secs(1)..=DAY * 36_500, "1s to 36500d", text)
}

/// Parses the number of voters that a cluster maintains automatically.
pub fn voters(text: &str) -> Result<u32, String> {
    let voters = text.parse().ok().filter(|voters| (1..=limits::VOTERS_MAX).contains(voters));
    voters.filter(|voters| voters % 2 == 1).ok_or_else(|| "must be 1, 3, 5 or 7".into())
}

/// Parses the time until a spare replaces an unreachable voter. 0 means never.
pub fn replace_after(text: &str) -> Result<Duration, String> {
    match text {
        "0" => Ok(Duration::ZERO),
        text => duration(text).map_err(|why| why.replacen("must be", "must be 0, or", 1)),
    }
}

/// Parses a size such as `256MiB`, `256Mi` or `1GB`. A number without a unit counts bytes. `form`
/// is the error for a text that is no size.
///
/// `8G` is refused: it means 8 GiB to Slurm and Docker, and 8 GB to Kubernetes.
pub fn size_or(form: &str, text: &str) -> Result<u64, String> {
    match ParseOptions::default().reject_short_units().parse(text) {
        Ok(size) => Ok(size.as_u64()),
        Err(_) if text.parse::<ByteSize>().is_ok() => {
            let size = text.trim().to_ascii_uppercase();
            Err(format!(
                "has an ambiguous unit: write {size}iB for powers of 1024, or {size}B for powers \
                 of 1000"
            ))
        }
        Err(_) => Err(form.into()),
    }
}

/// Parses a size in bytes. 0 is allowed.
pub fn size(text: &str) -> Result<u64, String> {
    size_or("must be bytes, such as 256MiB or 1GB", text)
}

pub fn host_port(text: &str) -> Result<String, String> {
    check_host_port("", text).map(|()| text.to_string()).map_err(limit)
}

/// Checks the origin of a web page, in the form that browsers send. They omit the default port.
pub fn origin(text: &str) -> Result<String, String> {
    let host = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_host = |host: &str| {
        let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || ".-_:[]".contains(c);
        !host.is_empty() && host.chars().all(inner)
    };
    if !host.is_some_and(is_host) {
        return Err("must be https://HOST[:PORT] or http://HOST[:PORT], in lower case".into());
    }
    let default = if text.starts_with("https:") { ":443" } else { ":80" };
    match text.strip_suffix(default) {
        Some(sent) => Err(format!("must be {sent}, because browsers omit the default port")),
        None => Ok(text.into()),
    }
}

/// Parses a host in a certificate. TLS clients compare it with the host to which they connect.
pub fn host(text: &str) -> Result<String, String> {
    let host = ServerName::try_from(text).map(|host| host.to_str().into_owned());
    host.map_err(|_| "must be a host name or an IP address, without a port".into())
}

/// The address of a node, whose host can be a name.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{}:{port}", self.url_host())]
pub struct HostPort {
    pub host: String,
    pub port: u16,
}

impl HostPort {
    pub fn new(host: &str, port: u16) -> HostPort {
        HostPort { host: host.into(), port }
    }

    /// The host as a URL has it: an IPv6 address gets brackets.
    pub fn url_host(&self) -> String {
        if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() }
    }
}

impl FromStr for HostPort {
    type Err = String;

    fn from_str(text: &str) -> Result<HostPort, String> {
        let text = host_port(text.trim())?;
        let port = text.rsplit(':').next().and_then(|port| port.parse().ok());
        Ok(HostPort::new(host_of(&text), port.ok_or("must end with a port")?))
    }
}

/// The nodes that bootstrap a cluster, with their peer addresses: `1=HOST:PORT,2=HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{}", _0.iter().map(|(id, address)| format!("{id}={address}")).join(","))]
pub struct InitialCluster(pub BTreeMap<NodeId, String>);

impl FromStr for InitialCluster {
    type Err = String;

    fn from_str(list: &str) -> Result<InitialCluster, String> {
        let mut nodes = BTreeMap::new();
        for part in list.split(',') {
            let bad = |why: &str| format!("{part:?} {why}");
            let (id, address) = part.split_once('=').ok_or_else(|| bad("must be ID=HOST:PORT"))?;
            let id = id.trim().parse().ok().filter(|id| *id != 0);
            let id = id.ok_or_else(|| bad("must begin with a node id, 1 or more"))?;
            let address = host_port(address.trim()).map_err(|why| bad(&why))?;
            if nodes.values().contains(&address) {
                return Err(bad("has the address of another node"));
            }
            if nodes.insert(id, address).is_some() {
                return Err(bad("has the id of another node"));
            }
        }
        match nodes.len() {
            ..=INITIAL_NODES_MAX => Ok(InitialCluster(nodes)),
            count => Err(format!("{count} nodes given, at most {INITIAL_NODES_MAX} are allowed")),
        }
    }
}

#[cfg(test)]
mod tests {
    use portwarden_table::Millis;

    use super::*;

    #[test]
    fn duration_has_one_meaning_or_is_refused() {
        for (text, seconds) in [
            ("0", 0),
            ("90s", 90),
            (" 1h 30m ", 5_400),
            ("1.5h", 5_400),
            ("2 days", 172_800),
            ("1w", 604_800),
            ("36500d", 3_153_600_000),
            ("1y", 31_557_600),
        ] {
            assert_eq!(any_duration(text), Some(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["", "30", "30M", "1,000s", "03:00:00", "-1h", "-1y", "1h ago", "99999y"] {
            assert_eq!(any_duration(text), None, "{text}");
        }
    }

    #[test]
    fn printed_duration_is_read_back() {
        for ms in [0, 1, 61_001, 86_400_001, 7_776_000_000, 3_153_600_000_000] {
            assert_eq!(any_duration(&Millis(ms).to_string()), Some(Duration::from_millis(ms)));
        }
    }
}
