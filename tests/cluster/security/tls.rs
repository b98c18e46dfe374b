//! The role in a certificate decides which calls its owner can make.

use portwarden_runner::tls::{Certificates, call, cluster};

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
