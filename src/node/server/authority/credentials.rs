//! The certificates of this machine, in the data directory of `portwarden up`.
//!
//! | file | content |
//! |---|---|
//! | `ca/ca.crt` | the certificate of the cluster's certificate authority (CA) |
//! | `ca/ca.key` | its key, if the node of this machine is a voter, or was one |
//! | `tls/node.crt`, `tls/node.key` | for the node |
//! | `tls/admin.crt`, `tls/admin.key` | for the commands on this machine, with the role `admin` |
//! | `tls/agent.crt`, `tls/agent.key` | in place of the last two rows, on a machine that is only a worker |
//!
//! The keys of the machine are created here and stay here. Its certificates are replaced before
//! they expire, and when the address of the machine has changed. The name in them never changes,
//! because the cluster binds it to the node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use portwarden_identity::CertificateId;
use portwarden_listener::host_of;
use portwarden_listener::tls::{
    CA_LIFETIME, CertificateAuthority, ClientTls, MachineCertificates, MachineRequest, ServerTls,
    SigningError, TlsError, TlsFiles, id_in_file, is_valid_during, new_key, signing_request,
    unique_name,
};
use portwarden_util::{Publish, write_file};
use rcgen::KeyPair;
use tokio::time::sleep;
use tracing::warn;

use super::signing::{CA_DIR, Certified, request_certificates};
use crate::common::wall_clock::wall_clock;
use crate::membership::probe::Prober;
use crate::membership::view::MembershipView;
use crate::replica::Replica;

/// The directories for the files, in the data directory.
const DIRS: [&str; 2] = [CA_DIR, "tls"];
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Certificates are replaced when they are valid for less than this.
const RENEW_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Why the certificates of a machine cannot be created or replaced.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("cannot use {}: {source}", .file.display())]
    File { file: PathBuf, source: io::Error },
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Signing(#[from] SigningError),
    #[error("no voter signs them: {0}")]
    NotSigned(String),
}

type Result<T> = std::result::Result<T, CredentialsError>;

pub struct Credentials {
    ca: PathBuf,
    tls: PathBuf,
}

/// The Unix time.
fn now() -> Duration {
    Duration::from_millis(wall_clock().0)
}

fn failed(file: &Path) -> impl FnOnce(io::Error) -> CredentialsError {
    move |source| CredentialsError::File { file: file.into(), source }
}

fn write(file: &Path, text: &str, mode: u32) -> Result<()> {
    write_file(file, text, mode, Publish::Replace).map_err(failed(file))
}

/// Returns the private key in a file. Creates the key first if there is none.
fn key(file: &Path) -> Result<KeyPair> {
    if !file.exists() {
        write(file, &new_key()?.serialize_pem(), 0o600)?;
    }
    let text = fs::read_to_string(file).map_err(failed(file))?;
    let key = KeyPair::from_pem(&text);
    Ok(key.map_err(|why| TlsError::Invalid { file: file.into(), problem: why.to_string() })?)
}

impl Credentials {
    pub fn new(data_dir: &Path) -> Credentials {
        let [ca, tls] = DIRS.map(|name| data_dir.join(name));
        Credentials { ca, tls }
    }

