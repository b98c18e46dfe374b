//! The certificate authority (CA) of a cluster: it signs the certificates of nodes and clients.
//!
//! `portwarden certs` signs certificates for an operator, who distributes them. A machine of
//! `portwarden up` sends a [`MachineRequest`] to a node that has the key of the CA, so the private
//! keys of the machine never leave it.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use itertools::Itertools as _;
use portwarden_dialer::tls::{TlsError, invalid, read, read_certificates, read_own};
use portwarden_identity::{CertificateId, KeyFingerprint, Principal, Role, Scope};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateSigningRequestParams,
    DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKey, PublicKeyData, SanType,
};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::ParsedCertificate;

use super::principal::key_fingerprint;
use super::server::read_validity;
use super::{PrincipalError, id_of, organization, principal_of, scope_uris};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// How long a CA is valid, unless an operator chooses another time.
pub const CA_LIFETIME: Duration = DAY.saturating_mul(3650);
/// How long a certificate is valid, unless an operator chooses another time.
pub const CERTIFICATE_LIFETIME: Duration = DAY.saturating_mul(365);
/// Certificates are valid from this long before their creation, to tolerate clock skew.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// A certificate that cannot be created with the given fields.
#[derive(Debug, thiserror::Error)]
pub enum SigningError {
    #[error(transparent)]
    Fields(#[from] rcgen::Error),
    #[error(transparent)]
    Principal(#[from] PrincipalError),
    #[error("{0:?} must be a host name or an IP address, without a port")]
    Host(String),
}

/// The certificate and the key of a CA.
pub struct CertificateAuthority {
    /// In PEM format.
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    /// Creates a CA. Returns its certificate and its key in PEM format. `now` is the Unix time.
    pub fn create(now: Duration, lifetime: Duration) -> Result<(String, String), SigningError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "portwarden CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        limit(&mut params, now, lifetime);
        let key = new_key()?;
        Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
    }

    /// Reads the files `ca.crt` and `ca.key` in a directory.
    pub fn load(dir: &Path) -> Result<CertificateAuthority, TlsError> {
        let [cert, key] = ["ca.crt", "ca.key"].map(|name| dir.join(name));
        // This checks that the key belongs to the certificate.
        read_own(&cert, &key)?;
        let certificate = read(&cert)?;
        let key_pair = KeyPair::from_pem(&read(&key)?)
            .map_err(|_| invalid(&key, "it must be a private key in PKCS#8 format"))?;
        let issuer = Issuer::from_ca_cert_pem(&certificate, key_pair);
        Ok(CertificateAuthority { certificate, issuer: issuer.map_err(|why| invalid(&cert, why))? })
    }

    /// Signs a certificate for this public key. Only nodes need `hosts`. `now` is the Unix time.
    pub fn certify(
        &self,
        principal: &Principal,
        hosts: Vec<String>,
        key: &impl PublicKeyData,
        now: Duration,
        lifetime: Duration,
    ) -> Result<Certificate, SigningError> {
        let mut params = params(principal, hosts)?;
        limit(&mut params, now, lifetime);
        let certificate = params.signed_by(key, &self.issuer)?;
        // The certificate is parsed as a node would parse it, so that an invalid name or scope
        // fails here and not at its first use.
        principal_of(certificate.der())?;
        Ok(certificate)
    }

    /// Signs the certificates of a machine, which get this name.
    pub fn certify_machine(
        &self,
        name: &str,
        request: &MachineRequest,
        now: Duration,
    ) -> Result<MachineCertificates, SigningError> {
        if ServerName::try_from(request.host.as_str()).is_err() {
            return Err(SigningError::Host(request.host.clone()));
        }

        let sign = |(principal, key): Subject, hosts| {
            let signed = self.certify(&principal, hosts, &key, now, CERTIFICATE_LIFETIME);
            signed.map(|certificate| certificate.pem())
        };
        let (node, client) = request.subjects(name)?;
        let node = node.map(|node| sign(node, vec![request.host.clone()])).transpose()?;
        Ok(MachineCertificates {
            ca: self.certificate.clone(),
            // A machine that joins compares the CA in this chain with its join token.
            node: node.map(|node| node + &self.certificate).unwrap_or_default(),
            client: sign(client, Vec::new())?,
        })
    }

    /// The certificate of the CA in PEM format.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }
}

/// The signing requests of a machine (PKCS #10 in DER format).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineRequest {
    /// For the certificate of its node.
    pub node: Vec<u8>,
    /// For the certificate of its agent and its commands.
    pub client: Vec<u8>,
    /// The host name or IP address at which others reach the machine.
    pub host: String,
    /// Set by the cluster if the machine is only this worker. It then gets the role `agent` in
    /// place of `admin`, and no certificate for a node.
    pub worker: Option<String>,
}

