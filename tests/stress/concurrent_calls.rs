//! Many calls at once. Each gets a response, and none blocks the writes of other clients.

use std::time::Duration;

use futures::future::Either;
use portwarden_proto::{Reason, v1};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;
use portwarden_runner::wire::{NodeClient, block_on, claim, reason};
use tokio::task::JoinSet;
use tonic::{Code, Request};

/// The number of allocations in the table.
const ALLOCATIONS: usize = 10_000;
/// The number of concurrent listings.
const LISTINGS: usize = 1_000;
/// The number of connections that share the listings.
const CONNECTIONS: usize = 4;
/// The allocations of one request, while the test fills the table.
const GANG: usize = 50;

/// A client requests 1000 pages of 10 000 allocations at once. The node builds them outside of the
/// threads that run Raft. So meanwhile it still allocates ports.
#[test]
fn large_listings_do_not_block_allocations() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 59_999);
    let leader = cluster.leader();
    block_on(async {
        let mut client = NodeClient::to(&cluster, leader);
        for first in (0..ALLOCATIONS).step_by(GANG) {
            let names = (first..first + GANG).map(|i| format!("i{i:05}"));
            let claims = names.map(|name| claim(&name, "w", 1)).collect();
            let request = v1::AllocateRequest { claims, ..Default::default() };
            client.allocator.allocate(request).await.expect("the worker has enough ports");
        }

        let clients = [(); CONNECTIONS].map(|()| NodeClient::to(&cluster, leader));
        let mut listings = JoinSet::new();
        for i in 0..LISTINGS {
            let mut caller = clients[i % CONNECTIONS].allocator.clone();
            let list = v1::ListRequest { page_size: 10_000, ..Default::default() };
            let mut request = Request::new(list);
            request.set_timeout(Duration::from_secs(10));
            listings.spawn(async move { caller.list(request).await });
        }
        let (mut pages, mut written) = (0, 0);
        while !listings.is_empty() {
            let name = format!("during-{written}");
            let request =
                v1::AllocateRequest { claims: vec![claim(&name, "w", 1)], ..Default::default() };
            client.allocator.allocate(request).await.expect("allocations still work");
            written += 1;
            while let Some(listing) = listings.try_join_next() {
                match listing.expect("no panic") {
                    Ok(page) => {
                        pages += 1;
                        assert!(page.into_inner().allocations.len() >= ALLOCATIONS);
                    }
                    // The node cannot build all pages in time. The other listings fail with a clear
                    // error.
                    Err(status) => {
                        let overloaded = reason(&status) == Some(Reason::Overloaded);
                        let late =
                            [Code::DeadlineExceeded, Code::Cancelled].contains(&status.code());
                        assert!(overloaded || late, "{status:?}");
                    }
                }
            }
        }
        assert!(pages > 0, "some listings must succeed");
        println!("{pages} pages, {written} allocations meanwhile");
    });
}

#[test]
fn every_one_of_2000_concurrent_calls_gets_a_response() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 42_999);
    let refusals = block_on(async {
        let mut calls = tokio::task::JoinSet::new();
        // There are eight connections to each node, with about eighty concurrent calls on each.
        let clients: Vec<_> = (0..8).flat_map(|_| NodeClient::all(&cluster)).collect();
        for i in 0..2_000 {
            let mut client = clients[i % clients.len()].clone();
            calls.spawn(async move {
                match i % 4 {
                    0 => client.allocate(claim(&format!("i{i}"), "w", 1)).await.map(|_| ()),
                    1 => {
                        let list = v1::ListRequest { page_size: 10, ..Default::default() };
                        client.allocator.list(list).await.map(|_| ())
                    }
                    2 => client.workers.list(v1::ListWorkersRequest::default()).await.map(|_| ()),
                    _ => client.cluster.status(v1::StatusRequest {}).await.map(|_| ()),
                }
            });
        }
        let mut refusals = 0;
        for answer in calls.join_all().await {
            if let Err(status) = answer {
                // An overloaded node refuses the call, and the error says that nothing was done. If
                // the machine is so busy that the leader changes, the outcome of a write can be
                // unknown.
                let refusal = reason(&status);
                let known = [
                    Reason::Overloaded,
                    Reason::NotReady,
                    Reason::NotExecuted,
                    Reason::OutcomeUnknown,
                ];
                assert!(refusal.is_some_and(|reason| known.contains(&reason)), "{status:?}");
                refusals += 1;
            }
        }
        refusals
    });
    eprintln!("{refusals} of 2000 calls were refused");
    cluster.assert_serving();
    cluster.assert_memory_is_bounded();
    assert_unique(&cluster.list());
}

/// Status requests must not block a new node while it writes. They once did: two tasks waited for
/// the same lock, and the node stopped responding.
#[test]
fn status_requests_do_not_block_a_new_node() {
    /// The number of status requests to each node.
    const PROBES: usize = 800;
    /// The test ends after this time on a slow machine, but not before [`PROBES_MIN`] requests.
    /// Each request must succeed within its timeout.
    const PROBING: Duration = Duration::from_secs(20);
    /// The minimum of requests to each node.
    const PROBES_MIN: usize = 50;
    let cluster = Cluster::start(3);
    cluster.worker("w", 49_999);
    block_on(async {
        let began = std::time::Instant::now();
        let probes = NodeClient::all(&cluster).into_iter().map(|mut client| async move {
            for n in 0..PROBES {
                if n >= PROBES_MIN && began.elapsed() > PROBING {
                    return n;
                }
                // To answer it, the node sends a probe to each of the others.
                client.cluster.status(v1::StatusRequest {}).await.expect("a status");
            }
            PROBES
        });
        let writes = (0..8).map(|writer| {
            let mut client = NodeClient::to(&cluster, writer % 3);
            async move {
                for round in 0..=u64::MAX {
                    let name = format!("c{writer}-{round}");
                    let held = client.allocate(claim(&name, "w", 1)).await.expect("a port");
                    client.release(&name, held.token).await.expect("a release");
                }
            }
        });
        let probes = futures::future::join_all(probes);
        let writes = futures::future::join_all(writes);
        match futures::future::select(Box::pin(probes), Box::pin(writes)).await {
            Either::Left((answered, _)) => eprintln!("probes answered: {answered:?}"),
            Either::Right(_) => unreachable!("the writers run until the probes end"),
        }
    });
}
