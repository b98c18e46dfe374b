//! Examples of the rules that begin with feature level 13. [`golden`](super::golden) records them,
//! and so keeps later releases from changing these rules. Each example starts with an empty table.

use std::sync::Arc;

use super::golden::Recording;
use super::*;

type Example = fn(&mut Recording);

pub(super) const EXAMPLES: &[(&str, Example)] = &[
    ("late settings", late_settings),
    ("inherited credentials", inherited_credentials),
    ("a conflict without a replacement", conflict_without_a_replacement),
    ("a rollback", rollback),
    ("the end of a fallback", end_of_a_fallback),
    ("a request behind a server", request_behind_a_server),
    ("the turn of a placeholder", turn_of_a_placeholder),
    ("a quota that servers fill", quota_that_servers_fill),
    ("shares that move at their quota", shares_that_move_at_their_quota),
    ("a deadline for the quota", deadline_for_the_quota),
    ("spread preemptions", spread_preemptions),
    ("a gang with vacancies", gang_with_vacancies),
    ("records of services", records_of_services),
    ("the life of ranks", life_of_ranks),
    ("a successor with more ranks", successor_with_more_ranks),
    ("preferred workers", preferred_workers),
];

const LEASE: LeaseId = LeaseId(1);

/// Grants [`LEASE`], and registers `w1`, `w2` and so on with these numbers of GPUs.
fn fleet(table: &mut Recording, gpus: &[usize]) {
    table.send(grant_lease(10_000));
    for (count, number) in gpus.iter().zip(1..) {
        let spec = spec(&[("service", 40000, 40009)], &vec![24; *count]);
        table.send(register(&format!("w{number}"), spec));
    }
}

fn anywhere(name: &str) -> Claim {
    claim(name, "any").select("", Policy::Binpack)
}

/// A server of `Reconcile`. Its name is `SLOT.VERSION`.
fn server(name: &str) -> Claim {
    let (slot, version) = name.split_once('.').unwrap();
    let labels = labels(&[(RECONCILED_LABEL, "llm"), ("version", version)]);
    Claim { slot: Some(instance(slot)), labels, ..anywhere(name) }
}

fn gpu_quota(gpus: u64) -> Command {
    set_quota(None, Quota { gpus: Some(gpus), ..Quota::default() })
}

fn with_agent(spec: WorkerSpec) -> WorkerSpec {
    WorkerSpec { identity: Some(booted("b1")), ..spec }
}

/// Replaces a server with a successor, and then ends it.
fn roll_out(table: &mut Recording, old: &str, new: Claim) {
    table.send(succeed(old, table.token(old), new, LEASE, 0));
    table.send(release(old, table.token(old)));
}

/// A repeated setting changes nothing, and neither does a copy that arrives after a later one.
/// A restore outdates all guards.
fn late_settings(table: &mut Recording) {
    let first = gpu_quota(4).guarded(Guard { call: 1, seen: 0 });
    table.send(first.clone());
    table.send(first.clone());
    table.send(gpu_quota(8).guarded(Guard { call: 2, seen: 0 }));
    table.send(gpu_quota(8).guarded(Guard { call: 2, seen: 1 }));
    table.send(first);

    table.state = table.state.restored(Millis(0));
    table.send(gpu_quota(2).guarded(Guard { call: 3, seen: 2 }));
    table.send(gpu_quota(2).guarded(Guard { call: 3, seen: table.state.recent_settings.last }));
}

/// One of two inherited tokens is confirmed.
fn inherited_credentials(table: &mut Recording) {
    for (name, byte) in [("a", 1), ("b", 2)] {
        let (principal, hash) = (caller(name, Role::Admin), [byte; 32]);
        table.send(Command::CreateAccessToken {
            principal,
            hash,
            expires_at: None,
            bootstrap: false,
        });
    }
    table.state = table.state.clone().with_unconfirmed_credentials(false);

    for name in ["a", "unknown"] {
        table.send(Command::ConfirmCredentials { names: Some(vec![name.into()]) });
    }
}