/// The caller and the key in a certificate.
type Subject = (Principal, PublicKey);

impl MachineRequest {
    /// The subjects of the certificates of the node and of the client. Only the keys come from the
    /// signing requests.
    fn subjects(&self, name: &str) -> Result<(Option<Subject>, Subject), SigningError> {
        let subject = |role, worker: &str, request: &[u8]| {
            let key = CertificateSigningRequestParams::from_der(&request.into())?.public_key;
            let scope = Scope { worker: worker.into(), ..Scope::default() };
            Ok::<_, SigningError>((Principal { name: name.into(), role, scope }, key))
        };
        Ok(match &self.worker {
            Some(worker) => (None, subject(Role::Agent, worker, &self.client)?),
            None => (
                Some(subject(Role::Node, "", &self.node)?),
                subject(Role::Admin, "", &self.client)?,
            ),
        })
    }

    /// The fingerprints that the certificates of the node and of the client have if they get this
    /// name.
    pub fn fingerprints(&self, name: &str) -> Result<[Option<KeyFingerprint>; 2], SigningError> {
        let (node, client) = self.subjects(name)?;
        let of =
            |(principal, key): Subject| key_fingerprint(&principal, &key.subject_public_key_info());
        Ok([node.map(of), Some(of(client))])
    }
}

/// The certificates of a machine in PEM format.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MachineCertificates {
    pub ca: String,
    /// The certificate of the CA follows that of the node. Empty if the machine is only a worker.
    pub node: String,
    pub client: String,
}

/// Returns a name for the certificates of a machine. No other machine has it, even if both have the
/// same host name.
pub fn unique_name(machine: &str) -> String {
    let random = uuid::Uuid::new_v4().simple().to_string();
    format!("{machine}-{}", &random[..12])
}

pub fn new_key() -> Result<KeyPair, SigningError> {
    Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
}

/// Returns a signing request for this key in DER format.
pub fn signing_request(key: &KeyPair) -> Result<Vec<u8>, SigningError> {
    Ok(CertificateParams::default().serialize_request(key)?.der().to_vec())
}

/// Reads the name and the fingerprint of the certificate in a file.
pub fn id_in_file(file: &Path) -> Option<CertificateId> {
    id_of(read_certificates(file).ok()?.first()?)
}

/// Returns whether the certificate in a file can be read, belongs to this host, and is valid during
/// the whole time. The certificate of a client has no host. The limits are Unix times.
pub fn is_valid_during(file: &Path, host: Option<&str>, time: Range<Duration>) -> bool {
    let validity = || {
        let certificate = read_certificates(file).ok()?.into_iter().next()?;
        if let Some(host) = host {
            let parsed = ParsedCertificate::try_from(&certificate).ok()?;
            verify_server_name(&parsed, &ServerName::try_from(host).ok()?).ok()?;
        }
        read_validity(&certificate).ok()
    };
    validity().is_some_and(|[from, until]| {
        from <= UNIX_EPOCH + time.start && UNIX_EPOCH + time.end <= until
    })
}

fn limit(params: &mut CertificateParams, now: Duration, lifetime: Duration) {
    params.not_before = (UNIX_EPOCH + now.saturating_sub(CLOCK_SKEW)).into();
    params.not_after = (UNIX_EPOCH + now + lifetime).into();
}

fn params(principal: &Principal, hosts: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let (hosts, usages) = match principal.role {
        Role::Node => {
            let local = ["localhost", "127.0.0.1", "::1"].map(String::from);
            let hosts = hosts.into_iter().chain(local).unique().collect();
            (hosts, vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth])
        }
        _ => (hosts, vec![ExtendedKeyUsagePurpose::ClientAuth]),
    };

    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, &*principal.name);
    params.distinguished_name.push(DnType::OrganizationName, organization(principal.role));
    for uri in scope_uris(&principal.scope) {
        params.subject_alt_names.push(SanType::URI(uri.as_str().try_into()?));
    }

    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages;
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
