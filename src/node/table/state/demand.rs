//! The recent demand for each GPU model. Placement uses it to keep scarce models free (decision
//! 25).
//!
//! Only granted claims that name their models count. Each raises the demand of all models that it
//! accepts, in proportion to their numbers of GPUs. The *scarcity* of a model is its demand divided
//! by its number of GPUs.
//!
//! The table has no clock, so demand fades with grants. It is halved each time that as many GPUs
//! have been granted as the cluster has.

use imbl::OrdMap;
use smol_str::SmolStr;

use super::State;
use crate::limits::{DEMAND_HALF_LIFE_MIN_GPUS, GPU_KINDS_MAX};
use crate::values::allocation::HeldGpu;
use crate::values::claim::GpuRequest;
use crate::values::names::WorkerName;

/// The amount of one whole GPU.
const GPU: u64 = 1_000_000;
/// The cap on each amount. A cluster at its limits stays below it, and sums of capped amounts
/// cannot overflow.
const AMOUNT_MAX: u64 = 1 << 52;

/// Amounts are in millionths of a GPU.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Demand {
    pub by_model: OrdMap<SmolStr, u64>,
    /// The GPUs that were granted to any claim since the demand was last halved.
    pub granted: u64,
}

impl Demand {
    pub(crate) fn is_valid(&self) -> bool {
        self.by_model.len() <= GPU_KINDS_MAX
            && self.by_model.values().chain([&self.granted]).all(|amount| *amount <= AMOUNT_MAX)
    }
}

impl State {
    pub fn demand(&self) -> &Demand {
        &self.demand
    }

    /// The demand for a model divided by the number of its GPUs. 1 000 000 means one recently
    /// granted GPU for each that exists.
    pub(crate) fn scarcity(&self, model: &str) -> u64 {
        let Some(demand) = self.demand.by_model.get(model) else { return 0 };
        self.indexes.gpu_models.get(model).map_or(0, |gpus| demand / gpus)
    }

    /// Counts the GPUs that were granted to a request.
    pub(crate) fn record_demand(
        &mut self,
        request: &GpuRequest,
        on: &WorkerName,
        held: &[HeldGpu],
    ) {
        if request.filter.models.is_empty() && self.demand.by_model.is_empty() {
            return;
        }

        let amount = self.amount_of(on, held);
        let Demand { by_model, granted } = &mut self.demand;
        let models = || self.indexes.gpu_models.iter().take(GPU_KINDS_MAX);

        // The models that the request names share the amount in proportion to their GPUs.
        let named: Vec<_> = models().filter(|(model, _)| request.filter.names(model)).collect();
        let named_gpus: u64 = named.iter().map(|(_, gpus)| **gpus).sum();
        for (model, gpus) in named {
            if by_model.len() < GPU_KINDS_MAX || by_model.contains_key(model) {
                let demand = by_model.entry(model.clone()).or_default();
                *demand = AMOUNT_MAX.min(*demand + amount * gpus / named_gpus);
            }
        }

        // Old demand decays with the GPUs that are granted, and not with time.
        *granted += amount;
        let all_gpus: u64 = models().map(|(_, gpus)| gpus).sum();
        if *granted >= all_gpus.max(DEMAND_HALF_LIFE_MIN_GPUS) * GPU {
            let halved = by_model.iter().map(|(model, demand)| (model.clone(), demand / 2));
            *by_model = halved.filter(|(_, demand)| *demand >= GPU / 100).collect();
            *granted = 0;
        }
    }

    fn amount_of(&self, on: &WorkerName, held: &[HeldGpu]) -> u64 {
        let gpus = self.worker(on).map_or(&[][..], |worker| &worker.gpus);
        let amount = |held: &HeldGpu| match gpus.iter().find(|gpu| gpu.index == held.index) {
            Some(gpu) if !held.exclusive => {
                (u128::from(held.memory_bytes) * u128::from(GPU) / u128::from(gpu.capacity_bytes))
                    as u64
            }
            _ => GPU,
        };
        held.iter().map(amount).sum()
    }
}
