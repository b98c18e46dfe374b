//! The gRPC API, called without the client library. Every request must have the same result on the
//! leader and on the followers, which forward it.

use std::cell::Cell;
use std::collections::BTreeSet;

use portwarden_proto::v1::batch_command::Command;
use portwarden_proto::v1::batch_result::Answer;
use portwarden_proto::v1::claim::Placement;
use portwarden_proto::v1::port_request::Ports;
use portwarden_proto::{DOMAIN, Reason, v1};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;
use portwarden_runner::wait::wait_for;
use portwarden_runner::wire::{
    NodeClient, block_on, claim, details, ports, reason, refused, spec, violation,
};
use tonic::Code;

/// Calls every method on every node. Each change must increase the revision.
#[test]
fn every_node_serves_every_method() {
    let cluster = Cluster::start(3);
    block_on(async {
        let last = Cell::new(0);
        let assert_increases = |revision: u64| {
            let last = last.replace(revision);
            assert!(revision > last, "revision {revision} after {last}");
        };
        for (at, mut client) in NodeClient::all(&cluster).into_iter().enumerate() {
            let worker = format!("w{at}");
            let register = v1::RegisterRequest { name: worker.clone(), spec: Some(spec(40_063)) };
            let answer = client.workers.register(register.clone()).await.unwrap().into_inner();
            assert_increases(answer.revision);
            let again = client.workers.register(register).await.unwrap().into_inner();
            assert_eq!(again, answer, "a repeat changes nothing");
            let labelled = v1::WorkerSpec {
                labels: [("zone".to_string(), worker.clone())].into(),
                ..v1::WorkerSpec::default()
            };
            let (name, fields) = (worker.clone(), vec!["labels".to_string()]);
            let update = v1::UpdateRequest { name, spec: Some(labelled), fields };
            let updated = client.workers.update(update).await.unwrap().into_inner();
            assert_increases(updated.revision);
            assert_eq!(updated.worker.unwrap().spec.unwrap().ranges, spec(40_063).ranges);
            for phase in
                [v1::WorkerPhase::Cordoned, v1::WorkerPhase::Draining, v1::WorkerPhase::Ready]
            {
                let set = v1::SetPhaseRequest { name: worker.clone(), phase: phase.into() };
                let set = client.workers.set_phase(set).await.unwrap().into_inner();
                assert_eq!(set.worker.unwrap().phase(), phase);
                assert_increases(set.revision);
            }
            let quarantine = v1::QuarantineRequest {
                worker: worker.clone(),
                ports: vec![40_050],
                reason: "sshd".into(),
                ..Default::default()
            };
            let held = client.workers.quarantine(quarantine).await.unwrap().into_inner();
            assert_increases(held.revision);
            let shown = &held.worker.unwrap().ranges[0];
            assert_eq!((shown.quarantined[0].number, shown.free), (40_050, 63));
            let lift = v1::LiftQuarantineRequest {
                worker: worker.clone(),
                ports: vec![40_050],
                ..Default::default()
            };
            let lifted = client.workers.lift_quarantine(lift).await.unwrap().into_inner();
            assert_increases(lifted.revision);

            let name = format!("i{at}");
            let mut wanted = claim(&name, &worker, 2);
            wanted.placement = Some(Placement::Select(v1::Selection {
                selector: format!("zone={worker}"),
                policy: v1::Policy::Spread.into(),
            }));
            wanted.gpus = Some(v1::GpuRequest {
                count: 1,
                indexes: vec![],
                share: Some(v1::gpu_request::Share::Exclusive(true)),
                ..Default::default()
            });
            let request = v1::AllocateRequest { claims: vec![wanted], ..Default::default() };
            let granted = client.allocator.allocate(request.clone()).await.unwrap().into_inner();
            assert_increases(granted.revision);
            assert!(!granted.repeated_request);
            let allocation = granted.allocations[0].clone();
            assert_eq!(
                (allocation.token, allocation.version),
                (granted.revision, granted.revision)
            );
            assert_eq!(allocation.phase(), v1::Phase::Reserved);
            assert_eq!(
                (allocation.worker.as_str(), allocation.address.as_str()),
                (worker.as_str(), "127.0.0.1")
            );
            assert!(allocation.gpus[0].exclusive);
            let repeated = client.allocator.allocate(request).await.unwrap().into_inner();
            assert!(repeated.repeated_request);
            assert_eq!(repeated.allocations[0], allocation);

            let token = allocation.token;
            let confirm = v1::ConfirmRequest {
                name: name.clone(),
                token,
                version: allocation.version,
                ..Default::default()
            };
            let confirmed = client.allocator.confirm(confirm).await.unwrap().into_inner();
            assert_increases(confirmed.revision);
            let bound = confirmed.allocation.unwrap();
            assert_eq!((bound.phase(), bound.token), (v1::Phase::Bound, token));
            assert_eq!(bound.version, confirmed.revision);

            let port = bound.ports[0].number;
            let report = v1::ReportConflictRequest {
                name: name.clone(),
                token,
                version: bound.version,
                port,
                ..Default::default()
            };
            let swapped =
                client.allocator.report_conflict(report.clone()).await.unwrap().into_inner();
            assert_increases(swapped.revision);
            assert!(!swapped.reclaimed);
            let now = swapped.allocation.clone().unwrap();
            assert_eq!((now.swaps, now.phase(), now.token), (1, v1::Phase::Reserved, token));
            assert!(now.ports.iter().all(|p| p.number != port), "{now:?}");
            let retried = client.allocator.report_conflict(report).await.unwrap().into_inner();
            assert_eq!(retried.allocation, swapped.allocation, "a retry returns the last swap");

            let get = v1::GetRequest { name: name.clone(), read: None };
            assert_eq!(
                client.allocator.get(get).await.unwrap().into_inner().allocation,
                Some(now.clone())
            );
            let get = v1::GetWorkerRequest { name: worker.clone(), read: None };
            let seen = client.workers.get(get).await.unwrap().into_inner().worker.unwrap();
            assert_eq!(
                (seen.allocations, seen.ranges[0].held, seen.ranges[0].quarantined_count),
                (1, 2, 1)
            );
            let list = v1::ListRequest { worker: worker.clone(), ..v1::ListRequest::default() };
            assert_eq!(client.allocator.list(list).await.unwrap().into_inner().allocations, [now]);
            let workers = client.workers.list(v1::ListWorkersRequest::default()).await.unwrap();
            assert_eq!(workers.into_inner().workers.len(), 1);

            let released = client.release(&name, token).await.unwrap();
            assert_increases(released.revision);
            assert!(released.released && released.allocation.is_some());
            let again = client.release(&name, token).await.unwrap();
            assert!(!again.released && again.allocation.is_none());

            // The allocation of this uid has ended, so a late copy of its request is refused.
            let late =
                refused(Code::FailedPrecondition, client.allocate(claim(&name, &worker, 1)).await);
            assert_eq!(reason(&late), Some(Reason::UidExpired));
            let next = v1::Claim { uid: "next".into(), ..claim(&name, &worker, 1) };
            client.allocate(next).await.unwrap();
            let force = v1::Force { reason: "an operator's".into() };
            let authority = Some(v1::release_request::Authority::Force(force));
            let forced = v1::ReleaseRequest { name: name.clone(), authority, ..Default::default() };
            assert!(client.allocator.release(forced).await.unwrap().into_inner().released);
            let spare = v1::RegisterRequest { name: "spare".into(), spec: Some(spec(40_001)) };
            client.workers.register(spare).await.unwrap();
            for removed in [true, false] {
                let remove = v1::RemoveRequest { name: "spare".into(), force: None };
                assert_eq!(
                    client.workers.remove(remove).await.unwrap().into_inner().removed,
                    removed
                );
            }
            let remove = v1::RemoveRequest { name: worker, force: None };
            assert_increases(client.workers.remove(remove).await.unwrap().into_inner().revision);

            let status = client.cluster.status(v1::StatusRequest {}).await.unwrap().into_inner();
            assert_eq!(status.node, cluster.nodes[at].id);
            assert_eq!(status.members.len(), 3);
            let members =
                client.cluster.list_members(v1::ListMembersRequest::default()).await.unwrap();
            assert_eq!(members.into_inner().members.len(), 3);
        }
    });
}

