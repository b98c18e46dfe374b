//! Tests of both sides of TLS over a connection in memory, with certificates from files.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join;
use portwarden_dialer::reloaded::CHECK_INTERVAL;
use portwarden_identity::{Principal, Role, Scope};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
    date_time_ymd,
};
use tempfile::TempDir;
use tokio::io::{DuplexStream, duplex};
use tokio::net::TcpListener;
use tokio::time::advance;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::{client, server};

use super::{
    CERTIFICATE_LIFETIME, CertificateAuthority, ClientTls, MachineRequest, NodeTls, ServerTls,
    TlsFiles, find_authority, fingerprint, id_of, is_valid_during, new_key, organization,
    principal_of, signing_request,
};

type Ca = CertifiedIssuer<'static, KeyPair>;

fn ca() -> Ca {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// A certificate and its key, in PEM format.
#[derive(Clone)]
struct Leaf {
    cert: String,
    key: String,
}

/// Creates a certificate for `localhost`, which expires at the beginning of the year `until`.
fn leaf_until(until: i32, ca: &Ca) -> Leaf {
    leaf_of(Role::Node, until, ca)
}

fn leaf_of(role: Role, until: i32, ca: &Ca) -> Leaf {
    let mut params = CertificateParams::new(vec!["localhost".to_string()]).unwrap();
    params.not_after = date_time_ymd(until, 1, 1);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "a");
    params.distinguished_name.push(DnType::OrganizationName, organization(role));
    let key = KeyPair::generate().unwrap();
    Leaf { cert: params.signed_by(&key, ca).unwrap().pem(), key: key.serialize_pem() }
}

fn leaf(ca: &Ca) -> Leaf {
    leaf_until(4000, ca)
}

/// The files of a node or a client.
struct Files(TempDir);

