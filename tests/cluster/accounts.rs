//! One account cannot stop the others (decision 32). bob attacks a machine of `portwarden up`, while alice and root use it.

use crate::spawned::Spawned;
use crate::support::{processor_bound, wait_for, wait_within};
use crate::up::Host;
use crate::users::Machine;

impl Machine {
    /// Starts a machine with two GPUs.
    fn with_gpus(flags: &str) -> (Machine, Spawned) {
        let machine = Machine::new(Host::new(), 2001);
        let up = machine.up("root", &format!("--worker w1 {flags}"));
        machine.cli("root", "worker apply w1 --gpu memory=24GiB --gpu memory=24GiB").ok();
        (machine, up)
    }

    /// Starts a function of `floods.py` as bob, and waits until it prints this text.
    fn flood(&self, name: &str, effect: &str) -> Spawned {
        let mut command = self.command("bob", &format!("exec python3 -uc \"$FLOODS\" {name}"));
        command.env("FLOODS", include_str!("floods.py"));
        let mut flood = Spawned::start(&self.host.files, name.into(), command);
        wait_within(std::time::Duration::from_secs(280), effect, || {
            flood.assert_running();
            flood.stdout().contains(effect).then_some(())
        });
        flood
    }

    fn assert_usable(&self) {
        let mut program = self.run("alice", "web");
        self.cli("root", "stop web").ok();
        assert_eq!(program.ended(), 128 + 15);
        assert_eq!(self.cli("root", "worker get w1 -o json").ok()["phase"], "READY");
    }

    fn wait_for_status(&self, text: &str) {
        wait_for(text, || self.cli("root", "status -o json").stdout().contains(text).then_some(()));
    }
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_of_leases_ends_at_the_share_of_its_account() {
    let _turn = processor_bound();
    let (machine, _up) = Machine::with_gpus("");
    let _flood = machine.flood("leases", "bob has reached its limit of leases, which is 20000");
    machine.assert_usable();
    machine.wait_for_status("unix:bob has 20000 leases");
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_of_the_history_is_slowed_and_deletes_no_record() {
    let _turn = processor_bound();
    let (machine, _up) = Machine::with_gpus("--history-size 32MiB");
    machine.cli("alice", "run early --ports 1 -- true").ok();
    let limit = "unix:bob has reached its limit of 8 MiB of history a day";
    let _flood = machine.flood("history", limit);
    machine.assert_usable();
    machine.wait_for_status(limit);
    assert!(machine.cli("alice", "history --owner alice").stdout().contains("early"));
}

#[test]
#[ignore = "needs root, ip and python3"]
fn floods_of_connections_and_handshakes_leave_the_socket_to_the_others() {
    let (machine, _up) = Machine::with_gpus("");
    let _floods = ["handshakes", "connections"].map(|name| machine.flood(name, name));
    let limit = "connections for unix:bob is reached";
    wait_for("the refusal", || {
        machine.cli("bob", "list --timeout 1s").stderr().contains(limit).then_some(())
    });
    machine.assert_usable();
    machine.wait_for_status(limit);
}

#[test]
#[ignore = "needs root, ip and python3"]
fn floods_that_cost_their_sender_few_bytes_leave_the_node_to_the_others() {
    let _turn = processor_bound();
    for (name, effect) in [
        ("storm", "storm"),
        ("responses", "the results of the batch are too large"),
        ("streams", "streams"),
        ("metrics", "metrics"),
    ] {
        let (machine, up) = Machine::with_gpus("");
        let _flood = machine.flood(name, effect);
        machine.assert_usable();
        assert!(!up.stderr().contains("Too many open files"), "{name}");
    }
}

#[test]
#[ignore = "needs root and ip"]
fn subordinate_ids_share_the_quota_of_their_user() {
    let (machine, _up) = Machine::with_gpus("");
    machine.sh("root", "printf 'bob:100000:10\\nroot:200000:10\\n' >/etc/subuid").ok();
    machine.cli("root", "quota set --default --gpus 1").ok();
    let allocate = |uid| machine.cli(uid, &format!("allocate a{uid} --worker w1 --gpus 1 -o json"));
    assert_eq!(allocate("100001").ok()["owner"], "unix:bob");
    allocate("100002").refused(5, "bob holds 1 of 1 GPUs");
    assert_eq!(allocate("200003").ok()["owner"], "unix:uid/200000");
}

#[test]
#[ignore = "needs root and ip"]
fn preemptible_allocation_without_a_program_ends_after_its_grace() {
    let (machine, _up) = Machine::with_gpus("");
    machine.cli("root", "quota set --default --max-grace 1s").ok();
    machine.cli("bob", "allocate hog --worker w1 --port 20000 --preemptible --bound").ok();
    machine.cli("alice", "run --port 20000 --wait 2m -- true").ok();
}

#[test]
#[ignore = "needs root, ip and nft"]
fn users_of_a_worker_need_no_new_connection_and_keep_their_places_through_an_outage() {
    let (_switch, hosts) = Host::network(2);
    let machines: Vec<_> = hosts.into_iter().map(|host| Machine::new(host, 2001)).collect();
    let [node, worker] = &machines[..] else { unreachable!() };
    let _node = node.up("root", "--address 10.65.0.1 --worker w1 --worker-lost-after 12s");
    let _worker = worker.join(node, "worker", "--address 10.65.0.2 --worker w2");
    let mut holder = worker.run("bob", "holder");
    let block = |packets: &str| {
        let chain = "add table ip t; add chain ip t c { type filter hook input priority 0; }";
        node.sh(
            "root",
            &format!("nft '{chain}; add rule ip t c ip saddr 10.65.0.2 {packets} drop'"),
        )
        .ok();
    };
    block("tcp flags == syn");
    let mut waiting = worker.spawn("alice", "run next --port 20000 --lease-ttl 12s -- true");
    waiting.wait_for_stderr("is number 1 in the queue");

    block("");
    // This lease expires after that of the request.
    let lease = node.cli("root", "lease grant --ttl 14s -o json").ok()["id"].clone();
    wait_for("the expiry", || {
        (node.cli("root", &format!("lease get {lease}")).code() == 3).then_some(())
    });
    assert!(node.cli("root", "queue").stdout().contains("next"));
    node.sh("root", "nft flush ruleset").ok();
    wait_for("the worker", || {
        (node.cli("root", "worker get w2 -o json").ok()["phase"] == "READY").then_some(())
    });
    holder.terminate();
    assert_eq!(waiting.ended(), 0);
    assert!(!waiting.stderr().contains("lost its place"), "{}", waiting.stderr());
}
