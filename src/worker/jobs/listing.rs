//! Lists the user's allocations and waiting requests in the cluster.

use std::collections::BTreeMap;

use portwarden_client::Client;
use portwarden_proto::v1;

use crate::error::Result;

/// The user's allocations by name.
pub type Held = BTreeMap<String, v1::Allocation>;
/// The user's waiting requests by name.
pub type Queue = BTreeMap<String, v1::WaitingRequest>;

pub async fn read_held(client: &Client, prefix: &str) -> Result<Held> {
    let request = v1::ListRequest { name_prefix: prefix.into(), mine: true, ..Default::default() };
    let listing = client.list(request).await?;
    client.record_revision(listing.revision);
    Ok(listing.items.into_iter().map(|held| (held.name.clone(), held)).collect())
}

pub async fn read_queue(client: &Client, prefix: &str) -> Result<Queue> {
    let request = v1::ListQueueRequest { name_prefix: prefix.into(), ..Default::default() };
    Ok(client
        .queue(request)
        .await?
        .items
        .into_iter()
        .map(|queued| (queued.name().into(), queued))
        .collect())
}
