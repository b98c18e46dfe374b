//! Queries of the history.

use std::collections::BTreeMap;

use portwarden_proto::{methods, v1};

use crate::{Client, Result};

/// Maximum number of records that the client requests in one page.
const PAGE_SIZE: usize = 1000;

/// The result of a query of the history.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HistoryResult<T> {
    pub items: Vec<T>,
    /// The gaps that affect the period. If there are any, an allocation that is not in the result
    /// may still have existed.
    pub gaps: Vec<v1::HistoryGap>,
    /// More records match than the limit of the query.
    pub is_truncated: bool,
}

impl<T> HistoryResult<T> {
    fn add_gaps(&mut self, gaps: Vec<v1::HistoryGap>) {
        for gap in gaps {
            if !self.gaps.contains(&gap) {
                self.gaps.push(gap);
            }
        }
    }
}

impl Client {
    /// Returns at most `limit` allocations that existed during a period: first those that still
    /// exist, by name, and then the others, from the latest end to the earliest.
    ///
    /// # Errors
    ///
    /// `PAGE_EXPIRED` if too many allocations end between the first page and the last, or a [common
    /// error](Client#common-errors).
    pub async fn history(
        &self,
        filter: v1::HistoryFilter,
        limit: usize,
    ) -> Result<HistoryResult<v1::HistoryRecord>> {
        let mut request = v1::ListHistoryRequest { filter: Some(filter), ..Default::default() };
        let mut found = HistoryResult::default();
        loop {
            // An extra record shows whether the result is truncated.
            request.page_size = (limit - found.items.len()).saturating_add(1).min(PAGE_SIZE) as u32;
            let page = self.call(methods::HISTORY_LIST, request.clone()).await?;

            found.items.extend(page.records);
            found.add_gaps(page.gaps);
            found.is_truncated = found.items.len() > limit;
            found.items.truncate(limit);

            if found.is_truncated || page.next_page_token.is_empty() {
                return Ok(found);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Returns the use during a period by each owner, worker or program, in order of name.
    ///
    /// # Errors
    ///
    /// `PAGE_EXPIRED` if too many allocations end between the first page and the last, or a [common
    /// error](Client#common-errors).
    pub async fn history_sums(
        &self,
        filter: v1::HistoryFilter,
        by: v1::sum_history_request::Group,
    ) -> Result<HistoryResult<v1::HistorySum>> {
        let mut request =
            v1::SumHistoryRequest { filter: Some(filter), by: by.into(), ..Default::default() };
        let mut found = HistoryResult::default();
        let mut sums = BTreeMap::<_, v1::HistorySum>::new();

        loop {
            let page = self.call(methods::HISTORY_SUM, request.clone()).await?;
            for sum in page.sums {
                sums.entry(sum.group.clone()).and_modify(|total| total.add(&sum)).or_insert(sum);
            }
            found.add_gaps(page.gaps);

            if page.next_page_token.is_empty() {
                return Ok(HistoryResult { items: sums.into_values().collect(), ..found });
            }
            request.page_token = page.next_page_token;
        }
    }
}
