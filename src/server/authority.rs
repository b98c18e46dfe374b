//! The certificate authority (CA) of a cluster whose nodes run under `portwarden up`.
//!
//! The data directory of each node has the certificate of the CA, and that of a voter also has its key. So every voter
//! can sign the certificates of new machines, and the key survives the loss of a machine. Voters send each other the key
//! over the peer protocol. It is in no log entry, and therefore in no snapshot and no backup.
//!
//! Other clusters get their certificates from an operator. Their nodes do not have these files.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use portwarden_net::tls::{Authority, MachineCertificates, MachineRequest, SigningError, TlsError};
use portwarden_proto::peer;
use portwarden_runtime::blocking;
use tonic::Status;

use super::wall_clock::wall_clock;
use super::{Node, NodeId};

/// The directory for `ca.crt` and `ca.key` in the data directory.
pub(super) const CA_DIR: &str = "ca";

/// How long another node can take to sign certificates.
const CERTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node cannot sign certificates.
#[derive(Debug, thiserror::Error)]
pub enum CertifyError {
    #[error(
        "this cluster has no CA of its own, because `portwarden up` has not started it: create the certificate of the new node with \
         `portwarden certs node NAME HOST`"
    )]
    NoCa,
    #[error("node {0} does not have the key of the CA yet")]
    NoKey(NodeId),
    #[error("cannot sign certificates: {0}")]
    Unusable(TlsError),
    #[error("cannot sign the certificates: {0}")]
    Refused(#[from] SigningError),
}

/// The certificates of a machine, and the key of the CA if this node is a voter.
pub(super) struct Certified {
    pub certificates: MachineCertificates,
    pub ca_key: Option<String>,
}

impl Node {
    fn ca_dir(&self) -> PathBuf {
        self.inner.config.data_dir.join(CA_DIR)
    }

    /// Signs the certificates of a machine, which get this name. Without a machine, the result only has the certificate
    /// of the CA.
    pub async fn certify(
        &self,
        machine: Option<(String, MachineRequest)>,
    ) -> Result<MachineCertificates, CertifyError> {
        let (dir, id) = (self.ca_dir(), self.id());
        let now = Duration::from_millis(wall_clock().0);
        let signed = blocking(move || {
            let ca = load(&dir, id)?;
            Ok(match machine {
                Some((name, request)) => ca.certify_machine(&name, &request, now)?,
                None => {
                    let (ca, node, admin) = (ca.certificate().into(), String::new(), String::new());
                    MachineCertificates { ca, node, admin }
                }
            })
        });
        signed.await.unwrap_or(Err(CertifyError::NoKey(id)))
    }

    /// Handles the request of a member. `name` is the name in its certificate, which the membership binds to it.
    pub(super) async fn handle_certify(
        &self,
        request: peer::CertifyRequest,
        name: &str,
        is_voter: bool,
    ) -> Result<peer::CertifyResponse, Status> {
        let peer::CertifyRequest { node, admin, host, header: _ } = request;
        let request = MachineRequest { node: node.into(), admin: admin.into(), host };
        let signed = self.certify(Some((name.into(), request))).await;
        let MachineCertificates { ca, node, admin } = signed.map_err(|error| match error {
            CertifyError::Refused(_) => Status::invalid_argument(error.to_string()),
            _ => Status::unavailable(error.to_string()),
        })?;
        let ca_key = match is_voter {
            true => fs::read_to_string(self.ca_dir().join("ca.key"))
                .map_err(|error| Status::unavailable(format!("cannot read the key: {error}")))?,
            false => String::new(),
        };
        Ok(peer::CertifyResponse { ca, node, admin, ca_key })
    }

    /// Asks the voters for new certificates of this machine, one after the other. `Err` has the reason of each.
    pub(super) async fn request_certificates(
        &self,
        request: &MachineRequest,
    ) -> Result<Certified, String> {
        let membership = self.inner.metrics().membership_config;
        let membership = membership.membership();
        let mut reasons = Vec::new();
        for id in membership.voter_ids().filter(|id| *id != self.id()) {
            let Some(member) = membership.get_node(&id) else { continue };
            let request = peer::CertifyRequest {
                header: None,
                node: request.node.clone().into(),
                admin: request.admin.clone().into(),
                host: request.host.clone(),
            };
            match self.inner.network.certify(id, &member.peer, request, CERTIFY_TIMEOUT).await {
                Ok(peer::CertifyResponse { ca, node, admin, ca_key }) => {
                    let certificates = MachineCertificates { ca, node, admin };
                    let ca_key = Some(ca_key).filter(|key| !key.is_empty());
                    return Ok(Certified { certificates, ca_key });
                }
                Err(why) => reasons.push(why),
            }
        }
        Err(match reasons.is_empty() {
            true => "there is no other voter".into(),
            false => reasons.join("; "),
        })
    }

    /// Returns whether this node is a voter, as far as it knows.
    pub(super) fn is_voter(&self) -> bool {
        self.membership_view().voters().contains(&self.id())
    }
}

fn load(dir: &Path, id: NodeId) -> Result<Authority, CertifyError> {
    match [dir.join("ca.crt"), dir.join("ca.key")].map(|file| file.exists()) {
        [false, _] => Err(CertifyError::NoCa),
        [true, false] => Err(CertifyError::NoKey(id)),
        [true, true] => Authority::load(dir).map_err(CertifyError::Unusable),
    }
}
