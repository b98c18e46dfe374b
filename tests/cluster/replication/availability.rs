//! `status` warns of a cluster that tolerates no failure.

use portwarden_runner::cluster::Cluster;

#[test]
fn status_notes_that_two_voters_tolerate_no_failure() {
    let status = Cluster::start(2).cli(&["status", "-o", "json"]).ok();
    assert!(status["notes"].to_string().contains("two voters tolerate no failure"), "{status}");
}
