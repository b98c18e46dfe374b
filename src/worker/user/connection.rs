//! The settings with which one process reaches the same cluster as another. Submitted jobs store
//! them, so their format must not change.

use std::path::PathBuf;

use portwarden_client::UNIX_SCHEME;
use serde::{Deserialize, Serialize};

/// The global flags of a command that concern its connection. The paths are absolute.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    pub endpoints: Vec<String>,
    pub only_endpoints: bool,
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub token_file: Option<PathBuf>,
    pub client_config: Option<PathBuf>,
}

impl Connection {
    /// The text from which the name of a scheduler's lock is derived. It must never change, or the
    /// schedulers of two versions would run side by side.
    pub fn key(&self) -> String {
        let Connection { endpoints, only_endpoints, ca, cert, key, token_file, client_config } =
            self;
        format!(
            "Connection {{ endpoints: {endpoints:?}, only_endpoints: {only_endpoints}, ca: {ca:?}, \
             cert: {cert:?}, key: {key:?}, token_file: {token_file:?}, client_config: \
             {client_config:?} }}"
        )
    }

    /// Whether the settings name some nodes, and allow the use of the others.
    pub fn has_seed_endpoints(&self) -> bool {
        let is_node =
            |endpoint: &String| !endpoint.trim().is_empty() && !endpoint.contains(UNIX_SCHEME);
        !self.only_endpoints && self.endpoints.iter().any(is_node)
    }

    /// The settings for another machine, which has its own `client.toml`.
    pub fn elsewhere(&self) -> Connection {
        Connection { client_config: None, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_of_a_connection_never_changes() {
        let (endpoints, ca) = (vec!["a:1".into(), "b:1".into()], Some("/ca".into()));
        assert_eq!(
            Connection { endpoints, ca, ..Connection::default() }.key(),
            "Connection { endpoints: [\"a:1\", \"b:1\"], only_endpoints: false, ca: Some(\"/ca\"), \
             cert: None, key: None, token_file: None, client_config: None }"
        );
    }
}
