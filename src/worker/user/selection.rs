//! The filters with which `list`, `release`, `stop` and `update` select their objects.

use std::collections::BTreeSet;

use portwarden_client::{Client, Result};
use portwarden_proto::v1;
use portwarden_table::{Owner, Selector};

/// An allocation or a request is selected if it matches all filters.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    pub worker: Option<String>,
    pub selector: Option<String>,
    pub phase: Option<v1::Phase>,
    pub prefix: Option<String>,
    pub port: Option<u32>,
    pub owner: Option<String>,
    /// The caller has made the request.
    pub mine: bool,
}

/// Whether an owner matches the filter `--owner`. As in the history, `ci` means a user or an access
/// token, and `unix:ci` and `token:ci` mean only one of them.
pub fn is_owner(filter: Option<&str>, owner: &str) -> bool {
    filter.is_none_or(|name| match name.strip_prefix("token:") {
        Some(token) => owner == token,
        None => owner == name || owner.strip_prefix("unix:") == Some(name),
    })
}

impl Selection {
    /// Returns the selected requests that the caller can change, by position. They have neither a
    /// phase nor ports yet.
    pub async fn waiting(&self, client: &Client) -> Result<Vec<v1::WaitingRequest>> {
        if self.phase.is_some() || self.port.is_some() {
            return Ok(Vec::new());
        }
        let request = v1::ListQueueRequest {
            worker: self.worker.clone().unwrap_or_default(),
            selector: self.selector.clone().unwrap_or_default(),
            name_prefix: self.prefix.clone().unwrap_or_default(),
            ..Default::default()
        };
        let mut found = client.queue(request).await?.items;
        found.retain(|request| !request.foreign && (request.mine || !self.mine));
        found.retain(|request| is_owner(self.owner.as_deref(), &request.owner));
        Ok(found)
    }

    /// Returns the selected allocations that the caller can change. The cluster hides the tokens of
    /// the others.
    pub async fn changeable(&self, client: &Client) -> Result<Vec<v1::Allocation>> {
        let changeable = |mut page: Vec<v1::Allocation>| {
            page.retain(|held| held.token != 0);
            page.shrink_to_fit();
            page
        };
        let pages = self.list_pages(client, v1::ReadOptions::default(), changeable).await?;
        Ok(pages.into_iter().flatten().collect())
    }

    /// The arrays of these selected jobs whose later jobs the selection would have too.
    pub fn whole_arrays(
        &self,
        waiting: &[v1::WaitingRequest],
        held: &[v1::Allocation],
    ) -> BTreeSet<String> {
        // The next job may get another worker or port. A selected request names the worker, as all
        // of its array do.
        let is_by_grant = self.worker.is_some() || self.phase.is_some() || self.port.is_some();
        let mut arrays: Vec<_> = waiting.iter().filter_map(v1::WaitingRequest::array).collect();
        if !is_by_grant {
            arrays.extend(held.iter().filter_map(v1::Allocation::array));
        }

        let prefix = self.prefix.as_deref().unwrap_or_default();
        arrays.retain(|array| format!("{array}-").starts_with(prefix));
        arrays.into_iter().map(String::from).collect()
    }

    /// Whether the filter for the owner accepts the caller's own requests.
    pub async fn has_caller(&self, client: &Client) -> Result<bool> {
        if self.owner.is_none() {
            return Ok(true);
        }

        let caller = client.caller().await?;
        let (_, quotas) = client.quotas("").await?;
        let team = quotas.iter().find(|quota| quota.members.contains(&caller));
        let name = team.map_or(caller.as_str(), |team| team.owner.as_str());
        let owner = Owner::of((!name.is_empty()).then_some(name));
        Ok(is_owner(self.owner.as_deref(), owner.as_str()))
    }

    /// Whether the other filters would accept the request of a job that is not in the queue.
    pub fn matches(&self, name: &str, claim: &v1::Claim) -> bool {
        let labels =
            claim.labels.iter().filter_map(|(key, value)| key.parse().ok().zip(value.parse().ok()));
        let selector = Selector::parse(self.selector.as_deref().unwrap_or_default());
        let worker = self.worker.clone().map(v1::claim::Placement::Worker);
        (self.phase, self.port) == (None, None)
            && (worker.is_none() || worker == claim.placement)
            && name.starts_with(self.prefix.as_deref().unwrap_or_default())
            && selector.is_ok_and(|selector| selector.matches(&labels.collect()))
    }

    /// Converts each page of the selected allocations, which are sorted by name. It is an error if
    /// the worker does not exist.
    pub async fn list_pages<T>(
        &self,
        client: &Client,
        read: v1::ReadOptions,
        convert: impl Fn(Vec<v1::Allocation>) -> T,
    ) -> Result<Vec<T>> {
        let request = v1::ListRequest {
            worker: self.worker.clone().unwrap_or_default(),
            selector: self.selector.clone().unwrap_or_default(),
            phase: self.phase.unwrap_or_default().into(),
            name_prefix: self.prefix.clone().unwrap_or_default(),
            port: self.port.unwrap_or_default(),
            mine: self.mine,
            read: Some(read),
            ..Default::default()
        };
        let selected = |mut page: Vec<v1::Allocation>| {
            page.retain(|held| is_owner(self.owner.as_deref(), &held.owner));
            (!page.is_empty()).then(|| convert(page))
        };
        let found = client.list_pages(request, selected).await?.items;

        // Distinguish a worker without allocations from one that does not exist.
        if let (Some(worker), []) = (&self.worker, found.as_slice()) {
            client.worker_get(worker, Some(read)).await?;
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_spelled_as_in_the_history() {
        for (filter, expected) in [
            ("ci", [true, true, false]),
            ("unix:ci", [true, false, false]),
            ("token:ci", [false, true, false]),
            ("@ci", [false, false, true]),
            ("", [false; 3]),
        ] {
            let matches = ["unix:ci", "ci", "@ci"].map(|owner| is_owner(Some(filter), owner));
            assert_eq!(matches, expected, "{filter}");
        }
    }
}
