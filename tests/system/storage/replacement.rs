//! `status` reports a returning node of a replaced cluster, although its CA differs.

use portwarden_runner::up::{UpHost, first, join};
use portwarden_runner::wait::wait_for;

#[test]
fn replaced_node_with_another_ca_is_reported() {
    let hosts = UpHost::network(3);
    let (_first, token) = first(&hosts[0]);
    // The key of a joining machine is in the membership at once, and that of the first one only
    // after a moment.
    let _joined = hosts[2].up_with(&join(&hosts[2], 3, "10.65.0.1", &token));
    let backup = hosts[0].files.dir().join("backup").display().to_string();
    hosts[0].cli(&["snapshot", "save", &backup]).ok();
    let restore = format!("up --address 10.65.0.2 --worker w2 --restore {backup} --replace");
    hosts[1].cli(&restore.split(' ').collect::<Vec<_>>()).refused(4, "may still run");
    let _new = hosts[1].up_with(&format!("{restore} --force"));
    wait_for("the old node in the status", || {
        let status = hosts[1].cli(&["status", "-o", "json"]).stdout();
        status.contains("is running at 10.65.0.3:7701").then_some(())
    });
}
