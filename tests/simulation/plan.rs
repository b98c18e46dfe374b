//! The parameters of a run. The seed decides all of them before the run starts.

use std::time::Duration;

use portwarden_server::Lifecycle;
use portwarden_table::{Millis, Sizing};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::Settings;
use crate::nemesis::{self, Planned};
use crate::world::net::{Block, Quality};

/// Default duration of the faults, in simulated seconds.
pub const SECONDS: u64 = 30;

/// Maximum time from the last fault until every node serves again.
pub const AVAILABLE_WITHIN: Duration = Duration::from_secs(20);

/// The parameters of one run.
#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    /// Duration of the faults, in simulated seconds.
    pub seconds: u64,
    pub nodes: u64,
    pub settings: Settings,
    pub network: Quality,
    /// Number of clients, apart from those that every run has.
    pub clients: u32,
    /// Factor by which clients pause longer than in runs with real processes.
    pub pace: u32,
    /// Number of workers with an agent.
    pub sites: u32,
    /// Number of concurrent instances on each worker.
    pub instances: u32,
    pub faults: Vec<Planned>,
    /// Number of nodes that join as learners before the faults.
    pub spares: u32,
    /// True if the run checks the rules for moved nodes and for spares after the faults.
    pub checks_members: bool,
    /// True if the run lets the leader fail while it serves a long queue.
    pub checks_backlog: bool,
    /// The block under which the run checks, after the faults, that a majority serves without its
    /// leader.
    pub blocks_leader: Option<Block>,
    /// True if the run ends with the restore of a backup.
    pub restores: bool,
    /// How long the leader has no quorum, if the run checks its timers in this way.
    pub outage: Option<Duration>,
    /// True if the run ends with changes of the members during faults. A restore has precedence.
    pub changes_members: bool,
    /// The longest sync, if the run checks the progress beside [sick nodes](crate::sick_nodes).
    pub slow_sync: Option<Duration>,
}

impl Plan {
    /// Whether the run has faults, but only three nodes, few requests, and none of the optional
    /// phases.
    pub fn is_small(&self) -> bool {
        let has_three_nodes = self.nodes + u64::from(self.spares) == 3;
        let has_few_requests = self.clients <= 8 && self.pace > 10 && self.sites == 1;
        let has_optional_phase = self.checks_members
            || self.checks_backlog
            || self.restores
            || self.changes_members
            || self.outage.is_some()
            || self.slow_sync.is_some()
            || self.blocks_leader.is_some();
        !self.faults.is_empty() && has_three_nodes && has_few_requests && !has_optional_phase
    }

    /// Whether the run ends with [services](crate::services), because it has no other last phase.
    pub fn checks_services(&self) -> bool {
        !self.restores && !self.changes_members && !self.is_small()
    }

    /// Derives the parameters from a seed.
    pub fn of(seed: u64, seconds: u64) -> Plan {
        let mut rng = StdRng::seed_from_u64(seed);
        let millis = Duration::from_millis;
        let nodes = *[3, 3, 3, 5].choose(&mut rng).unwrap_or(&3);
        let lifecycle = Lifecycle {
            confirm_within: millis(rng.random_range(2_000..8_000)),
            zombie_after: millis(rng.random_range(2_000..5_000)),
            worker_lost_after: millis(rng.random_range(2_000..6_000)),
            quarantine: millis(rng.random_range(1_000..5_000)),
            ..Lifecycle::default()
        };
        let sizing = rng.random_bool(0.4).then(|| Sizing {
            voters: *[nodes as u32, 5].choose(&mut rng).unwrap_or(&5),
            replace_after: Millis(rng.random_range(8_000..12_000)),
        });
        let settings = Settings {
            snapshot_every: *[20, 60, 200, 1000, 20_000].choose(&mut rng).unwrap_or(&60),
            checkpoint_every: *[10, 50, 200].choose(&mut rng).unwrap_or(&50),
            lifecycle,
            disk_latency: Duration::from_micros(rng.random_range(100..3_000)),
            sizing,
        };
        let delay_max = Duration::from_micros(rng.random_range(1_000..8_000));
        let network = Quality { delay_max, ..Quality::default() };
        let over = Duration::from_secs(seconds);
        Plan {
            seed,
            seconds,
            nodes,
            settings,
            network,
            clients: rng.random_range(6..=14),
            pace: *[4, 10, 25].choose(&mut rng).unwrap_or(&10),
            sites: rng.random_range(1..=2),
            instances: rng.random_range(2..=4),
            faults: nemesis::plan(&mut rng, over),
            spares: sizing
                .map_or(0, |sizing| sizing.voters + rng.random_range(1..=2) - nodes as u32),
            checks_members: rng.random_bool(0.3),
            restores: rng.random_bool(0.3),
            checks_backlog: rng.random_bool(0.2),
            blocks_leader: [Block::All, Block::New, Block::Responses]
                .choose(&mut rng)
                .copied()
                .filter(|_| rng.random_bool(0.4)),
            outage: rng.random_bool(0.4).then(|| millis(rng.random_range(1_800..4_000))),
            changes_members: rng.random_bool(0.5),
            slow_sync: rng.random_bool(0.4).then(|| millis(rng.random_range(400..=2_000))),
        }
    }
}
