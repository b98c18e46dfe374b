//! The running parts of a run, and the steps from which the [faults](super::faults) are built.
//!
//! Most faults are a contest for GPU 1 and the port of the range `faults`. A *holder* has them, and
//! a *rival* requests them. The fault must not let the rival start, which the checker judges.
//! Afterwards the holder ends, and the rival must start, or else the run has no verdict.

use std::sync::Arc;
use std::time::Duration;

use portwarden_runner::network::Host;
use portwarden_runner::node::Process;
use portwarden_runner::wait::poll_within;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Plan;
use super::commands::{Commands, retry};
use super::faults::Fault;
use super::nodes::{FOUNDER, Nodes};
use super::operator::{self, Change};
use super::program::{Then, UNTIL_STOPPED};
use super::records::{Event, Journal};
use super::site::{GPU_MIB, Job, Server, Site};

/// The time for which a rival tries to start beside the holder. A reclaim takes three samples of
/// the agent, which are 1 s apart. On a slow machine, a run may miss a bug, but invents none.
pub const CONTEST: Duration = Duration::from_secs(8);
/// How long a program may wait for resources that nobody holds.
pub const START_TIMEOUT: Duration = Duration::from_secs(90);
/// The time for which a rival uses its grant.
const RIVAL_SERVES: Duration = Duration::from_secs(2);

pub struct Stage {
    pub agent: Process,
    pub nodes: Nodes,
    pub site: Arc<Site>,
    pub rng: StdRng,
    /// The current fault, and the number of faults so far. Both are part of the programs' names.
    fault: &'static str,
    fault_count: u32,
}

#[derive(Clone, Copy)]
pub enum Wants {
    Port,
    Gpu,
    Both,
}

/// A job, and its `portwarden run`.
pub struct Supervised {
    pub job: Job,
    pub run: Process,
}

impl Stage {
    pub fn start(plan: &Plan, journal: &Arc<Journal>) -> Result<Stage, String> {
        let mut commands = Commands {
            binary: plan.binary.clone(),
            endpoints: Vec::new(),
            saved_state: plan.dir.join("state"),
            dir: plan.dir.clone(),
            host: Host::without_namespace(),
            journal: journal.clone(),
        };
        let mut nodes = Nodes::prepare(&mut commands);
        nodes.start(FOUNDER);
        nodes.join()?;
        operator::register_spare(&commands)?;
        Change::Cordon.insist(&commands)?;

        let site = Arc::new(Site::new(commands));
        let agent = site.start_agent();
        site.commands.insist(&format!("worker get {}", site.worker))?;
        let rng = StdRng::seed_from_u64(plan.seed);
        Ok(Stage { agent, nodes, site, rng, fault: "", fault_count: 0 })
    }

    /// Changes a setting, injects the fault, and reads the settings.
    pub fn inject(&mut self, fault: &Fault) -> Result<(), String> {
        (self.fault, self.fault_count) = (fault.name, self.fault_count + 1);
        self.change_quota()?;

        let from = self.site.commands.journal.now();
        let injected = (fault.inject)(self);
        self.site.commands.journal.put(Event::Injected { from, fault: fault.name.into() });
        injected?;

        operator::read_settings(&self.site.commands)
    }

    pub fn change_quota(&mut self) -> Result<(), String> {
        Change::Quota { gpus: self.rng.random_range(10..1000) }.insist(&self.site.commands)
    }

    pub fn name(&self, role: &str) -> String {
        format!("{}-{}.{role}", self.fault, self.fault_count)
    }

    pub fn port_or_gpu(&mut self) -> Wants {
        if self.rng.random() { Wants::Port } else { Wants::Gpu }
    }

