//! Selects the view of the table from which a read is answered.

use std::sync::Arc;

use portwarden_planted::{self as planted, Bug};
use portwarden_proto::v1;
use portwarden_server::{CallError, Deadline, Node, Table};
use portwarden_table::{Invalid, Revision, State};
use tonic::Status;

use crate::api::Api;
use crate::errors;
use crate::handler::Route;
use crate::large_responses::Turn;

/// The required freshness of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// The read sees every change that was acknowledged before it started.
    Linearizable,
    /// Like `Linearizable`, but only the leader may answer. For example, only the leader has the
    /// reports of agents.
    OnLeader,
    /// Any node may answer, once its view has reached this revision.
    Stale { min: Revision },
}

impl Freshness {
    pub fn parse(options: Option<&v1::ReadOptions>) -> Result<Self, Status> {
        if planted::is(Bug::ReadFromFollower) {
            return Ok(Freshness::Stale { min: Revision(0) });
        }
        match options {
            Some(v1::ReadOptions { stale: true, min_revision }) => {
                Ok(Freshness::Stale { min: Revision(*min_revision) })
            }
            Some(v1::ReadOptions { stale: false, min_revision: min @ 1.. }) => {
                let limit = "0 unless read.stale is set";
                Err(errors::invalid(Invalid::new("read.min_revision", min, limit)))
            }
            _ => Ok(Freshness::Linearizable),
        }
    }

    pub fn route(self) -> Route {
        match self {
            Freshness::Linearizable => Route::UpToDate,
            Freshness::OnLeader => Route::Leader,
            Freshness::Stale { .. } => Route::Local,
        }
    }

    /// Returns a view of the table that is as fresh as required.
    pub async fn view(self, node: &Node, deadline: Deadline) -> Result<Arc<Table>, CallError> {
        match self {
            Freshness::Linearizable => node.read_on_any_node(deadline).await,
            Freshness::OnLeader => node.read(deadline).await,
            Freshness::Stale { min } => node.read_stale(min, deadline).await,
        }
    }

    /// Like [`Freshness::view`], for a large response. It holds no view while it waits for its
    /// turn.
    pub async fn view_and_turn(
        self,
        api: &Api,
        deadline: Deadline,
    ) -> Result<(State, Turn), CallError> {
        let required = self.view(api.node(), deadline).await?.state.revision;
        let turn = api.inner.builders.turn(deadline).await?;
        Ok((api.node().read_stale(required, deadline).await?.state.clone(), turn))
    }
}
