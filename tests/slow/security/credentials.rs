//! Every method with every role and every kind of credential, and credentials that no listener
//! accepts.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use portwarden_client::read_token;
use portwarden_identity::Role;
use portwarden_listener::tls::organization;
use portwarden_proto::methods;
use portwarden_proto::methods::MethodInfo;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::tls::{Certificates, call, call_at, cluster, connect};
use portwarden_runner::wire::{block_on, unfinished_message, unfinished_request};
use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;
use tower::ServiceExt as _;

/// Calls a method with an empty message. Returns the code of the response.
async fn call_method(channel: &Channel, token: Option<&str>, method: MethodInfo) -> Code {
    let mut request = Request::new(());
    request.set_timeout(Duration::from_secs(10));
    if let Some(token) = token {
        let value = format!("Bearer {token}").parse().expect("a header");
        request.metadata_mut().insert("authorization", value);
    }
    let path = PathAndQuery::from_static(method.path);
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.expect("a connection");
    let is_stream = [methods::WATCH.info, methods::SNAPSHOT.info].contains(&method);
    let codec = ProstCodec::<(), ()>::default();
    let answer: Result<(), Status> = if is_stream {
        grpc.server_streaming(request, path, codec).await.map(drop)
    } else {
        grpc.unary(request, path, codec).await.map(drop)
    };
    answer.err().map_or(Code::Ok, |status| status.code())
}

#[test]
fn each_method_accepts_only_its_roles() {
    let certificates = Certificates::new();
    let cluster = cluster(&certificates);
    let clients = Role::ALL.into_iter().filter(|role| role.is_for_clients());
    let clients: Vec<_> =
        clients.map(|role| (role, create(&certificates, &cluster, role))).collect();
    let address = cluster.nodes[0].client();
    block_on(async {
        let anonymous = connect(&certificates, &address, None);
        for (role, token) in &clients {
            let name = role.name();
            let known = connect(&certificates, &address, Some(name));
            for method in methods::ALL {
                for (kind, channel, token) in
                    [("certificate", &known, None), ("token", &anonymous, Some(&**token))]
                {
                    let code = call_method(channel, token, *method).await;
                    let what = format!("{kind} of {name}, {}: {code:?}", method.path);
                    assert_ne!(code, Code::Unauthenticated, "{what}");
                    let is_denied = code == Code::PermissionDenied;
                    assert_eq!(is_denied, !role.allows(method.role), "{what}");
                }
            }
        }
        for method in methods::ALL {
            for token in [None, Some("pwt_0")] {
                let code = call_method(&anonymous, token, *method).await;
                assert_eq!(code, Code::Unauthenticated, "{}", method.path);
            }
        }
        // The node does not wait for the rest of the request.
        let message = unfinished_message(1 << 20);
        let request = unfinished_request("/portwarden.v1.Allocator/Allocate", &message);
        let refused = anonymous.oneshot(request).await.expect("a response");
        assert_eq!(refused.headers()["grpc-status"], "16");
    });
}

/// Creates a certificate and a token with this role. Both have the name of the role. Returns the
/// token.
fn create(certificates: &Certificates, cluster: &Cluster, role: Role) -> String {
    let name = role.name();
    if role != Role::Admin {
        certificates.create(&format!("client {name} --role {name}"));
    }
    let file = cluster.dir().join(name);
    let line = format!("token create {name} --role {name} --file {}", file.display());
    call(cluster, &certificates.flags("admin"), &line).ok();
    read_token(&file).expect("a token")
}

/// Creates the certificate of an admin or a node that has expired an hour ago.
fn create_expired(certificates: &Certificates, name: &str, role: Role) {
    let read = |name| fs::read_to_string(certificates.path(name)).expect("a file of the CA");
    let key = KeyPair::from_pem(&read("ca.key")).expect("a key");
    let ca = Issuer::from_ca_cert_pem(&read("ca.crt"), key).expect("a certificate");
    let mut params = CertificateParams::new(vec!["127.0.0.1".into()]).expect("a host");
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.distinguished_name.push(DnType::OrganizationName, organization(role));
    let hours_ago = |hours: u64| SystemTime::now() - Duration::from_secs(hours * 3600);
    (params.not_before, params.not_after) = (hours_ago(48).into(), hours_ago(1).into());
    let key = KeyPair::generate().expect("a key");
    let cert = params.signed_by(&key, &ca).expect("a certificate");
    let write = |end, text| {
        let file: PathBuf = certificates.path(&format!("{name}.{end}"));
        fs::write(file, text).expect("a file");
    };
    write("crt", cert.pem());
    write("key", key.serialize_pem());
}

#[test]
fn no_listener_accepts_expired_and_foreign_credentials() {
    let certificates = Certificates::new();
    let cluster = cluster(&certificates);
    create_expired(&certificates, "expired", Role::Admin);
    create_expired(&certificates, "expired-node", Role::Node);
    let foreign = Certificates::new();
    foreign.create("node foreign-node 127.0.0.1");
    for (from, to) in [("admin", "foreign"), ("foreign-node", "foreign-node")] {
        for end in ["crt", "key"] {
            let copy = certificates.path(&format!("{to}.{end}"));
            fs::copy(foreign.path(&format!("{from}.{end}")), copy).expect("a file");
        }
    }
    let node = &cluster.nodes[0];
    for name in ["expired", "foreign", "expired-node", "foreign-node"] {
        for address in [node.client(), node.peer()] {
            let ran = call_at(&address, &certificates.flags(name), "status --timeout 1s");
            assert_eq!(ran.code(), 6, "{name} at {address}");
        }
        assert_eq!(certificates.metrics(node, Some(name), ""), "", "{name}");
    }
    assert!(certificates.metrics(node, Some("admin"), "").starts_with("HTTP/1.1 200"));
    assert!(certificates.metrics(node, None, "").starts_with("HTTP/1.1 401"));
}
