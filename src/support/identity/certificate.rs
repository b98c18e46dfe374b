//! The identity of a certificate, by which a cluster records and revokes it.

use std::sync::Arc;

/// The SHA-256 of the public key in a certificate, together with its name, role and scope.
///
/// It stays the same when the certificate is renewed. It also covers the role, so the holder of the
/// key of the CA cannot give more rights to a recorded key.
pub type KeyFingerprint = [u8; 32];

/// A certificate that a caller has shown in a TLS handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateId {
    pub name: Arc<str>,
    pub fingerprint: KeyFingerprint,
}
