//! Paged listings, with all pages at one revision.
//!
//! The first page comes from a fresh view of the table. If there are more pages, the node caches
//! this view under its revision, and the later pages come from it. A view is dropped in these
//! cases, and the next page then fails with `PAGE_EXPIRED`:
//!
//! - nothing has used it for [`VIEW_IDLE_TTL`]
//! - its listing had its last page [`VIEW_ENDED_TTL`] ago
//! - more than [`VIEWS_MAX`] views would be cached, and its caller has the most of them
//! - its caller is an ordinary Unix account, and has [`ACCOUNT_VIEWS_MAX`] newer ones
//!
//! Views must be dropped because they keep all data in memory that changes after them.
//!
//! A page ends at its requested size, at [`PAGE_SOFT_BYTES`], or after [`SCAN_MAX`] examined items,
//! whichever comes first. So the cost of a request does not depend on its filters.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use parking_lot::Mutex;
use portwarden_listener::caps::ACCOUNT_VIEWS_MAX;
use portwarden_server::NodeId;
use portwarden_table::{Invalid, Revision, State};
use portwarden_util::BackgroundDrop;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::api::Context;
use crate::errors;

pub const PAGE_SIZE_DEFAULT: u32 = 1000;
pub const PAGE_SIZE_MAX: u32 = 10_000;
/// A page ends once it is this large. An item has at most about 1.6 MiB, and a response 4 MiB.
pub const PAGE_SOFT_BYTES: usize = 2 << 20;
/// Maximum number of items that a page examines, including those that its filters exclude.
pub const SCAN_MAX: usize = 20_000;
/// Maximum number of cached views.
pub const VIEWS_MAX: usize = 64;
/// How long an unfinished listing may pause between two pages.
pub const VIEW_IDLE_TTL: Duration = Duration::from_secs(120);
/// How long a view is kept after the last page, for a client that requests this page again.
pub const VIEW_ENDED_TTL: Duration = Duration::from_secs(10);
/// How often expired views are removed.
pub const VIEW_EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The views of the listings on one node. Clones share them.
#[derive(Clone, Default)]
pub struct Views(Arc<Mutex<Cache>>);

impl Views {
    /// Returns the view of the earlier pages of a listing, or the status `PAGE_EXPIRED`.
    pub fn resume(&self, revision: Revision, context: &Context) -> Result<State, Status> {
        self.0.lock().find(revision, caller_name(context)).ok_or_else(errors::page_expired)
    }

    /// Returns the token for the next page, and caches the view for it. `from` is the token of this
    /// page.
    ///
    /// `after` is the last name on this page, or `None` on the last page. The token is then empty,
    /// and the cached view expires soon.
    pub fn next_page_token(
        &self,
        node: NodeId,
        view: &State,
        from: Option<&PageToken>,
        after: Option<String>,
        context: &Context,
    ) -> String {
        let caller = caller_name(context);
        let Some(after) = after else {
            if let Some(token) = from {
                self.0.lock().end(token.revision, caller);
            }
            return String::new();
        };

        if self.0.lock().keep(view, caller, context.caller.is_account()) {
            let cache = Arc::downgrade(&self.0);
            tokio::spawn(async move {
                while cache.upgrade().is_some_and(|cache| cache.lock().expire()) {
                    sleep(VIEW_EXPIRY_INTERVAL).await;
                }
            });
        }

        format!("{node}.{}.{after}", view.revision)
    }

    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.0.lock().cached.len()
    }
}

fn caller_name(context: &Context) -> Option<&str> {
    context.caller.principal().map(|caller| &*caller.name)
}

#[derive(Default)]
struct Cache {
    /// The views of finished listings come first. The others follow, the most recently used one
    /// last.
    cached: VecDeque<CachedView>,
    /// True while a task calls [`Cache::expire`] regularly.
    is_expiry_running: bool,
}

struct CachedView {
    view: State,
    /// The name of the caller, so that callers cannot end the listings of each other. `None`
    /// without authentication.
    caller: Option<Box<str>>,
    until: Instant,
}

impl Cache {
    /// Caches a view. Returns true if a task must be started that calls [`Cache::expire`].
    #[must_use]
    fn keep(&mut self, view: &State, caller: Option<&str>, is_of_account: bool) -> bool {
        // Another listing may have cached a view of the same revision.
        let replaced = self.remove(view.revision, caller);
        let own = self.cached.iter().positions(|cached| cached.caller.as_deref() == caller);
        let mut evicted = if is_of_account { own.rev().nth(ACCOUNT_VIEWS_MAX - 1) } else { None };
        if evicted.is_none() && replaced.is_none() && self.cached.len() == VIEWS_MAX {
            let counts = self.cached.iter().map(|cached| &cached.caller).counts();
            let most = counts.values().max().copied();
            let is_of_largest = |cached: &CachedView| counts.get(&cached.caller).copied() == most;
            evicted = self.cached.iter().position(is_of_largest);
        }
        if let Some(at) = evicted {
            drop(BackgroundDrop::from(self.cached.remove(at)));
        }
        let caller = caller.map(Box::from);
        let until = Instant::now() + VIEW_IDLE_TTL;
        self.cached.push_back(CachedView { view: view.clone(), caller, until });
        !mem::replace(&mut self.is_expiry_running, true)
    }