/// The instance has no handle, so it keeps its GPU.
fn conflict_without_a_replacement(table: &mut Recording) {
    table.send(register("w1", with_agent(spec(&[("service", 40000, 40000)], &[24]))));
    table.send(allocate(&[anywhere("a").count(1).gpus_alone(1)]));
    table.send(report("a", table.token("a"), 0, 40000));
    table.send(allocate(&[anywhere("b").gpus_alone(1)]));
}

/// The second version needs one of the two GPUs of the first, while a job waits.
fn shrink_beside_a_job(table: &mut Recording) {
    fleet(table, &[2]);
    table.send(allocate(&[server("llm.v1").gpus_alone(2)]));
    table.send(submit(&[anywhere("job").gpus_alone(1)], waiting(LEASE)));
    roll_out(table, "llm.v1", server("llm.v2").gpus_alone(1));
}

fn rollback(table: &mut Recording) {
    shrink_beside_a_job(table);
    table.send(release("llm.v2", table.token("llm.v2")));
    table
        .send(allocate(&[Claim { name: instance("llm.again"), ..server("llm.v1") }.gpus_alone(2)]));
}

fn end_of_a_fallback(table: &mut Recording) {
    shrink_beside_a_job(table);
    table.wait_minutes(29);
    table.wait_minutes(1);
}

/// The large request reserves nothing, so a later job gets the free GPU.
fn request_behind_a_server(table: &mut Recording) {
    fleet(table, &[2]);
    table.send(allocate(&[server("llm.v1").gpus_alone(1)]));
    let urgent = RequestOptions { priority: 1, ..waiting(LEASE) };
    table.send(submit(&[anywhere("large").gpus_alone(2)], urgent));
    table.send(allocate(&[anywhere("job").gpus_alone(1)]));
}

/// No successor takes the place, so a job gets it after two minutes.
fn turn_of_a_placeholder(table: &mut Recording) {
    fleet(table, &[2]);
    table.send(allocate(&[server("llm.v1").gpus_alone(1)]));
    let placeholder =
        with(waiting(LEASE), |options| options.extensions.is_placeholder = Some(true));
    table.send(submit(&[server("next.v2").gpus_alone(1)], placeholder));
    table.send(submit(&[anywhere("job").gpus_alone(1)], waiting(LEASE)));
    table.wait_minutes(1);
    table.wait_minutes(1);
}

/// A request that cannot fit beside its owner's server delays no smaller one.
fn quota_that_servers_fill(table: &mut Recording) {
    fleet(table, &[8]);
    table.send(gpu_quota(6));
    table.send(allocate(&[server("first.v1").gpus_alone(4)]));
    table.send(submit(&[server("second.v1").gpus_alone(4)], waiting(LEASE)));
    table.send(allocate(&[anywhere("job").gpus_alone(1)]));
}

fn shares_that_move_at_their_quota(table: &mut Recording) {
    fleet(table, &[1, 2]);
    table.send(gpu_quota(1));
    for name in ["first.v1", "second.v1"] {
        table.send(allocate(&[server(name).gpu_gib(1, 10)]));
    }
    table.send(phase("w1", WorkerPhase::Draining));
    roll_out(table, "first.v1", server("first.v2").gpu_gib(1, 10));
    roll_out(table, "second.v1", server("second.v2").gpu_gib(1, 10));
}

/// The worker of a replaced server returns, and the server is evicted after an hour.
fn deadline_for_the_quota(table: &mut Recording) {
    table.send(register("w1", with_agent(spec(&[], &[24]))));
    table.send(gpu_quota(1));
    table.send(allocate(&[server("llm.v1").gpus_alone(1)]));
    table.send(register("w2", spec(&[], &[24])));
    table.send(lose("w1"));
    table.send(allocate(&[server("llm.v2").gpus_alone(1)]));
    table.send(find("w1"));
    table.wait_minutes(59);
    table.wait_minutes(2);
}

