//! The time that a node can use for a request.

use std::time::Duration;

use tonic::codegen::http::{HeaderMap, HeaderName};

pub(super) const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The timeout of calls without a `grpc-timeout` header.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest timeout that a caller can get.
pub const LONGEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The node stops a tenth of the timeout before the caller does, at most this long, so that the
/// response arrives in time.
const RESPONSE_MARGIN: Duration = Duration::from_millis(100);

/// The time that this node can use for a request with these headers.
pub(super) fn timeout_of(headers: &HeaderMap) -> Duration {
    less_response_margin(requested_timeout(headers))
}

/// The timeout that the caller requested.
fn requested_timeout(headers: &HeaderMap) -> Duration {
    let header = headers.get(GRPC_TIMEOUT).and_then(|value| value.to_str().ok());
    header.and_then(parse_timeout).unwrap_or(DEFAULT_TIMEOUT)
}

/// The time that this node may use, which is the timeout less a margin for the response.
fn less_response_margin(time: Duration) -> Duration {
    let time = time.min(LONGEST_TIMEOUT);
    time - (time / 10).min(RESPONSE_MARGIN)
}

/// Parses a `grpc-timeout` header: at most 8 digits and a unit, see
/// <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let value: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(value * 3600)),
        "M" => Some(Duration::from_secs(value * 60)),
        "S" => Some(Duration::from_secs(value)),
        "m" => Some(Duration::from_millis(value)),
        "u" => Some(Duration::from_micros(value)),
        "n" => Some(Duration::from_nanos(value)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_limited_and_shortened() {
        let given = |text: Option<&str>| {
            let mut headers = HeaderMap::new();
            if let Some(text) = text {
                headers.insert("grpc-timeout", text.parse().unwrap());
            }
            timeout_of(&headers)
        };
        assert_eq!(given(None), DEFAULT_TIMEOUT - RESPONSE_MARGIN);
        assert_eq!(given(Some("500m")), Duration::from_millis(450));
        assert_eq!(given(Some("99999999H")), LONGEST_TIMEOUT - RESPONSE_MARGIN);
        for bad in ["", "S", "1", "1x", "-1S", "123456789S", "ä"] {
            assert_eq!(parse_timeout(bad), None, "{bad}");
        }
    }
}