    /// Copies the files from one data directory to another one, with their permissions.
    pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
        for name in DIRS.into_iter().filter(|name| from.join(name).exists()) {
            fs::create_dir_all(to.join(name))?;
            for file in fs::read_dir(from.join(name))? {
                let file = file?;
                fs::copy(file.path(), to.join(name).join(file.file_name()))?;
            }
        }
        Ok(())
    }

    fn files(&self, name: &str) -> TlsFiles {
        let [cert, key] =
            ["crt", "key"].map(|extension| self.tls.join(name).with_extension(extension));
        TlsFiles { ca: self.ca.join("ca.crt"), cert, key }
    }

    /// The files for the node.
    pub fn of_node(&self) -> TlsFiles {
        self.files("node")
    }

    /// The files for the agent and the commands on this machine.
    pub fn of_client(&self) -> TlsFiles {
        self.files(if self.is_worker() { "agent" } else { "admin" })
    }

    /// Loads the certificate for the agent of this machine.
    pub fn load_client(&self) -> Result<ClientTls> {
        let TlsFiles { ca, cert, key } = self.of_client();
        Ok(ClientTls::load(ca, Some((cert, key)))?)
    }

    /// The name and the key of the certificate for the agent and the users of this machine.
    pub fn client_id(&self) -> Option<CertificateId> {
        id_in_file(&self.of_client().cert)
    }

    /// Returns whether this machine has joined its cluster without a node.
    pub fn is_worker(&self) -> bool {
        self.files("agent").cert.exists()
    }

    pub fn has_certificates(&self) -> bool {
        self.of_node().cert.exists() || self.is_worker()
    }

    fn has_ca_key(&self) -> bool {
        self.ca.join("ca.key").exists()
    }

    /// Whether the machine needs new certificates for this address.
    pub fn are_due(&self, host: &str) -> bool {
        let (files, host) =
            if self.is_worker() { (self.of_client(), None) } else { (self.of_node(), Some(host)) };
        !is_valid_during(&files.cert, host, now()..now() + RENEW_BEFORE)
    }

    /// Whether the certificates are invalid now, and this machine cannot sign new ones. No node
    /// then accepts it.
    pub fn have_expired(&self) -> bool {
        let is_valid = is_valid_during(&self.of_client().cert, None, now()..now());
        self.has_certificates() && !is_valid && !self.has_ca_key()
    }

    /// Creates the CA of the cluster, unless an earlier start has done so.
    pub fn create_ca(&self) -> Result<()> {
        if self.ca.join("ca.crt").exists() {
            return Ok(());
        }
        fs::create_dir_all(&self.ca).map_err(failed(&self.ca))?;
        let (certificate, key) = CertificateAuthority::create(now(), CA_LIFETIME)?;
        write(&self.ca.join("ca.key"), &key, 0o600)?;
        write(&self.ca.join("ca.crt"), &certificate, 0o644)
    }

    /// Replaces the certificates if they are due, and if this machine has the key of the CA.
    /// `machine` is the name of a new machine.
    pub fn renew(&self, machine: &str, host: &str) -> Result<()> {
        if !self.has_ca_key() || !self.are_due(host) {
            return Ok(());
        }

        let name = if self.has_certificates() {
            ServerTls::load(self.of_node())?.name().to_string()
        } else {
            unique_name(machine)
        };
        let ca = CertificateAuthority::load(&self.ca)?;
        self.store(&ca.certify_machine(&name, &self.request(host)?, now())?)
    }

    /// Returns the signing requests of this machine. Creates its keys first, if it has none.
    pub fn request(&self, host: &str) -> Result<MachineRequest> {
        fs::create_dir_all(&self.tls).map_err(failed(&self.tls))?;
        let node = signing_request(&key(&self.of_node().key)?)?;
        let client = signing_request(&key(&self.of_client().key)?)?;
        Ok(MachineRequest { node, client, host: host.into(), worker: None })
    }

    /// Deletes the CA and the certificate that an earlier start may have created, before this
    /// machine joins a cluster. If the machine stops before [`Credentials::store_first`], it needs
    /// its token again.
    pub fn discard(&self) {
        let (agent, admin) = (self.files("agent"), self.files("admin"));
        let _ = fs::rename(agent.key, admin.key); // the next certificate can have either role
        for file in
            [self.of_node().cert, agent.cert, self.ca.join("ca.crt"), self.ca.join("ca.key")]
        {
            let _ = fs::remove_file(file); // usually there is none
        }
    }

    /// Stores the certificates with which this machine joins a cluster.
    pub fn store_first(&self, new: &MachineCertificates) -> Result<()> {
        fs::create_dir_all(&self.ca).map_err(failed(&self.ca))?;
        write(&self.ca.join("ca.crt"), &new.ca, 0o644)?;
        if new.node.is_empty() {
            let (agent, admin) = (self.files("agent"), self.files("admin"));
            let key = fs::read_to_string(&admin.key).map_err(failed(&admin.key))?;
            write(&agent.key, &key, 0o600)?;
            self.store(new)?;
            return fs::remove_file(&admin.key).map_err(failed(&admin.key));
        }
        self.store(new)
    }

    /// Replaces the certificates. The certificate of the node is written last, because
    /// [`Credentials::are_due`] reads it.
    pub fn store(&self, new: &MachineCertificates) -> Result<()> {
        if new.node.is_empty() {
            return write(&self.files("agent").cert, &new.client, 0o644);
        }
        write(&self.files("admin").cert, &new.client, 0o644)?;
        write(&self.of_node().cert, &new.node, 0o644)
    }

    /// Replaces the certificates of a running node in time. Gets the key of the CA from another
    /// voter once the node is a voter.
    ///
    /// This begins before the node takes part in Raft. If it has moved, the others can only connect
    /// to it after its certificate was replaced.
    pub(crate) async fn maintain(
        self,
        replica: Arc<Replica>,
        prober: Arc<Prober>,
        peer_address: String,
    ) {
        let host = host_of(&peer_address);
        let mut reported = String::new();
        // A probe must not read the disk, which may hang.
        let publish = || {
            let has_key = self.has_ca_key();
            *prober.has_ca_key.lock() = Some(has_key);
        };

        publish();
        while replica.runs() {
            if let Err(error) = self.check(&replica, host).await {
                let text = error.to_string();
                if text != reported {
                    warn!("cannot replace the certificates of this machine yet: {text}");
                    reported = text;
                }
            }
            publish();
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check(&self, replica: &Replica, host: &str) -> Result<()> {
        // A machine with the key of the CA signs its own certificates. It takes their name from the
        // old certificate; if that file is lost, it must ask the other voters.
        if self.has_ca_key() && self.has_certificates() {
            return self.renew("", host);
        }
        if !MembershipView::of(replica).is_voter() && !self.are_due(host) {
            return Ok(());
        }
        let signed = request_certificates(replica, &self.request(host)?).await;
        let Certified { certificates, ca_key } = signed.map_err(CredentialsError::NotSigned)?;
        self.store(&certificates)?;
        let Some(key) = ca_key else { return Ok(()) };
        let file = self.ca.join("ca.key");
        write(&file, &key, 0o600)?;
        // The key is deleted unless it matches the CA's certificate, so another voter cannot
        // replace the CA.
        CertificateAuthority::load(&self.ca).inspect_err(|_| drop(fs::remove_file(&file)))?;
        Ok(())
    }
}
