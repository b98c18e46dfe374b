//! The settings that `up`, `serve` and `dev` share.
//!
//! Each field is a flag, an environment variable and a key of the file of `--config`, and its doc
//! comment is the help text. `None` stands for the default, which can depend on the preset.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::value_parser;
use portwarden_proto::ms;
use portwarden_server::{BackupPlan, Lifecycle, Retention, Upkeep};
use portwarden_table::{Millis, Sizing};

use crate::error::usage;
use crate::logging::Logging;
use crate::optional::{CHECK_TIMEOUT, access_within};
use crate::parse::{HostPort, duration, long_duration, origin, replace_after, size, voters};

/// The host on which a node listens by default.
pub const LOOPBACK: &str = "127.0.0.1";
/// The default ports of a node: for clients, for other nodes, and for HTTP.
pub const PORTS: [u16; 3] = portwarden_probes::NODE_PORTS;
pub const SNAPSHOT_EVERY: u64 = 20_000;
/// The minimums of `--snapshot-every` and `--snapshot-every-bytes`. With less, a node would write
/// snapshots all the time.
const SNAPSHOT_EVERY_MIN: u64 = 10;
const SNAPSHOT_EVERY_BYTES_MIN: u64 = 1 << 20;
const BACKUP_EVERY: Duration = Duration::from_secs(3600);
const BACKUP_KEEP: u32 = 24;

// A doc comment on a struct of flags would replace the description of the subcommand.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Settings {
    /// Directory for the data; locked while the node runs [default of up: /var/lib/portwarden for
    /// root, otherwise ~/.local/share/portwarden; of dev: portwarden-dev]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// TOML file with settings; its keys are the names of these flags, which override it
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Address to listen on for clients [default: 127.0.0.1:7601]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Network")]
    pub listen: Option<HostPort>,
    /// Address to listen on for other nodes [default: 127.0.0.1:7701]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Network")]
    pub listen_peer: Option<HostPort>,
    /// Address of /metrics, /healthz and /readyz [default: 127.0.0.1:7801; of serve: none]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Network")]
    pub listen_http: Option<HostPort>,
    /// Allow cross-origin requests from this origin, such as `https://console.example.com`; can be
    /// repeated
    #[arg(
        long,
        value_name = "ORIGIN",
        value_parser = origin,
        value_delimiter = ',',
        help_heading = "Network"
    )]
    pub allow_origin: Vec<String>,

    /// Number of voters that a new cluster maintains: 1, 3, 5 or 7. Further nodes are spares
    /// [default of up: 3; of serve: --expect, or the next odd number]
    #[arg(long, value_name = "N", value_parser = voters, help_heading = "Voters")]
    pub voters: Option<u32>,
    /// In a new cluster, replace a voter with a spare once it or its disk has been down for this
    /// long; 0: never [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = replace_after, help_heading = "Voters")]
    pub replace_after: Option<Duration>,

    /// Reclaim an allocation that is not confirmed within this time, unless its claim sets another
    /// [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Timeouts")]
    pub confirm_within: Option<Duration>,
    /// Reclaim a confirmed allocation without a liveness handle once its ports have been closed for
    /// this long, as the agent reports them [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Timeouts")]
    pub zombie_after: Option<Duration>,
    /// Mark a worker as LOST after its agent has not reported for this long; it gets no new
    /// allocations until the agent reports again [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Timeouts")]
    pub worker_lost_after: Option<Duration>,
    /// How long to quarantine a conflicting port on a worker without an agent [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Timeouts")]
    pub quarantine: Option<Duration>,
    /// How long the count, the version and the claim of a service stay wanted after their last
    /// call; it must outlast the restart of a scheduler [default: 20s; of dev: 3s]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Timeouts")]
    pub outdated_after: Option<Duration>,

    /// Write a snapshot after this many log entries; the log keeps about twice as many [default:
    /// 20000]
    #[arg(long, value_name = "N", help_heading = "Storage")]
    #[arg(value_parser = value_parser!(u64).range(SNAPSHOT_EVERY_MIN..))]
    pub snapshot_every: Option<u64>,
    /// Write a snapshot after this many bytes of log entries, even before --snapshot-every is
    /// reached [default: 64MiB]
    #[arg(long, value_name = "SIZE", value_parser = snapshot_size, help_heading = "Storage")]
    pub snapshot_every_bytes: Option<u64>,
    /// Compare the state of all replicas after this many log entries, and once a minute if anything
    /// changed; 0 disables the comparison [default: 10000]
    #[arg(long, value_name = "ENTRIES", help_heading = "Storage")]
    pub checkpoint_every: Option<u64>,
    /// Refuse new allocations and workers unless a majority of the voters has this much free disk
    /// space; each node reserves a quarter of it in a file; 0 disables both [default: 256MiB]
    #[arg(long, value_name = "SIZE", value_parser = size, help_heading = "Storage")]
    pub low_space: Option<u64>,
    /// Delete records of the history after this time [default: 90d]
    #[arg(long, value_name = "DURATION", value_parser = long_duration, help_heading = "Storage")]
    pub history_age: Option<Duration>,
    /// Delete the oldest records of the history above this size; 0 disables the history [default:
    /// 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = size, help_heading = "Storage")]
    pub history_size: Option<u64>,

    /// Write regular backups to this directory; they lack the history [default of up: backups, in
    /// the data directory]
    #[arg(long, value_name = "DIR", help_heading = "Backups")]
    pub backup_dir: Option<PathBuf>,
    /// Time between two backups; a backup is skipped if nothing has changed since the last
    /// [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Backups")]
    pub backup_every: Option<Duration>,
    /// Number of backups to keep [default: 24]
    #[arg(long, value_name = "N", help_heading = "Backups")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    pub backup_keep: Option<u32>,

    #[command(flatten)]
    pub logging: Logging,
}

