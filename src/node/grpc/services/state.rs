//! The state that the methods of one node share.

use std::sync::Arc;

use portwarden_server::Node;

use super::adoptions::Inquiries;
use super::pagination::Views;
use super::queue_order::OrderCache;
use super::service_turns::ServiceTurns;
use crate::api::Api;

/// The services of one node. Clones share their state.
///
/// Clients and peers must be served by clones of the same value, because a listing that started
/// through a peer may continue here.
#[derive(Clone)]
pub(crate) struct Services {
    pub api: Api,
    pub views: Views,
    pub inquiries: Arc<Inquiries>,
    pub queue_order: Arc<OrderCache>,
    pub service_turns: Arc<ServiceTurns>,
}

impl Services {
    pub fn new(node: Node) -> Self {
        let views = Views::default();
        let (inquiries, queue_order, service_turns) = Default::default();
        Services { api: Api::new(node), views, inquiries, queue_order, service_turns }
    }

    pub fn node(&self) -> &Node {
        self.api.node()
    }
}
