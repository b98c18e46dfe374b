//! The identities of callers ([`Principal`]) and of machines ([`WorkerIdentity`]).
//!
//! The table stores them and the API transmits them. They have a crate of their own so that the
//! table does not depend on gRPC, and the client does not depend on the table.

mod certificate;
mod machine;
mod principal;
mod user;

pub use certificate::{CertificateId, KeyFingerprint};
pub use machine::WorkerIdentity;
pub use principal::{InvalidPrincipal, PRINCIPAL_TEXT_MAX_BYTES, Principal, Role, Scope};
pub use user::{USERS, is_user_name, unix_account, user_name};
