//! Creates the parts of a node, layer by layer, and passes each one the parts that it uses.

use std::sync::Arc;

use portwarden_listener::tls::ServerTls;

use super::critical_task::spawn_critical;
use super::observers::TableObservers;
use super::peer_listener::PeerListener;
use crate::authority::credentials::Credentials;
use crate::authority::signing::Authority;
use crate::common::config::NodeConfig;
use crate::health::predecessors::Predecessors;
use crate::health::processor_time::ProcessorTime;
use crate::leader::sweeper::Sweeper;
use crate::leader::timer_queue::Timers;
use crate::leader::timers::Expirer;
use crate::membership::Membership;
use crate::membership::probe::Prober;
use crate::replica::Replica;
use crate::requests::backups::{BackupStatus, BackupStreams};
use crate::requests::disk_space::Space;
use crate::requests::forward::ForwardedCalls;
use crate::requests::grant_gate::GrantGate;
use crate::requests::proposer::Proposer;
use crate::requests::read_rounds::{self, Reads};
use crate::requests::{CertificateCheck, Reader, Writer};
use crate::status::StatusReporter;
use crate::status::own_state::OwnState;
use crate::status::table_stats::StatsSource;

/// The handles of all parts. Only this folder sees them together.
pub(super) struct Parts {
    pub config: Arc<NodeConfig>,
    pub replica: Arc<Replica>,
    pub observers: TableObservers,
    pub peer_listener: PeerListener,

    pub reader: Arc<Reader>,
    pub writer: Arc<Writer>,
    pub space: Space,
    pub gate: Arc<GrantGate>,
    pub certificates: Arc<CertificateCheck>,
    pub forwarded: Arc<ForwardedCalls>,
    pub backups: BackupStreams,

    pub prober: Arc<Prober>,
    pub membership: Arc<Membership>,
    pub authority: Authority,

    pub expirer: Arc<Expirer>,
    pub sweeper: Arc<Sweeper>,

    pub predecessors: Arc<Predecessors>,
    pub processor: ProcessorTime,
    pub own_state: Arc<OwnState>,
    pub status: StatusReporter,
}

impl Parts {
    /// Also spawns the proposer and the read rounds, which the checks of a starting node need.
    pub fn new(
        config: Arc<NodeConfig>,
        replica: Arc<Replica>,
        observers: TableObservers,
        peer_listener: PeerListener,
        forwarded: Arc<ForwardedCalls>,
        follower_reads: Reads,
        tls: Option<ServerTls>,
    ) -> Parts {
        let TableObservers { history, throttle, timers, samples, .. } = &observers;

        // The requests of clients.
        let (proposer, packing) = Proposer::new(replica.raft.clone());
        spawn_critical("the proposer", packing);
        let reader = start_reader(replica.clone(), follower_reads, timers.clone());
        let space = Space::new(&replica.data, config.upkeep.low_space_bytes);
        let gate = Arc::new(GrantGate::new(&config, replica.clone()));
        let writer = Writer::new(
            replica.clone(),
            reader.clone(),
            proposer,
            throttle.clone(),
            space.clone(),
            gate.clone(),
        );
        let writer = Arc::new(writer);
        let cache = observers.certificates.clone();
        let certificates =
            Arc::new(CertificateCheck::new(replica.clone(), reader.clone(), cache, tls.clone()));
        let backups = BackupStreams::new(replica.clone(), history.clone());

        // The members and their certificates.
        let client = Credentials::new(&config.data_dir).client_id().map(|id| id.fingerprint);
        let prober =
            Prober::new(config.clone(), replica.clone(), space.clone(), tls.clone(), client);
        let prober = Arc::new(prober);
        let membership = Arc::new(Membership::new(
            config.clone(),
            replica.clone(),
            reader.clone(),
            writer.clone(),
            prober.clone(),
            certificates.clone(),
            history.clone(),
        ));
        let authority = Authority::new(
            &config.data_dir,
            replica.clone(),
            reader.clone(),
            writer.clone(),
            certificates.clone(),
        );

        // The work of the leader.
        let expirer = Arc::new(Expirer::new(
            replica.clone(),
            reader.clone(),
            writer.clone(),
            timers.clone(),
            samples.clone(),
        ));
        let sweeper = Arc::new(Sweeper::new(
            config.lifecycle.clone(),
            replica.clone(),
            reader.clone(),
            writer.clone(),
            timers.clone(),
            samples.clone(),
        ));

        // The health and the status.
        let predecessors = Arc::new(Predecessors::default());
        let processor = ProcessorTime::new(replica.id());
        let own_state = Arc::new(OwnState {
            replica: replica.clone(),
            history: history.clone(),
            writer: writer.clone(),
            throttle: throttle.clone(),
            gate: gate.clone(),
            prober: prober.clone(),
            membership: membership.clone(),
            samples: samples.clone(),
            digests: observers.digests.clone(),
            predecessors: predecessors.clone(),
            processor: processor.clone(),
            backups: BackupStatus::default(),
            tls: tls.clone(),
        });
        let status = StatusReporter {
            replica: replica.clone(),
            prober: prober.clone(),
            own_state: own_state.clone(),
            stats: Arc::new(StatsSource::new(replica.clone(), observers.last_change.clone())),
            avoided: observers.avoided.clone(),
            failures: observers.failures.clone(),
            lost_workers: observers.lost_workers.clone(),
            throttle: throttle.clone(),
            has_tls: tls.is_some(),
        };

        Parts {
            config,
            replica,
            observers,
            peer_listener,
            reader,
            writer,
            space,
            gate,
            certificates,
            forwarded,
            backups,
            prober,
            membership,
            authority,
            expirer,
            sweeper,
            predecessors,
            processor,
            own_state,
            status,
        }
    }
}

fn start_reader(replica: Arc<Replica>, follower_reads: Reads, timers: Timers) -> Arc<Reader> {
    let (leader_reads, rounds) = Reads::new();
    let rounds = read_rounds::run(replica.clone(), rounds);
    spawn_critical("the read rounds", rounds);

    let on_overload = Box::new(move || timers.stop_for_overload());
    Arc::new(Reader::new(replica, leader_reads, follower_reads, on_overload))
}
