//! The identity of a caller: its name, its role and its scope.

use std::sync::Arc;

use bincode::de::BorrowDecoder;
use bincode::error::DecodeError;
use bincode::{BorrowDecode, Encode};

/// Maximum length of the name of a caller, and of each part of its scope.
pub const PRINCIPAL_TEXT_MAX_BYTES: usize = 253;

/// The role of a caller. It decides which methods the caller can use.
///
/// Each role of a client includes the roles before it. Roles matter only where a node uses TLS:
/// without TLS, every caller can use all methods.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, Encode, BorrowDecode,
)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// Another node of the cluster. Only the listener for nodes accepts this role.
    Node,
    /// Somebody who can read the data directory of a node. This role can only create the first
    /// access token of a cluster, and confirm the credentials that it has inherited.
    Bootstrap,
    /// A machine with a join token. This role can only get the certificates with which the machine
    /// joins the cluster.
    Join,
    /// Reads allocations, workers, leases, events and the status.
    Reader,
    /// Changes allocations and leases.
    Scheduler,
    /// Registers and reports its own worker, and changes allocations there.
    Agent,
    /// Manages workers and quarantines, and releases allocations of others.
    Operator,
    /// Changes the members of the cluster and the access tokens, and makes backups.
    Admin,
}

impl Role {
    pub const ALL: [Role; 8] = [
        Role::Node,
        Role::Bootstrap,
        Role::Join,
        Role::Reader,
        Role::Scheduler,
        Role::Agent,
        Role::Operator,
        Role::Admin,
    ];

    pub fn name(self) -> &'static str {
        self.into()
    }

    pub fn from_name(name: &str) -> Option<Role> {
        Role::ALL.into_iter().find(|role| role.name() == name)
    }

    /// Returns true if a caller with this role can use a method with the role `required`.
    pub fn allows(self, required: Role) -> bool {
        match required {
            Role::Node => self == required,
            Role::Bootstrap | Role::Join => self == required || self == Role::Admin,
            _ => self >= required,
        }
    }

    /// Returns true if the role belongs to clients, and not to nodes or to the start of a cluster
    /// or a machine.
    pub fn is_for_clients(self) -> bool {
        self >= Role::Reader
    }
}

/// The objects that a caller can change. An empty field allows all of them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct Scope {
    /// The prefix of the instance names that the caller can use. Two teams with different prefixes
    /// can share a cluster.
    pub names: Arc<str>,
    /// The worker that the caller can register and report, and on which it can use ports and GPUs.
    pub worker: Arc<str>,
}

impl Scope {
    pub fn has_name(&self, instance: &str) -> bool {
        instance.starts_with(&*self.names)
    }

    pub fn has_worker(&self, worker: &str) -> bool {
        self.worker.is_empty() || *self.worker == *worker
    }
}

/// A caller that a node has identified by a certificate or an access token, or a Unix user.
#[derive(Debug, Clone, PartialEq, Eq, Encode)]
pub struct Principal {
    pub name: Arc<str>,
    pub role: Role,
    pub scope: Scope,
}

/// The reason why a name, a role and a scope do not make a [`Principal`]: the field, its value and
/// the limit.
pub type InvalidPrincipal = (&'static str, String, String);

impl Principal {
    /// Creates a principal, and checks its fields.
    ///
    /// An agent always has a worker. Without one in the scope, it is the worker with the name of
    /// the agent.
    pub fn new(name: &str, role: Role, mut scope: Scope) -> Result<Principal, InvalidPrincipal> {
        check_text("name", name, 1)?;
        check_text("names", &scope.names, 0)?;
        check_text("worker", &scope.worker, 0)?;
        let name: Arc<str> = name.into();
        if role == Role::Agent && scope.worker.is_empty() {
            scope.worker = name.clone();
        }
        if scope != Scope::default() && !matches!(role, Role::Scheduler | Role::Agent) {
            let limit = "scheduler or agent if the scope has a prefix of names or a worker";
            return Err(("role", role.name().into(), limit.into()));
        }
        Ok(Principal { name, role, scope })
    }
}

/// Decodes through [`Principal::new`], so that stored bytes cannot create an invalid principal.
impl<'de, Context> BorrowDecode<'de, Context> for Principal {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let (name, role, scope) = BorrowDecode::borrow_decode(decoder)?;
        Principal::new(name, role, scope).map_err(|(field, value, limit)| {
            DecodeError::OtherString(format!("{field} of a caller: {value:?} must be {limit}"))
        })
    }
}

fn check_text(field: &'static str, value: &str, min_bytes: usize) -> Result<(), InvalidPrincipal> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:/".contains(&byte);
    let span = min_bytes..=PRINCIPAL_TEXT_MAX_BYTES;
    if span.contains(&value.len()) && value.bytes().all(allowed) {
        return Ok(());
    }
    // The error goes into logs and responses, and the value can be large.
    let shown = value.chars().take(PRINCIPAL_TEXT_MAX_BYTES).collect();
    let limit =
        format!("{min_bytes} to {PRINCIPAL_TEXT_MAX_BYTES} characters of A-Z a-z 0-9 - . _ : /");
    Err((field, shown, limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_of_a_client_includes_the_roles_before_it() {
        use Role::*;
        for (role, allowed) in [
            (Node, vec![Node]),
            (Bootstrap, vec![Bootstrap]),
            (Join, vec![Join]),
            (Reader, vec![Reader]),
            (Scheduler, vec![Reader, Scheduler]),
            (Agent, vec![Reader, Scheduler, Agent]),
            (Operator, vec![Reader, Scheduler, Agent, Operator]),
            (Admin, vec![Bootstrap, Join, Reader, Scheduler, Agent, Operator, Admin]),
        ] {
            let found: Vec<_> =
                Role::ALL.into_iter().filter(|needed| role.allows(*needed)).collect();
            assert_eq!(found, allowed, "{}", role.name());
        }
    }

    #[test]
    fn agent_has_the_worker_with_its_own_name_by_default() {
        let scope = |worker: &str| Scope { worker: worker.into(), ..Scope::default() };
        let worker = |scope| Principal::new("gpu1", Role::Agent, scope).unwrap().scope.worker;
        assert_eq!(&*worker(Scope::default()), "gpu1");
        assert_eq!(&*worker(scope("w7")), "w7");
        let (field, ..) = Principal::new("a", Role::Admin, scope("w7")).unwrap_err();
        assert_eq!(field, "role");
    }
}