impl Files {
    fn new(ca: &Ca, leaf: &Leaf) -> Files {
        let files = Files(tempfile::tempdir().unwrap());
        files.replace("ca.crt", &ca.pem());
        files.replace("own.crt", &leaf.cert);
        files.replace("own.key", &leaf.key);
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes a file under another name, and renames it.
    fn replace(&self, name: &str, pem: &str) {
        fs::write(self.path("new"), pem).unwrap();
        fs::rename(self.path("new"), self.path(name)).unwrap();
    }

    fn server(&self) -> Result<ServerTls, super::TlsError> {
        let [ca, cert, key] = ["ca.crt", "own.crt", "own.key"].map(|name| self.path(name));
        ServerTls::load(TlsFiles { ca, cert, key })
    }

    fn client(&self) -> ClientTls {
        let own = (self.path("own.crt"), self.path("own.key"));
        ClientTls::load(self.path("ca.crt"), Some(own)).unwrap()
    }

    fn client_without_certificate(&self) -> ClientTls {
        ClientTls::load(self.path("ca.crt"), None).unwrap()
    }
}

type Accepted = io::Result<(server::TlsStream<DuplexStream>, Option<Principal>)>;
type Connected = io::Result<client::TlsStream<DuplexStream>>;

/// Connects a client to a server. Returns the result of each side.
async fn connect(server: &ServerTls, client: &ClientTls) -> (Accepted, Connected) {
    let (near, far) = duplex(64 << 10);
    join(server.accept(far), client.connect("localhost", near)).await
}

#[tokio::test]
async fn server_refuses_clients_without_a_valid_certificate() {
    let (ours, foreign) = (ca(), ca());
    let files = Files::new(&ours, &leaf(&ours));
    let server = files.server().unwrap();

    let (accepted, connected) = connect(&server, &files.client()).await;
    let node = Principal::new("a", Role::Node, Scope::default()).unwrap();
    assert_eq!(accepted.unwrap().1, Some(node));
    assert_eq!(connected.unwrap().get_ref().1.alpn_protocol(), Some(&b"h2"[..]));

    for (leaf, problem) in [
        (leaf_until(2000, &ours), "certificate expired"),
        (leaf(&foreign), "invalid peer certificate"),
    ] {
        let client = Files::new(&ours, &leaf).client();
        let error = connect(&server, &client).await.0.unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }

    let accepted = connect(&server, &files.client_without_certificate()).await.0.unwrap();
    assert_eq!(accepted.1, None);
}

#[tokio::test]
async fn client_refuses_servers_without_a_valid_certificate() {
    let (ours, foreign) = (ca(), ca());
    let client = Files::new(&ours, &leaf(&ours)).client();
    for (leaf, problem) in [
        (leaf_until(2000, &ours), "certificate expired"),
        (leaf(&foreign), "invalid peer certificate"),
    ] {
        let server = Files::new(&ours, &leaf).server().unwrap();
        let (accepted, connected) = connect(&server, &client).await;
        let error = connected.unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
        assert!(accepted.is_err());
    }

    let server = Files::new(&ours, &leaf(&ours)).server().unwrap();
    for (host, problem) in [("127.0.0.1", "not valid for name"), ("a b", "must be a host name")] {
        let (near, far) = duplex(64 << 10);
        let (_, connected) = join(server.accept(far), client.connect(host, near)).await;
        let error = connected.unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }
}

#[tokio::test]
async fn node_reads_the_certificate_at_an_address() {
    let ca = ca();
    let files = Files::new(&ca, &leaf(&ca));
    let tls = NodeTls { server: files.server().unwrap(), client: files.client() };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("localhost:{}", listener.local_addr().unwrap().port());
    let accepted = async { tls.server.accept(listener.accept().await.unwrap().0).await };
    let limit = Duration::from_secs(60);
    let (_, shown) = join(accepted, tls.principal_at(&address, limit)).await;
    assert_eq!((&*shown.unwrap().name, &*tls.server.name()), ("a", "a"));
}

/// Anybody can show the certificate of the CA. So the next connection checks that the CA has signed
/// that of the node.
#[tokio::test]
async fn ca_with_the_fingerprint_is_found_and_trusted() {
    let (ours, foreign) = (ca(), ca());
    let pinned = fingerprint(ours.der());
    let limit = Duration::from_secs(60);
    for (leaf, chain, is_found, is_trusted) in [
        (leaf(&ours), &ours, true, true),
        (leaf(&foreign), &ours, true, false),
        (leaf(&foreign), &foreign, false, false),
    ] {
        let chain = Leaf { cert: leaf.cert + &chain.pem(), ..leaf };
        let server = Files::new(&ours, &chain).server().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let accepted = async { server.accept(listener.accept().await.unwrap().0).await };
        let (_, found) = join(accepted, find_authority(&address, &pinned, limit)).await;
        let found = found.unwrap();
        assert_eq!(found.is_some(), is_found);
        let Some(found) = found else { continue };
        let (_, connected) = connect(&server, &ClientTls::trusting(found).unwrap()).await;
        assert_eq!(connected.is_ok(), is_trusted, "{connected:?}");
    }
}

#[test]
fn machine_gets_certificates_only_for_its_host() {
    let now = Duration::from_secs(1_700_000_000);
    let dir = tempfile::tempdir().unwrap();
    let (certificate, key) = CertificateAuthority::create(now, now).unwrap();
    fs::write(dir.path().join("ca.crt"), certificate).unwrap();
    fs::write(dir.path().join("ca.key"), key).unwrap();
    let ca = CertificateAuthority::load(dir.path()).unwrap();
    let request = || signing_request(&new_key().unwrap()).unwrap();
    let certify = |host: &str| {
        let request =
            MachineRequest { node: request(), client: request(), host: host.into(), worker: None };
        ca.certify_machine("gpu1", &request, now)
    };
    let signed = certify("10.0.0.1").unwrap();
    let file = dir.path().join("node.crt");
    fs::write(&file, &signed.node).unwrap();
    let (second, day) = (Duration::from_secs(1), Duration::from_secs(24 * 3600));
    let end = now + CERTIFICATE_LIFETIME;
    for (host, time, expected) in [
        ("10.0.0.1", now..end, true),
        ("10.0.0.1", now..end + second, false),
        // The clock was wrong when the certificate was signed.
        ("10.0.0.1", now - day..end, false),
        ("10.0.0.2", now..end, false),
    ] {
        assert_eq!(is_valid_during(&file, Some(host), time.clone()), expected, "{host} {time:?}");
    }
    for (pem, role) in [(signed.node, Role::Node), (signed.client, Role::Admin)] {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let principal = Principal::new("gpu1", role, Scope::default()).unwrap();
        assert_eq!(principal_of(&certificate), Ok(principal));
    }
    for host in ["", "*", "*.example.com", "10.0.0.1:7601", "a,b"] {
        assert!(certify(host).is_err(), "{host}");
    }

    // The cluster records fingerprints before a certificate is used. The same key has another one
    // with another role.
    let id = |pem: &str| id_of(&CertificateDer::from_pem_slice(pem.as_bytes()).ok()?);
    let of_node =
        MachineRequest { node: request(), client: request(), host: "h".into(), worker: None };
    let of_worker = MachineRequest { worker: Some("w".into()), ..of_node.clone() };
    let [of_node, of_worker] = [of_node, of_worker].map(|request| {
        let signed = ca.certify_machine("gpu1", &request, now).unwrap();
        let shown = [signed.node, signed.client].map(|pem| id(&pem).map(|id| id.fingerprint));
        assert_eq!(shown, request.fingerprints("gpu1").unwrap());
        shown
    });
    assert!(of_node[0].is_some() && of_worker[0].is_none());
    assert_ne!(of_node[1], of_worker[1]);
}

/// Replaces the CA and all certificates, one file at a time. After each file, a new connection
/// succeeds.
#[tokio::test(start_paused = true)]
async fn certificates_are_replaced_without_a_failed_connection() {
    let (old, new) = (ca(), ca());
    let sides = [Files::new(&old, &leaf(&old)), Files::new(&old, &leaf(&old))];
    let server = sides[0].server().unwrap();
    server.check_reloads("localhost:7701");
    let client = sides[1].client();
    let outdated = Files::new(&new, &leaf(&old)).client();

    let both = format!("{}{}", old.pem(), new.pem());
    let Leaf { cert, key } = leaf(&new);
    let steps =
        [("ca.crt", both), ("own.crt", cert.clone()), ("own.key", key), ("ca.crt", new.pem())];
    for (name, pem) in steps {
        for side in &sides {
            side.replace(name, &pem);
            advance(CHECK_INTERVAL).await;
            let (accepted, connected) = connect(&server, &client).await;
            assert!(accepted.is_ok() && connected.is_ok(), "{name}: {accepted:?}, {connected:?}");
        }
    }

    let cert = CertificateDer::from_pem_slice(cert.as_bytes()).unwrap();
    let (accepted, connected) = connect(&server, &client).await;
    for shown in [
        accepted.unwrap().0.get_ref().1.peer_certificates(),
        connected.unwrap().get_ref().1.peer_certificates(),
    ] {
        assert_eq!(shown, Some(&[cert.clone()][..]));
    }
    assert!(connect(&server, &outdated).await.0.is_err(), "the old CA is trusted no longer");
}

#[tokio::test(start_paused = true)]
async fn node_keeps_its_certificate_in_both_directions_if_peers_would_refuse_the_new_one() {
    let (ours, foreign) = (ca(), ca());
    let files = Files::new(&ours, &leaf(&ours));
    let [ca, cert, key] = ["ca.crt", "own.crt", "own.key"].map(|name| files.path(name));
    let node = NodeTls::load(TlsFiles { ca, cert, key }).unwrap();
    node.server.check_reloads("localhost:7701");
    let first = node.server.id().fingerprint;

    for (leaf, is_used) in
        [(leaf(&foreign), false), (leaf_until(2000, &ours), false), (leaf(&ours), true)]
    {
        files.replace("own.crt", &leaf.cert);
        files.replace("own.key", &leaf.key);
        advance(CHECK_INTERVAL).await;

        assert_eq!(node.server.reload_failure().is_none(), is_used);
        assert_eq!(node.server.id().fingerprint != first, is_used);
        let (accepted, connected) = connect(&node.server, &node.client).await;
        assert!(accepted.is_ok() && connected.is_ok(), "{accepted:?}, {connected:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn certificate_that_never_had_the_peer_address_can_be_renewed() {
    let ca = ca();
    let files = Files::new(&ca, &leaf(&ca));
    let server = files.server().unwrap();
    server.check_reloads("127.0.0.1:7701");
    let first = server.id().fingerprint;

    let Leaf { cert, key } = leaf(&ca);
    files.replace("own.crt", &cert);
    files.replace("own.key", &key);
    advance(CHECK_INTERVAL).await;
    assert_ne!(server.id().fingerprint, first);
}

#[test]
fn error_names_the_file_that_cannot_be_used() {
    let ca = ca();
    let good = leaf(&ca);
    let damaged = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
    for (name, pem, problem) in [
        ("ca.crt", "", "contains no certificate"),
        ("own.crt", &*good.key, "contains no certificate"),
        ("own.key", &*good.cert, "contains no unencrypted private key"),
        ("own.key", damaged, "is not valid"),
        ("own.key", &*leaf(&ca).key, "does not belong to the certificate in"),
    ] {
        let files = Files::new(&ca, &good);
        files.replace(name, pem);
        let error = files.server().unwrap_err().to_string();
        assert!(error.contains(name) && error.contains(problem), "{error}");
    }
    let files = Files::new(&ca, &good);
    fs::remove_file(files.path("ca.crt")).unwrap();
    let error = files.server().unwrap_err().to_string();
    assert!(error.contains("ca.crt: cannot be read"), "{error}");
}

#[test]
fn server_needs_the_certificate_of_a_node() {
    let ca = ca();
    let error = Files::new(&ca, &leaf_of(Role::Admin, 4000, &ca)).server().unwrap_err().to_string();
    assert!(error.contains("own.crt has the role admin: `serve` needs"), "{error}");
}

#[test]
fn server_returns_the_expiry_of_its_certificate() {
    let ca = ca();
    let server = Files::new(&ca, &leaf_until(2000, &ca)).server();
    let since_1970 = server.unwrap().expires_at().duration_since(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(since_1970.as_secs(), 946_684_800);
}
