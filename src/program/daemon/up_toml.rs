//! `up.toml`: the file in the data directory with the settings that later starts of `portwarden up`
//! keep.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context as _;
use portwarden_server::Credentials;
use portwarden_util::text::{FILE_MAX_BYTES, read_file};
use portwarden_util::{Publish, write_file};
use serde::{Deserialize, Serialize};

use crate::error::usage;
use crate::parse::HostPort;
use crate::settings::{LOOPBACK, PORTS};

pub const FILE: &str = "up.toml";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpToml {
    /// Without an address, the machine listens on loopback.
    pub address: Option<String>,
    /// The ports for clients, for other nodes and for HTTP. `None`: the default ones.
    pub ports: Option<[u16; 3]>,
    /// The machine through which this one joins its cluster. `None`: this machine has bootstrapped
    /// the cluster.
    pub join: Option<String>,
    pub worker: Option<String>,
    /// The cluster has not accepted the name of the worker yet, so a later start can have another
    /// one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_name_tentative: bool,
    pub backup_dir: Option<PathBuf>,
    pub backup_every_ms: Option<u64>,
    /// The endpoints of all nodes, on a machine that has no node itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The settings of the node at the last start. Later starts do not keep them, but a second `up`
    /// compares them with its own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub flags: Vec<String>,
}

impl UpToml {
    pub fn load(data_dir: &Path) -> anyhow::Result<UpToml> {
        let path = data_dir.join(FILE);
        let stored = match read_file(&path, FILE_MAX_BYTES) {
            Ok(text) => toml::from_str(&text).map_err(|error| error.to_string()),
            Err(error) if error.is_not_found() => Ok(UpToml::default()),
            Err(error) => Err(format!("it {error}")),
        };
        stored.map_err(|why| usage(format!("cannot use {}: {why}", path.display())))
    }

    /// Changes the file. It is only written if its content differs afterwards.
    pub fn update(data_dir: &Path, change: impl FnOnce(&mut UpToml)) -> anyhow::Result<()> {
        let before = UpToml::load(data_dir)?;
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(());
        }
        let path = data_dir.join(FILE);
        let text = toml::to_string(&after)?;
        write_file(&path, &text, 0o644, Publish::Replace)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    pub fn exists(data_dir: &Path) -> bool {
        data_dir.join(FILE).exists()
    }

    /// Keeps the agent of a recovered machine from calling the old machine of `--join`. The setting
    /// then names this machine itself: without it, a unit that still passes `--join` would be
    /// refused.
    pub fn forget_other_machines(data_dir: &Path) -> anyhow::Result<()> {
        UpToml::update(data_dir, |file| {
            let [port, ..] = file.ports.unwrap_or(PORTS);
            if let Some(join) = &mut file.join {
                *join =
                    HostPort::new(file.address.as_deref().unwrap_or(LOOPBACK), port).to_string();
            }
        })
    }

    /// Copies the file and the credentials to another data directory, if `portwarden up` has
    /// created this one.
    pub fn copy_with_credentials(from: &Path, to: &Path) -> io::Result<()> {
        if !UpToml::exists(from) {
            return Ok(());
        }
        fs::copy(from.join(FILE), to.join(FILE))?;
        Credentials::copy(from, to)
    }
}
