//! The resources that some services leave of a machine. The checks use this instead of the table's
//! placement.

use crate::lab::{GPU_BYTES, NAMED_PORT};
use crate::{Allocation, Claim, GpuChoice, GpuShare, Place, Worker};

pub struct Room<'a> {
    pub worker: &'a Worker,
    services: Vec<&'a Allocation>,
}

impl<'a> Room<'a> {
    pub fn beside(services: &[&'a Allocation], worker: &'a Worker) -> Room<'a> {
        let here = services.iter().copied().filter(|held| held.worker == worker.name);
        Room { worker, services: here.collect() }
    }

    /// The number of such claims that fit together, if each has GPUs of its own.
    pub fn ranks_of(&self, claim: &Claim) -> u64 {
        if !claim.placement.accepts(self.worker) {
            return 0;
        }

        let by_gpus = claim.gpus.as_ref().map(|gpus| {
            let GpuChoice::Count(count, share) = gpus.which else { panic!("a job names GPUs") };
            let usable = self.worker.gpus.iter().filter(|gpu| self.has_share(gpu.index, share));
            usable.count() as u64 / u64::from(count)
        });
        let cpus = self.cpus(|held| claim.gpus.is_none() || !held.gpus.is_empty());
        let by_cpus = cpus.checked_div(claim.cpus.into());
        let by_memory = self.memory_bytes().checked_div(claim.memory_bytes);
        let by_port = claim.names_ports().then(|| self.has_port(NAMED_PORT).into());
        [by_gpus, by_cpus, by_memory, by_port].into_iter().flatten().fold(u64::MAX, u64::min)
    }

    /// Whether the claims of one job can get these places, if need be by overcommitting CPUs.
    pub fn has_places(&self, reserved: &[(&Claim, &Place)]) -> bool {
        let has_gpus = reserved.iter().any(|(claim, _)| claim.gpus.is_some());
        let cpus: u64 = reserved.iter().map(|(claim, _)| u64::from(claim.cpus)).sum();
        let memory_bytes: u64 = reserved.iter().map(|(claim, _)| claim.memory_bytes).sum();
        let has_place = |place: &Place| {
            place.gpus.iter().all(|gpu| self.has_share(gpu.index, gpu.share()))
                && place.ports.iter().all(|port| self.has_port(port.number))
        };

        cpus <= self.cpus(|held| held.gpus.is_empty() != has_gpus)
            && memory_bytes <= self.memory_bytes()
            && reserved.iter().all(|(_, place)| has_place(place))
    }

    fn has_share(&self, index: u32, share: GpuShare) -> bool {
        let held = self.services.iter().flat_map(|held| held.gpus.iter());
        let taken: u64 = held.filter(|gpu| gpu.index == index).map(|gpu| gpu.memory_bytes).sum();
        match share {
            GpuShare::Exclusive => taken == 0,
            GpuShare::MemoryBytes(bytes) => taken + bytes <= GPU_BYTES,
        }
    }

    fn has_port(&self, number: u16) -> bool {
        self.services.iter().flat_map(|held| &held.ports).all(|port| port.number != number)
    }

    fn cpus(&self, counts: impl Fn(&Allocation) -> bool) -> u64 {
        let services = self.services.iter().filter(|held| counts(held));
        self.worker.spec.cpus.saturating_sub(services.map(|held| held.claim.cpus).sum()).into()
    }

    fn memory_bytes(&self) -> u64 {
        let taken: u64 = self.services.iter().map(|held| held.claim.memory_bytes).sum();
        self.worker.spec.memory_bytes - taken
    }
}
