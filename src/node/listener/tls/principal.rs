//! The identity of a caller in its certificate.
//!
//! | field | content |
//! |---|---|
//! | Common Name | the name of the caller |
//! | Organization | its [`Role`], such as `portwarden:scheduler`; other organizations are ignored |
//! | Subject Alternative Name, URI | its [`Scope`]: `portwarden:names:PREFIX`, `portwarden:worker:NAME` |

use itertools::Itertools as _;
use portwarden_identity::{CertificateId, KeyFingerprint, Principal, Role, Scope};
use sha2::{Digest as _, Sha256};
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

const ROLE: &str = "portwarden:";
const NAMES: &str = "portwarden:names:";
const WORKER: &str = "portwarden:worker:";

/// The reason why a certificate does not identify a caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PrincipalError {
    #[error("the certificate cannot be parsed: {0}")]
    Malformed(String),
    /// A field is missing, or is there more than once.
    #[error("the certificate must have one {0}")]
    NotOne(&'static str),
    #[error("{field} of the certificate: {value:?} must be {limit}")]
    Invalid { field: &'static str, value: String, limit: String },
}

/// Reads the identity from a certificate. This does not check who has signed the certificate.
pub fn principal_of(certificate: &CertificateDer<'_>) -> Result<Principal, PrincipalError> {
    let malformed = |error: &dyn std::fmt::Display| PrincipalError::Malformed(error.to_string());
    let (_, certificate) =
        parse_x509_certificate(certificate).map_err(|error| malformed(&error))?;

    let subject = certificate.subject();
    let names = subject.iter_common_name().filter_map(|name| name.as_str().ok());
    let roles = subject
        .iter_organization()
        .filter_map(|organization| organization.as_str().ok()?.strip_prefix(ROLE));

    let alternatives = certificate.subject_alternative_name().map_err(|error| malformed(&error))?;
    let alternatives = alternatives.into_iter().flat_map(|found| &found.value.general_names);
    let uris: Vec<&str> = alternatives
        .filter_map(|name| match name {
            GeneralName::URI(uri) => Some(*uri),
            _ => None,
        })
        .collect();
    let scope =
        |prefix| at_most_one(prefix, uris.iter().filter_map(|uri| uri.strip_prefix(prefix)));

    const ORGANIZATION: &str = "Organization portwarden:ROLE";
    let name = at_most_one("Common Name", names)?.ok_or(PrincipalError::NotOne("Common Name"))?;
    let role = at_most_one(ORGANIZATION, roles)?.ok_or(PrincipalError::NotOne(ORGANIZATION))?;
    let scope = Scope {
        names: scope(NAMES)?.unwrap_or_default().into(),
        worker: scope(WORKER)?.unwrap_or_default().into(),
    };

    let invalid = |(field, value, limit)| PrincipalError::Invalid { field, value, limit };
    let role = Role::from_name(role).ok_or_else(|| {
        let limit = format!("one of {}", Role::ALL.map(Role::name).iter().join(", "));
        invalid((ORGANIZATION, role.chars().take(ROLE_SHOWN_CHARS).collect(), limit))
    })?;
    Principal::new(name, role, scope).and_then(Principal::for_credential).map_err(invalid)
}

/// Reads the name and the fingerprint of a certificate. `None` if it identifies no caller.
pub fn id_of(certificate: &CertificateDer<'_>) -> Option<CertificateId> {
    let principal = principal_of(certificate).ok()?;
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let fingerprint = key_fingerprint(&principal, parsed.public_key().raw);
    Some(CertificateId { name: principal.name, fingerprint })
}

/// Computes the fingerprint of a certificate for this caller. `public_key` is a
/// SubjectPublicKeyInfo in DER format. The table stores the result, so it must never change.
pub(super) fn key_fingerprint(principal: &Principal, public_key: &[u8]) -> KeyFingerprint {
    let Principal { name, role, scope: Scope { names, worker } } = principal;
    // None of the texts can contain a line break.
    let caller = format!("{name}\n{}\n{names}\n{worker}\n", role.name());
    Sha256::new().chain_update(caller).chain_update(public_key).finalize().into()
}

/// The number of characters of an unknown role that the error shows.
const ROLE_SHOWN_CHARS: usize = 80;

/// Returns the value of a field that can be missing.
fn at_most_one<'a>(
    field: &'static str,
    values: impl Iterator<Item = &'a str>,
) -> Result<Option<&'a str>, PrincipalError> {
    values.at_most_one().map_err(|_| PrincipalError::NotOne(field))
}

