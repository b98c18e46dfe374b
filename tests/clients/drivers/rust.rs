//! The driver of the Rust library. `tests/clients/driver.py` describes its protocol.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::time::Duration;
use std::{env, io};

use futures::future::join_all;
use portwarden_client::{
    Claim, Client, ClientError, ClientTls, Gpus, Held, Holding, Keeper, Options, Ports, Result,
    Watch, v1,
};
use tokio::time::timeout;

#[derive(Default)]
struct Driver {
    granted: BTreeMap<String, v1::Allocation>,
    lease: Option<Holding>,
    held: Option<Held>,
    watch: Option<Watch>,
    events: VecDeque<v1::WatchEvent>,
}

#[tokio::main]
async fn main() {
    let client = connect();
    let mut driver = Driver::default();

    // The tasks of the client run on other threads while this one waits for a line.
    for line in io::stdin().lines() {
        let line = line.unwrap();
        let words: Vec<_> = line.split(' ').collect();
        let result = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Ok("cancelled".into()),
            result = driver.execute(&client, seconds(words[0]), words[1], words[2]) => result,
        };

        match result {
            Ok(result) => println!("{result}"),
            Err(error @ ClientError::OutcomeUnknown { .. }) => println!("unknown {error}"),
            Err(error @ ClientError::Unavailable { .. }) => println!("unavailable {error}"),
            Err(error @ ClientError::Refused(_)) => println!("{:?} {error}", error.kind()),
            Err(error) => panic!("{error}"),
        }
    }
}

/// The library reads no variables itself.
fn connect() -> Client {
    let file = |name| env::var_os(name).map(PathBuf::from);
    let own = file("PORTWARDEN_CERT").zip(file("PORTWARDEN_KEY"));
    let tls = file("PORTWARDEN_CA").map(|ca| ClientTls::load(ca, own).unwrap());
    let members_dir = env::args().nth(1).map(PathBuf::from);

    let endpoints = env::var("PORTWARDEN_ENDPOINTS").unwrap();
    let endpoints = endpoints.split(',').map(String::from).collect();
    Client::connect(endpoints, Options { tls, members_dir, ..Options::default() }).unwrap()
}

impl Driver {
    async fn execute(
        &mut self,
        client: &Client,
        time_limit: Duration,
        command: &str,
        argument: &str,
    ) -> Result<String> {
        let client = client.with_timeout(time_limit);
        Ok(match command {
            "allocate" => {
                self.allocate(&client, Claim::new(argument).port("http").worker("gpu1")).await?
            }
            "claim" => self.allocate(&client, claim_with(argument)).await?,
            "ensure" => {
                let ensured = client.ensure(Claim::for_slot(argument).port("http")).await?;
                let word = if ensured.created { "created" } else { "found" };
                format!("{word} {}", ensured.allocation.token)
            }
            "confirm" => {
                client.confirm(&self.granted[argument]).await?;
                "confirmed".into()
            }
            "release" => {
                client.release(argument, self.granted[argument].token).await?;
                "released".into()
            }
            "burst" => {
                let callers = (0..argument.parse().unwrap()).map(|n| fill_and_free(&client, n));
                join_all(callers).await.into_iter().collect::<Result<()>>()?;
                "done".into()
            }
            "list" => format!("listed {}", client.list(Default::default()).await?.items.len()),
            "lease" => {
                let lease = Keeper::start(client).grant(seconds(argument)).await?;
                format!("lease {}", self.lease.insert(lease).id())
            }
            "hold" => {
                let held = client.hold(Claim::new("web").port("http"), seconds(argument)).await?;
                format!("granted {}", self.held.insert(held).allocation().token)
            }
            "wait-for-loss" => {
                let lost = timeout(time_limit, self.wait_for_loss()).await;
                if lost.is_ok() { "lost" } else { "held" }.into()
            }
            "watch" => {
                self.watch = Some(client.watch(v1::WatchRequest {
                    from_revision: argument.parse().unwrap(),
                    name_prefix: "web".into(),
                    ..Default::default()
                }));
                "watching".into()
            }
            "next" => loop {
                if let Some(event) = self.events.pop_front() {
                    break format!("{} {}", event.r#type, event.revision);
                }
                self.events.extend(self.watch.as_mut().unwrap().next().await?.events);
            },
            _ => panic!("unknown command {command}"),
        })
    }

    async fn allocate(&mut self, client: &Client, claim: Claim) -> Result<String> {
        let granted = client.allocate([claim]).await?.allocations.remove(0);
        let result = format!("granted {}", granted.token);
        self.granted.insert(granted.name.clone(), granted);
        Ok(result)
    }

    async fn wait_for_loss(&mut self) {
        if let Some(held) = &mut self.held {
            held.lost().await;
        } else {
            self.lease.as_mut().unwrap().lost().await;
        }
    }
}

fn claim_with(field: &str) -> Claim {
    let web = Claim::new("web");
    match field {
        "port-name" => web.port("http"),
        "port-range" => web.ports(Ports::count(1).range("web")),
        "gpu-count" => web.gpus(Gpus::count(1)),
        "gpu-indexes" => web.gpus(Gpus::indexes([0])),
        "gpu-memory" => web.gpus(Gpus::count(1).memory_bytes(1 << 30)),
        _ => panic!("unknown field {field}"),
    }
}

async fn fill_and_free(client: &Client, number: u32) -> Result<()> {
    let ensured = client.ensure(Claim::for_slot(format!("burst-{number}")).port("http")).await?;
    client.release_allocation(&ensured.allocation).await.map(drop)
}

fn seconds(text: &str) -> Duration {
    Duration::from_secs_f64(text.parse().unwrap())
}
