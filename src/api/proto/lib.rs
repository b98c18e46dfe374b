//! The Rust code that the build generates from `proto/`: the API for clients (`v1`) and the
//! protocol between members (`peer`). Also the constants that both sides of the API use.

#![allow(missing_docs, clippy::all)]

mod allocation;
mod bytes_codec;
mod discovery;
pub mod error_keys;
mod facts;
mod foreign;
mod history;
mod holder;
mod identity;
mod liveness;
mod member;
pub mod methods;
mod problem;
mod queue;
mod rank;
mod service;
mod stop;
mod words;

pub use v1::error::{Precondition, Reason};

pub use self::bytes_codec::BytesCodec;
pub use self::discovery::{PRIVATE_LABEL, discover};
pub use self::holder::{RANK_INFIX, RANK_LABEL};
pub use self::member::{MemberRole, MemberState};
pub use self::rank::MASTER_PORT;
pub use self::words::{PLAIN_WORD, is_plain_word};

pub mod v1 {
    tonic::include_proto!("portwarden.v1");
}

pub mod peer {
    tonic::include_proto!("portwarden.peer.v1");
}

/// The descriptors of all services, for gRPC server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Converts a duration to milliseconds, the unit of all durations in the API.
pub fn ms(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Maximum number of leases in a `KeepAlive` request.
pub const KEEP_ALIVE_LEASES_MAX: usize = 1024;

/// Limits for a `Batch` request. The node rejects larger requests, and the client library splits
/// its commands into requests that fit.
pub mod batch {
    use super::v1::batch_command::Command;
    use super::v1::port_request::Ports;

    pub const BATCH_COMMANDS_MAX: usize = 256;
    pub const BATCH_CLAIMS_MAX: usize = 1024;
    /// The largest possible gang requests this number of ports.
    pub const BATCH_PORTS_MAX: u64 = 16_384;
    /// Maximum size of the commands that the client library puts into one request. It is below the
    /// 64 KiB that an ordinary Unix account can send.
    pub const BATCH_MAX_BYTES: usize = 60_000;
    /// Maximum size of the tags and length prefixes of one command.
    const COMMAND_OVERHEAD_BYTES: usize = 12;

    /// The size of a batch, or of a part of it, in the units of the limits above.
    #[derive(Debug, Clone, Copy, Default)]
    pub struct Size {
        commands: usize,
        claims: usize,
        ports: u64,
        /// Set only by [`Size::of_outgoing`].
        bytes: usize,
    }

    impl Size {
        /// The size of one received command. `None`: the command is missing.
        pub fn of(command: Option<&Command>) -> Size {
            let Some(Command::Allocate(request)) = command else {
                return Size { commands: 1, ..Size::default() };
            };
            let claims = &request.claims;
            let ports = claims.iter().flat_map(|claim| &claim.ports).map(|port| match port.ports {
                Some(Ports::Count(count)) | Some(Ports::Contiguous(count)) => u64::from(count),
                _ => 1,
            });
            Size { commands: 1, claims: claims.len(), ports: ports.sum(), bytes: 0 }
        }

        /// The size of one command that the client will send, including its bytes.
        pub fn of_outgoing(command: &Command) -> Size {
            let bytes = command.encoded_len() + COMMAND_OVERHEAD_BYTES;
            Size { bytes, ..Size::of(Some(command)) }
        }

        pub fn plus(self, other: Size) -> Size {
            Size {
                commands: self.commands + other.commands,
                claims: self.claims + other.claims,
                ports: self.ports.saturating_add(other.ports),
                bytes: self.bytes + other.bytes,
            }
        }

        /// The first limit that is exceeded: the name of the field, its value and the limit.
        pub fn exceeded_limit(self) -> Option<(&'static str, u64, u64)> {
            [
                ("commands", self.commands as u64, BATCH_COMMANDS_MAX as u64),
                ("claims", self.claims as u64, BATCH_CLAIMS_MAX as u64),
                ("ports", self.ports, BATCH_PORTS_MAX),
                ("bytes", self.bytes as u64, BATCH_MAX_BYTES as u64),
            ]
            .into_iter()
            .find(|(_, given, limit)| given > limit)
        }
    }
}

/// The header with the id of the cluster that a request expects. Only that cluster and its
/// successors serve the request.
pub const CLUSTER_HEADER: &str = "portwarden-cluster";

/// The header with the last number of a setting that the client has received; at first 0. With an
/// `x-request-id` that only the attempts of one call share, it guards against their late copies.
pub const SEEN_HEADER: &str = "portwarden-seen";

/// The header with the ids of replaced clusters, separated by commas. A cluster lists its
/// predecessors in each response, and refuses a request that lists the cluster itself.
pub const REPLACED_HEADER: &str = "portwarden-replaced";

/// The domain of every `google.rpc.ErrorInfo` from portwarden.
pub const DOMAIN: &str = "portwarden";

/// The details of an error contain the name of the reason.
impl From<Reason> for String {
    fn from(reason: Reason) -> String {
        reason.as_str_name().into()
    }
}

impl From<Precondition> for String {
    fn from(precondition: Precondition) -> String {
        precondition.as_str_name().into()
    }
}
