//! The certificate authority (CA) of a cluster whose nodes run under `portwarden up`.
//!
//! The data directory of each node has the certificate of the CA, and that of a voter also has its
//! key. So every voter can sign the certificates of new machines, and the key survives the loss of
//! a machine. Voters send each other the key over the peer protocol. It is in no log entry, and
//! therefore in no snapshot and no backup.
//!
//! The leader records the certificates of a new machine in the table before it returns them.
//!
//! Other clusters get their certificates from an operator. Their nodes do not have these files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use portwarden_identity::Role;
use portwarden_listener::tls::{
    CertificateAuthority, MachineCertificates, MachineRequest, SigningError, TlsError, unique_name,
};
use portwarden_proto::peer;
use portwarden_table::{
    CertificateRecord, Certificates, Command, RecordKey, TokenHash, WORKER_JOIN_TOKENS, WorkerName,
};
use portwarden_util::spawn_blocking;
use tonic::Status;
use tracing::warn;

use crate::common::wall_clock::wall_clock;
use crate::membership::view::MembershipView;
use crate::membership::{MEMBERS_MAX, NotChanged};
use crate::replica::Replica;
use crate::requests::access_tokens::token_caller;
use crate::requests::{CertificateCheck, Reader, Writer};
use crate::{Deadline, NodeId};

/// The directory for `ca.crt` and `ca.key` in the data directory.
pub(super) const CA_DIR: &str = "ca";

/// How long another node can take to sign certificates.
const CERTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of records of one machine that are compared with a request. A machine gets a
/// further record only if it loses its keys.
const RECORDS_COMPARED_MAX: usize = 16;

/// Why a node cannot sign certificates.
#[derive(Debug, thiserror::Error)]
pub enum CertifyError {
    #[error(
        "this cluster has no CA of its own, because `portwarden up` has not started it: create the \
         certificate of the new node with `portwarden certs node NAME HOST`"
    )]
    NoCa,
    #[error("node {0} does not have the key of the CA yet")]
    NoKey(NodeId),
    #[error("cannot sign certificates: {0}")]
    Unusable(TlsError),
    #[error("cannot sign the certificates: {0}")]
    Refused(#[from] SigningError),
    #[error("the cluster has no record of these keys, so they need a valid join token")]
    NoToken,
    #[error(
        "the leader has not recorded the certificates of the members yet; all of them must respond"
    )]
    NoRecords,
    #[error(transparent)]
    NotRecorded(#[from] NotChanged),
}

/// The certificates of a machine, and the key of the CA if this node is a voter.
pub(super) struct Certified {
    pub certificates: MachineCertificates,
    pub ca_key: Option<String>,
}

/// Signs certificates with the key in the data directory.
pub(crate) struct Authority {
    ca_dir: PathBuf,
    replica: Arc<Replica>,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    certificates: Arc<CertificateCheck>,
}

impl Authority {
    pub fn new(
        data_dir: &Path,
        replica: Arc<Replica>,
        reader: Arc<Reader>,
        writer: Arc<Writer>,
        certificates: Arc<CertificateCheck>,
    ) -> Authority {
        Authority { ca_dir: data_dir.join(CA_DIR), replica, reader, writer, certificates }
    }

