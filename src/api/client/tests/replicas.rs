//! Tests of the calls for replicas of a scheduler, and of cancelled calls.

use super::*;
use crate::{Claim, Ending, Keeper, Ports, Progress, Readiness, Reason, WaitError};

/// Drops a call after the node has granted it.
async fn cancel_after_grant(proxy: &Proxy, client: &Client, claim: Claim) {
    *proxy.lost_responses.lock() = 1;
    let granted = async {
        while *proxy.lost_responses.lock() > 0 {
            yield_now().await;
        }
    };
    tokio::select! {
        result = client.allocate([claim]) => panic!("the call has returned {result:?}"),
        () = granted => {}
    }
}

#[tokio::test]
async fn cancelled_allocation_is_withdrawn_unless_the_caller_has_its_uid() {
    let (proxy, address) = proxied().await;
    let client = patient(&address);
    for claim in [Claim::new("retried").port("http"), Claim::for_slot("retried-slot").port("http")]
    {
        cancel_after_grant(&proxy, &client, claim.clone()).await;
        assert!(client.ensure(claim).await.unwrap().created);
    }

    let own = Claim::new("own").port("http").uid("start-1");
    cancel_after_grant(&proxy, &client, own.clone()).await;
    assert!(client.allocate([own]).await.unwrap().repeated_request);

    cancel_after_grant(&proxy, &client, Claim::new("abandoned").port("http")).await;
    let withdrawn = async { while client.get("abandoned", None).await.is_ok() {} };
    timeout(PATIENT, withdrawn).await.unwrap();
}

#[tokio::test]
async fn one_of_racing_replicas_creates_the_allocation() {
    let (_, address) = node().await;
    let options = Options { timeout: PATIENT, attempt_timeout: PATIENT, ..Options::default() };
    let replicas =
        [(); 4].map(|()| Client::connect(vec![address.clone()], options.clone()).unwrap());
    for claim in [Claim::new("web"), Claim::for_slot("api"), Claim::new("db").uid("shared")] {
        let calls = replicas.iter().map(|replica| replica.ensure(claim.clone().port("http")));
        let results: Vec<_> = join_all(calls).await.into_iter().map(Result::unwrap).collect();
        assert_eq!(results.iter().filter(|result| result.created).count(), 1);
        assert!(results.iter().all(|result| result.allocation == results[0].allocation));
    }
    let other_start = replicas[0].ensure(Claim::new("db").port("http").uid("other")).await;
    assert_eq!(other_start.unwrap_err().reason(), Some(Reason::NameTaken));
}

#[tokio::test]
async fn lost_response_keeps_the_winner_and_fences_the_loser() {
    let (proxy, address) = proxied().await;
    let options = Options { timeout: PATIENT, ..Options::default() };
    let client = Client::connect(vec![address], options).unwrap();
    let ensure = async |uid: &str, lost_responses| {
        *proxy.lost_responses.lock() = lost_responses;
        let claims = vec![Claim::new("web").port("http").uid(uid).into()];
        let request = v1::AllocateRequest { claims, ..Default::default() };
        client.ensure_with_own_uid(request, false).await
    };

    let winner = ensure("winner", 1).await.unwrap();
    assert!(winner.created);
    assert!(!ensure("loser", 1).await.unwrap().created);

    client.release("web", winner.allocation.token).await.unwrap();
    assert_eq!(ensure("loser", 0).await.unwrap_err().reason(), Some(Reason::UidExpired));
}

#[tokio::test]
async fn takeover_fences_the_former_holder() {
    let (_, address) = node().await;
    let client = patient(&address);
    let claim = Claim::new("web").port("http");
    let mut former = client.hold(claim.clone(), PATIENT).await.unwrap();
    let lease = client.lease_grant(PATIENT).await.unwrap().lease.unwrap().id;
    let found = client.ensure(claim.lease(lease)).await.unwrap().allocation;
    assert_eq!(&found, former.allocation());
    let refused = client.take_over(&found, lease).await.unwrap_err();
    assert_eq!(refused.code(), Some(Code::FailedPrecondition));

    let forced = v1::TakeOverRequest { name: found.name, token: found.token, lease, force: true };
    let taken = client.take_over_with(forced).await.unwrap();
    assert_eq!(former.confirm().await.unwrap_err().reason(), Some(Reason::TakenOver));
    assert!(!former.release().await.unwrap());
    assert!(client.release("web", taken.token).await.unwrap().released);
}

