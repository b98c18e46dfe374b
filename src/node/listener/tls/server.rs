//! The server side of TLS.

#![expect(clippy::disallowed_types, reason = "certificates expire in real time")]

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use portwarden_dialer::reloaded::Reloaded;
use portwarden_dialer::tls::{
    ClientTls, TUNNEL_PROTOCOL, TlsError, connector, invalid, provider, read_own, read_roots, tls13,
};
use portwarden_identity::{CertificateId, Principal, Role};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, server};
use tracing::warn;
use x509_parser::parse_x509_certificate;

use super::{id_of, principal_of};
use crate::host_of;

/// The PEM files of a node.
#[derive(Debug, Clone)]
pub struct TlsFiles {
    /// The certificates of the CAs that sign the certificates of the other nodes and of the
    /// clients.
    pub ca: PathBuf,
    /// The certificate of the node. Intermediate certificates can follow it.
    pub cert: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
}

/// Both sides of TLS for one node.
#[derive(Debug, Clone)]
pub struct NodeTls {
    pub server: ServerTls,
    /// For the connections to other nodes.
    pub client: ClientTls,
}

impl NodeTls {
    pub fn load(files: TlsFiles) -> Result<NodeTls, TlsError> {
        // Both sides share one reading of the files, so they always show the same certificate.
        let server = ServerTls::load(files)?;
        let loaded = server.loaded.clone();
        Ok(NodeTls { server, client: ClientTls::new(move || loaded.current().connector.clone()) })
    }

    /// Returns the identity of the node that listens at `address`, as its certificate shows it.
    pub async fn principal_at(&self, address: &str, limit: Duration) -> io::Result<Principal> {
        let handshake = async {
            let stream =
                self.client.connect(host_of(address), TcpStream::connect(address).await?).await?;
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let certificate = chain.first().ok_or(io::ErrorKind::InvalidData)?;
            principal_of(certificate)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
        };
        timeout(limit, handshake).await?
    }

    /// Returns the certificate because of which a handshake with the node at `address` fails.
    /// `None` if the handshake shows no such refusal. The caller must set a timeout.
    pub async fn refused_certificate(&self, address: &str) -> Option<RefusedCertificate> {
        const OTHER_CA: &str = "no CA in the --ca file of the refusing node has signed it";
        let handshake = async {
            let tcp = TcpStream::connect(address).await?;
            // The server's alert arrives after the client's part of the handshake.
            self.client.connect(host_of(address), tcp).await?.read_u8().await
        };
        let error = handshake.await.err()?;

        Some(match error.get_ref()?.downcast_ref()? {
            rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => RefusedCertificate::OfPeer(OTHER_CA.into()),
            rustls::Error::InvalidCertificate(why) => RefusedCertificate::OfPeer(why.to_string()),
            rustls::Error::AlertReceived(
                AlertDescription::UnknownCA | AlertDescription::DecryptError,
            ) => RefusedCertificate::Own(OTHER_CA.into()),
            rustls::Error::AlertReceived(alert) => {
                RefusedCertificate::Own(format!("TLS alert {alert:?}"))
            }
            _ => return None,
        })
    }
}

/// The certificate that the other side of a handshake refuses, with the reason.
#[derive(Debug)]
pub enum RefusedCertificate {
    Own(String),
    OfPeer(String),
}

/// The server side of TLS, for all listeners of a node.
#[derive(Debug, Clone)]
pub struct ServerTls {
    loaded: Arc<Reloaded<Arc<Loaded>>>,
    /// Whether the listener also accepts connections without TLS. Their callers are anonymous.
    pub is_optional: bool,
}

/// The content of the files of a node at one moment.
struct Loaded {
    files: TlsFiles,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    id: CertificateId,
    expires_at: SystemTime,
    chain: Vec<CertificateDer<'static>>,
    server_verifier: Arc<WebPkiServerVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl Loaded {
    /// Checks the certificate as a peer with the same CA file does: as that of a server at `host`,
    /// and as that of a client.
    fn verify(&self, host: &str) -> Result<(), String> {
        let verify = || -> Result<(), Box<dyn std::error::Error>> {
            let (own, issuers) = self.chain.split_first().ok_or("it is empty")?;
            let (name, now) = (ServerName::try_from(host)?, UnixTime::now());
            self.server_verifier.verify_server_cert(own, issuers, &name, &[], now)?;
            self.client_verifier.verify_client_cert(own, issuers, now)?;
            Ok(())
        };

        let (cert, ca) = (self.files.cert.display(), self.files.ca.display());
        verify().map_err(|error| {
            format!("{cert} must be valid for {host}, and signed by a CA in {ca}: {error}")
        })
    }
}

impl ServerTls {
    pub fn load(files: TlsFiles) -> Result<ServerTls, TlsError> {
        let watched = vec![files.ca.clone(), files.cert.clone(), files.key.clone()];
        Ok(ServerTls {
            loaded: Reloaded::new(watched, move || load(&files).map(Arc::new))?,
            is_optional: false,
        })
    }

