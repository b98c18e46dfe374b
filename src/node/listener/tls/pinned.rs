//! Finds the certificate authority (CA) of a cluster by its SHA-256.
//!
//! A machine that joins a cluster does not have the CA's certificate yet, so it cannot check the
//! certificate of a node. But its join token contains the SHA-256 of the CA's certificate. The
//! machine first connects without a check, sends nothing, and looks for the certificate with this
//! SHA-256 in the chain that the node shows. The next connection trusts only this CA, and then
//! everything is checked as usual.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_dialer::tls::{provider, tls13};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::ClientConfig;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{DigitallySignedStruct, Error, SignatureScheme};

/// Returns the CA of the node at `address`, if its certificate has this SHA-256 (in hexadecimal
/// digits).
pub async fn find_authority(
    address: &str,
    sha256: &str,
    limit: Duration,
) -> io::Result<Option<CertificateDer<'static>>> {
    let chain = unverified_chain(address, limit).await?;
    Ok(chain.into_iter().find(|certificate| fingerprint(certificate) == sha256))
}

/// Returns the certificates that the server at `address` shows. They prove nothing, because anybody
/// can show them.
pub async fn unverified_chain(
    address: &str,
    limit: Duration,
) -> io::Result<Vec<CertificateDer<'static>>> {
    let config = tls13(ClientConfig::builder_with_provider(provider()))
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Unchecked))
        .with_no_client_auth();
    let tls = TlsConnector::from(Arc::new(config));
    // The name in the certificate is not checked.
    let name = ServerName::from(Ipv4Addr::LOCALHOST);
    let handshake = async { tls.connect(name, TcpStream::connect(address).await?).await };
    let stream = timeout(limit, handshake).await??;
    Ok(stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec())
}

/// Returns the SHA-256 of a certificate in hexadecimal digits.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> String {
    format!("{:02x}", Sha256::digest(certificate).iter().format(""))
}

/// Accepts every certificate.
#[derive(Debug)]
struct Unchecked;

impl ServerCertVerifier for Unchecked {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