/// An error that the leader returns must reach the client unchanged through a follower: code,
/// message and details.
#[test]
fn errors_are_the_same_through_every_node() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_003);
    block_on(async {
        let mut clients = NodeClient::all(&cluster);
        let owned = v1::WorkerSpec {
            gpus: vec![v1::GpuSpec {
                uuid: "GPU-1".into(),
                memory_bytes: 1 << 30,
                ..Default::default()
            }],
            ..spec(40_063)
        };
        let register = |name: &str, spec: &v1::WorkerSpec| v1::RegisterRequest {
            name: name.into(),
            spec: Some(spec.clone()),
        };
        clients[0].workers.register(register("owner", &owned)).await.unwrap();
        let held = clients[0].allocate(claim("held", "w", 2)).await.unwrap();

        let mut replies = Vec::new();
        for client in &mut clients {
            let mut statuses = Vec::new();

            let rival = v1::Claim { uid: "rival".into(), ..claim("held", "w", 2) };
            let status = refused(Code::AlreadyExists, client.allocate(rival).await);
            let info = details(&status).error_info().unwrap().clone();
            assert_eq!((info.reason.as_str(), info.domain.as_str()), ("NAME_TAKEN", DOMAIN));
            let fact = |key: &str| info.metadata[key].as_str();
            assert_eq!((fact("worker"), fact("uid")), ("w", "held-uid"));
            assert_eq!(
                (fact("token"), fact("difference")),
                (held.token.to_string().as_str(), "uid")
            );
            let resource = details(&status).resource_info().unwrap().clone();
            assert_eq!(
                (resource.resource_type.as_str(), resource.resource_name.as_str()),
                ("allocation", "held")
            );
            statuses.push(status);

            let status =
                refused(Code::ResourceExhausted, client.allocate(claim("big", "w", 3)).await);
            assert_eq!(reason(&status), Some(Reason::Capacity));
            let info = details(&status).error_info().unwrap().clone();
            let fact = |key: &str| info.metadata[key].as_str();
            assert_eq!((fact("worker"), fact("range"), fact("claim")), ("w", "service", "big"));
            assert_eq!((fact("wanted"), fact("free")), ("3", "2"));
            assert!(
                status.message().contains("held"),
                "the message must name the holder: {status:?}"
            );
            statuses.push(status);

            for (answer, kind, name) in [
                (client.allocate(claim("x", "nowhere", 1)).await.map(|_| ()), "worker", "nowhere"),
                (
                    client
                        .allocator
                        .get(v1::GetRequest { name: "nobody".into(), read: None })
                        .await
                        .map(|_| ()),
                    "allocation",
                    "nobody",
                ),
            ] {
                let status = refused(Code::NotFound, answer);
                let resource = details(&status).resource_info().unwrap().clone();
                assert_eq!(
                    (resource.resource_type.as_str(), resource.resource_name.as_str()),
                    (kind, name)
                );
                statuses.push(status);
            }

            let status = refused(Code::FailedPrecondition, client.release("held", 1).await);
            let broken = details(&status).precondition_failure().unwrap().clone();
            assert_eq!(
                (broken.violations[0].r#type.as_str(), broken.violations[0].subject.as_str()),
                ("TOKEN", "held")
            );
            statuses.push(status);

            let confirm = v1::ConfirmRequest {
                name: "held".into(),
                token: held.token,
                version: 1,
                ..Default::default()
            };
            let status = refused(Code::FailedPrecondition, client.allocator.confirm(confirm).await);
            let broken = details(&status).precondition_failure().unwrap().clone();
            assert_eq!(broken.violations[0].r#type, "VERSION");
            statuses.push(status);

            let thief = client.workers.register(register("thief", &owned)).await;
            let status = refused(Code::AlreadyExists, thief);
            assert_eq!(reason(&status), Some(Reason::IdentityTaken));
            assert_eq!(details(&status).resource_info().unwrap().owner, "owner");
            statuses.push(status);

            let remove = v1::RemoveRequest { name: "w".into(), force: None };
            let status = refused(Code::FailedPrecondition, client.workers.remove(remove).await);
            assert_eq!(
                details(&status).precondition_failure().unwrap().violations[0].r#type,
                "WORKER_IN_USE"
            );
            statuses.push(status);

            let mut bad = claim("x", "w", 1);
            bad.ports.push(ports(Ports::Specific(65_536)));
            let (field, text) = violation(client.allocate(bad).await);
            assert_eq!(field, "claims[0].ports[1].specific");
            assert_eq!(text, "\"65536\" must be 1 to 65535");
            let (field, _) = violation(client.allocate(claim("a b", "w", 1)).await);
            assert_eq!(field, "claims[0].name");
            let gang = (0..65).map(|i| claim(&format!("g{i}"), "w", 1)).collect();
            let gang = v1::AllocateRequest { claims: gang, ..Default::default() };
            let (field, text) = violation(client.allocator.allocate(gang).await);
            assert_eq!(
                (field.as_str(), text.as_str()),
                ("claims", "\"65\" must be 1 to 64 claims")
            );
            let read = Some(v1::ReadOptions { stale: false, min_revision: 1 });
            let get = v1::GetRequest { name: "held".into(), read };
            assert_eq!(violation(client.allocator.get(get).await).0, "read.min_revision");

            let said: Vec<_> = statuses
                .iter()
                .map(|s| (s.code(), s.message().to_string(), format!("{:?}", sorted(s))))
                .collect();
            replies.push(said);
        }
        assert_eq!(replies[0], replies[1]);
        assert_eq!(replies[0], replies[2]);
        assert_eq!(cluster.list().len(), 1, "refusals change nothing");
    });
}

/// The metadata of the `ErrorInfo`, sorted, because a map has no order.
fn sorted(status: &tonic::Status) -> Vec<(String, String)> {
    let info = details(status).error_info().cloned();
    let mut facts: Vec<_> = info.into_iter().flat_map(|info| info.metadata).collect();
    facts.sort();
    facts
}

/// Sends a batch, and returns the results of its commands.
async fn run(client: &mut NodeClient, commands: Vec<Command>) -> Vec<Answer> {
    let count = commands.len();
    let command = |command| v1::BatchCommand { command: Some(command) };
    let request = v1::BatchRequest { commands: commands.into_iter().map(command).collect() };
    let results = client.allocator.batch(request).await.unwrap().into_inner().results;
    assert_eq!(results.len(), count);
    results.into_iter().map(|result| result.answer.unwrap()).collect()
}

/// A command that allocates `ports` ports of worker w.
fn allocate(name: &str, ports: u32) -> Command {
    let claims = vec![claim(name, "w", ports)];
    Command::Allocate(v1::AllocateRequest { claims, ..Default::default() })
}

fn get(name: &str) -> Command {
    Command::Get(v1::GetRequest { name: name.into(), read: None })
}

fn release(name: &str, token: u64) -> Command {
    let authority = Some(v1::release_request::Authority::Token(token));
    Command::Release(v1::ReleaseRequest { name: name.into(), authority, ..Default::default() })
}

#[test]
fn batch_returns_the_results_of_its_commands_in_order() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    block_on(async {
        for (at, mut client) in NodeClient::all(&cluster).into_iter().enumerate() {
            // A failed command does not affect the others.
            let failing = [
                get("nobody"),
                allocate("large", 200),
                allocate("not a name", 1),
                release("nobody", 1),
            ];
            let names = (0..8).map(|i| format!("s{at}-{i}"));
            let commands = failing.into_iter().chain(names.clone().map(|name| allocate(&name, 1)));
            let answers = run(&mut client, commands.collect()).await;
            let failed = |at: usize| match &answers[at] {
                Answer::Error(error) => Err::<(), _>(tonic::Status::with_details(
                    error.code.into(),
                    error.message.clone(),
                    error.details.clone().into(),
                )),
                other => panic!("{other:?}"),
            };
            refused(Code::NotFound, failed(0));
            assert_eq!(reason(&failed(1).unwrap_err()), Some(Reason::Capacity));
            assert_eq!(violation(failed(2)).0, "claims[0].name");
            assert!(matches!(&answers[3], Answer::Release(none) if !none.released), "{answers:?}");
            let mut held = Vec::new();
            for answer in &answers[4..] {
                let Answer::Allocate(granted) = answer else { panic!("{answer:?}") };
                held.extend(granted.allocations.clone());
            }
            assert!(held.iter().map(|held| held.name.clone()).eq(names), "{held:?}");
            let numbers: BTreeSet<_> = held.iter().map(|held| held.ports[0].number).collect();
            assert_eq!(numbers.len(), 8, "{held:?}");

            // The next commands use the tokens of the results.
            let (name, token) = (held[0].name.clone(), held[0].token);
            let confirm = v1::ConfirmRequest { name, token, ..Default::default() };
            let commands = vec![Command::Confirm(confirm), get(&held[1].name)];
            let answers = run(&mut client, commands).await;
            let Answer::Confirm(confirmed) = &answers[0] else { panic!("{answers:?}") };
            assert_eq!(confirmed.allocation.as_ref().unwrap().phase(), v1::Phase::Bound);
            let Answer::Get(got) = &answers[1] else { panic!("{answers:?}") };
            assert_eq!(got.allocation.as_ref(), Some(&held[1]));
            let releases = held.iter().map(|held| release(&held.name, held.token));
            for answer in run(&mut client, releases.collect()).await {
                assert!(matches!(&answer, Answer::Release(done) if done.released), "{answer:?}");
            }
        }
    });
    assert!(cluster.list().is_empty());
}