#[tokio::test]
async fn holder_sees_a_stop_and_leaves_nothing_behind() {
    let (_, address) = node().await;
    let client = patient(&address);
    let mut held = client.hold(Claim::new("web").port("http"), PATIENT).await.unwrap();
    held.confirm().await.unwrap();
    let v1::Allocation { token, lease, .. } = *held.allocation();
    client.stop("web", token, "enough").await.unwrap();
    let ending = held.wait_for_ending().await.unwrap();
    assert!(matches!(ending, Ending::Stopped(stop) if stop.reason == "enough"));
    assert!(held.release().await.unwrap());
    assert_eq!(client.lease_get(lease, None).await.unwrap_err().code(), Some(Code::NotFound));

    drop(client.hold(Claim::new("dropped").port("http"), 10 * PATIENT).await.unwrap());
    let released = async { while client.get("dropped", None).await.is_ok() {} };
    timeout(PATIENT, released).await.unwrap();
}

#[tokio::test]
async fn second_replica_waits_for_a_slot_once_the_first_has_left() {
    let (_, address) = node().await;
    let client = patient(&address);
    let job = client.ensure(Claim::new("job").port("http")).await.unwrap().allocation;
    let claim = Claim::for_slot("web").ports(Ports::specific(job.port("http").unwrap()));
    let request = v1::AllocateRequest { claims: vec![claim.into()], ..Default::default() };
    let keeper = Keeper::start(client.clone());
    let [mut first, mut second] = [(); 2].map(|()| keeper.wait_for(request.clone()));

    assert!(matches!(first.check().await, Ok(Progress::Waiting(place)) if place.slot == "web"));
    let Err(WaitError::Call(refused)) = second.check().await else { panic!("both wait") };
    assert_eq!(refused.reason(), Some(Reason::NameTaken));

    first.cancel().await.unwrap();
    assert!(matches!(second.check().await, Ok(Progress::Waiting(_))));
    client.release("job", job.token).await.unwrap();
    assert!(matches!(second.check().await, Ok(Progress::Granted(_))));
}

#[tokio::test]
async fn server_is_marked_until_it_is_ready() {
    let node = TestNode::start().await;
    let (client, granted, process) = granted_server(&node).await;

    let confirmed = client.confirm_as(&granted, Some(process.clone()), Readiness::Starting);
    let confirmed = confirmed.await.unwrap();
    let claim = Claim::new("b").worker("w").ports(Ports::specific(40001));
    let adopted = client.adopt(claim, process.clone(), Readiness::Starting).await.unwrap();

    for held in [confirmed, adopted] {
        assert!(held.is_starting());
        let ready = client.confirm_as(&held, None, Readiness::Ready).await.unwrap();
        assert_eq!((&ready.unhealthy, ready.liveness.as_ref()), (&None, Some(&process)));

        client.set_health(&held.name, held.token, Some("stuck")).await.unwrap();
        let stuck = client.confirm_as(&ready, None, Readiness::Ready).await.unwrap();
        assert_eq!(stuck.unhealthy.unwrap().reason, "stuck");
    }
}

/// Each call has the copy from the grant, as a replica has that repeats its steps.
#[tokio::test]
async fn repeated_confirmation_as_starting_does_not_unlist_a_ready_server() {
    let node = TestNode::start().await;
    let (client, granted, process) = granted_server(&node).await;
    let confirm = |readiness| client.confirm_as(&granted, Some(process.clone()), readiness);

    assert!(confirm(Readiness::Starting).await.unwrap().is_starting());
    let ready = confirm(Readiness::Ready).await.unwrap();
    assert_eq!(ready.unhealthy, None);

    assert_eq!(confirm(Readiness::Starting).await.unwrap(), ready);
}

/// Returns a client, an unconfirmed allocation, and a handle for its process.
async fn granted_server(node: &TestNode) -> (Client, v1::Allocation, v1::Liveness) {
    let client = patient(&node.listen().await);
    let granted = client.get("a", None).await.unwrap().allocation.unwrap();
    let handle = Some(v1::liveness::Handle::Process(v1::Process { pid: 7, start_ticks: 1 }));
    (client, granted, v1::Liveness { boot_id: "boot".into(), handle })
}