/// The Organization in the certificate of a caller with this role.
pub fn organization(role: Role) -> String {
    format!("{ROLE}{}", role.name())
}

/// The URIs in the certificate of a caller with this scope.
pub fn scope_uris(scope: &Scope) -> impl Iterator<Item = String> {
    let parts = [(NAMES, &scope.names), (WORKER, &scope.worker)];
    parts
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(prefix, value)| format!("{prefix}{value}"))
}

#[cfg(test)]
mod tests {
    use portwarden_identity::PRINCIPAL_TEXT_MAX_BYTES;
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};

    use super::*;

    /// Creates a certificate with these fields.
    fn certificate(fields: &[(DnType, &str)], uris: &[String]) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        for (kind, value) in fields {
            params.distinguished_name.push(kind.clone(), *value);
        }
        for uri in uris {
            params.subject_alt_names.push(SanType::URI(uri.as_str().try_into().unwrap()));
        }
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().into()
    }

    fn certificate_of(principal: &Principal) -> CertificateDer<'static> {
        let organization = organization(principal.role);
        let fields =
            [(DnType::CommonName, &*principal.name), (DnType::OrganizationName, &*organization)];
        certificate(&fields, &scope_uris(&principal.scope).collect::<Vec<_>>())
    }

    #[test]
    fn certificate_identifies_the_caller() {
        for role in Role::ALL {
            let principal = Principal::new("scheduler-1", role, Scope::default()).unwrap();
            assert_eq!(principal_of(&certificate_of(&principal)), Ok(principal));
        }
        let scope = Scope { names: "team-a/".into(), worker: "w1".into() };
        let principal = Principal::new("a", Role::Scheduler, scope).unwrap();
        assert_eq!(principal_of(&certificate_of(&principal)), Ok(principal));
    }

    #[test]
    fn ambiguous_and_incomplete_certificates_are_refused() {
        let name = |name| (DnType::CommonName, name);
        let role = |role| (DnType::OrganizationName, role);
        let admin = role("portwarden:admin");
        let scheduler = role("portwarden:scheduler");
        let long = "a".repeat(PRINCIPAL_TEXT_MAX_BYTES + 1);
        assert!(principal_of(&certificate(&[name(&long[1..]), admin.clone()], &[])).is_ok());
        for (fields, uris, problem) in [
            (vec![admin.clone()], vec![], "one Common Name"),
            (vec![name("a")], vec![], "one Organization"),
            (vec![name("a"), role("admin")], vec![], "one Organization"),
            (vec![name("a"), role("portwarden:root")], vec![], "\"root\" must be one of node"),
            (vec![name("a b"), admin.clone()], vec![], "\"a b\" must be 1 to 253"),
            (vec![name("unix:a"), admin.clone()], vec![], "which is for Unix users"),
            (vec![name(&long), admin.clone()], vec![], "must be 1 to 253"),
            (vec![name("a"), admin], vec!["portwarden:names:b"], "must be scheduler or agent"),
            (
                vec![name("a"), scheduler],
                vec!["portwarden:names:b", "portwarden:names:c"],
                "one portwarden:names:",
            ),
        ] {
            let uris: Vec<_> = uris.into_iter().map(String::from).collect();
            let error = principal_of(&certificate(&fields, &uris)).unwrap_err();
            assert!(error.to_string().contains(problem), "{error}");
        }
    }

    #[test]
    fn damaged_certificates_do_not_panic() {
        let scope = Scope { names: "b".into(), worker: "w".into() };
        let valid = certificate_of(&Principal::new("a", Role::Agent, scope).unwrap());
        for at in 0..valid.len() {
            let _ = principal_of(&CertificateDer::from(&valid[..at]));
            for damage in [0x01, 0x80, 0xff] {
                let mut damaged = valid.to_vec();
                damaged[at] ^= damage;
                let _ = principal_of(&CertificateDer::from(damaged));
            }
        }
    }
}
