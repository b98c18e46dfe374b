//! A cluster with evidence that it is the wrong one refuses new grants, and a healthy one does not.

use std::fs;
use std::process::Command;
use std::time::Duration;

use portwarden_client::{Claim, Client, Gpus, Options};
use portwarden_proto::v1;
use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::{Cluster, client_runtime, connect_client};
use portwarden_runner::members::start_joining;
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::tls::{self, Certificates};
use portwarden_runner::wait::{WAIT_MAX, wait_for};

const REFUSAL: &str = "refuses new grants";
const REGISTER: &str = "worker register w --address 127.0.0.1 --range s=40000-40063 --timeout 60s";

/// Runs the command of a client that has no saved state, and uses only this node.
fn call(cluster: &Cluster, at: usize, flags: &[String], line: &str) -> CliOutput {
    let mut command = Command::new(binary());
    let cache = tempfile::tempdir().expect("a directory");
    command.env("XDG_CACHE_HOME", cache.path()).args(flags).args(line.split(' '));
    command.args(["-o", "json", "--only-endpoints", "--endpoints", &cluster.nodes[at].client()]);
    CliOutput::of(&[line], &mut command)
}

fn allocate(cluster: &Cluster, at: usize, flags: &[String], name: &str) -> CliOutput {
    call(cluster, at, flags, &format!("allocate {name} --worker w --ports 1 --timeout 3s"))
}

/// Fails if a request is granted before one is refused with the reason.
fn wait_for_refusal(cluster: &Cluster, at: usize, flags: &[String]) {
    wait_for("the refusal", || {
        let ran = allocate(cluster, at, flags, "refused");
        assert_eq!(ran.code(), 6, "{}{}", ran.stdout(), ran.stderr());
        ran.stderr().contains(REFUSAL).then_some(())
    });
}

/// Waits until the first node reports the calls of another cluster.
fn wait_for_calls(cluster: &Cluster, flags: &[String]) {
    wait_for("the calls of another cluster", || {
        problems::has(&call(cluster, 0, flags, "status").json()?, Kind::TwoClusters).then_some(())
    });
}

fn wait_for_grant(cluster: &Cluster, at: usize, name: &str) {
    wait_for("a grant", || (allocate(cluster, at, &[], name).code() == 0).then_some(()));
}

/// Starts a founder, and lets two voters join it.
fn grown_cluster() -> Cluster {
    let mut cluster = Cluster::start(1);
    for id in [2, 3] {
        start_joining(&mut cluster, id);
        cluster.line(&format!("member promote {id} --timeout 60s")).ok();
    }
    cluster
}

/// Starts the first node without its data, and leaves the others paused. It would exit if they
/// reached it before it has bootstrapped.
fn found_again(cluster: &mut Cluster, flags: &[String]) {
    (1..3).for_each(|at| cluster.pause(at));
    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0)).expect("the data directory");
    cluster.spawn(0);
    call(cluster, 0, flags, REGISTER).ok();
}

/// Replaces the cluster by one that has only the first node. The other nodes stay down.
fn recover_first(cluster: &mut Cluster, flags: &[String]) {
    cluster.kill_all();
    let recover = format!("recover --data-dir {} --force", cluster.data_dir(0).display());
    call(cluster, 0, flags, &recover).ok();
    cluster.spawn(0);
    call(cluster, 0, flags, "list --timeout 60s").ok();
}

#[test]
fn founder_grants_nothing_while_its_former_members_call_it() {
    let mut cluster = grown_cluster();
    found_again(&mut cluster, &[]);
    (1..3).for_each(|at| cluster.resume(at));
    wait_for_calls(&cluster, &[]);
    wait_for_refusal(&cluster, 0, &[]);

    // A restart forgets the evidence, so the founder listens again.
    cluster.kill(0);
    cluster.spawn(0);
    wait_for_refusal(&cluster, 0, &[]);

    // The evidence expires.
    (1..3).for_each(|at| cluster.pause(at));
    wait_for_grant(&cluster, 0, "alone");

    // An earlier grant does not make the cluster the right one.
    (1..3).for_each(|at| cluster.resume(at));
    wait_for_calls(&cluster, &[]);
    wait_for_refusal(&cluster, 0, &[]);
    call(&cluster, 0, &[], "release alone --force").ok();

    cluster.kill(0);
    cluster.node_flags.insert(0, vec!["--ignore-other-clusters".into()]);
    cluster.spawn(0);
    wait_for_calls(&cluster, &[]);
    wait_for_grant(&cluster, 0, "overridden");
}

