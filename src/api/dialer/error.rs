//! Finds the cause of a gRPC error that this side has created because a connection failed.

use std::error::Error;
use std::io;
use std::iter::successors;

use tokio_rustls::rustls::{self, AlertDescription, CertificateError, InvalidMessage};
use tonic::Status;

/// The text of the HTTP/2 library for a response that is not HTTP/2. A node with TLS answers a
/// request without TLS with an alert, and the library reads the first bytes of the alert as the
/// length of a frame.
const NOT_HTTP2: &str = "connection error detected: frame with invalid size";

/// The text of the HTTP library for a host name that it cannot resolve.
const DNS_ERROR: &str = "dns error";

/// The reason why a connection has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    #[error("connection refused")]
    Refused,
    #[error("the name cannot be resolved: {0}")]
    Unresolved(String),
    #[error(transparent)]
    TlsMismatch(TlsMismatch),
    #[error(
        "the certificate of the node is not valid yet: correct the clock of this machine or of the \
         node"
    )]
    CertificateNotValidYet,
    #[error(
        "the certificate of the node has expired: replace it, or correct the clock of this machine"
    )]
    CertificateExpired,
    #[error("{0}")]
    Other(String),
}

/// The TLS settings of both sides do not match. The text names the flag to correct.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsMismatch {
    #[error("the node uses TLS: pass --ca")]
    NodeHasTls,
    #[error("the node does not use TLS: omit --ca")]
    NodeHasNoTls,
    #[error("the certificate of the node was not signed by the CA in --ca")]
    OtherCa,
    #[error("the node refuses the certificate in --cert ({0:?})")]
    CertificateRefused(AlertDescription),
}

impl ConnectionError {
    /// Returns `None` if the other side has sent the status.
    pub fn of(status: &Status) -> Option<ConnectionError> {
        let cause = causes(status).last()?;
        if nobody_listens(status) {
            return Some(ConnectionError::Refused);
        }
        if causes(status).any(|error| error.to_string() == DNS_ERROR) {
            return Some(ConnectionError::Unresolved(cause.to_string()));
        }
        Some(tls_error(cause).unwrap_or_else(|| ConnectionError::Other(cause.to_string())))
    }
}

/// The chain of causes, the innermost one last. Empty if the other side has sent the status.
pub fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    successors(status.source(), |&error| error.source())
}

fn tls_error(cause: &(dyn Error + 'static)) -> Option<ConnectionError> {
    let mismatch = |mismatch| Some(ConnectionError::TlsMismatch(mismatch));
    if cause.to_string() == NOT_HTTP2 {
        return mismatch(TlsMismatch::NodeHasTls);
    }

    let error = cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<rustls::Error>()?;
    match error {
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            mismatch(TlsMismatch::NodeHasNoTls)
        }
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => mismatch(TlsMismatch::OtherCa),
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => Some(ConnectionError::CertificateNotValidYet),
        rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => Some(ConnectionError::CertificateExpired),
        rustls::Error::AlertReceived(
            alert @ (AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            | AlertDescription::DecryptError),
        ) => mismatch(TlsMismatch::CertificateRefused(*alert)),
        _ => None,
    }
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
