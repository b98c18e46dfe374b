//! A local copy of the allocations that match a filter, kept up to date by a watch.
//!
//! [`Follow`] lists the allocations once and then applies each change. It lists them again in two
//! cases: no node has the changes since the last update any more, or the cluster was restored from
//! a backup.

use std::collections::BTreeMap;

use portwarden_proto::{Reason, v1};

use crate::{Client, ClientError, Result, Watch, WatchUpdate};

/// Selects allocations. All non-empty fields must match.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Filter {
    /// Name of the worker.
    pub worker: String,
    /// Label selector, such as `app=llm,tier in (a,b)`.
    pub selector: String,
    pub name_prefix: String,
}

/// The change that [`Follow::next`] made to the copy.
#[derive(Debug, PartialEq)]
pub enum FollowUpdate {
    /// The copy was replaced by a new listing.
    Listed,
    /// These changes were applied to the copy.
    WatchUpdate(WatchUpdate),
}

/// A local copy of allocations. Create it with [`Client::follow`], then call [`Follow::next`] in a
/// loop.
pub struct Follow {
    client: Client,
    filter: Filter,
    /// The watch from the revision of the copy on. `None` if the copy must be listed.
    watch: Option<Watch>,
    revision: u64,
    allocations: BTreeMap<String, v1::Allocation>,
}

impl Client {
    /// Maintains a copy of the allocations that match a filter. It is empty before the first
    /// [`Follow::next`].
    pub fn follow(&self, filter: Filter) -> Follow {
        let client = self.clone();
        Follow { client, filter, watch: None, revision: 0, allocations: BTreeMap::new() }
    }
}

impl Follow {
    /// The revision of the copy: it contains all changes up to here.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The allocations, by name.
    pub fn allocations(&self) -> &BTreeMap<String, v1::Allocation> {
        &self.allocations
    }

    /// Waits for the next change and applies it to the copy. An update without events only advances
    /// the revision.
    ///
    /// After an error the caller may call again: the copy then continues, or is listed again.
    /// Cancel safe: the caller may drop the future and call again.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`] and [`Watch::next`]. `COMPACTED` and `AHEAD` from the watch
    /// are not returned: they cause a new listing.
    pub async fn next(&mut self) -> Result<FollowUpdate> {
        loop {
            let Some(watch) = &mut self.watch else { return self.list().await };
            match watch.next().await {
                Ok(update) => return Ok(self.apply(update)),
                Err(error @ ClientError::Unavailable { .. }) => return Err(error),
                Err(error) => {
                    self.watch = None;
                    if !matches!(error.reason(), Some(Reason::Compacted | Reason::Ahead)) {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Replaces the copy by a new listing, and starts a watch after its revision.
    async fn list(&mut self) -> Result<FollowUpdate> {
        let Filter { worker, selector, name_prefix } = self.filter.clone();
        let request =
            v1::ListRequest { worker, selector, name_prefix, ..v1::ListRequest::default() };
        let listing = self.client.list(request).await?;
        self.revision = listing.revision;
        self.allocations = listing.items.into_iter().map(|a| (a.name.clone(), a)).collect();
        let Filter { worker, selector, name_prefix } = self.filter.clone();
        let from_revision = listing.revision + 1;
        let request =
            v1::WatchRequest { from_revision, worker, selector, name_prefix, ticks: false };
        self.watch = Some(self.client.watch(request));
        Ok(FollowUpdate::Listed)
    }

    /// Applies the events of an update to the copy.
    fn apply(&mut self, update: WatchUpdate) -> FollowUpdate {
        for event in &update.events {
            let Some(allocation) = &event.allocation else { continue };
            if allocation.has_ended() {
                self.allocations.remove(&allocation.name);
            } else {
                self.allocations.insert(allocation.name.clone(), allocation.clone());
            }
        }
        self.revision = update.revision;
        FollowUpdate::WatchUpdate(update)
    }
}
