//! Large responses: a client that requests many of them must not block the others.

use std::time::Duration;

use portwarden_proto::{Reason, v1};
use tokio::task::JoinSet;
use tonic::{Code, Request};

use crate::support::{Cluster, processor_bound};
use crate::wire::{NodeClient, block_on, claim, reason};

/// The number of allocations in the table.
const ALLOCATIONS: usize = 10_000;
/// The number of concurrent listings.
const LISTINGS: usize = 1_000;
/// The number of connections that share the listings.
const CONNECTIONS: usize = 4;
/// The allocations of one request, while the test fills the table.
const GANG: usize = 50;

/// A client requests 1000 pages of 10 000 allocations at once. The node builds them outside of the threads
/// that run Raft. So meanwhile it still allocates ports.
#[test]
#[ignore = "slow"]
fn large_listings_do_not_block_allocations() {
    let _cores = processor_bound();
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
                    // The node cannot build all pages in time. The other listings fail with a clear error.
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