fn snapshot_size(text: &str) -> Result<u64, String> {
    match size(text)? {
        ..SNAPSHOT_EVERY_BYTES_MIN => Err(format!("must be {SNAPSHOT_EVERY_BYTES_MIN} or more")),
        bytes => Ok(bytes),
    }
}

impl Settings {
    pub(crate) fn lifecycle(&self) -> Lifecycle {
        let default = Lifecycle::default();
        Lifecycle {
            confirm_within: self.confirm_within.unwrap_or(default.confirm_within),
            zombie_after: self.zombie_after.unwrap_or(default.zombie_after),
            worker_lost_after: self.worker_lost_after.unwrap_or(default.worker_lost_after),
            quarantine: self.quarantine.unwrap_or(default.quarantine),
            desired_state_ttl: self.outdated_after.unwrap_or(default.desired_state_ttl),
        }
    }

    pub(crate) fn upkeep(&self) -> Upkeep {
        let default = Upkeep::default();
        Upkeep {
            snapshot_every_bytes: self.snapshot_every_bytes.unwrap_or(default.snapshot_every_bytes),
            checkpoint_every: self.checkpoint_every.unwrap_or(default.checkpoint_every),
            low_space_bytes: self.low_space.unwrap_or(default.low_space_bytes),
            history: Retention {
                age_ms: self.history_age.map_or(default.history.age_ms, ms),
                bytes: self.history_size.unwrap_or(default.history.bytes),
            },
            ..default
        }
    }

    pub(crate) fn backups(&self) -> anyhow::Result<Option<BackupPlan>> {
        let Some(dir) = self.backup_dir.clone() else {
            return match (self.backup_every, self.backup_keep) {
                (None, None) => Ok(None),
                _ => Err(usage("--backup-every and --backup-keep need --backup-dir")),
            };
        };
        // A missing directory is no error: it may be mounted later, and the node must not wait for
        // it. For the same reason, the target of a link does not matter here.
        let entry = access_within(CHECK_TIMEOUT, &dir, Path::symlink_metadata);
        if entry.and_then(Result::ok).is_some_and(|entry| !entry.is_dir() && !entry.is_symlink()) {
            return Err(usage(format!("--backup-dir: {} is not a directory", dir.display())));
        }
        let keep = self.backup_keep.unwrap_or(BACKUP_KEEP) as usize;
        Ok(Some(BackupPlan { dir, every: self.backup_every.unwrap_or(BACKUP_EVERY), keep }))
    }

    pub(crate) fn has_sizing(&self) -> bool {
        self.voters.is_some() || self.replace_after.is_some()
    }

    /// The size that a new cluster maintains, if this number of nodes bootstraps it.
    pub(crate) fn sizing(&self, nodes: u32) -> anyhow::Result<Sizing> {
        let voters = self.voters.unwrap_or(nodes | 1);
        if voters < nodes {
            return Err(usage(format!(
                "--voters: {voters} must be at least {nodes}, because all nodes of a new cluster \
                 begin as voters"
            )));
        }
        let replace_after = self.replace_after.map(|after| Millis(ms(after)));
        Ok(Sizing { voters, replace_after: replace_after.unwrap_or(Sizing::REPLACE_AFTER) })
    }
}
