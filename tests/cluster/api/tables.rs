//! The tables that commands print for people, on a machine with eight GPUs and with long names.

use portwarden_runner::cluster::Cluster;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;

const WORKER: &str = "gpu-node-17.cluster.example.org";
const SERVER: &str = "llama-3-1-70b-instruct-production-eu-west-replica-12";
const ENDED: &str = "pretrain-resnet152-lr0.001-batch256-seed42";
const WAITING: &str = "finetune-mistral-7b-support-tickets-2026";

#[test]
fn default_tables_fit_into_100_columns_and_keep_names_whole() {
    let cluster = Cluster::start(1);
    let show = |line: &str| {
        let ran = cluster.cli(&line.split(' ').collect::<Vec<_>>());
        ran.ok();
        let text = ran.stdout();
        let fits = text.lines().all(|line| line.chars().count() <= 100);
        assert!(fits || line.ends_with("-o wide"), "{line}:\n{text}");
        text
    };
    let gpus = " --gpu memory=81559MiB,model=NVIDIA-H100-SXM5-80GB-HBM3".repeat(8);
    show(&format!(
        "worker register {WORKER} --address {WORKER} --range service=40000-40063 --range \
         ray=41000-41999 --label topology.example.org/zone=eu-west-1a --gpu-link NV18=0-7{gpus}"
    ));
    show(&format!("allocate {ENDED} --gpus 8 --ports 8"));
    show(&format!(
        "release {ENDED} --force --reason the-driver-has-to-be-updated-before-the-weekend"
    ));
    let ports = "--port http=any --port metrics=any --port grpc=any --contiguous workers=4";
    show(&format!(
        "allocate {SERVER} --gpus 4 --gpu-memory 70GB {ports} --label model=llama-3-1-70b"
    ));
    show(&format!("worker quarantine {WORKER} --gpu 7 --reason {}", "memory-errors-".repeat(5)));
    show(
        "quota set @computer-vision-research --gpus 128 --gpu-memory 10TiB --ports 1000 \
         --max-waiting 1000",
    );
    show(
        "quota team @computer-vision-research unix:maximilian.mustermann \
         unix:alexandra.papadopoulos",
    );
    show("lease grant --ttl 1d");
    let long = format!("{SERVER}-canary");
    let granted = show(&format!("allocate {long} --port http=40050 --port metrics=40051"));
    assert!(granted.contains(&format!("{WORKER}  http=40050,metrics=40051")), "{granted}");
    assert!(show("list").contains("http=40050,metrics=40051"));
    show(&format!("release {long} --force --reason done"));
    assert!(show("status").contains("free GPUs:    3 of 8\n"));
    let _waiter = Spawned::cli(&cluster, &["allocate", WAITING, "--gpus", "7", "--wait", "3d"]);
    wait_for("the waiting request", || show("queue").contains(WAITING).then_some(()));

    for (line, expected) in [
        ("list", SERVER),
        ("list -o wide", "metrics=40013,grpc=40014,workers=40008-40011"),
        (&format!("get {SERVER}"), WORKER),
        ("history", ENDED),
        ("history", "DURATION"),
        ("history --sum worker", WORKER),
        ("gpus --all", SERVER),
        ("gpus --all", WAITING),
        ("worker list", WORKER),
        ("worker list", "3 of 8"),
        (&format!("worker get {WORKER}"), SERVER),
        (&format!("explain {ENDED} --gpus 2"), WORKER),
        (&format!("explain {ENDED} --gpus 8"), WORKER),
        ("quota list", "@computer-vision-research"),
        ("lease list", "1d"),
        ("member list", "leader"),
        // The other three GPUs are reserved for the waiting request.
        ("status", "free GPUs:    0 of 8\nallocations:  1\nwaiting:      1\n"),
        (&format!("worker drain {WORKER}"), SERVER),
        // A draining worker grants nothing.
        ("status", "free GPUs:    0 of 8\n"),
    ] {
        let text = show(line);
        assert!(text.contains(expected), "{line} lacks {expected:?}:\n{text}");
    }
}

#[test]
fn queue_shows_an_ordinary_reason_in_its_column() {
    let cluster = Cluster::start(1);
    cluster.worker("gpu1", 40_063);
    cluster.cli(&["allocate", "embeddings-server", "--gpus", "1"]).ok();
    let _waiter = Spawned::cli(&cluster, &["allocate", "train-7", "--gpus", "1", "--wait", "3d"]);
    let queue = wait_for("the reason", || {
        Some(cluster.cli(&["queue"]).stdout()).filter(|text| text.contains("waits for"))
    });
    let column_of = |text| queue.lines().find_map(|line| line.find(text));
    assert_eq!(column_of("waits for"), column_of("REASON"), "{queue}");
}
