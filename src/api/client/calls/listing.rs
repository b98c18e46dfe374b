//! Collects the pages of a listing.

use portwarden_proto::Reason;

use crate::{Client, Result};

/// How often a listing starts over because the node no longer keeps its revision.
const LIST_RESTARTS_MAX: usize = 8;

/// All pages of a listing, taken at one revision of the table.
#[derive(Debug, Clone, PartialEq)]
pub struct Listing<T> {
    /// Sorted by name; leases are sorted by id.
    pub items: Vec<T>,
    pub revision: u64,
}

impl Client {
    /// Collects all pages of a listing. `page` fetches the page for a page token and returns its
    /// items, the next token (empty on the last page) and the revision.
    pub(crate) async fn all_pages<T>(
        &self,
        page: impl AsyncFn(String) -> Result<(Vec<T>, String, u64)>,
    ) -> Result<Listing<T>> {
        let mut restarts = 0;
        let mut items = Vec::new();
        let mut token = String::new();

        loop {
            match page(token).await {
                Ok((more, next, revision)) => {
                    items.extend(more);
                    if next.is_empty() {
                        return Ok(Listing { items, revision });
                    }
                    token = next;
                }
                Err(error)
                    if error.reason() == Some(Reason::PageExpired)
                        && restarts < LIST_RESTARTS_MAX =>
                {
                    restarts += 1;
                    items.clear();
                    token = String::new();
                }
                Err(error) => return Err(error),
            }
        }
    }
}
