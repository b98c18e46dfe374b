//! The client side of TLS, and the PEM files and the configuration that both sides share.
//!
//! `portwarden_listener::tls` has the server side, and describes how certificates are replaced
//! while a process runs.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, fs, io};

use portwarden_util::secret::redact;
use portwarden_util::text::{self, FILE_MAX_BYTES, TextError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::ClientConfig;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    ConfigBuilder, ConfigSide, Error, RootCertStore, WantsVerifier, WantsVersions,
};
use tokio_rustls::{TlsConnector, TlsStream, client};
use tokio_util::either::Either;
use tracing::warn;

use super::reloaded::Reloaded;

/// The application protocol (ALPN) of the connection through which a machine relays those of its
/// users.
pub const TUNNEL_PROTOCOL: &[u8] = b"portwarden-tunnels";

/// A PEM file that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{}: {error}", .file.display())]
    Unreadable { file: PathBuf, error: TextError },
    #[error("{}: contains no {expected} in PEM format", .file.display())]
    Missing { file: PathBuf, expected: &'static str },
    #[error("{}: is not valid: {problem}; create it again", .file.display())]
    Invalid { file: PathBuf, problem: String },
    #[error(
        "{}: does not belong to the certificate in {}; use two files that were created together",
        .key.display(),
        .cert.display()
    )]
    KeyMismatch { key: PathBuf, cert: PathBuf },
    #[error(
        "{} has the role {role}: `serve` needs a certificate from `portwarden certs node`",
        .cert.display()
    )]
    NotOfNode { cert: PathBuf, role: &'static str },
}

pub fn invalid(file: &Path, problem: impl fmt::Display) -> TlsError {
    TlsError::Invalid { file: file.into(), problem: problem.to_string() }
}

/// The client side of TLS. It checks that the server's certificate is valid for the host name, and
/// shows its own certificate if it has one.
#[derive(Clone)]
pub struct ClientTls {
    connector: Arc<dyn Fn() -> TlsConnector + Send + Sync>,
    accepts: Option<Arc<ServerCheck>>,
    /// The connector and its version, if they come from [`ClientTls::load`].
    files: Option<Arc<Reloaded<(TlsConnector, u64)>>>,
}

/// Decides about the certificate of a server, after the usual checks.
type ServerCheck = dyn Fn(&CertificateDer<'_>) -> bool + Send + Sync;

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Calls `connector` for each new connection.
    pub fn new(connector: impl Fn() -> TlsConnector + Send + Sync + 'static) -> ClientTls {
        ClientTls { connector: Arc::new(connector), accepts: None, files: None }
    }

    /// Reads the certificates of the CA, and the client's own certificate with its key.
    pub fn load(ca: PathBuf, own: Option<(PathBuf, PathBuf)>) -> Result<ClientTls, TlsError> {
        let mut files = vec![ca.clone()];
        if let Some((cert, key)) = &own {
            files.extend([cert.clone(), key.clone()]);
        }

        let versions = AtomicU64::new(0);
        let reloaded = Reloaded::new(files, move || {
            let roots = read_roots(&ca)?;
            let own = own.as_ref().map(|(cert, key)| read_own(cert, key)).transpose();
            own.map(|own| (connector(roots, own), versions.fetch_add(1, Ordering::Relaxed)))
        })?;
        Ok(ClientTls {
            files: Some(reloaded.clone()),
            ..ClientTls::new(move || reloaded.current().0)
        })
    }

    /// Returns a number that changes when new files come into use.
    pub fn version(&self) -> u64 {
        self.files.as_ref().map_or(0, |files| files.current().1)
    }

    /// Trusts only this CA, and shows no certificate.
    pub fn trusting(ca: CertificateDer<'static>) -> Result<ClientTls, TlsError> {
        let mut roots = RootCertStore::empty();
        roots.add(ca).map_err(|error| invalid(Path::new("the certificate of the CA"), error))?;
        let connector = connector(roots, None);
        Ok(ClientTls::new(move || connector.clone()))
    }

    /// Makes [`ClientTls::connect`] fail unless `accepts` returns true for the certificate of the
    /// server.
    pub fn only_to(
        self,
        accepts: impl Fn(&CertificateDer<'_>) -> bool + Send + Sync + 'static,
    ) -> ClientTls {
        ClientTls { accepts: Some(Arc::new(accepts)), ..self }
    }

    /// Performs the handshake with the server at `host`, which is a DNS name or an IP address. The
    /// caller must set a timeout.
    ///
    /// The server checks the client's certificate after the client's part of the handshake. If the
    /// server refuses the certificate, only the first read fails.
    pub async fn connect<IO>(&self, host: &str, io: IO) -> io::Result<client::TlsStream<IO>>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        self.connect_for(b"h2", host, io).await
    }

    /// Like [`ClientTls::connect`], with another application protocol than HTTP/2.
    pub async fn connect_for<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        protocol: &[u8],
        host: &str,
        io: IO,
    ) -> io::Result<client::TlsStream<IO>> {
        let connector = (self.connector)();
        let stream =
            connector.with_alpn(vec![protocol.to_vec()]).connect(server_name(host)?, io).await?;

        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        if let Some(accepts) = &self.accepts
            && !shown.is_some_and(|shown| accepts(shown))
        {
            let why = "the cluster has not recorded the certificate of this server";
            return Err(io::Error::other(why));
        }
        Ok(stream)
    }
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    // In a URI, an IPv6 address has brackets.
    let name = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    ServerName::try_from(name.to_string()).map_err(|_| {
        let problem = format!("{host:?} must be a host name or an IP address");
        io::Error::new(io::ErrorKind::InvalidInput, problem)
    })
}