    /// From now on, keeps the files in use if the other nodes would refuse the changed ones at this
    /// peer address.
    ///
    /// Files that fail this check themselves are not kept. For example, a single node may never
    /// have had its peer address in its certificate, and must still be able to renew it.
    pub fn check_reloads(&self, peer_address: &str) {
        let host = host_of(peer_address).to_string();
        if let Err(error) = self.loaded.current().verify(&host) {
            warn!(%error, "other nodes may refuse the certificate of this node");
        }
        self.loaded.check_reloads(move |old, new| match new.verify(&host) {
            Err(error) if old.verify(&host).is_err() => {
                warn!(%error, "other nodes may refuse the new certificate of this node");
                Ok(())
            }
            verdict => verdict,
        });
    }

    /// Reloads changed files at once, and returns why they are not in use. A restart would read
    /// them.
    pub fn reload_failure(&self) -> Option<String> {
        self.loaded.failure()
    }

    /// Returns the same settings for a listener that also accepts connections without TLS.
    pub fn optional(self) -> ServerTls {
        ServerTls { is_optional: true, ..self }
    }

    /// Performs the handshake with a client, and returns its identity. The caller must set a
    /// timeout.
    ///
    /// A client without a certificate can connect, and gets no identity. A certificate of another
    /// CA is refused.
    pub async fn accept<IO>(&self, io: IO) -> io::Result<(server::TlsStream<IO>, Option<Principal>)>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.loaded.current().acceptor.accept(io).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let principal = certificate.map(principal_of).transpose();
        let principal =
            principal.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok((stream, principal))
    }

    /// Returns the name in the certificate of the node.
    pub fn name(&self) -> Arc<str> {
        self.id().name
    }

    pub fn id(&self) -> CertificateId {
        self.loaded.current().id.clone()
    }

    /// Returns when the certificate of the node expires.
    pub fn expires_at(&self) -> SystemTime {
        self.loaded.current().expires_at
    }
}

fn load(files: &TlsFiles) -> Result<Loaded, TlsError> {
    let TlsFiles { ca, cert, key } = files;
    let roots = read_roots(ca)?;
    let server_verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots.clone()), provider())
            .build()
            .map_err(|error| invalid(ca, error))?;
    let client_verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots.clone()), provider())
            .allow_unauthenticated()
            .build()
            .map_err(|error| invalid(ca, error))?;

    let own = read_own(cert, key)?;
    let shown = own.end_entity_cert().map_err(|error| invalid(cert, error))?;
    let [_, expires_at] = read_validity(shown).map_err(|problem| invalid(cert, problem))?;
    let Principal { role, .. } = principal_of(shown).map_err(|error| invalid(cert, error))?;
    if role != Role::Node {
        return Err(TlsError::NotOfNode { cert: cert.clone(), role: role.name() });
    }
    let id = id_of(shown).ok_or_else(|| invalid(cert, "it has no public key"))?;

    let mut config = tls13(ServerConfig::builder_with_provider(provider()))
        .with_client_cert_verifier(client_verifier.clone())
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own.clone())));
    config.alpn_protocols = [&b"h2"[..], b"http/1.1", TUNNEL_PROTOCOL].map(Vec::from).into();
    // A client could resume its session after its certificate has expired. So it gets no tickets
    // for that.
    config.send_tls13_tickets = 0;

    Ok(Loaded {
        files: files.clone(),
        acceptor: TlsAcceptor::from(Arc::new(config)),
        chain: own.cert.clone(),
        connector: connector(roots, Some(own)),
        id,
        expires_at,
        server_verifier,
        client_verifier,
    })
}

/// Returns the first and the last moment at which a certificate is valid.
pub(super) fn read_validity(cert: &CertificateDer<'_>) -> Result<[SystemTime; 2], String> {
    let (_, cert) = parse_x509_certificate(cert).map_err(|error| error.to_string())?;
    let limits = [cert.validity().not_before, cert.validity().not_after];
    Ok(limits.map(|limit| {
        UNIX_EPOCH + Duration::from_secs(u64::try_from(limit.timestamp()).unwrap_or(0))
    }))
}
