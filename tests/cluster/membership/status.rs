//! `status --check` fails if its endpoints or members belong to two clusters.

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::text;
use portwarden_runner::members::start_joining;
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::tls::{Certificates, call_at, certify};
use portwarden_runner::wait::wait_for;

/// Waits until the check fails with one problem, which has this repair.
fn wait_for_two_clusters(cluster: &Cluster, endpoints: &str, repair: &str) {
    wait_for(&format!("two clusters in the status of {endpoints}"), || {
        let ran = cluster.cli_at(endpoints, &["status", "--check", "--members", "-o", "json"]);
        let problem = problems::only(&ran.json()?, Kind::TwoClusters)?;
        (ran.code() == 1 && text(&problem["advice"]).contains(repair)).then_some(())
    });
}

#[test]
fn status_reports_a_founder_that_has_founded_a_second_cluster() {
    let mut cluster = Cluster::start(1);
    for id in [2, 3] {
        start_joining(&mut cluster, id);
        cluster.line(&format!("member promote {id} --timeout 60s")).ok();
    }
    cluster.wait_until_healthy();

    cluster.kill(0);
    std::fs::remove_dir_all(cluster.data_dir(0)).expect("the data directory");
    // The founder exits if a member calls it before it has bootstrapped its new cluster.
    (1..3).for_each(|at| cluster.pause(at));
    cluster.spawn(0);
    cluster.cli_at(&cluster.nodes[0].client(), &["list", "--timeout", "60s"]).ok();
    (1..3).for_each(|at| cluster.resume(at));

    for endpoints in [cluster.endpoints(), cluster.nodes[0].client(), cluster.nodes[1].client()] {
        wait_for_two_clusters(&cluster, &endpoints, "`portwarden member remove 1`");
    }
}

#[test]
fn status_reports_endpoints_of_unrelated_clusters() {
    let (one, other) = (Cluster::start(1), Cluster::start(1));
    let endpoints = format!("{},{}", one.endpoints(), other.endpoints());
    wait_for_two_clusters(&one, &endpoints, "--endpoints");
}

#[test]
fn status_reports_an_endpoint_with_another_ca() {
    let certificates = [Certificates::new(), Certificates::new()];
    let [one, other] = certificates.each_ref().map(|certificates| {
        let mut cluster = Cluster::prepare(1);
        certify(&mut cluster, 0, certificates);
        cluster.spawn(0);
        cluster
    });

    let endpoints = format!("{},{}", one.endpoints(), other.endpoints());
    wait_for("the other cluster in the status", || {
        let ran = call_at(&endpoints, &certificates[0].flags("admin"), "status --check -o json");
        (ran.code() == 1 && problems::has(&ran.json()?, Kind::TwoClusters)).then_some(())
    });
}
