//! `client.toml`: the socket, the endpoints, the credentials and the worker that commands use if
//! neither a flag nor an environment variable sets them.
//!
//! `portwarden up` writes the file, and every command that calls the cluster reads it. Commands
//! that need no cluster, and `--help`, ignore it, so a broken file does not stop them.
//!
//! The Python client must accept and refuse the same files: see
//! `tests/clients/client_toml_cases.json`.

use std::fs;
use std::path::{Path, PathBuf};

use portwarden_client::Client;
use portwarden_table::WorkerName;
use portwarden_util::secret::redact;
use portwarden_util::text::{FILE_MAX_BYTES, read_file};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::error::usage;
use crate::{parse, paths};

/// The content of the file. Relative paths in it begin at the directory of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClientConfig {
    /// The Unix socket of `portwarden up`. Commands prefer it to the endpoints and the credentials.
    pub socket: Option<PathBuf>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "some_endpoints")]
    pub endpoints: Vec<String>,
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub token_file: Option<PathBuf>,
    /// The worker of this host.
    pub worker: Option<String>,
}

/// An empty list would silently mean the default endpoint.
fn some_endpoints<'de, D: Deserializer<'de>>(list: D) -> Result<Vec<String>, D::Error> {
    let endpoints = Vec::deserialize(list)?;
    if endpoints.is_empty() { Err(D::Error::custom("the list is empty")) } else { Ok(endpoints) }
}

impl ClientConfig {
    /// Reads the file that `--client-config` names, or else the first default file that exists.
    /// Without any file, the result is empty.
    pub fn load(given: Option<&Path>) -> anyhow::Result<ClientConfig> {
        let paths = given.map_or_else(paths::client_configs, |path| vec![path.into()]);
        for path in paths {
            let text = match read_file(&path, FILE_MAX_BYTES) {
                // This includes the home directory of another user, which `su` can leave in `HOME`.
                Err(_) if given.is_none() && !path.exists() => continue,
                Err(error) if error.is_not_found() => {
                    Err("it does not exist; `portwarden up` writes this file".into())
                }
                text => text.map_err(|error| format!("it {error}")),
            };
            let config = text.and_then(|text| ClientConfig::parse(&text, paths::parent(&path)));
            // The parser quotes the line of an error.
            let refusal = |why| usage(redact(&format!("cannot use {}: {why}", path.display())));
            return config.map_err(refusal);
        }
        Ok(ClientConfig::default())
    }

    /// Returns the settings with which the administrator of a machine reaches the other machines
    /// while its socket is down. `None` if there is no socket, or if this user cannot read the key.
    pub fn without_socket(&self) -> Option<ClientConfig> {
        self.socket.as_ref()?;
        fs::File::open(self.key.as_ref()?).ok()?;
        Some(ClientConfig { socket: None, ..self.clone() })
    }

    pub fn is_socket_down(&self) -> bool {
        self.socket.as_ref().is_some_and(|socket| !paths::is_listening(socket))
    }

    /// Parses the text of a file in the directory `dir`.
    pub(crate) fn parse(text: &str, dir: &Path) -> Result<ClientConfig, String> {
        let mut config: ClientConfig = toml::from_str(text).map_err(|error| error.to_string())?;

        for endpoint in &config.endpoints {
            Client::endpoint(endpoint).map_err(|error| format!("endpoints: {error}"))?;
        }
        if let Some(worker) = &config.worker {
            parse::name::<WorkerName>(worker).map_err(|why| format!("worker: {worker:?} {why}"))?;
        }
        if config.cert.is_some() != config.key.is_some() {
            return Err("cert and key: the file must have both, or neither".into());
        }
        if config.ca.is_none() && (config.cert.is_some() || config.token_file.is_some()) {
            return Err("ca: is required for cert and token_file, because it turns TLS on".into());
        }

        // Relative paths start at the directory of the file.
        let ClientConfig { socket, ca, cert, key, token_file, .. } = &mut config;
        let names = ["socket", "ca", "cert", "key", "token_file"];
        for (name, file) in names.into_iter().zip([socket, ca, cert, key, token_file]) {
            let Some(file) = file else { continue };
            if file.as_os_str().is_empty() {
                return Err(format!("{name}: the path is empty"));
            }
            *file = std::path::absolute(dir.join(&*file)).map_err(|error| error.to_string())?;
        }
        if let Some(socket) = config.socket.as_deref().filter(|socket| paths::is_forged(socket)) {
            return Err(format!(
                "socket: another user has created the directory of {}",
                socket.display()
            ));
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_file_is_an_error_that_names_the_file_and_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        for (text, says) in [
            ("endpoint = [\"a:1\"]", "unknown field `endpoint`"),
            ("endpoints = \"a:1\"", "expected a sequence"),
            ("endpoints = [\"a\"]", "endpoints: endpoint \"a\" must be host:port"),
            ("worker = \"-\"", "worker: \"-\" must be"),
            ("ca = \"ca.crt\"\ncert = \"a.crt\"", "cert and key"),
            ("token_file = \"token\"", "ca: is required"),
            ("endpoints = [", "TOML"),
        ] {
            fs::write(&path, text).unwrap();
            let error = ClientConfig::load(Some(&path)).unwrap_err().to_string();
            assert!(error.contains(&path.display().to_string()) && error.contains(says), "{error}");
        }
        let missing = dir.path().join("missing.toml");
        let error = ClientConfig::load(Some(&missing)).unwrap_err().to_string();
        assert!(error.contains("missing.toml"), "{error}");
    }
}
