//! Builds claims without the nested messages of protobuf. The cluster checks their values when it
//! receives them.

use std::time::Duration;

use portwarden_proto::v1::claim::Placement;
use portwarden_proto::v1::gpu_request::Share;
use portwarden_proto::v1::port_request;
use portwarden_proto::{ms, v1};

/// The ports and GPUs that one instance requests, all on one worker. [`v1::Claim`] has the limits
/// of each value.
///
/// ```
/// use portwarden_client::{Claim, Gpus, Policy, Ports};
///
/// let claim = Claim::new("qwen-0")
///     .select("zone=a", Policy::Spread)
///     .port("http")
///     .ports(Ports::contiguous(10).named("engine"))
///     .gpus(Gpus::count(1).memory_bytes(8 << 30));
/// ```
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Claim(v1::Claim);

impl Claim {
    /// A claim for the instance with this name, on any worker.
    pub fn new(name: impl Into<String>) -> Self {
        Claim(v1::Claim { name: name.into(), ..Default::default() })
    }

    /// A claim for a [slot](v1::Claim::slot). The client names each start after it, such as
    /// `qwen-3.9f41c2d7`.
    pub fn for_slot(slot: impl Into<String>) -> Self {
        Claim(v1::Claim { slot: slot.into(), ..Default::default() })
    }

    /// A claim for each server of a [service](crate::Client::reconcile). The cluster names them.
    pub fn for_service() -> Self {
        Claim(v1::Claim::default())
    }

    /// Gives each server of a service this many ranks, on different workers. The rest of the claim
    /// then describes one rank.
    pub fn nodes(mut self, count: u32) -> Self {
        self.0.nodes = count;
        self
    }

    /// Starts the new servers of a service on these workers if they fit there, for example because
    /// those have the weights. A change restarts nothing.
    pub fn prefer(mut self, workers: impl IntoIterator<Item: Into<String>>) -> Self {
        self.0.prefer = workers.into_iter().map(Into::into).collect();
        self
    }

    /// Places the instance on this worker.
    pub fn worker(mut self, name: impl Into<String>) -> Self {
        self.0.placement = Some(Placement::Worker(name.into()));
        self
    }

    /// Lets the cluster choose among the workers whose labels match. An empty selector matches all.
    pub fn select(mut self, selector: impl Into<String>, policy: v1::Policy) -> Self {
        let selection = v1::Selection { selector: selector.into(), policy: policy.into() };
        self.0.placement = Some(Placement::Select(selection));
        self
    }

    /// Places the instance on another worker than each other claim of the request that calls this.
    pub fn distinct_worker(mut self) -> Self {
        self.0.distinct_worker = true;
        self
    }

    /// Keeps the instance off these GPUs of a worker, or off the whole worker if there are no
    /// indexes.
    pub fn exclude(
        mut self,
        worker: impl Into<String>,
        gpus: impl IntoIterator<Item = u32>,
    ) -> Self {
        self.0
            .exclude
            .push(v1::Exclusion { worker: worker.into(), gpus: gpus.into_iter().collect() });
        self
    }

    /// Adds one port with this name, which [`v1::Allocation::port`] looks up.
    pub fn port(self, name: impl Into<String>) -> Self {
        self.ports(Ports::count(1).named(name))
    }

    /// Adds a request for ports.
    pub fn ports(mut self, ports: Ports) -> Self {
        self.0.ports.push(ports.0);
        self
    }

    pub fn gpus(mut self, gpus: Gpus) -> Self {
        self.0.gpus = Some(gpus.0);
        self
    }

    /// Reserves CPUs. They are only counted: the instance is not pinned to them.
    pub fn cpus(mut self, count: u32) -> Self {
        self.0.cpus = count;
        self
    }

    /// Reserves host memory.
    pub fn memory_bytes(mut self, bytes: u64) -> Self {
        self.0.memory_bytes = bytes;
        self
    }

    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.labels.insert(key.into(), value.into());
        self
    }

    /// Puts the allocation on the lease with this [id](crate::Holding::id).
    pub fn lease(mut self, id: u64) -> Self {
        self.0.lease = id;
        self
    }

    /// Grants the allocation as `BOUND`, so that it needs no confirmation.
    pub fn bound(mut self) -> Self {
        self.0.bound = true;
        self
    }

    /// Leaves the instance to `portwarden run NAME --grant TOKEN`, which the caller starts on the
    /// granted worker within a minute. The claim cannot have a lease, or be bound.
    pub fn handover(mut self) -> Self {
        self.0.holder = Some(v1::Holder::HANDOVER);
        self
    }

    /// Replaces the cluster's default for the time from the grant to the confirmation.
    pub fn confirm_within(mut self, time: Duration) -> Self {
        // The cluster must refuse a time of 0, which in the message means the default.
        self.0.confirm_within_ms = ms(time).max(1);
        self
    }

    /// Identifies this start of the instance, for a scheduler that stores it. By default each call
    /// has a new uid. A claim for a slot needs the default.
    pub fn uid(mut self, uid: impl Into<String>) -> Self {
        self.0.uid = uid.into();
        self
    }
}

impl From<Claim> for v1::Claim {
    fn from(claim: Claim) -> Self {
        claim.0
    }
}

/// A request for ports of one range. Each port is reserved for both TCP and UDP.
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Ports(v1::PortRequest);

impl Ports {
    /// This many ports, which need not be contiguous.
    pub fn count(count: u32) -> Self {
        Self::new(port_request::Ports::Count(count))
    }

    pub fn contiguous(count: u32) -> Self {
        Self::new(port_request::Ports::Contiguous(count))
    }

    pub fn specific(port: u16) -> Self {
        Self::new(port_request::Ports::Specific(port.into()))
    }

    fn new(ports: port_request::Ports) -> Self {
        Ports(v1::PortRequest { ports: Some(ports), ..Default::default() })
    }

    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.0.name = name.into();
        self
    }

    /// Takes the ports from this range instead of the worker's first one.
    pub fn range(mut self, name: impl Into<String>) -> Self {
        self.0.range = name.into();
        self
    }
}

/// A request for GPUs of one worker. The instance gets them for itself, unless it requests an
/// amount of their memory.
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Gpus(v1::GpuRequest);

impl Gpus {
    pub fn count(count: u32) -> Self {
        Gpus(v1::GpuRequest { count, share: Some(Share::Exclusive(true)), ..Default::default() })
    }

    /// Exactly these GPUs, by their index on the worker.
    pub fn indexes(indexes: impl IntoIterator<Item = u32>) -> Self {
        Gpus(v1::GpuRequest { indexes: indexes.into_iter().collect(), ..Self::count(0).0 })
    }

    /// Requests this much memory of each GPU. Other instances can use the rest.
    pub fn memory_bytes(mut self, bytes: u64) -> Self {
        self.0.share = Some(Share::MemoryBytes(bytes));
        self
    }

    /// Adds an acceptable model, such as `A100`. By default every model is acceptable.
    pub fn model(mut self, model: impl Into<String>) -> Self {
        self.0.models.push(model.into());
        self
    }

    /// Accepts only GPUs of at least this size.
    pub fn min_memory_bytes(mut self, bytes: u64) -> Self {
        self.0.min_memory_bytes = bytes;
        self
    }

    /// Accepts only GPUs that NVLink connects.
    pub fn linked(mut self) -> Self {
        self.0.linked = true;
        self
    }
}
