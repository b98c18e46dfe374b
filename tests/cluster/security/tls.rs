//! The role in a certificate decides which calls its owner can make, and `status` finds
//! certificates that other nodes refuse.

use std::fs;
use std::path::PathBuf;

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::text;
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::tls::{Certificates, call, call_at, certificate_name, cluster};
use portwarden_runner::wait::wait_for;

const WORKER: &str = "worker register w --address 10.0.0.1 --range service=40000-40063";

#[test]
fn callers_need_a_certificate_whose_role_allows_the_call() {
    let certificates = Certificates::new();
    let cluster = cluster(&certificates);
    for role in ["reader", "scheduler", "agent", "operator"] {
        let scope = if role == "agent" { " --worker w" } else { "" };
        certificates.create(&format!("client {role} --role {role}{scope}"));
    }
    let denied = "does not allow this call";
    for (role, line, denial) in [
        ("agent", WORKER, None),
        ("scheduler", "allocate a --worker w --ports 1", None),
        ("scheduler", "release a --force --reason x", Some("needs the role operator")),
        ("scheduler", "worker cordon w", Some(denied)),
        ("scheduler", "member remove 3", Some(denied)),
        ("reader", "get a", None),
        ("reader", "allocate b --worker w --ports 1", Some(denied)),
        ("reader", "snapshot save /tmp/denied.backup", Some(denied)),
        ("operator", "worker cordon w", None),
        ("operator", "member remove 3", Some(denied)),
        ("operator", "release a --force --reason x", None),
        ("admin", "member list", None),
        ("node1", "list", Some(denied)),
    ] {
        let ran = call(&cluster, &certificates.flags(role), line);
        match denial {
            None => drop(ran.ok()),
            Some(denial) => ran.refused(1, denial),
        }
    }

    let only_ca = &certificates.flags("admin")[..2];
    call(&cluster, only_ca, "list").refused(1, "needs a client certificate");
    let other = Certificates::new();
    let foreign = other.flags("admin");
    // Without TLS, with the files of another CA, and with a certificate that another CA has signed.
    for flags in [vec![], foreign.clone(), [only_ca, &foreign[2..]].concat()] {
        call(&cluster, &flags, "list --timeout 1s").refused(6, "");
    }
}

/// Replaces a file with the concatenation of others.
fn install(target: PathBuf, sources: &[PathBuf]) {
    let pem: Vec<u8> = sources.iter().flat_map(|file| fs::read(file).expect("a file")).collect();
    let temporary = target.with_extension("new");
    fs::write(&temporary, pem).expect("a file");
    fs::rename(temporary, target).expect("a file");
}

/// The open connections between the nodes keep working with both mistakes.
#[test]
fn status_names_certificates_that_would_fail_after_a_restart() {
    let (old, new) = (Certificates::new(), Certificates::new());
    let mut cluster = Cluster::prepare(3);
    // Only the third node lacks the new CA.
    install(old.path("only-old.crt"), &[old.path("ca.crt")]);
    install(old.path("both.crt"), &[old.path("ca.crt"), new.path("ca.crt")]);
    let flags_of = |name: &str, ca: &str| {
        let mut flags = old.flags(name);
        flags[1] = old.path(ca).display().to_string();
        flags
    };
    for (at, ca) in ["both.crt", "both.crt", "only-old.crt"].into_iter().enumerate() {
        let name = certificate_name(&cluster.nodes[at]);
        old.create(&format!("node {name} {}", cluster.nodes[at].address));
        cluster.node_flags.insert(at, flags_of(&name, ca));
        cluster.spawn(at);
    }

    let admin = flags_of("admin", "both.crt");
    let first = cluster.nodes[0].client();
    let check = || call_at(&first, &admin, "status --check --members -o json");
    let wait_until_healthy =
        || wait_for("a healthy cluster", || (check().code() == 0).then_some(()));
    let wait_for_refusal_of_second = |reason: &str| {
        wait_for(reason, || {
            let problem = problems::only(&check().json()?, Kind::CertificateRefused)?;
            let has_reason = text(&problem["text"]).contains(reason);
            (problem["subject"]["member"] == 2 && has_reason).then_some(())
        });
    };
    let address = cluster.nodes[1].address;
    let renew_second = |issuer: &Certificates, name: &str| {
        issuer.create(&format!("node {name} {address} --force"));
        for end in ["crt", "key"] {
            install(old.path(&format!("node2.{end}")), &[issuer.path(&format!("{name}.{end}"))]);
        }
    };
    wait_until_healthy();

    renew_second(&old, "renamed");
    assert_ne!(check().code(), 0, "the first check after the change fails");
    wait_for_refusal_of_second("renamed");
    renew_second(&old, "node2");
    wait_until_healthy();

    renew_second(&new, "node2");
    assert_ne!(check().code(), 0, "the first check after the change fails");
    wait_for_refusal_of_second("no CA in the --ca file");
    install(old.path("only-old.crt"), &[old.path("both.crt")]);
    wait_until_healthy();
}