/// Returns a connector that trusts `roots`, and shows the certificate `own`.
pub fn connector(roots: RootCertStore, own: Option<CertifiedKey>) -> TlsConnector {
    let config =
        tls13(ClientConfig::builder_with_provider(provider())).with_root_certificates(roots);
    let config = match own {
        Some(own) => config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => config.with_no_client_auth(),
    };
    TlsConnector::from(Arc::new(config))
}

/// The cryptography of all connections. rustls also has a default for the whole process, which
/// another library could set.
#[expect(
    deprecated,
    reason = "aws-lc-rs has post-quantum key exchange, but needs a C compiler and minutes to build"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Restricts a configuration to TLS 1.3.
pub fn tls13<Side: ConfigSide>(
    config: ConfigBuilder<Side, WantsVersions>,
) -> ConfigBuilder<Side, WantsVerifier> {
    let config = config.with_protocol_versions(&[&TLS13]);
    config.unwrap_or_else(|error| unreachable!("ring supports TLS 1.3: {error}"))
}

/// Reads a PEM file.
pub fn read(file: &Path) -> Result<String, TlsError> {
    let pem = text::read_file(file, FILE_MAX_BYTES).map_err(|error| {
        let file = redact(&file.to_string_lossy()).into_owned().into();
        TlsError::Unreadable { file, error }
    })?;
    // A bundle is often made with `cat`. The parser would skip a part that has a byte order mark.
    Ok(pem.replace('\u{feff}', ""))
}

pub fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(file)?.as_bytes()).collect();
    let found = found.map_err(|error| invalid(file, error))?;
    if found.is_empty() {
        return Err(TlsError::Missing { file: file.into(), expected: "certificate" });
    }
    Ok(found)
}

/// Reads the certificates of the trusted CAs.
pub fn read_roots(file: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(file)? {
        roots.add(certificate).map_err(|error| invalid(file, error))?;
    }
    Ok(roots)
}

/// Reads the own certificate and its key.
pub fn read_own(cert: &Path, key: &Path) -> Result<CertifiedKey, TlsError> {
    let chain = read_certificates(cert)?;
    let private_key = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes());
    let private_key = private_key.map_err(|error| match error {
        pem::Error::NoItemsFound => {
            TlsError::Missing { file: key.into(), expected: "unencrypted private key" }
        }
        error => invalid(key, error),
    })?;
    let own = CertifiedKey::from_der(chain, private_key, &provider());
    let own = own.map_err(|error| match error {
        Error::InconsistentKeys(_) => TlsError::KeyMismatch { key: key.into(), cert: cert.into() },
        Error::InvalidCertificate(_) => invalid(cert, error),
        error => invalid(key, error),
    })?;
    if fs::metadata(key).is_ok_and(|metadata| metadata.mode() & 0o004 != 0) {
        let file = key.display();
        warn!(%file, "every user of this host can read the private key; use chmod 600");
    }
    Ok(own)
}

/// A TCP connection without TLS (`Left`) or with it (`Right`).
pub type Socket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_of_a_bundle_from_windows_is_read() {
        let part = "\u{feff}-----BEGIN CERTIFICATE-----\r\nAQID\r\n-----END CERTIFICATE-----\r\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, part.repeat(2)).unwrap();
        assert_eq!(read_certificates(file.path()).unwrap(), vec![vec![1, 2, 3].into(); 2]);
    }

    #[test]
    fn token_in_place_of_a_path_is_not_shown() {
        let error = ClientTls::load(format!("pwt_{}", "5e".repeat(32)).into(), None).unwrap_err();
        let shown = format!("{error} {error:?}");
        assert!(shown.starts_with("pwt_…: cannot be read") && !shown.contains("5e5e"), "{shown}");
    }
}