    /// Returns the view of a revision and extends its time.
    fn find(&mut self, revision: Revision, caller: Option<&str>) -> Option<State> {
        let found = self.remove(revision, caller)?;
        let view = found.view.clone();
        self.cached.push_back(CachedView { until: Instant::now() + VIEW_IDLE_TTL, ..found });
        Some(view)
    }

    /// Lets a view expire soon after the last page. It is not dropped at once, because the client
    /// may request this page again, and another listing may use the same view.
    fn end(&mut self, revision: Revision, caller: Option<&str>) {
        if let Some(ended) = self.remove(revision, caller) {
            self.cached.push_front(CachedView { until: Instant::now() + VIEW_ENDED_TTL, ..ended });
        }
    }

    fn remove(&mut self, revision: Revision, caller: Option<&str>) -> Option<CachedView> {
        let at = self.cached.iter().position(|cached| {
            cached.view.revision == revision && cached.caller.as_deref() == caller
        })?;
        self.cached.remove(at)
    }

    /// Removes expired views. Returns true if others remain and the caller must call again.
    fn expire(&mut self) -> bool {
        let now = Instant::now();
        let is_expired = |cached: &CachedView| cached.until <= now;
        let expired: VecDeque<_>;
        (expired, self.cached) = mem::take(&mut self.cached).into_iter().partition(is_expired);
        drop(BackgroundDrop::from(expired));
        self.is_expiry_running = !self.cached.is_empty();
        self.is_expiry_running
    }
}

/// The query of a listing: its filter, and the page that it requests.
pub(crate) struct Paged<F> {
    pub filter: F,
    pub size: usize,
    /// `None` for the first page.
    pub token: Option<PageToken>,
}

impl<F> Paged<F> {
    pub fn parse(filter: F, size: u32, token: &str) -> Result<Self, Status> {
        Ok(Paged { filter, size: page_size(size)?, token: PageToken::parse(token)? })
    }

    /// Parses the name after which the page starts. `None` for the first page.
    pub fn after<T, E>(
        &self,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, Status> {
        let Some(PageToken { after, .. }) = &self.token else { return Ok(None) };
        let malformed = Invalid::new("page_token", after, "a token from the same kind of listing");
        parse(after).map(Some).map_err(|_| errors::invalid(malformed))
    }
}

/// The position of the next page. Its text form is `node.revision.name`, which clients must treat
/// as opaque.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageToken {
    /// The node that has cached the view.
    pub node: NodeId,
    pub revision: Revision,
    /// The last name that was examined.
    pub after: String,
}

impl PageToken {
    /// Parses a token. An empty text is the first page and gives `None`.
    pub fn parse(text: &str) -> Result<Option<Self>, Status> {
        if text.is_empty() {
            return Ok(None);
        }
        let parsed = text.splitn(3, '.').collect_tuple().and_then(|(node, revision, after)| {
            let revision = Revision(revision.parse().ok()?);
            Some(PageToken { node: node.parse().ok()?, revision, after: after.into() })
        });
        parsed.map(Some).ok_or_else(|| malformed_token(text))
    }
}

pub fn malformed_token(text: &str) -> Status {
    errors::invalid(Invalid::new("page_token", text, "the next_page_token of the last response"))
}

/// Checks the requested page size; 0 selects the default.
pub fn page_size(requested: u32) -> Result<usize, Status> {
    match requested {
        0 => Ok(PAGE_SIZE_DEFAULT as usize),
        1..=PAGE_SIZE_MAX => Ok(requested as usize),
        _ => {
            let limit = format!("1 to {PAGE_SIZE_MAX}, or 0 for {PAGE_SIZE_DEFAULT}");
            Err(errors::invalid(Invalid::new("page_size", requested, limit)))
        }
    }
}

/// A page of a listing.
pub struct Page<T> {
    pub items: Vec<T>,
    /// The last examined name if there are more items, otherwise `None`.
    pub after: Option<String>,
}

/// Fills one page from `source`. Each entry has a name, and an item if the filters match it.
pub fn fill<T: Message>(
    source: impl Iterator<Item = (impl ToString, Option<T>)>,
    size: usize,
) -> Page<T> {
    let mut page = Page { items: Vec::new(), after: None };
    let (mut bytes, mut scanned) = (0, 0);
    let mut last = None;
    for (name, item) in source {
        if page.items.len() == size || bytes >= PAGE_SOFT_BYTES || scanned == SCAN_MAX {
            page.after = last.as_ref().map(ToString::to_string);
            return page;
        }

        scanned += 1;
        last = Some(name);
        if let Some(item) = item {
            bytes += item.encoded_len();
            page.items.push(item);
        }
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn account_keeps_only_its_newest_views() {
        let (mut cache, mut view) = (Cache::default(), State::default());
        let _ = cache.keep(&view, Some("unix:alice"), true);
        for revision in 0..=ACCOUNT_VIEWS_MAX {
            view.revision = Revision(revision as u64);
            let _ = cache.keep(&view, Some("unix:bob"), true);
        }
        assert!(cache.find(Revision(0), Some("unix:bob")).is_none());
        assert!(cache.find(Revision(1), Some("unix:bob")).is_some());
        assert!(cache.find(Revision(0), Some("unix:alice")).is_some());
    }
}
