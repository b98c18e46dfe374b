//! Unix users and schedulers that share a cluster, and use the same labels and names.

use portwarden_runner::machine::Machine;
use serde_json::{Value, json};

const CLAIM: &str = "--worker w1 --ports 1 --label app=llm --bound";

/// Creates an access token, and returns the flag that uses it.
fn token(machine: &Machine, name: &str, flags: &str) -> String {
    machine.cli("root", &format!("token create {name} {flags} --file /tmp/{name}")).ok();
    format!("--token-file /tmp/{name}")
}

/// Sends an HTTP request with the token of this name.
fn curl(machine: &Machine, token: &str, flags: &str, path: &str) -> Value {
    let header = format!("printf 'Authorization: Bearer %s' $(cat /tmp/{token})");
    let curl = "curl -sS --noproxy '*' -H @- --cacert /var/lib/portwarden/ca/ca.crt";
    let line = format!("{header} | {curl} {flags} 'https://127.0.0.1:7601{path}'");
    serde_json::from_str(&machine.output("root", &line)).expect("JSON")
}

/// Joins one field of all items with spaces.
fn join(items: &Value, pointer: &str) -> String {
    let items = items.as_array().unwrap_or_else(|| panic!("{items} is no array"));
    items.iter().filter_map(|item| item.pointer(pointer)?.as_str()).collect::<Vec<_>>().join(" ")
}

#[test]
fn discovery_leads_to_no_other_tenant() {
    let machine = Machine::new();
    let _up = machine.up("root", "--worker w1");
    let [llm, rival] = ["llm", "rival"].map(|name| token(&machine, name, "--role scheduler"));
    let reader = token(&machine, "reader", "--role reader");
    machine.cli("alice", &format!("allocate of-alice {CLAIM}")).ok();
    machine.cli("root", &format!("allocate of-llm {CLAIM} {llm}")).ok();
    machine.cli("root", &format!("allocate of-rival {CLAIM} {rival}")).ok();
    let resolve =
        |user, flags: &str| machine.cli(user, &format!("resolve --selector app=llm {flags}"));
    let found = |user, flags: &str| join(&resolve(user, &format!("{flags} -o json")).ok(), "/name");
    let targets = |token, query: &str| {
        let path = format!("/prometheus/targets?selector=app%3Dllm{query}");
        join(&curl(&machine, token, "", &path), "/labels/instance")
    };
    let all = "of-alice of-llm of-rival";

    assert_eq!(found("alice", ""), "of-alice");
    resolve("alice", "--prefix ''").refused(2, "--prefix: the value is empty");
    assert_eq!([found("root", &llm), targets("llm", "")], ["of-llm"; 2]);
    resolve("bob", "").refused(3, "only instances of llm, rival, unix:alice match app=llm");
    resolve("root", "").refused(3, "only instances of");
    resolve("root", &reader).refused(2, "add --owner");
    assert_eq!(
        [found("bob", "--prefix of-"), found("root", &format!("{reader} --all-owners"))],
        [all; 2]
    );
    assert_eq!([targets("reader", ""), targets("llm", "&owner=*")], [all; 2]);

    machine.cli("root", &format!("resolve of-alice {llm}")).refused(3, "belongs to unix:alice");
    machine.cli("root", &format!("resolve of-alice {llm} --owner unix:alice")).ok();
    machine.cli("root", &format!("resolve of-llm {reader}")).ok();

    // Bob has no server, so his file stays as it is until he joins a team.
    machine.sh("bob", "echo old >~/list; echo '{{ instances | length }}' >~/template").ok();
    let template = "--template ~/template --to ~/list";
    resolve("bob", template).refused(3, "only instances of");
    let router = machine.spawn("bob", &format!("resolve --selector app=llm {template} --wait"));
    router.wait_for_stderr("only instances of");
    assert_eq!(machine.output("bob", "cat ~/list"), "old");

    machine.cli("root", "quota team @ml unix:alice unix:bob token:llm").ok();
    machine.wait_for_output("bob", "cat ~/list", "2");
    machine.cli("root", &format!("allocate of-team {CLAIM} {llm}")).ok();
    assert_eq!([found("bob", ""), targets("llm", "")], ["of-alice of-llm of-team"; 2]);
    let of_llm = [found("carol", "--owner llm"), targets("reader", "&owner=llm")];
    assert_eq!(of_llm, ["of-llm of-team"; 2]);

    // The ports of ended servers must leave the file, although another tenant still matches.
    for name in ["of-alice", "of-llm", "of-team"] {
        machine.cli("root", &format!("release {name} --force --yes")).ok();
    }
    machine.wait_for_output("bob", "cat ~/list", "0");
}

#[test]
fn scheduler_stops_no_job_of_a_user() {
    let machine = Machine::new();
    let _up = machine.up("root", "--worker w1");
    let fleet = token(&machine, "fleet", "--role scheduler");
    let run = |name: &str| {
        let flags = "--port 20000 --label app=llm --listens none";
        machine.spawn("alice", &format!("run {name} {flags} -- sleep 300"))
    };
    let mut job = run("job");
    machine.cli("alice", "resolve job --wait --timeout 60s").ok();
    let mut waits = run("waits");
    waits.wait_for_stderr("in the queue");
    machine.cli("root", &format!("allocate own {CLAIM} {fleet}")).ok();

    let stop = format!("stop --selector app=llm --yes --wait 0s -o json {fleet}");
    assert_eq!(machine.cli("root", &stop).ok()["stopping"], json!(["own"]));
    let fencing_token = &machine.get("alice", "job").expect("the job")["token"];
    for line in [
        "stop alice/job",
        "stop alice/waits",
        "update alice/job --time 1s",
        &format!("release alice/job --token {fencing_token}"),
    ] {
        machine.cli("root", &format!("{line} {fleet}")).refused(1, "which belongs to unix:alice");
    }
    job.assert_running();
    waits.assert_running();

    let for_alice = token(&machine, "for-alice", "--role scheduler --names alice/");
    machine.cli("root", &format!("stop alice/waits {for_alice}")).ok();
    let operator = token(&machine, "operator", "--role operator");
    machine.cli("root", &format!("stop alice/job {operator}")).ok();
}

#[test]
fn service_does_not_double_with_a_renamed_token() {
    let machine = Machine::new();
    let _up = machine.up("root", "--worker w1");
    let [_, new, _] = ["old", "new", "rival"].map(|name| token(&machine, name, "--role scheduler"));
    let reconcile = |token, request: &Value| {
        let flags = format!("-H content-type:application/json -d '{request}'");
        curl(&machine, token, &flags, "/portwarden.v1.Allocator/Reconcile")
    };
    let claim = json!({"ports": [{"count": 1}]});
    let two = json!({"service": "llm", "count": 2, "version": "v1", "claim": claim});
    let stop_all = json!({"service": "llm", "stopAll": true});
    let callers = |response: &Value| join(&response["servers"], "/grantedBy");
    assert_eq!(callers(&reconcile("old", &two)), "old old");
    assert_eq!(callers(&reconcile("rival", &two)), "rival rival");

    machine.cli("root", "token revoke old").ok();
    let response = reconcile("new", &two);
    assert_eq!(callers(&response), "");
    assert_eq!(reconcile("new", &stop_all)["progress"]["complete"], false);

    let summary = response["progress"]["summary"].as_str().expect("a summary");
    let advice = summary.split('`').nth(1).expect("a command");
    machine.sh("root", &format!("{advice} --yes {new}")).ok();
    assert_eq!(reconcile("new", &stop_all)["progress"]["complete"], true);
    assert_eq!(callers(&reconcile("new", &two)), "new new");
}
