//! TLS between nodes, and between clients and nodes.
//!
//! A certificate authority (CA) signs the certificates of all nodes and clients. [`ClientTls`]
//! connects, and [`ServerTls`] accepts connections. Each side checks the certificate of the other
//! one. [`principal_of`] reads from a certificate who the caller is.
//!
//! Both sides reload their files after a change, at most once a second and only for a new
//! connection. So certificates can be replaced while a process runs:
//!
//! - Write each new file under another name, and then rename it.
//! - If the changed files cannot be used, the previous certificates stay in use, and the log has
//!   the reason. A node also [checks](ServerTls::check_reloads) that its peers would accept them.
//! - The CA file can have several certificates, which are all trusted. To replace the CA, first add
//!   the new one to this file everywhere. Then replace the certificates of nodes and clients, and
//!   finally remove the old CA.

mod authority;
mod pinned;
mod principal;
mod server;
#[cfg(test)]
mod tests;

pub use portwarden_dialer::tls::{ClientTls, Socket, TlsError};

pub use self::authority::{
    CA_LIFETIME, CERTIFICATE_LIFETIME, CertificateAuthority, MachineCertificates, MachineRequest,
    SigningError, id_in_file, is_valid_during, new_key, signing_request, unique_name,
};
pub use self::pinned::{find_authority, fingerprint, unverified_chain};
pub use self::principal::{PrincipalError, id_of, organization, principal_of, scope_uris};
pub use self::server::{NodeTls, RefusedCertificate, ServerTls, TlsFiles};
