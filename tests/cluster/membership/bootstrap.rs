//! Nodes bootstrap one cluster, in whichever order they start.

use portwarden_runner::members::{
    assert_one_cluster, first_peers, has_accepted, prepare_expected, spawn_expecting, spawn_three,
    wait_for_log,
};
use portwarden_runner::node::http_get;
use portwarden_runner::wait::wait_for;

#[test]
fn nodes_with_the_same_command_bootstrap_one_cluster_in_any_order() {
    for order in [[0, 1, 2], [2, 0, 1], [1, 2, 0]] {
        let mut cluster = prepare_expected(4);
        let list = first_peers(&cluster, 3);
        for at in &order[..2] {
            spawn_expecting(&mut cluster, *at, &list, None);
        }
        let missing = format!("waiting_for=\"{}: ", cluster.nodes[order[2]].peer());
        for at in &order[..2] {
            wait_for_log(&cluster, *at, &missing);
            let health = http_get(&cluster.nodes[*at].http(), "/healthz").expect("a response");
            assert!(health.starts_with("HTTP/1.1 200"), "{health}");
        }
        assert!((0..3).all(|at| !has_accepted(&cluster, at)));
        spawn_expecting(&mut cluster, order[2], &list, None);
        wait_for("the cluster", || {
            (cluster.cli(&["list", "--timeout", "5s"]).code() == 0).then_some(())
        });

        // The fourth node is not in the list. It joins with the same command.
        spawn_expecting(&mut cluster, 3, &list, None);
        assert_one_cluster(&cluster);
        let members = cluster.cli(&["member", "list", "-o", "json"]).ok();
        let ids: Vec<_> = members.as_array().expect("members").iter().map(|m| &m["id"]).collect();
        assert_eq!(ids, [1, 2, 3, 4]);

        cluster.kill_all();
        spawn_three(&mut cluster);
        cluster.cli(&["get", "a", "--timeout", "30s"]).ok();
    }
}
