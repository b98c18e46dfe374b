//! The driver of the Rust library. `tests/clients/driver.py` describes its protocol.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use std::{env, io};

use portwarden_client::{Claim, Client, ClientError, Holding, Keeper, Options, Result, Watch, v1};

struct Driver {
    client: Client,
    tokens: BTreeMap<String, u64>,
    lease: Option<Holding>,
    watch: Option<Watch>,
    events: VecDeque<v1::WatchEvent>,
}

#[tokio::main]
async fn main() {
    let arguments: Vec<_> = env::args().collect();
    let endpoints = arguments[1].split(',').map(String::from).collect();
    let options = Options { members_dir: Some(arguments[2].clone().into()), ..Options::default() };
    let client = Client::connect(endpoints, options).unwrap();
    let mut driver =
        Driver { client, tokens: BTreeMap::new(), lease: None, watch: None, events: [].into() };

    // The tasks of the client run on other threads while this one waits for a line.
    for line in io::stdin().lines() {
        let line = line.unwrap();
        let words: Vec<_> = line.split(' ').collect();
        let result = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Ok("cancelled".into()),
            result = driver.execute(seconds(words[0]), words[1], words[2]) => result,
        };

        match result {
            Ok(result) => println!("{result}"),
            Err(error @ ClientError::OutcomeUnknown { .. }) => println!("unknown {error}"),
            Err(error @ ClientError::Unavailable { .. }) => println!("unavailable {error}"),
            Err(error @ ClientError::Refused(_)) => println!("refused {error}"),
            Err(error) => panic!("{error}"),
        }
    }
}

impl Driver {
    async fn execute(
        &mut self,
        timeout: Duration,
        command: &str,
        argument: &str,
    ) -> Result<String> {
        let client = self.client.with_timeout(timeout);
        Ok(match command {
            "allocate" => {
                let granted = client.allocate([Claim::new(argument).port("http")]).await?;
                self.tokens.insert(argument.into(), granted.allocations[0].token);
                format!("granted {}", self.tokens[argument])
            }
            "ensure" => {
                let ensured = client.ensure(Claim::for_slot(argument).port("http")).await?;
                let word = if ensured.created { "created" } else { "found" };
                format!("{word} {}", ensured.allocation.token)
            }
            "release" => {
                client.release(argument, self.tokens[argument]).await?;
                "released".into()
            }
            "list" => format!("listed {}", client.list(Default::default()).await?.items.len()),
            "lease" => {
                let lease = Keeper::start(client).grant(seconds(argument)).await?;
                format!("lease {}", self.lease.insert(lease).id())
            }
            "wait-for-loss" => {
                let lost = tokio::time::timeout(timeout, self.lease.as_mut().unwrap().lost()).await;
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
}

fn seconds(text: &str) -> Duration {
    Duration::from_secs_f64(text.parse().unwrap())
}
