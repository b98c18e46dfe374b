//! `portwarden resolve`. `tests/recipes` tests it with nginx.

use std::fs;

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::port;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Allocates the ports `http` and `admin` with the label `app=llm`. Returns the number of the
/// first.
fn allocate(cluster: &Cluster, name: &str, flags: &str) -> u16 {
    let claim = "--worker w --label app=llm --port http=any --port admin=any";
    port(&cluster.cli(&words(&format!("allocate {name} {claim} {flags}"))).ok())
}

fn cluster_with_worker() -> Cluster {
    let cluster = Cluster::start(1);
    cluster.cli(&words("worker register w --address gpu1 --range s=40000-40009")).ok();
    cluster
}

#[test]
fn only_discoverable_instances_are_printed() {
    let cluster = cluster_with_worker();
    let resolve = |flags: &str| cluster.cli(&words(&format!("resolve {flags}")));
    let mut waiting = Spawned::cli(&cluster, &words("resolve a --wait"));
    let other = allocate(&cluster, "ab", "--bound -o json");
    resolve("a").refused(3, "there is no allocation a");
    let own = allocate(&cluster, "a", "-o json");
    resolve("a").refused(3, "a is not ready yet");
    resolve("a --wait --timeout 100ms").refused(6, "within --timeout 100ms");
    let token = cluster.cli(&words("get a -o json")).ok()["token"].to_string();
    cluster.cli(&["confirm", "a", "--token", &token]).ok();
    assert_eq!((waiting.ended(), waiting.stdout()), (0, format!("gpu1:{own}\n")));
    let both = format!("gpu1:{}\ngpu1:{}\n", own + 1, other + 1);
    assert_eq!(resolve("--selector app=llm --port admin").stdout(), both);
    assert_eq!(resolve("ab -o json").ok()[0]["port"], other);
    assert_eq!(resolve("--selector app=llm --port admin --owner @anonymous").stdout(), both);
    resolve("--selector app=llm --owner unix:bob").refused(3, "no BOUND instance of unix:bob");
    assert_eq!(resolve("--selector app=llm --prefix ab").stdout(), format!("gpu1:{other}\n"));
    resolve("a --owner unix:bob").refused(3, "a belongs to @anonymous");
    resolve("a --port grpc").refused(3, "a lacks a port named grpc");
    resolve("--selector app=web").refused(3, "matches app=web");
    cluster.cli(&words("stop a --wait 0s")).ok();
    resolve("a").refused(3, "a was asked to stop");
}

#[test]
fn file_follows_the_instances_and_survives_an_outage() {
    let mut cluster = cluster_with_worker();
    let dir = cluster.dir().to_path_buf();
    let file = |name: &str| dir.join(name).display().to_string();
    let (template, to, log, gate) = (file("template"), file("to"), file("log"), file("gate"));
    let flags = format!("resolve --timeout 2s --selector app=llm --template {template} --to {to}");
    fs::write(&template, "{% for i in instance %}{% endfor %}").expect("a directory");
    cluster.cli(&words(&flags)).refused(2, "undefined");
    fs::write(&template, "[{{ instances | map(attribute='name') | join(' ') }}]\n")
        .expect("a directory");
    // The command logs each version of the file, and fails until `gate` exists.
    let script = format!("test -e {gate} && cat {to} >> {log}");
    let flags = [words(&flags), vec!["--", "sh", "-c", &script]].concat();
    let wait_for_log = |expected: &str| {
        wait_for(expected, || fs::read_to_string(&log).ok().filter(|log| log == expected));
    };

    allocate(&cluster, "a", "--bound -o json");
    let mut first = Spawned::cli(&cluster, &flags);
    first.wait_for_stderr("sh failed with exit status: 1");
    fs::write(&gate, "").expect("a directory");
    wait_for_log("[a]\n");

    cluster.kill(0);
    let second = Spawned::cli(&cluster, &flags);
    for resolve in [&first, &second] {
        resolve.wait_for_stderr("cannot read the instances");
    }
    drop(second);
    assert_eq!(fs::read_to_string(&to).expect("the file"), "[a]\n");
    cluster.spawn(0);
    cluster.wait_until_healthy();

    allocate(&cluster, "b", "--bound -o json");
    wait_for_log("[a]\n[a b]\n");
    cluster.cli(&words("stop a --wait 0s")).ok();
    wait_for_log("[a]\n[a b]\n[b]\n");
    cluster.cli(&words("release b --force --reason done")).ok();
    wait_for_log("[a]\n[a b]\n[b]\n[]\n");
    assert_eq!(first.terminate(), 0);
}
