//! The order of a long queue survives changes of the leader.

use std::collections::VecDeque;

use portwarden_runner::queue::{Job, Site};
use portwarden_runner::tls;
use portwarden_runner::tls::Certificates;
use portwarden_runner::wait::wait_for;
use serde_json::Value;

#[test]
fn three_users_take_turns_while_the_leader_is_killed() {
    const USERS: [&str; 3] = ["alice", "bob", "carol"];
    let certificates = Certificates::new();
    USERS.iter().for_each(|user| certificates.create(&format!("client {user} --role scheduler")));
    let mut site = Site::new(tls::cluster(&certificates), Some(certificates));
    site.cli("admin", "allocate first --worker w --gpus 4 --bound").ok();
    let submit = |user, i| site.submit(user, &format!("{user}-{i}"), "--gpus 1 --lease-ttl 10m");
    let mut jobs = USERS.map(|user| (0..20).map(|i| submit(user, i)).collect::<VecDeque<_>>());
    let turns = (0..60).map(|turn| jobs[turn % 3].pop_front().expect("a job"));
    let jobs: Vec<Job> = turns.collect();
    let names: Vec<_> = jobs.iter().map(|job| job.name.clone()).collect();
    site.wait_for_queue(&names.iter().map(String::as_str).collect::<Vec<_>>());

    site.cli("admin", "release first --force").ok();
    // The first four jobs start at the same time.
    let mut starts = site.starts(4);
    starts.sort_by_key(|(name, _)| names.iter().position(|other| other == name));
    let mut gpus: Vec<_> = starts.iter().map(|(_, gpus)| gpus.clone()).collect();
    gpus.sort();
    assert_eq!(gpus, ["0", "1", "2", "3"]);
    for (turn, job) in jobs.into_iter().enumerate() {
        let leader = [15, 35].contains(&turn).then(|| {
            let status = || site.cli("admin", "status -o json").json()?["leader"].as_u64();
            wait_for("a leader", status) as usize - 1
        });
        leader.inspect(|leader| site.cluster.kill(*leader));
        assert_eq!(starts[turn].0, job.name);
        job.finish();
        if turn + 4 < names.len() {
            starts.push(site.starts(turn + 5).swap_remove(turn + 4));
            assert_eq!(starts[turn + 4].1, starts[turn].1, "only this GPU was free");
        }
        leader.inspect(|leader| site.cluster.spawn(*leader));
    }
    assert_eq!(site.starts(60).len(), 60);
    assert_eq!(site.cli("admin", "list -o json").ok(), Value::Array(Vec::new()));
}
