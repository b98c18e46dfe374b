//! Finds the cause of a gRPC error that this side has created because a connection failed.

use std::error::Error;
use std::io;
use std::iter::successors;

use tokio_rustls::rustls::{self, AlertDescription, CertificateError, InvalidMessage};
use tonic::Status;

/// The texts of [`describe_cause`] about TLS settings that do not match. An alert can follow the
/// last one.
const NODE_HAS_TLS: &str = "the node uses TLS: pass --ca";
const NODE_HAS_NO_TLS: &str = "the node does not use TLS: omit --ca";
const OTHER_CA: &str = "the certificate of the node was not signed by the CA in --ca";
const CERTIFICATE_REFUSED: &str = "the node refuses the certificate in --cert";

/// The texts of [`describe_cause`] about the time.
const NOT_VALID_YET: &str = "the certificate of the node is not valid yet: correct the clock of \
                             this machine or of the node";
const EXPIRED: &str =
    "the certificate of the node has expired: replace it, or correct the clock of this machine";

/// The texts of [`describe_cause`] about an endpoint that cannot be reached. A reason can follow
/// the last one.
const REFUSED: &str = "connection refused";
const UNRESOLVED: &str = "the name cannot be resolved";

/// The text of the HTTP/2 library for a response that is not HTTP/2. A node with TLS answers a
/// request without TLS with an alert, and the library reads the first bytes of the alert as the
/// length of a frame.
const NOT_HTTP2: &str = "connection error detected: frame with invalid size";

/// The text of the HTTP library for a host name that it cannot resolve.
const DNS_ERROR: &str = "dns error";

/// The chain of causes, the innermost one last. Empty if the other side has sent the status.
pub fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    successors(status.source(), |&error| error.source())
}

/// Describes the innermost cause. Returns `None` if the other side has sent the status.
///
/// If the TLS settings of both sides do not match, the text names the flag to correct.
pub fn describe_cause(status: &Status) -> Option<String> {
    let cause = causes(status).last()?;
    if nobody_listens(status) {
        return Some(REFUSED.into());
    }
    if causes(status).any(|error| error.to_string() == DNS_ERROR) {
        return Some(format!("{UNRESOLVED}: {cause}"));
    }
    Some(describe_tls_mismatch(cause).unwrap_or_else(|| cause.to_string()))
}

fn describe_tls_mismatch(cause: &(dyn Error + 'static)) -> Option<String> {
    if cause.to_string() == NOT_HTTP2 {
        return Some(NODE_HAS_TLS.into());
    }

    let error = cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<rustls::Error>()?;
    match error {
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            Some(NODE_HAS_NO_TLS.into())
        }
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => Some(OTHER_CA.into()),
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => Some(NOT_VALID_YET.into()),
        rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => Some(EXPIRED.into()),
        rustls::Error::AlertReceived(
            alert @ (AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            | AlertDescription::DecryptError),
        ) => Some(format!("{CERTIFICATE_REFUSED} ({alert:?})")),
        _ => None,
    }
}

/// Whether an error contains a text of [`describe_cause`] about TLS settings that do not match.
pub fn is_tls_mismatch(error: &str) -> bool {
    [NODE_HAS_TLS, NODE_HAS_NO_TLS, OTHER_CA, CERTIFICATE_REFUSED]
        .iter()
        .any(|text| error.contains(text))
}

/// Whether an error contains a text of [`describe_cause`] about an endpoint that cannot be reached:
/// the connection is refused, or its name cannot be resolved.
pub fn is_unreachable(error: &str) -> bool {
    [REFUSED, UNRESOLVED].iter().any(|text| error.contains(text))
}

/// Whether the call failed before there was a connection. Then the other side has certainly not
/// received it.
pub fn is_connect_error(status: &Status) -> bool {
    causes(status).any(|error| error.is::<tonic::ConnectError>())
}

/// Whether the host refused the connection, so that no process listens at the address.
pub fn nobody_listens(status: &Status) -> bool {
    causes(status)
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}
