//! Takes and frees the ports, GPUs and counted resources of one holder on a worker, when they are
//! already chosen.

use super::worker::Worker;
use crate::values::allocation::{Allocation, HeldGpu, HeldPort};
use crate::values::claim::Claim;
use crate::values::fallback::Fallback;
use crate::values::names::{InstanceName, Revision};
use crate::values::worker_spec::GpuShare;

impl Worker {
    /// Marks these ports and GPUs, and the counted resources of the claim, as held. After an error,
    /// the worker is partly changed and must be discarded.
    pub(crate) fn hold(
        &mut self,
        claim: &Claim,
        ports: &[HeldPort],
        gpus: &[HeldGpu],
    ) -> Result<(), String> {
        let name = &claim.name;
        for port in ports {
            let pool = self.pools.iter_mut().find(|p| p.name == port.range);
            if !pool.is_some_and(|p| p.take(port.number, name)) {
                return Err(format!("port {} cannot be held", port.number));
            }
        }

        for held in gpus {
            match self.gpus.iter_mut().find(|g| g.index == held.index) {
                Some(gpu) if gpu.can_keep(held.share()) && !gpu.holders.contains_key(name) => {
                    gpu.take(name, held.share());
                }
                _ => return Err(format!("GPU {} cannot be held", held.index)),
            }
        }

        self.held.add(claim);
        if let Some(excess) = self.held.describe_excess(&self.spec) {
            return Err(format!("its worker has {excess}"));
        }

        self.allocations.insert(name.clone(), ());
        Ok(())
    }

    /// Whether a new grant could get these shares.
    pub(crate) fn has_free_gpus(&self, gpus: &[HeldGpu]) -> bool {
        gpus.iter().all(|wanted| {
            self.gpus.iter().any(|gpu| gpu.index == wanted.index && gpu.fits(wanted.share()))
        })
    }

    /// Frees the ports, GPUs and counted resources of an allocation. With `closing`, its ports are
    /// closing from that revision on.
    pub(crate) fn free(&mut self, held: &Allocation, closing: Option<Revision>) {
        let name = held.name();
        for port in &held.ports {
            self.free_port(name, port.number, closing);
        }
        for gpu in &mut self.gpus {
            gpu.free(name);
        }
        self.held.remove(&held.claim);
        self.allocations.remove(name);
    }

    /// Gives a port to this holder. Returns false, and changes nothing, if the port is not free or
    /// in no range.
    pub(crate) fn take_port(&mut self, holder: &InstanceName, number: u16) -> bool {
        self.pool_of_mut(number).is_some_and(|pool| pool.take(number, holder))
    }

    /// Frees a port if the allocation still holds it. It may have lost the port to a quarantine.
    /// With `closing`, the port is closing from that revision on, and free once the agent has seen
    /// it closed.
    pub(crate) fn free_port(
        &mut self,
        holder: &InstanceName,
        number: u16,
        closing: Option<Revision>,
    ) {
        if let Some(pool) = self.pool_of_mut(number)
            && pool.holder(number) == Some(holder)
        {
            match closing {
                Some(since) => pool.mark_closing(number, since),
                None => pool.free(number),
            }
        }
    }

    /// Frees the closing ports without evidence. This is only for copies of the table.
    pub(crate) fn free_closing_ports(&mut self) {
        for pool in &mut self.pools {
            for (number, _) in pool.closing().collect::<Vec<_>>() {
                pool.lift(number);
            }
        }
    }

    /// Marks these GPUs and the counted resources of the claim as held. Returns false, and changes
    /// nothing, if any of them is taken. Call this only on a copy.
    pub(super) fn withhold_all(&mut self, claim: &Claim, gpus: &[HeldGpu]) -> bool {
        let mut amounts = self.held;
        amounts.add(claim);
        let is_free = |held: &HeldGpu| {
            self.gpus.iter().any(|gpu| gpu.index == held.index && gpu.can_keep(held.share()))
        };
        if !gpus.iter().all(is_free) || amounts.describe_excess(&self.spec).is_some() {
            return false;
        }

        self.held = amounts;
        for gpu in &mut self.gpus {
            if let Some(held) = gpus.iter().find(|held| held.index == gpu.index) {
                gpu.held_bytes += gpu.taken_bytes(held.share());
                gpu.is_kept = true;
            }
        }
        true
    }

    /// Marks the free part of a fallback as held, as far as its server does not hold it. Call this
    /// only on a copy.
    pub(super) fn withhold_fallback(&mut self, server: &Allocation, fallback: &Fallback) {
        let (claim, gpus) = fallback.beyond(server);
        self.withhold_rest(&claim, &gpus);
    }

    /// Marks the free part of a slot's place as held. Call this only on a copy.
    pub(super) fn withhold_rest(&mut self, claim: &Claim, gpus: &[HeldGpu]) {
        for gpu in &mut self.gpus {
            if let Some(kept) = gpus.iter().find(|kept| kept.index == gpu.index) {
                gpu.held_bytes += gpu.taken_bytes(kept.share()).min(gpu.free_bytes());
                gpu.is_kept = true;
            }
        }
        self.withhold_counted(claim);
    }

    /// Marks as much of these resources as held as is free. Call this only on a copy.
    pub(super) fn withhold_free(&mut self, claim: &Claim, ports: &[HeldPort], gpus: &[HeldGpu]) {
        for port in ports {
            self.take_port(&claim.name, port.number);
        }
        for HeldGpu { index, memory_bytes, exclusive, .. } in gpus {
            let Some(gpu) = self.gpus.iter_mut().find(|gpu| gpu.index == *index) else { continue };
            let share = if !exclusive {
                GpuShare::MemoryBytes(gpu.free_bytes().min(*memory_bytes))
            } else if gpu.is_idle() {
                GpuShare::Exclusive
            } else {
                GpuShare::MemoryBytes(gpu.free_bytes())
            };
            gpu.take(&claim.name, share);
        }
        self.withhold_counted(claim);
    }
}
