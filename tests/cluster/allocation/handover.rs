//! Grants that a scheduler hands to `portwarden run --grant`.

use std::fs;

use itertools::Itertools as _;
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::json::port;
use portwarden_runner::spawned::{Spawned, foreign_listener, free_ports, is_listened_on, server};
use portwarden_runner::tls::{Certificates, call, certify};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{
    get, node_with_gpu_agent, wait_for_reports, wait_until_bound, worker_here,
};
use serde_json::Value;

/// The beginning of the command line that runs a program in a grant.
fn run_in(grant: &Value) -> String {
    format!("run {} --grant {}", grant["name"].as_str().expect("a name"), grant["token"])
}

fn start_server(cluster: &Cluster, flags: &[String], grant: &Value) -> Spawned {
    let (line, server) = (run_in(grant), server());
    let words = line.split(' ').chain(flags.iter().map(String::as_str)).chain(["--"]);
    Spawned::cli(cluster, &words.chain(server.iter().map(String::as_str)).collect_vec())
}

#[test]
fn one_of_several_runs_starts_the_program_and_replaces_a_port_in_use() {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 2);
    let _foreign = foreign_listener(first);
    let grant = cluster.line("allocate web --ports 1 --handover -o json").ok();
    assert_eq!((port(&grant), grant["uncollected"].as_bool()), (first, Some(true)));

    let mut runs = [(); 3].map(|()| start_server(&cluster, &[], &grant));
    let bound = wait_until_bound(&cluster, "web");
    assert_eq!((port(&bound), &bound["token"]), (first + 1, &grant["token"]));
    wait_for("two runs to give up", || {
        let refused = runs.iter().filter(|run| run.stderr().contains("cannot be collected"));
        (refused.count() == 2).then_some(())
    });
    assert!(is_listened_on(first + 1));

    cluster.line("stop web").ok();
    assert_eq!(runs.iter_mut().map(Spawned::ended).sorted().collect_vec(), [4, 4, 143]);
    assert!(cluster.list().is_empty());
}

#[test]
fn run_changes_nothing_if_it_cannot_use_the_grant() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 3);
    let allocate = |flags: &str| cluster.line(&format!("allocate {flags} -o json")).ok();
    let run =
        |grant: &Value, word: &str| cluster.line(&format!("{} -- echo {word}", run_in(grant)));

    let expired = allocate("web --ports 1 --handover --confirm-within 1s");
    wait_for("the end of the grant", || get(&cluster, "web").is_none().then_some(()));
    run(&expired, "late").refused(4, "not collected within 1s");

    let plain = allocate("plain --ports 1");
    let grant = allocate("web --port http=any --handover");
    let before = cluster.list();
    run(&expired, "late").refused(4, "is not that of the current allocation");
    run(&plain, "foreign").refused(4, "not for a handover");
    run(&grant, "{port:metrics}").refused(4, "not requested");
    assert_eq!(cluster.list(), before);

    assert_eq!(run(&grant, "{port:http}").stdout(), format!("{}\n", port(&grant)));
    run(&grant, "again").refused(4, "there is no allocation web");
}

#[test]
fn failed_starts_are_counted_and_status_names_their_service_and_worker() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 4);
    let grant = |name: &str| {
        let flags = "--slot llm-0 --label app=llm --ports 1 --handover -o json";
        cluster.line(&format!("allocate llm-0.{name} {flags}")).ok()
    };
    let notes = || cluster.line("status -o json").ok()["notes"].to_string();

    for name in ["a", "b"] {
        assert_eq!(cluster.line(&format!("{} -- false", run_in(&grant(name)))).code(), 1);
    }
    let note = "2 starts of llm have failed on worker w in the last 30 minutes; the last one, \
                llm-0.b, exited with 1";
    assert!(notes().contains(note), "{}", notes());

    let flags = ["--ready-command=false", "--listens=none", "--start-timeout=1s"].map(String::from);
    start_server(&cluster, &flags, &grant("c")).ended();
    assert!(notes().contains(".c, was not ready in time: --ready-command: "), "{}", notes());

    let mut stopped = start_server(&cluster, &flags[..1], &grant("d"));
    stopped.wait_for_stderr("waiting for --ready-command");
    cluster.line("stop llm-0.d").ok();
    stopped.ended();
    assert_eq!(cluster.metric(0, "portwarden_failed_starts_total"), Some(3.0));
}

