//! The errors that end an agent.

use portwarden_client::ClientError;
use portwarden_proto::v1;

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error(transparent)]
    Call(#[from] ClientError),
    #[error("cannot determine the identity of this host: {0}")]
    NoIdentity(std::io::Error),
    #[error("--enforce: {0}")]
    Enforcement(std::io::Error),
    #[error("worker {worker} does not exist; pass --address to register it")]
    NoSuchWorker { worker: String },
    #[error("worker {worker} was removed; restart this agent to register it again")]
    Removed { worker: String },
    #[error(
        "worker {worker} belongs to an agent on machine {} at {address}, and not to this one",
        .machine.machine_id
    )]
    OtherMachine { worker: String, machine: v1::Identity, address: String },
    #[error("another agent has taken over worker {worker}, on machine {}", .by.machine_id)]
    Taken { worker: String, by: v1::Identity },
}
