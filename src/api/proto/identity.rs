//! Converts between the identities of `portwarden_identity` and their messages.

use portwarden_identity::{CertificateId, Principal, Role, Scope, WorkerIdentity};

use crate::{peer, v1};

impl From<&Principal> for peer::Principal {
    fn from(principal: &Principal) -> Self {
        let Principal { name, role, scope: Scope { names, worker } } = principal;
        peer::Principal {
            name: name.to_string(),
            role: role.name().into(),
            names: names.to_string(),
            worker: worker.to_string(),
        }
    }
}

impl TryFrom<&peer::Principal> for Principal {
    type Error = String;

    fn try_from(message: &peer::Principal) -> Result<Principal, String> {
        let role = Role::from_name(&message.role);
        let role = role.ok_or_else(|| format!("there is no role {:?}", message.role))?;
        let (names, worker) = (message.names.as_str().into(), message.worker.as_str().into());
        Principal::new(&message.name, role, Scope { names, worker })
            .map_err(|(field, value, limit)| format!("{field}: {value:?} must be {limit}"))
    }
}

impl From<&CertificateId> for peer::Certificate {
    fn from(CertificateId { name, fingerprint }: &CertificateId) -> Self {
        peer::Certificate { name: name.to_string(), fingerprint: fingerprint.to_vec().into() }
    }
}

/// A malformed fingerprint becomes one that no certificate has.
impl From<&peer::Certificate> for CertificateId {
    fn from(peer::Certificate { name, fingerprint }: &peer::Certificate) -> Self {
        let fingerprint = fingerprint[..].try_into().unwrap_or_default();
        CertificateId { name: name.as_str().into(), fingerprint }
    }
}

impl From<&v1::Identity> for WorkerIdentity {
    fn from(identity: &v1::Identity) -> Self {
        let v1::Identity { machine_id, boot_id, namespace, cookie } = identity.clone();
        WorkerIdentity { machine_id, boot_id, namespace, cookie }
    }
}

impl From<&WorkerIdentity> for v1::Identity {
    fn from(identity: &WorkerIdentity) -> Self {
        let WorkerIdentity { machine_id, boot_id, namespace, cookie } = identity.clone();
        v1::Identity { machine_id, boot_id, namespace, cookie }
    }
}

impl v1::Identity {
    /// See [`WorkerIdentity::is_same_namespace`].
    pub fn is_same_namespace(&self, other: &v1::Identity) -> bool {
        WorkerIdentity::from(self).is_same_namespace(&other.into())
    }

    /// See [`WorkerIdentity::is_same_machine`].
    pub fn is_same_machine(&self, other: &v1::Identity) -> bool {
        WorkerIdentity::from(self).is_same_machine(&other.into())
    }
}