/// The second server preempts on the other worker, although that stops a larger job.
fn spread_preemptions(table: &mut Recording) {
    fleet(table, &[2, 2]);
    let preemptible = RequestOptions { preemptible: true, ..RequestOptions::default() };
    for (name, worker, gpus) in [("a", "w1", 1), ("b", "w1", 1), ("c", "w2", 2)] {
        table.send(submit(&[claim(name, worker).gpus_alone(gpus)], preemptible));
    }

    let spread = |name| server(name).select("", Policy::Spread).gpus_alone(1);
    table.send(submit(&[spread("first.v1")], waiting(LEASE)));
    table.send(release("b", table.token("b")));
    table.send(submit(&[spread("second.v1")], waiting(LEASE)));
}

/// A gang has lost a machine. It gets the place of its other member, and a third machine.
fn gang_with_vacancies(table: &mut Recording) {
    let member = |slot, name| Claim {
        slot: Some(instance(slot)),
        distinct_worker: true,
        ..anywhere(name).gpus_alone(1)
    };
    fleet(table, &[1, 1, 1]);
    table.send(allocate(&[member("a", "a.old"), member("b", "b.old")]));
    table.send(phase("w2", WorkerPhase::Cordoned));
    for name in ["a.old", "b.old"] {
        table.send(release(name, table.token(name)));
    }
    table.send(allocate(&[member("a", "a.new"), member("b", "b.new")]));
}

/// The servers of two services crash. One service is then deleted.
fn records_of_services(table: &mut Recording) {
    fleet(table, &[0]);
    for (name, service) in [("api-3fa9c1-0.a", "api"), ("web-3fa9c1-0.a", "web")] {
        let labels = labels(&[(RECONCILED_LABEL, service)]);
        table.send(allocate(&[Claim {
            labels,
            holder: Holder::Handover,
            ..anywhere(name).count(1)
        }]));
        table.send(collect(name, table.token(name), LEASE, 7));
        table.send(release_exited(name, table.token(name), 137));
    }
    table.send(for_good(stop("web-3fa9c1", Token(0), "")));
}

/// The ports of a rank become final. Its end stops the other rank, and both keep their places.
fn life_of_ranks(table: &mut Recording) {
    let first = Claim { holder: Holder::Handover, ..server("llm.v1").count(1).gpus_alone(1) };
    fleet(table, &[1, 1]);
    table.send(allocate(&ranks(with_ranks(first, 2))));

    let token = table.token("llm.v1");
    table.send(collect("llm.v1", token, LEASE, 7));
    table.send(collect_rank("llm.v1", token, LEASE, false));
    table.send(report("llm.v1", token, 0, 40000));
    table.send(collect_rank("llm.v1", token, LEASE, true));
    table.send(report("llm.v1", token, 0, 40001));

    table.send(release("llm.v1", token));
    table.send(allocate(&[anywhere("job").gpus_alone(1)]));
}

/// The successor gets a place for each rank, before a job that waits.
fn successor_with_more_ranks(table: &mut Recording) {
    fleet(table, &[1, 1, 1]);
    table.send(allocate(&ranks(with_ranks(server("llm.v1").gpus_alone(1), 2))));

    let token = table.token("llm.v1");
    let successor = |nodes| with_ranks(server("llm.v2").gpus_alone(1), nodes);
    table.send(succeed("llm.v1", token, successor(4), LEASE, 0));
    table.send(succeed("llm.v1", token, successor(3), LEASE, 0));
    table.send(submit(&[anywhere("job").gpus_alone(1)], waiting(LEASE)));
    table.send(release("llm.v1", token));
    table.send(release("llm.rank1.v1", token));
}

/// Two servers fill the preferred worker, and only the third goes elsewhere.
fn preferred_workers(table: &mut Recording) {
    fleet(table, &[4, 2]);
    for name in ["first.v1", "second.v1", "third.v1"] {
        let mut claim = server(name).select("", Policy::Spread).gpus_alone(1);
        claim.extensions.prefer = Some(Arc::from([worker("w2")]));
        table.send(allocate(&[claim]));
    }
}
