//! The parts that follow the changes of the table. They must exist before Raft starts, because
//! it applies the log at once.

use std::sync::Arc;

use futures::future::BoxFuture;
use portwarden_raft::{ApplyObserver, CommandAt, StateMachine, TableView};
use portwarden_storage::SnapshotStore;
use portwarden_table::{Applied, Checkpoint, Command, Event, Origin, State};

use crate::authority::credentials::Credentials;
use crate::common::config::NodeConfig;
use crate::common::start_error::StartError;
use crate::health::digests::Digests;
use crate::history::History;
use crate::leader::dispatcher::Backlog;
use crate::leader::sweeper::samples::Samples;
use crate::leader::timer_queue::Timers;
use crate::replica::failures::Failures;
use crate::replica::last_change::LastChange;
use crate::requests::certificates::CertificateCache;
use crate::requests::departures::Departures;
use crate::requests::throttle::Throttle;
use crate::requests::watch::Hub;
use crate::status::avoided::AvoidedPlaces;
use crate::status::lost_workers::LostWorkers;
use crate::status::telemetry::ApplyMetrics;

/// The parts that the state machine notifies of each change of the table.
pub(super) struct TableObservers {
    pub digests: Digests,
    pub applied: ApplyMetrics,
    pub timers: Timers,
    pub hub: Hub,
    pub samples: Samples,
    pub certificates: CertificateCache,
    pub departures: Departures,
    pub avoided: Arc<AvoidedPlaces>,
    pub failures: Arc<Failures>,
    pub lost_workers: Arc<LostWorkers>,
    pub backlog: Arc<Backlog>,
    pub last_change: Arc<LastChange>,
    pub history: Arc<History>,
    pub throttle: Arc<Throttle>,
}

impl TableObservers {
    pub fn new(config: &NodeConfig, credentials: &Credentials, pristine: bool) -> TableObservers {
        TableObservers {
            digests: Digests::new(config.id, &config.data_dir),
            applied: ApplyMetrics::default(),
            timers: Timers::new(config.lifecycle.clone()),
            hub: Hub::default(),
            samples: Samples::default(),
            certificates: CertificateCache::new(
                config.machine.is_some() && credentials.has_certificates(),
            ),
            departures: Departures::default(),
            avoided: Arc::default(),
            failures: Arc::default(),
            lost_workers: Arc::default(),
            backlog: Arc::default(),
            last_change: Arc::default(),
            history: new_history(config, pristine),
            throttle: Arc::new(Throttle::new(config.upkeep.history.bytes)),
        }
    }

    /// Loads the newest snapshot into a state machine that notifies these observers.
    pub fn load_table(
        &self,
        snapshots: SnapshotStore,
    ) -> Result<(StateMachine, TableView), StartError> {
        let mut observers = Observers(vec![
            Arc::new(self.applied.clone()),
            Arc::new(self.digests.clone()),
            Arc::new(self.timers.clone()),
            Arc::new(self.samples.clone()),
            Arc::new(self.certificates.clone()),
            Arc::new(self.departures.clone()),
            self.avoided.clone(),
            self.failures.clone(),
            self.lost_workers.clone(),
            self.backlog.clone(),
            self.last_change.clone(),
            self.throttle.clone(),
            Arc::new(self.hub.clone()),
        ]);
        if self.history.is_enabled() {
            observers.0.push(self.history.clone());
        }
        let (machine, view) = StateMachine::open(snapshots, Arc::new(observers))?;

        // Watchers cannot resume before the snapshot: its changes are not known one by one.
        self.hub.installed(&view.table().state);
        self.certificates.installed(&view.table().state);
        self.last_change.installed(&view.table().state);
        if self.history.is_enabled() {
            self.history.installed(&view.table().state);
        }
        Ok((machine, view))
    }
}

fn new_history(config: &NodeConfig, pristine: bool) -> Arc<History> {
    let history = Arc::new(History::new(config));
    if pristine {
        history.discard();
    }
    history
}

/// Passes every applied command to several observers.
struct Observers(Vec<Arc<dyn ApplyObserver>>);

impl ApplyObserver for Observers {
    fn applied(&self, origin: &Origin, command: &Command, applied: &Applied, events: &[Event]) {
        for observer in &self.0 {
            observer.applied(origin, command, applied, events);
        }
    }

    fn checkpoint(&self, at: CommandAt, checkpoint: &Checkpoint, state: &State) {
        for observer in &self.0 {
            observer.checkpoint(at, checkpoint, state);
        }
    }

    fn published(&self, state: &State) {
        for observer in &self.0 {
            observer.published(state);
        }
    }

    fn installed(&self, state: &State) {
        for observer in &self.0 {
            observer.installed(state);
        }
    }

    fn before_snapshot(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            for observer in &self.0 {
                observer.before_snapshot().await;
            }
        })
    }
}
