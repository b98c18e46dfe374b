//! Data below the lowest feature level is refused, and stays usable for the version that can upgrade it.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use portwarden_storage::codec::{self, Ballot, Member, MembershipRecord, Payload, Position};
use portwarden_storage::{DataDir, LogRecord};

use crate::support::Cluster;
use crate::upgrade::{RELEASES, unpack};
use crate::wire::block_on;

const ADVICE: &str =
    "the data has feature level 2, this build needs at least 4; upgrade through version 0.2.0";

fn data_of_first_release() -> Cluster {
    unpack(&Path::new(RELEASES).join("refused/0.1.0.tar.gz"))
}

/// The content of a data directory. It lacks the files of sled, which rewrites them whenever it opens them.
#[derive(Debug, PartialEq)]
struct Content {
    identity: String,
    vote: Option<Ballot>,
    entries: Vec<LogRecord>,
    snapshots: Vec<(OsString, Vec<u8>)>,
}

fn content(dir: &Path) -> Content {
    let data = DataDir::open(dir, 1).expect("a data directory");
    let log = data.log().expect("a log");
    let first = log.bounds().0.map_or(0, |purged| purged.index + 1);
    let (vote, entries) = (log.vote(), log.read(first..u64::MAX, usize::MAX).expect("entries"));
    assert!(!entries.is_empty());
    drop(log);
    block_on(data.close());
    let files = fs::read_dir(dir.join("snapshots")).expect("a directory").flatten();
    let mut snapshots: Vec<_> =
        files.map(|file| (file.file_name(), fs::read(file.path()).expect("a file"))).collect();
    snapshots.sort();
    let identity = fs::read_to_string(dir.join("identity")).expect("a file");
    Content { identity, vote, entries, snapshots }
}

/// Checks that neither `serve` nor `recover` uses or changes the data directory.
fn assert_refused(mut cluster: Cluster) {
    let (dir, new) = (cluster.data_dir(0), cluster.dir().join("new"));
    let before = content(&dir);
    cluster.spawn(0);
    assert_eq!(cluster.ended(0), Some(1));
    let log = cluster.log(0);
    let error = log.lines().rfind(|line| line.starts_with("error: ")).unwrap_or_default();
    assert!(error.contains(ADVICE), "{log}");
    let recover = format!(
        "recover --from {} --data-dir {} --id 1 --initial-cluster 1=node-1:7701",
        dir.display(),
        new.display()
    );
    cluster.cli(&recover.split(' ').collect::<Vec<_>>()).refused(1, ADVICE);
    assert!(!new.exists());
    assert_eq!(content(&dir), before);
}

#[test]
fn snapshot_of_an_old_level_is_refused() {
    assert_refused(data_of_first_release());
}

/// A young cluster has no snapshot. Only its first entry has the level under which the others were applied.
#[test]
fn log_that_begins_at_an_old_level_is_refused() {
    let cluster = Cluster::prepare(1);
    let data = DataDir::open(&cluster.data_dir(0), 1).expect("a data directory");
    data.set_cluster_id("c").expect("an identity");
    data.snapshots().expect("a directory");
    let member = Member {
        cluster_id: "c".into(),
        peer: cluster.nodes[0].peer(),
        incarnation: data.incarnation().into(),
        begins_at_level: 2,
        ..Member::default()
    };
    let membership = MembershipRecord { configs: vec![[1].into()], nodes: [(1, member)].into() };
    let first = Position { term: 0, node: 1, index: 0 };
    let record = LogRecord::new(first, codec::encode_payload(&Payload::Membership(membership)));
    let log = data.log().expect("a log");
    log.append(vec![record], Box::new(|| ())).expect("an empty log");
    log.save_committed(Some(first));
    block_on(log.save_vote(Ballot { term: 1, node: 1, committed: true }));
    drop(log);
    block_on(data.close());
    assert_refused(cluster);
}

#[test]
fn backup_of_an_old_level_is_refused() {
    let cluster = data_of_first_release();
    let (file, new) = (cluster.dir().join("backup.snap"), cluster.dir().join("new"));
    let before = fs::read(&file).expect("the backup");
    let restore = format!("restore --data-dir {} --id 1 --initial-cluster 1=a:1", new.display());
    for line in ["inspect", &restore] {
        let line = format!("snapshot {line} {}", file.display());
        cluster.cli(&line.split(' ').collect::<Vec<_>>()).refused(2, ADVICE);
    }
    assert!(!new.exists());
    assert_eq!(fs::read(&file).expect("the backup"), before);
}