#[test]
fn all_pages_of_a_listing_have_one_revision() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    cluster.worker("v", 40_063);
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    block_on(async {
        let (mut client, mut leader) =
            (NodeClient::to(&cluster, follower), NodeClient::to(&cluster, leader));
        let mut tokens = Vec::new();
        for i in 0..7 {
            tokens.push(client.allocate(claim(&format!("p{i}"), "w", 1)).await.unwrap().token);
        }
        let list = |page_token: &str| v1::ListRequest {
            page_size: 2,
            page_token: page_token.into(),
            ..v1::ListRequest::default()
        };
        let (mut names, mut revisions, mut pages) = (Vec::new(), BTreeSet::new(), Vec::new());
        let mut token = String::new();
        loop {
            let page = client.allocator.list(list(&token)).await.unwrap().into_inner();
            names.extend(page.allocations.iter().map(|a| a.name.clone()));
            revisions.insert(page.revision);
            pages.push(page.next_page_token.clone());
            token = page.next_page_token;
            if token.is_empty() {
                break;
            }
            // Meanwhile the table changes, through both nodes: new allocations before the current
            // page and after it, and the last one is released.
            let name = format!("p{}x", pages.len());
            client.allocate(claim(&name, "w", 1)).await.unwrap();
            if pages.len() == 1 {
                assert!(leader.release("p6", tokens[6]).await.unwrap().released);
            }
        }
        assert_eq!(names, ["p0", "p1", "p2", "p3", "p4", "p5", "p6"]);
        assert_eq!((revisions.len(), pages.len()), (1, 4));
        let now = client.allocator.list(v1::ListRequest::default()).await.unwrap().into_inner();
        assert_eq!(now.allocations.len(), 9, "7 allocations, plus 3, minus 1");

        // Behind a load balancer, each page can arrive at another node.
        for mut any in NodeClient::all(&cluster) {
            let page = any.allocator.list(list(&pages[0])).await.unwrap().into_inner();
            assert_eq!(page.next_page_token, pages[1]);
        }

        // A stale read is never forwarded. Any other token needs a member that has the revision.
        let on_leader = leader.allocator.list(list("")).await.unwrap().into_inner();
        let elsewhere = v1::ListRequest {
            read: Some(v1::ReadOptions { stale: true, min_revision: 0 }),
            ..list(&on_leader.next_page_token)
        };
        for request in
            [elsewhere, list("1.1.p0"), list("1.18446744073709551615.p0"), list("9.1.p0")]
        {
            let status = refused(Code::Aborted, client.allocator.list(request).await);
            assert_eq!(reason(&status), Some(Reason::PageExpired));
        }
        for bad in ["x", "1", "1.-1.p0", "1.99999999999999999999.p0", &"9".repeat(10_000)] {
            let (field, _) = violation(client.allocator.list(list(bad)).await);
            assert_eq!(field, "page_token", "{bad}");
        }

        let workers = |page_token: &str| v1::ListWorkersRequest {
            page_size: 1,
            page_token: page_token.into(),
            ..v1::ListWorkersRequest::default()
        };
        let first = client.workers.list(workers("")).await.unwrap().into_inner();
        client.allocate(claim("q", "w", 1)).await.unwrap();
        let second =
            client.workers.list(workers(&first.next_page_token)).await.unwrap().into_inner();
        assert_eq!((first.workers[0].name.as_str(), second.workers[0].name.as_str()), ("v", "w"));
        assert_eq!((first.revision, second.next_page_token.as_str()), (second.revision, ""));
        assert_eq!(second.workers[0].allocations, 9, "the second page shows the old state");
        let status = refused(Code::Aborted, client.workers.list(workers("1.1.v")).await);
        assert_eq!(reason(&status), Some(Reason::PageExpired));
    });
}

#[test]
fn concurrent_copies_of_a_request_get_one_allocation() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    block_on(async {
        for round in 0..10 {
            let name = format!("i{round}");
            let mut calls = tokio::task::JoinSet::new();
            for client in NodeClient::all(&cluster) {
                for _ in 0..4 {
                    let (mut client, claim) = (client.clone(), claim(&name, "w", 2));
                    calls.spawn(async move { client.allocate(claim).await });
                }
            }
            let answers: Vec<_> = calls.join_all().await.into_iter().map(Result::unwrap).collect();
            assert!(answers.iter().all(|a| *a == answers[0]), "{answers:?}");
        }
    });
    let listed = wait_for("the table", || Some(cluster.list()));
    assert_eq!(listed.len(), 10);
    assert_unique(&listed);
}
