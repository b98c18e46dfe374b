//! The interface between the path of a request and the methods.
//!
//! A [`Handler`] is a unary method without its types: it takes an encoded request and returns an
//! encoded response. So a follower forwards both unchanged, and the compiler generates the path of
//! a request only once.
//!
//! `S` is the state of the methods, which the path passes on without using it.

use portwarden_identity::Principal;
use portwarden_proto::methods::MethodInfo;
use portwarden_server::{Deadline, NodeId};
use portwarden_table::FEATURE_LEVEL_MIN;
use prost::Message;
use prost::bytes::Bytes;
use tonic::Status;

use super::api::{Api, Context};
use super::errors::{self, Failure};
use super::{decoded_size, descriptors, unknown_fields};

/// The node estimates the memory of a larger request first, and decodes it outside the async
/// runtime.
const DECODED_AT_ONCE_BYTES: usize = 128 << 10;

/// A unary method.
pub(super) struct Handler<S> {
    pub method: MethodInfo,
    /// Whether the response can be large, see [`super::large_responses`].
    pub is_large: bool,
    pub parse: Parse<S>,
}

/// Decodes a request and checks its limits.
pub(super) type Parse<S> = fn(Bytes) -> Result<Box<dyn ParsedCall<S>>, Status>;

/// The node that runs a request. Only a request for the leader may write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    Leader,
    /// The receiving node if it can catch up with the leader, and otherwise the leader.
    /// Linearizable reads use it.
    UpToDate,
    /// The node that has built the earlier pages of a listing.
    PagesOn(NodeId),
    /// The receiving node, also if there is no leader.
    Local,
}

/// A parsed request of any method.
#[tonic::async_trait]
pub(super) trait ParsedCall<S>: Send + Sync {
    fn route(&self) -> Route {
        Route::Leader
    }

    /// Returns true if this request may use the capacity for urgent calls, although its method is
    /// not urgent.
    fn is_urgent(&self) -> bool {
        false
    }

    /// Returns the feature level that the cluster needs for this request.
    fn feature_level(&self) -> u32 {
        FEATURE_LEVEL_MIN
    }

    /// Returns why the caller cannot send this request, although its role allows the method.
    fn denial(&self, _: &Principal) -> Option<&'static str> {
        None
    }

    /// Runs the request on this node, and returns the encoded response.
    async fn run(&self, state: &S, context: &Context) -> Result<Bytes, Failure>;
}

impl Api {
    /// Decodes and parses a request of any size.
    pub(super) async fn parse<S: 'static>(
        &self,
        &Handler { method, parse, .. }: &Handler<S>,
        request: Bytes,
        deadline: Deadline,
    ) -> Result<Box<dyn ParsedCall<S>>, Status> {
        if request.len() <= DECODED_AT_ONCE_BYTES {
            return parse(request);
        }
        let check_and_parse = move || {
            let kind = descriptors::request_type(method.path)?;
            decoded_size::check(&kind, &request).map_err(errors::invalid)?;
            parse(request)
        };
        self.inner.builders.run(deadline, check_and_parse).await.map_err(errors::call)?
    }
}

pub(super) fn decode<M: Message + Default>(
    method: MethodInfo,
    request: Bytes,
) -> Result<M, Status> {
    let message =
        M::decode(&request[..]).map_err(|error| errors::undecodable(method.path, &error))?;
    unknown_fields::check(method.path, &request)?;
    Ok(message)
}

pub(super) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}