#[test]
fn node_that_moves_to_the_address_of_a_foreign_member_keeps_granting() {
    let (mut other, mut moving) = (grown_cluster(), Cluster::start(1));
    moving.worker("w", 40_063);
    other.kill(0);
    moving.kill(0);

    moving.nodes[0].address = other.nodes[0].address;
    moving.nodes[0].entry[1] = other.initial_cluster();
    moving.spawn(0);
    wait_for_calls(&moving, &[]);
    call(&moving, 0, &[], "allocate a --worker w --ports 1 --timeout 20s").ok();
}

#[test]
fn old_nodes_grant_nothing_beside_their_successor() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let (runtime, client) = connect_client(&cluster);
    let gpu = |name: &str| Claim::new(name).worker("w").port("http").gpus(Gpus::count(1));
    let held = runtime.block_on(client.allocate([gpu("holder")])).expect("the only GPU");
    let held = &held.allocations[0];
    let granted = runtime.block_on(client.lease_grant(10 * WAIT_MAX)).expect("a response");
    let wait_lease = granted.lease.expect("a lease").id;
    let waiter = v1::Claim::from(gpu("waiter").uid("waiter"));
    let ids = [v1::ClaimId::from(&waiter)];
    let request = v1::AllocateRequest { claims: vec![waiter], wait_lease, ..Default::default() };
    runtime.block_on(client.submit(request)).expect("a place in the queue");

    recover_first(&mut cluster, &[]);
    (1..3).for_each(|at| cluster.spawn(at));
    wait_for_refusal(&cluster, 1, &[]);
    assert!(problems::has(&call(&cluster, 1, &[], "status").ok(), Kind::ClusterReplaced));

    // This client never reaches the successor.
    let runtime = client_runtime();
    let options = Options { refresh_members_every: Duration::MAX, ..Options::default() };
    let endpoints = vec![cluster.nodes[1].client()];
    let client = runtime.block_on(async { Client::connect(endpoints, options) }).expect("a client");
    let (client, hasty) = (client.with_timeout(WAIT_MAX), client.failing_fast());

    let swap = hasty.report_conflict("holder", held.token, 0, held.ports[0].number);
    let error = runtime.block_on(swap).expect_err("no other port");
    assert!(error.to_string().contains(REFUSAL), "{error}");
    runtime.block_on(client.confirm(held)).expect("the confirmation");
    runtime.block_on(client.release("holder", held.token)).expect("the release");
    let error = runtime.block_on(hasty.await_request(&ids, Duration::ZERO)).expect_err("no grant");
    assert!(error.to_string().contains(REFUSAL), "{error}");

    // The successor gets the calls of the old nodes, and grants.
    call(&cluster, 0, &[], "worker verify w").ok();
    wait_for_grant(&cluster, 0, "new");

    call(&cluster, 1, &[], "member remove 1 --timeout 60s").ok();
    call(&cluster, 1, &[], "allocate old --worker w --ports 1 --timeout 20s").ok();
    let granted = runtime.block_on(client.await_request(&ids, Duration::ZERO)).expect("the grant");
    assert_eq!(granted.allocations.len(), 1);
}

#[test]
fn evidence_counts_with_tls() {
    let certificates = Certificates::new();
    let admin = &certificates.flags("admin");
    let mut cluster = tls::cluster(&certificates);
    call(&cluster, 0, admin, REGISTER).ok();

    recover_first(&mut cluster, admin);
    (1..3).for_each(|at| cluster.spawn(at));
    wait_for_refusal(&cluster, 1, admin);

    cluster.nodes[0].entry[1] = format!("1={}", cluster.nodes[0].peer());
    found_again(&mut cluster, admin);
    (1..3).for_each(|at| cluster.resume(at));
    wait_for_calls(&cluster, admin);
    wait_for_refusal(&cluster, 0, admin);
}
