//! The errors that end an agent.

use portwarden_client::ClientError;
use portwarden_proto::v1;

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error(transparent)]
    Call(#[from] ClientError),
    #[error("cannot determine the identity of this host: {0}")]
    NoIdentity(std::io::Error),
    #[error("worker {worker} does not exist; pass --address to register it")]
    NoSuchWorker { worker: String },
    #[error("worker {worker} was removed; restart this agent to register it again")]
    Removed { worker: String },
    #[error(
        "worker {worker} belongs to machine {}, boot {}, network namespace {}, not to this host",
        .machine.machine_id, .machine.boot_id, .machine.namespace
    )]
    OtherMachine { worker: String, machine: v1::Identity },
    #[error(
        "another agent has taken over worker {worker}: machine {}, boot {}, network namespace {}",
        .by.machine_id, .by.boot_id, .by.namespace
    )]
    Taken { worker: String, by: v1::Identity },
}
