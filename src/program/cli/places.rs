//! The parts of `stop` and `release` that concern the place which a slot keeps for a restart.

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_proto::{Precondition, v1};
use portwarden_user::names::User;

/// The result of a stop whose name has neither an allocation nor a request, with its full name.
pub enum Ended {
    Place(String),
    Service(String),
}

impl Ended {
    pub fn describe(&self) -> String {
        match self {
            Ended::Place(name) => describe_end(name),
            Ended::Service(id) => format!("deleted the service {id}"),
        }
    }
}

/// Stops the place of an ended allocation or of a slot, or deletes a service without servers.
pub async fn stop(
    client: &Client,
    user: &User,
    name: &str,
    for_good: bool,
) -> Result<Option<Ended>, ClientError> {
    for name in [user.own(name), name.into()].into_iter().dedup() {
        let request = v1::StopRequest { name: name.clone(), for_good, ..Default::default() };
        match client.stop_with(request).await {
            Ok(response) if response.place_ended => return Ok(Some(Ended::Place(name))),
            Ok(response) if response.service_deleted => return Ok(Some(Ended::Service(name))),
            Ok(_) => {}
            // An allocation or a waiting request has the name.
            Err(ClientError::Refused(refused)) if refused.is_for(Precondition::Token) => break,
            // An ordinary stop need not mean a place, so the name counts as absent.
            Err(ClientError::Refused(_)) if !for_good => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

pub fn describe_end(name: &str) -> String {
    format!("ended the place that was kept for the restart of {name}")
}
