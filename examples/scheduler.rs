//! Runs one replica of a scheduler, which starts web servers on free ports.
//!
//! You can run any number of replicas at the same time. Each instance name gets one allocation, and no port is
//! granted twice. Start a cluster with `portwarden dev`, and then:
//!
//! ```sh
//! portwarden worker register w1 --address 127.0.0.1 --range service=40000-40063
//! cargo run --example scheduler -- web-0 web-1
//! ```

use std::error::Error;
use std::io::ErrorKind;
use std::time::Duration;

use portwarden_client::v1;
use portwarden_client::{Client, ClientError, Keeper, Options, StartAttempt};
use tokio::net::TcpListener;

/// The leader frees the ports of a crashed scheduler after this time, unless an agent sees that they are in use.
const LEASE_TTL: Duration = Duration::from_secs(15);
/// Other ports to try if another program uses the granted one.
const RETRIES: u32 = 10;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::connect(vec!["127.0.0.1:7601".into()], Options::default())?;
    // The keeper renews the lease in the background for as long as `lease` exists.
    let keeper = Keeper::start(client.clone());
    let mut lease = keeper.grant(LEASE_TTL).await?;

    let mut running = Vec::new();
    for name in std::env::args().skip(1) {
        let allocation = match place(&client, claim(&name, lease.id())).await {
            Ok(allocation) => allocation,
            // Another replica was faster, or no worker has a free port. The error says which.
            Err(error @ ClientError::Refused(_)) => {
                println!("{error}");
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let (allocation, server) = client.start_on(allocation, RETRIES, start).await?;
        client.confirm(&allocation).await?;
        println!("{name} runs at {}:{}", allocation.address, allocation.ports[0].number);
        running.push((allocation, server));
    }

    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        // The cluster may have granted the ports to others, so the servers must stop.
        _ = lease.lost() => println!("the lease was lost"),
    }
    for (allocation, server) in running {
        drop(server);
        client.release(&allocation.name, allocation.token).await?;
    }
    Ok(())
}

/// Allocates the ports and GPUs of one claim.
async fn place(client: &Client, claim: v1::Claim) -> Result<v1::Allocation, ClientError> {
    let response = client.allocate(vec![claim]).await?;
    // A successful response has one allocation for each claim.
    Ok(response.allocations.into_iter().next().unwrap_or_default())
}

/// Requests one port on the worker with the most free ports.
fn claim(name: &str, lease: u64) -> v1::Claim {
    let ports = Some(v1::port_request::Ports::Count(1));
    let policy = v1::Policy::Spread.into();
    v1::Claim {
        name: name.into(),
        ports: vec![v1::PortRequest { ports, ..Default::default() }],
        placement: Some(v1::claim::Placement::Select(v1::Selection {
            policy,
            ..Default::default()
        })),
        lease,
        ..Default::default()
    }
}

/// Starts an instance. Here that is a listener in this process; a real scheduler starts a process on the worker.
async fn start(allocation: &v1::Allocation) -> Result<StartAttempt<TcpListener>, std::io::Error> {
    let port = allocation.ports[0].number;
    match TcpListener::bind((allocation.address.as_str(), port as u16)).await {
        Ok(listener) => Ok(StartAttempt::Started(listener)),
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            Ok(StartAttempt::InUse { port, why: error.to_string() })
        }
        Err(error) => Err(error),
    }
}
