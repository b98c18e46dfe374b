//! Machines of `portwarden up` that join, misbehave and are removed, and the revocation of
//! certificates.

use std::fs;

use portwarden_runner::spawned::Spawned;
use portwarden_runner::tls::{Certificates, call, call_at, cluster};
use portwarden_runner::up::{UpHost, first, join};
use portwarden_runner::wait::wait_for;

const REFUSED: &str = "was revoked, or the cluster has no record of it";

fn spawn(host: &UpHost, line: &str) -> Spawned {
    host.spawn(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn removed_voter_has_no_access_even_with_the_key_of_the_ca() {
    let hosts = UpHost::network(2);
    let [admin, removed] = &hosts[..] else { unreachable!() };
    let (_first, token) = first(admin);
    let mut up = removed.up_with(&join(removed, 2, "10.65.0.1", &token));
    assert_eq!(admin.column("member list", "name"), ["w1", "w2"]);
    admin.line("member promote w2").ok();
    wait_for("the key of the CA", || fs::metadata(removed.path("data/ca/ca.key")).ok());
    // The leader refuses the transfer if its probe of w2 takes more than 700 ms.
    wait_for("w2 to lead", || (admin.line("member transfer-leader w2").code() == 0).then_some(()));
    admin.line("member remove w9").refused(3, "there is no machine w9");

    let own = removed.certificate("tls/admin");
    let mut watch = spawn(removed, &format!("watch --from-revision 1 {own}"));
    wait_for("an open stream", || watch.stdout().contains("certificates_recorded").then_some(()));
    admin.line("allocate a --worker w2 --ports 1").ok();
    // On a slow disk, the timeout can end before the worker is draining.
    let draining = wait_for("the command to wait for the allocation", || {
        let ran = admin.line("member remove w2 --timeout 2s");
        (ran.code() == 0 || ran.stderr().contains("still has")).then_some(ran)
    });
    draining.refused(6, "worker w2 still has 1 allocations");
    assert_eq!(admin.column("worker list", "phase"), ["READY", "DRAINING"]);
    admin.line("member remove w2 --force --yes").ok();
    for (list, field) in [("member", "name"), ("worker", "name"), ("certs", "machine")] {
        assert_eq!(admin.column(&format!("{list} list"), field), ["w1"], "{list}");
    }
    admin.line("member remove w1 --force --yes").refused(4, "is the last voter");
    assert_ne!(watch.ended(), 0);
    assert!(watch.stderr().contains(REFUSED), "{}", watch.stderr());
    up.ended();

    // The machine signs certificates with a new name, and with that of the remaining machine.
    removed.line(&format!("token create evil --role admin {own}")).refused(1, REFUSED);
    let (ca, member) = (removed.path("data/ca"), admin.column("certs list", "name").remove(0));
    for (name, says) in [("evil", REFUSED), (&*member, "has recorded another key")] {
        let forged = removed.certificate(&format!("ca/{name}"));
        removed.line(&format!("certs client {name} --role admin --dir {ca}")).ok();
        removed.line(&format!("list {forged}")).refused(1, REFUSED);

        removed.line(&format!("certs node {name} 10.65.0.2 --force --dir {ca}")).ok();
        let node = spawn(
            removed,
            &format!(
                "serve --id 7 --data-dir {} --listen 10.65.0.2:7601 --listen-peer 10.65.0.2:7701 \
                 --join 10.65.0.1:7701 --ca {ca}/ca.crt --cert {ca}/{name}.crt --key \
                 {ca}/{name}.key",
                removed.path(name)
            ),
        );
        node.wait_for_stderr(says);
    }

    // It keeps only its certificates, and starts without a token.
    for entry in fs::read_dir(removed.path("data")).unwrap().map(Result::unwrap) {
        if !["ca", "tls", "up.toml"].contains(&entry.file_name().to_str().unwrap()) {
            fs::remove_file(entry.path()).or_else(|_| fs::remove_dir_all(entry.path())).unwrap();
        }
    }
    removed.line("up").refused(1, REFUSED);
    assert_eq!(admin.column("member list", "name"), ["w1"]);
}

#[test]
fn certificates_end_with_their_join_token_unless_the_machine_has_joined() {
    let hosts = UpHost::network(3);
    let [admin, honest, thief] = &hosts[..] else { unreachable!() };
    let (up, token) = first(admin);
    admin
        .line("token create join:ci --role reader")
        .refused(2, "reserved for `portwarden join-token create`");
    let _honest = honest.up_with(&join(honest, 2, "10.65.0.1", &token));
    // The name is taken, so the machine stops after it has got its certificates.
    thief
        .line(&join(thief, 3, "10.65.0.1", &token).replace("--worker w3", "--worker w1"))
        .refused(4, "pass another name");
    fs::write(thief.path("client.toml"), "").unwrap();
    let stolen = format!("token list {}", thief.certificate("tls/admin"));
    thief.line(&stolen).ok();

    let name = admin.column("token list", "name").remove(0);
    let issued = admin.column("certs list", "join_token");
    assert_eq!(issued.iter().filter(|token| **token == name).count(), 2, "{issued:?}");
    up.wait_for_stderr("issued the certificates of a new machine");
    admin.line(&format!("token revoke {name}")).ok();
    thief.line(&stolen).refused(1, REFUSED);
    let data = thief.path("data");
    let node = spawn(
        thief,
        &format!(
            "serve --id 7 --data-dir {data}/own --listen 10.65.0.3:7601 --listen-peer \
             10.65.0.3:7701 --join 10.65.0.1:7701 --ca {data}/ca/ca.crt --cert {data}/tls/node.crt \
             --key {data}/tls/node.key"
        ),
    );
    node.wait_for_stderr(REFUSED);
    assert_eq!(honest.column("member list", "name"), ["w1", "w2"]);
}

/// `PORTWARDEN_TEST_WORKERS` sets the number of machines that join, up to 250.
#[test]
fn workers_join_without_a_node_and_have_rights_only_for_themselves() {
    let count = std::env::var("PORTWARDEN_TEST_WORKERS").map_or(2, |count| count.parse().unwrap());
    let hosts = UpHost::network(count + 2);
    let [admin, late, workers @ ..] = &hosts[..] else { unreachable!() };
    let (_first, _) = first(admin);
    let token = admin.line("join-token create --role worker").stdout();
    let start =
        |(host, number): (&UpHost, _)| host.up_with(&join(host, number, "10.65.0.1", &token));
    let mut running: Vec<_> = workers.iter().zip(3..).map(start).collect();
    assert_eq!(admin.column("member list", "name"), ["w1"]);
    assert_eq!(admin.column("worker list", "phase"), vec!["READY"; count + 1]);
    for (host, number) in workers.iter().zip(3..) {
        let held =
            host.line(&format!("allocate on-{number} --worker w{number} --ports 1 -o json")).ok();
        assert_eq!(held["address"], format!("10.65.0.{number}"));
    }
    late.line(&join(late, 2, "10.65.0.1", &token).replace("--worker w2", "--worker w4"))
        .refused(4, "another machine has the name w4");

    workers[0].line("allocate b --worker w4 --ports 1").refused(1, "can use only worker w3");
    workers[0].line("worker apply w3 --label a=b").refused(1, "has the role scheduler");

    // Root can also read the key of the agent.
    let (hostile, agent) = (&workers[0], workers[0].certificate("tls/agent"));
    admin.line("worker apply w4 --label pool=secret").ok();
    for (line, says) in [
        ("allocate b --worker w4 --ports 1", "can use only worker w3"),
        ("release on-4 --force", "needs the role operator"),
        ("join-token create", "has the role agent"),
        ("worker apply w3 --label pool=secret", "belongs to the operators"),
        ("worker apply w3 --advertise 10.65.0.4", "which worker w4 has"),
    ] {
        hostile.line(&format!("{line} {agent}")).refused(1, says);
    }

    assert_eq!(running[0].terminate(), 0, "{}", running[0].stderr());
    running[0] = hostile.up();
    admin.line("member remove w3 --force --yes").ok();
    assert_ne!(running[0].ended(), 0);
    hostile.line(&format!("list {agent}")).refused(1, REFUSED);
    hostile.line("up").refused(1, REFUSED);
    hostile.line(&join(hostile, 3, "10.65.0.1", &token)).refused(1, "was revoked");
    let token = admin.line("join-token create --role worker").stdout();
    running[0] = hostile.up_with(&join(hostile, 3, "10.65.0.1", &token));
    assert_eq!(admin.column("worker list", "phase"), vec!["READY"; count + 1]);
}

#[test]
fn all_nodes_refuse_a_revoked_name() {
    let certificates = Certificates::new();
    let cluster = cluster(&certificates);
    certificates.create("client alice --role admin");
    let [admin, alice] = ["admin", "alice"].map(|name| certificates.flags(name));
    call(&cluster, &alice, "list").ok();
    assert_eq!(call(&cluster, &admin, "certs revoke alice -o json").ok()["revoked"], true);
    for node in &cluster.nodes {
        call_at(&node.client(), &alice, "list").refused(1, REFUSED);
        wait_for("the revocation", || {
            certificates.metrics(node, Some("alice"), "").starts_with("HTTP/1.1 401").then_some(())
        });
        call_at(&node.client(), &alice, "list --stale").refused(1, REFUSED);
    }

    call(&cluster, &admin, "certs revoke node3").ok();
    assert_eq!(
        call(&cluster, &admin, "member list -o json").ok().as_array().map(Vec::len),
        Some(2)
    );
    let listed = call(&cluster, &admin, "certs list -o json").ok();
    assert_eq!([&listed[0]["name"], &listed[1]["name"]], ["alice", "node3"]);

    let typo = call(&cluster, &admin, "certs revoke node22").stderr();
    assert!(typo.contains("no member or machine"), "{typo}");
    call(&cluster, &admin, "certs revoke admin").refused(2, "--yes is required");
}

#[test]
fn planned_removal_passes_the_key_of_the_ca_on_and_status_reports_its_loss() {
    let hosts = UpHost::network(2);
    let (_old, token) = first(&hosts[0]);
    let second = hosts[1].up_with(&join(&hosts[1], 2, "10.65.0.1", &token));
    let (new, key) = (&hosts[1], hosts[1].path("data/ca/ca.key"));
    new.line("member promote 2 --timeout 30s").ok();
    wait_for("the key of the CA", || fs::metadata(&key).ok());

    // The new voter cannot store the key while its certificate has a directory in its place.
    let obstacle = new.path("data/tls/admin.crt");
    let certificate = fs::read(&obstacle).unwrap();
    fs::remove_file(&obstacle).unwrap();
    fs::create_dir(&obstacle).unwrap();
    fs::remove_file(&key).unwrap();
    wait_for("a failed attempt", || {
        second.stderr().contains("cannot replace the cert").then_some(())
    });
    let refused = new.line("member remove 1 --timeout 10s");
    assert!(refused.stderr().contains("has the key of the CA"), "{}", refused.stderr());

    fs::remove_dir(&obstacle).unwrap();
    fs::write(&obstacle, certificate).unwrap();
    new.line("member remove 1 --timeout 60s").ok();
    assert!(fs::metadata(&key).is_ok());

    fs::remove_file(&key).unwrap();
    wait_for("the problem", || {
        new.line("status").stdout().contains("no voter has the key of the CA").then_some(())
    });
}