#[test]
fn released_grant_is_held_until_its_loading_server_has_ended() {
    let (cluster, _agent, _) = node_with_gpu_agent();
    let (runtime, client) = connect_client(&cluster);
    let loading = cluster.dir().join("loading");
    fs::write(&loading, "").expect("a file");
    let script = r#"trap '' TERM; echo started >&2; while [ -e "$0" ]; do sleep 0.1; done"#;

    let mut runs = Vec::new();
    for (name, resources) in [("llm", "--ports 1 --gpus 1"), ("web", "--ports 1")] {
        let grant = cluster.line(&format!("allocate {name} {resources} --handover -o json")).ok();
        let line = format!("{} --ready /health --stop-timeout 10m -- sh -c", run_in(&grant));
        let words = line.split(' ').chain([script, loading.to_str().expect("UTF-8")]);
        let run = Spawned::cli(&cluster, &words.collect_vec());
        run.wait_for_stderr("started\n");
        runs.push(run);

        let token = grant["token"].as_u64().expect("a token");
        let released = runtime.block_on(client.release(name, token)).expect("a release");
        assert!(released.lingering, "{name}");
    }

    wait_for_reports(&cluster, 6.0);
    assert_eq!(cluster.line("allocate next --gpus 1").code(), 5);
    assert_eq!(cluster.line("allocate next --ports 1").code(), 5);

    fs::remove_file(&loading).expect("the file");
    wait_for("the end of both allocations", || cluster.list().is_empty().then_some(()));
}

/// The scheduler has a certificate, and the worker a scoped token. The backup has the uncollected
/// grant of `web-0.a`, lacks `web-1.a`, and has another allocation in the slot of `web-2.b`.
#[test]
fn servers_with_a_scoped_token_survive_a_restore() {
    let certificates = Certificates::new();
    let mut cluster = Cluster::prepare(1);
    certify(&mut cluster, 0, &certificates);
    cluster.spawn(0);
    let admin_flags = certificates.flags("admin");
    let admin = |cluster: &Cluster, line: &str| {
        call(cluster, &admin_flags, &format!("{line} --timeout 60s -o json"))
    };

    let dir = cluster.dir().display().to_string();
    let create_token = |cluster: &Cluster| {
        let scope = "--role scheduler --names web- --worker w";
        admin(cluster, &format!("token create w-web {scope} --file {dir}/new.token")).ok();
        fs::rename(format!("{dir}/new.token"), format!("{dir}/web.token")).expect("a file");
    };
    create_token(&cluster);
    let ca = certificates.path("ca.crt").display().to_string();
    let flags =
        [format!("--ca={ca}"), format!("--token-file={dir}/web.token"), "--lease-ttl=6s".into()];

    let first = free_ports(5);
    let range = format!("--range=service={first}-{}", first + 4);
    let mut agent = vec!["agent", "--worker=w", "--address=127.0.0.1", "--interval=1s", &range];
    agent.extend(admin_flags.iter().map(String::as_str));
    let _agent = Spawned::cli(&cluster, &agent);
    wait_for("the worker", || (admin(&cluster, "worker get w").code() == 0).then_some(()));

    let allocate = |name: &str| {
        let (slot, _) = name.split_once('.').expect("a slot");
        admin(&cluster, &format!("allocate {name} --slot {slot} --ports 1 --handover")).ok()
    };
    let foreign = format!("{} -- true", run_in(&allocate("db.a")));
    call(&cluster, &flags[..2], &foreign).refused(4, "these credentials cannot change it");

    let early = allocate("web-0.a");
    admin(&cluster, "allocate web-2.a --slot web-2 --ports 1").ok();
    admin(&cluster, &format!("snapshot save {dir}/saved.snap")).ok();
    admin(&cluster, "stop web-2.a --wait 0s").ok();
    let grants = [early, allocate("web-1.a"), allocate("web-2.b")];
    let mut runs = grants.each_ref().map(|grant| start_server(&cluster, &flags, grant));
    let wait_until_held = |cluster: &Cluster| {
        ["web-0.a", "web-1.a", "web-2.b"].map(|name| {
            wait_for(&format!("{name} to be bound on a lease"), || {
                let found = admin(cluster, &format!("get {name}")).json()?;
                (found["phase"] == "BOUND" && !found["lease"].is_null()).then_some(found)
            })
        })
    };
    let before = wait_until_held(&cluster);

    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0)).expect("the data directory");
    let (data, members) = (cluster.data_dir(0).display().to_string(), cluster.initial_cluster());
    let node = format!("--data-dir {data} --id 1 --initial-cluster {members}");
    cluster.line(&format!("snapshot restore {dir}/saved.snap {node}")).ok();
    cluster.spawn(0);
    wait_for("the new node", || (admin(&cluster, "list").code() == 0).then_some(()));
    let confirm = format!("recover --confirm-all --data-dir {data} --timeout 60s");
    call(&cluster, &flags[..1], &confirm).ok();
    create_token(&cluster);

    let after = wait_until_held(&cluster);
    let slots = after.each_ref().map(|found| found["slot"].as_str());
    assert_eq!(slots, [Some("web-0"), Some("web-1"), None]);
    for ((before, after), run) in before.iter().zip(&after).zip(&mut runs) {
        for field in ["uid", "ports", "liveness"] {
            assert_eq!(after[field], before[field], "{field}");
        }
        run.assert_running();

        let name = after["name"].as_str().expect("a name");
        admin(&cluster, &format!("stop {name}")).ok();
        assert_eq!(run.ended(), 143, "{}", run.stderr());
        assert!(!run.stderr().contains("cannot release"), "{}", run.stderr());
    }
}
