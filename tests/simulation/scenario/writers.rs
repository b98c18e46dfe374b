//! Clients that allocate ports one after another, while the script disturbs the cluster.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use goldenscript::Context;
use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_proto::v1;
use portwarden_runner::wire::claim;
use tokio::time::sleep;

use super::calls::WORKER;
use super::state::{Scenario, Task};
use super::{Outcome, abort};

/// The pause of each client between two writes.
const WRITE_DELAY: Duration = Duration::from_millis(100);
/// The clients start one after another, so that their writes do not all share one log entry.
const START_INTERVAL: Duration = Duration::from_millis(5);

type Write = Result<v1::AllocateResponse, ClientError>;

pub struct Writers {
    is_stopping: Rc<Cell<bool>>,
    /// The results of each client.
    writes: Task<Vec<Vec<Write>>>,
}

impl Scenario {
    pub fn start_writers(&mut self, count: usize, context: &Context) {
        assert!(self.writers.is_none(), "the writers run already");
        let is_stopping = Rc::new(Cell::new(false));
        let clients = (0..count).map(|_| self.client(context.prefix.as_deref()));
        let writers = (0..).zip(clients).map(|(number, client)| {
            write_until(client, number * START_INTERVAL, is_stopping.clone())
        });
        let writes = self.spawn(join_all(writers));
        self.writers = Some(Writers { is_stopping, writes });
    }

    pub fn stop_writers(&mut self) -> Outcome {
        let writers = self.writers.take().unwrap_or_else(|| abort("no writers run"));
        writers.is_stopping.set(true);
        let writes = self.wait_for_task(writers.writes).into_iter().flatten();
        let (acknowledged, errors): (Vec<_>, Vec<_>) = writes.partition_result();

        let client = self.client(None);
        let listing = self.spawn(async move { client.list(v1::ListRequest::default()).await });
        let held = self.wait_for_task(listing).unwrap_or_else(|error| abort(error)).items;
        for granted in acknowledged.iter().flat_map(|response| &response.allocations) {
            if !held.iter().any(|held| held.token == granted.token && held.ports == granted.ports) {
                abort(format!("an acknowledged write is lost: {granted:?}"));
            }
        }

        if let Some(error) = errors.first() {
            eprintln!("the first failed write: {error}");
            return Err("some writes have failed".into());
        }
        Ok("every write has succeeded".into())
    }
}

/// The last write begins after the request to stop, so it also tests the last fault of the script.
async fn write_until(
    client: Client,
    start_delay: Duration,
    is_stopping: Rc<Cell<bool>>,
) -> Vec<Write> {
    sleep(start_delay).await;

    let mut writes = Vec::new();
    loop {
        let is_last = is_stopping.get();
        let name = format!("write-{:x}", rand::random::<u64>());
        writes.push(client.allocate([claim(&name, WORKER, 1)]).await);
        if is_last {
            return writes;
        }
        sleep(WRITE_DELAY).await;
    }
}