    /// Runs `use_ca` with the CA of the cluster.
    async fn with_ca<T: Send + 'static>(
        &self,
        use_ca: impl FnOnce(CertificateAuthority) -> Result<T, SigningError> + Send + 'static,
    ) -> Result<T, CertifyError> {
        let (dir, id) = (self.ca_dir.clone(), self.replica.id());
        let used = spawn_blocking(move || Ok(use_ca(load(&dir, id)?)?));
        used.await.unwrap_or(Err(CertifyError::NoKey(id)))
    }

    /// Returns the certificate of the CA in PEM format.
    pub async fn ca_certificate(&self) -> Result<String, CertifyError> {
        self.with_ca(|ca| Ok(ca.certificate().into())).await
    }

    /// Signs the certificates of a machine, which get this name.
    async fn certify(
        &self,
        name: &str,
        request: &MachineRequest,
    ) -> Result<MachineCertificates, CertifyError> {
        let name = name.to_string();
        let request = request.clone();
        let now = Duration::from_millis(wall_clock().0);
        self.with_ca(move |ca| ca.certify_machine(&name, &request, now)).await
    }

    /// Signs the certificates of a machine, on the leader. If its keys are recorded, the
    /// certificates get the recorded name. Otherwise it needs a join token, which decides whether
    /// it gets a node.
    pub async fn issue_certificates(
        &self,
        machine: &WorkerName,
        request: &MachineRequest,
        token: &TokenHash,
        deadline: Deadline,
    ) -> Result<MachineCertificates, CertifyError> {
        let state = &self.reader.read(deadline).await.map_err(NotChanged::Call)?.state;
        if let Some((name, request)) = find_recorded(state.certificates(), machine, request) {
            return self.certify(name, &request).await;
        }

        let token = token_caller(&self.replica, token).filter(|caller| caller.role == Role::Join);
        let token = token.ok_or(CertifyError::NoToken)?;
        if self.certificates.lacks_records(state) {
            return Err(CertifyError::NoRecords);
        }
        let worker = token.name.starts_with(WORKER_JOIN_TOKENS).then(|| machine.to_string());
        if worker.is_none() && MembershipView::of(&self.replica).members().len() >= MEMBERS_MAX {
            return Err(NotChanged::TooMany.into());
        }

        let name = unique_name(machine.as_str());
        let request = MachineRequest { worker, ..request.clone() };
        let certificates = self.certify(&name, &request).await?;

        if state.certificates().has_records() {
            let [node, client] = request.fingerprints(&name)?;
            let record = CertificateRecord {
                name: name.as_str().into(),
                machine: Some(machine.clone()),
                node,
                client,
                host: request.host.clone(),
                join_token: Some(token.name.clone()),
                ..CertificateRecord::default()
            };
            let command = Command::RecordCertificates { records: vec![record] };
            let written = self.writer.propose_as(command, Some(&token), deadline).await;
            written.map_err(NotChanged::from)?.applied.outcome.map_err(NotChanged::from)?;
        }

        warn!(
            name,
            host = request.host,
            token = %token.name,
            "issued the certificates of a new machine"
        );
        Ok(certificates)
    }

    /// Signs new certificates for a member that renews its own. They keep `name`, the name in its
    /// current certificate. A voter also gets the key of the CA.
    pub async fn handle_certify(
        &self,
        request: peer::CertifyRequest,
        name: &str,
        is_voter: bool,
    ) -> Result<peer::CertifyResponse, Status> {
        let peer::CertifyRequest { node, admin, host, header: _ } = request;
        let request =
            MachineRequest { node: node.into(), client: admin.into(), host, worker: None };
        let signed = self.certify(name, &request).await;
        let MachineCertificates { ca, node, client: admin } =
            signed.map_err(|error| match error {
                CertifyError::Refused(_) => Status::invalid_argument(error.to_string()),
                _ => Status::unavailable(error.to_string()),
            })?;

        let ca_key = if is_voter {
            fs::read_to_string(self.ca_dir.join("ca.key"))
                .map_err(|error| Status::unavailable(format!("cannot read the key: {error}")))?
        } else {
            String::new()
        };
        Ok(peer::CertifyResponse { ca, node, admin, ca_key })
    }
}

/// Asks the voters for new certificates of this machine, one after the other. `Err` has the
/// reason of each.
pub(super) async fn request_certificates(
    replica: &Replica,
    request: &MachineRequest,
) -> Result<Certified, String> {
    let membership = replica.metrics().membership_config;
    let membership = membership.membership();

    let mut reasons = Vec::new();
    for id in membership.voter_ids().filter(|id| *id != replica.id()) {
        let Some(member) = membership.get_node(&id) else { continue };
        let request = peer::CertifyRequest {
            header: None,
            node: request.node.clone().into(),
            admin: request.client.clone().into(),
            host: request.host.clone(),
        };
        match replica.network.certify(id, &member.peer, request, CERTIFY_TIMEOUT).await {
            Ok(peer::CertifyResponse { ca, node, admin, ca_key }) => {
                let certificates = MachineCertificates { ca, node, client: admin };
                let ca_key = Some(ca_key).filter(|key| !key.is_empty());
                return Ok(Certified { certificates, ca_key });
            }
            Err(why) => reasons.push(why),
        }
    }

    if reasons.is_empty() {
        return Err("there is no other voter".into());
    }
    Err(reasons.join("; "))
}

/// Finds the record with the keys of a request. Returns its name, and the request with the recorded
/// role.
fn find_recorded<'a>(
    certificates: &'a Certificates,
    machine: &WorkerName,
    request: &MachineRequest,
) -> Option<(&'a str, MachineRequest)> {
    let records = certificates.find(RecordKey::Machine(machine.clone()));
    records.take(RECORDS_COMPARED_MAX).find_map(|record| {
        let worker = record.node.is_none().then(|| machine.to_string());
        let request = MachineRequest { worker, ..request.clone() };
        let has_keys = request.fingerprints(&record.name).ok()? == [record.node, record.client];
        has_keys.then_some((&*record.name, request))
    })
}

fn load(dir: &Path, id: NodeId) -> Result<CertificateAuthority, CertifyError> {
    if !dir.join("ca.crt").exists() {
        return Err(CertifyError::NoCa);
    }
    if !dir.join("ca.key").exists() {
        return Err(CertifyError::NoKey(id));
    }
    CertificateAuthority::load(dir).map_err(CertifyError::Unusable)
}
