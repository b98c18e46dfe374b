//! The threads that write backups. Failpoints are global, so [`FailScenario`] runs these tests one
//! at a time.

use fail::FailScenario;
use portwarden_grpc::testing::TestNode;
use portwarden_runner::wire::block_on;
use portwarden_server::CallError;

/// If the stream ended without an error, the client would take an incomplete backup for a complete
/// one.
#[test]
fn failed_backup_ends_with_an_error() {
    let _failpoints = FailScenario::setup();
    block_on(async {
        let node = TestNode::start().await.node;
        fail::cfg("backup-write", "panic").unwrap();
        let (_, mut pieces) = node.backup(None).unwrap();
        let mut whole = None;
        while let Some(piece) = pieces.recv().await {
            whole = Some(piece.is_ok());
        }
        assert_eq!(whole, Some(false));
    });
}

/// Each backup needs a thread and a copy of the table. So the number of concurrent backups is
/// limited, or slow readers would use up the threads.
#[test]
fn fifth_concurrent_backup_is_refused() {
    let _failpoints = FailScenario::setup();
    block_on(async {
        let node = TestNode::start().await.node;
        fail::cfg("backup-write", "pause").unwrap();
        let mut begun = Vec::new();
        let refused = loop {
            match node.backup(None) {
                Ok((_, pieces)) => begun.push(pieces),
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, CallError::Overloaded { .. }), "{refused:?}");
        assert_eq!(begun.len(), 4);
        fail::remove("backup-write");
        for mut pieces in begun {
            while let Some(piece) = pieces.recv().await {
                piece.unwrap();
            }
        }
        node.backup(None).unwrap();
    });
}