    /// A program that loads until it is stopped.
    pub fn job(&self, role: &str, wants: Wants) -> Job {
        let flags = match wants {
            Wants::Port => "--range faults --ports 1",
            Wants::Gpu => "--gpu 1",
            Wants::Both => "--range faults --ports 1 --gpu 1",
        };
        let (name, flags) = (self.name(role), flags.into());
        Job { name, flags, gpu_mib: GPU_MIB, loads: UNTIL_STOPPED, then: Then::Exits }
    }

    /// Starts a loading program under `run`, and waits until it has its grant.
    pub fn holder(&self, wants: Wants) -> Result<Supervised, String> {
        let job = self.job("holder", wants);
        let run = self.site.run(&job);
        self.wait_for_start(&job)?;
        Ok(Supervised { job, run })
    }

    /// Starts a program as a scheduler does, and waits until it has its grant.
    pub fn schedule(&self, job: &Job, flags: &str) -> Result<Server, String> {
        // With one uid, a retry returns the grant of an attempt whose response was lost.
        let flags = format!("{flags} --uid {} --wait 30s", job.name);
        let server = retry(|| self.site.schedule(&self.site.commands, job, &flags))?;
        self.wait_for_start(job)?;
        Ok(server)
    }

    fn rival_job(&self, role: &str, wants: Wants) -> Job {
        let role = match wants {
            Wants::Port => format!("{role}-port"),
            Wants::Gpu => format!("{role}-gpu"),
            Wants::Both => role.into(),
        };
        Job { loads: Duration::ZERO, then: Then::Serves(RIVAL_SERVES), ..self.job(&role, wants) }
    }

    /// Starts a `run` that waits in the queue.
    pub fn rival(&self, wants: Wants) -> Supervised {
        let job = self.rival_job("rival", wants);
        Supervised { run: self.site.run(&job), job }
    }

    /// Gives the rivals time to start beside the holder, and to use their grants.
    pub fn contest(&self, rivals: &[Supervised], time: Duration) {
        let has_started = |rival: &Supervised| self.site.observer.has_started(&rival.job.name);
        poll_within(time, || rivals.iter().all(has_started).then_some(()));
        if rivals.iter().any(has_started) {
            std::thread::sleep(RIVAL_SERVES);
        }
    }

    /// Lets a scheduler restart without its saved state again and again, and call a node of a wrong
    /// cluster. It registers the worker if that is missing, and requests the port or the GPU.
    pub fn contest_at_wrong_cluster(&self, at: usize) -> Result<(), String> {
        let client = || self.site.commands.stateless(self.nodes.all[at].client());
        let site = &self.site;
        client().insist("worker list --only-endpoints")?;

        let mut wants = [Wants::Port, Wants::Gpu].into_iter().cycle();
        let started = poll_within(CONTEST, || {
            let (client, flags) = (client(), "--only-endpoints --timeout 4s");
            if client.attempt(&format!("worker get {} {flags}", site.worker)).is_err() {
                client.attempt(&format!("{} {flags}", site.registration())).ok()?;
            }
            let job = self.rival_job("stateless", wants.next()?);
            site.schedule(&client, &job, flags).ok()
        });
        if let Some(mut server) = started {
            server.process.exit_status(START_TIMEOUT);
        }
        Ok(())
    }

    /// Ends the holders, and waits until each rival has run.
    pub fn settle(
        &self,
        holders: &[&Job],
        rivals: impl IntoIterator<Item = Supervised>,
    ) -> Result<(), String> {
        holders.iter().for_each(|job| self.site.observer.stop(&job.name));
        for mut rival in rivals {
            self.wait_for_start(&rival.job)?;
            let ended = rival.run.exit_status(START_TIMEOUT);
            ended.ok_or_else(|| format!("the `run` of {} does not end", rival.job.name))?;
        }
        Ok(())
    }

    fn wait_for_start(&self, job: &Job) -> Result<(), String> {
        let has_started = || self.site.observer.has_started(&job.name).then_some(());
        poll_within(START_TIMEOUT, has_started)
            .ok_or_else(|| format!("{} has not started within {START_TIMEOUT:?}", job.name))
    }
}
