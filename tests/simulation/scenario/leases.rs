//! The calls for leases. The id of a lease is a revision, which an unrelated edit can change. So a
//! script gives each lease a name.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use portwarden_client::{Client, Holding, Keeper, LeaseStatus};
use portwarden_proto::v1;
use portwarden_proto::v1::leases_client::LeasesClient;
use tonic::transport::Channel;

use super::calls::{describe_error, describe_status};
use super::{Outcome, abort};

/// Clones share the leases.
#[derive(Clone, Default)]
pub struct Leases {
    granted: Rc<RefCell<BTreeMap<String, v1::Lease>>>,
    keepers: Rc<RefCell<BTreeMap<String, (Keeper, Holding)>>>,
}

impl Leases {
    pub fn named(&self, name: &str) -> v1::Lease {
        let lease = self.granted.borrow().get(name).cloned();
        lease.unwrap_or_else(|| abort(format!("lease {name} was not granted")))
    }

    /// Replaces the ids in a message: "lease 7 expired" becomes "lease web expired".
    pub fn with_names(&self, mut text: String) -> String {
        for (name, lease) in self.granted.borrow().iter() {
            for end in [' ', ':'] {
                text = text
                    .replace(&format!("lease {}{end}", lease.id), &format!("lease {name}{end}"));
            }
        }
        text
    }

    pub async fn grant(self, client: Client, name: String, ttl: Duration) -> Outcome {
        let response = client.lease_grant(ttl).await.map_err(describe_error)?;
        self.granted.borrow_mut().insert(name, response.lease.expect("the lease"));
        Ok(String::new())
    }

    pub async fn get(self, client: Client, name: String) -> Outcome {
        let granted = self.named(&name);
        let response = client.lease_get(granted.id, None).await.map_err(describe_error)?;
        assert_eq!(response.lease.expect("the lease").ttl_ms, granted.ttl_ms);
        Ok(format!("lease {name} has [{}]", response.allocations.join(", ")))
    }

    pub async fn revoke(self, client: Client, name: String) -> Outcome {
        let response = client.lease_revoke(self.named(&name).id).await.map_err(describe_error)?;
        let result = if response.revoked { "is revoked" } else { "had already ended" };
        Ok(format!("lease {name} {result}"))
    }

    pub async fn keep_alive(self, node: Channel, name: String) -> Outcome {
        let granted = self.named(&name);
        let request = v1::KeepAliveRequest { ids: vec![granted.id] };
        let response =
            LeasesClient::new(node).keep_alive(request).await.map_err(describe_status)?;
        match response.get_ref().renewals[0].ttl_ms {
            0 => Err(format!("lease {name} has ended")),
            ttl_ms => {
                assert_eq!(ttl_ms, granted.ttl_ms);
                Ok(format!("lease {name} is renewed"))
            }
        }
    }

    pub async fn start_keeper(self, client: Client, name: String) -> Outcome {
        let keeper = Keeper::start(client);
        let holding = keeper.keep(&self.named(&name));
        self.keepers.borrow_mut().insert(name, (keeper, holding));
        Ok(String::new())
    }

    pub async fn stop_keeper(self, name: String) -> Outcome {
        let Some((_keeper, holding)) = self.keepers.borrow_mut().remove(&name) else {
            abort(format!("lease {name} has no keeper"))
        };
        let status = match holding.status() {
            LeaseStatus::Held { .. } => "held",
            LeaseStatus::Unproven => "unproven",
            LeaseStatus::Gone => "gone",
        };
        Ok(format!("the keeper reports lease {name} as {status}"))
    }
}
