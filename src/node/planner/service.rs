//! The request of a caller, and the names and labels by which the planner finds its servers.
//!
//! The table has no services. A server is an allocation with a name such as `llm-3fa9c1-2.1b7`: the
//! service, a hash of the caller's identity, the number of the slot, and the revision of the
//! request. The hash gives each identity its own slots, so one scan of a prefix finds the servers
//! and little else. Anybody can copy a name, so the planner also checks the caller of each grant.
//!
//! A server on several machines has one allocation for each rank. The table derives the claims of
//! the others from that of rank 0.
//!
//! The names and labels outlive an upgrade. If they changed, all servers would be replaced.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_identity::Principal;
use portwarden_table::{
    Claim, FEATURE_LEVEL_MIN, Holder, InstanceName, Invalid, LabelKey, LabelValue, MASTER_PORT, Millis,
    NODES_LABEL, Placement, Policy, PortRequest, Ports, RANK_LABEL, RANKS_LEVEL, RECONCILED_LABEL, Revision, SERVICE_LABEL, Uid, check_count, check_priority, limits,
};
use sha2::{Digest as _, Sha256};

/// Most servers of one service. Each call examines all of them.
const COUNT_MAX: u32 = 1000;
/// Most ranks of all its servers together.
const TOTAL_RANKS_MAX: usize = 4000;

const NAME_LABEL: &str = RECONCILED_LABEL;
const VERSION_LABEL: &str = "portwarden/version";
/// The label with a hash of the claim. After a restore, `run` claims specific ports and GPUs, so
/// the stored claim no longer shows the request.
const CLAIM_LABEL: &str = "portwarden/claim";
const CLAIM_HASH_BYTES: usize = 8;
/// The labels above, and `app`, by which the policy `Spread` groups servers.
const ADDED_LABELS: usize = 4;
/// The end of the uid of a request that waits for a better place. A label would count towards the
/// limit of the caller's labels.
const ALTERNATIVE_SUFFIX: &str = "-alternative";

/// The state that one call wants for a service.
#[derive(Debug, Clone)]
pub struct Service {
    pub(crate) name: LabelValue,
    pub(crate) count: usize,
    /// `None` if the call stops all servers.
    pub(crate) template: Option<Template>,
    pub(crate) priority: i32,
    pub(crate) min_ready: Duration,
    pub(crate) budget: Budget,
}

/// The limits of a rollout or a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Budget {
    /// The most servers above the count.
    pub max_surge: usize,
    /// The most working servers that the planner takes away below the count.
    pub max_unavailable: usize,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { max_surge: 1, max_unavailable: 1 }
    }
}

impl Budget {
    /// The budget of two replicas. If it would allow no step, it allows one extra server.
    pub fn lowest(self, other: Budget) -> Budget {
        let max_unavailable = self.max_unavailable.min(other.max_unavailable);
        let max_surge = self.max_surge.min(other.max_surge);
        let is_empty = max_surge == 0 && max_unavailable == 0;
        Budget { max_surge: if is_empty { 1 } else { max_surge }, max_unavailable }
    }
}

/// The claim of each new server or of its rank 0, apart from its name, uid and slot.
#[derive(Debug, Clone)]
pub(crate) struct Template {
    pub claim: Claim,
    pub version: Version,
    pub nodes: u32,
}

/// The version that a caller has named, together with its claim. A change of either one makes a
/// server outdated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Version {
    pub name: LabelValue,
    pub claim_hash: LabelValue,
}

impl Version {
    pub fn matches(&self, claim: &Claim) -> bool {
        claim.labels.get(VERSION_LABEL) == Some(&self.name)
            && claim.labels.get(CLAIM_LABEL) == Some(&self.claim_hash)
    }
}

pub(crate) fn has_same_version(claim: &Claim, other: &Claim) -> bool {
    [VERSION_LABEL, CLAIM_LABEL].iter().all(|key| claim.labels.get(*key) == other.labels.get(*key))
}

/// Whether the claim is the result of [`as_alternative`].
pub(crate) fn is_alternative(claim: &Claim) -> bool {
    claim.uid.as_str().ends_with(ALTERNATIVE_SUFFIX)
}

impl Service {
    /// A service with `count` servers. The name, uid, slot and holder of the claim are ignored.
    ///
    /// # Errors
    ///
    /// Names the field of the request that is outside its limits.
    pub fn new(
        name: &str,
        count: u32,
        version: &str,
        claim: Claim,
        priority: i32,
        min_ready: Duration,
    ) -> Result<Service, Invalid> {
        let name = parse_name("service", name)?;
        if !(1..=COUNT_MAX).contains(&count) {
            let limit = format!("1 to {COUNT_MAX}; to stop all servers, set stop_all");
            return Err(Invalid::new("count", count, limit));
        }
        let version = parse_name("version", version)?;
        check_priority("priority", priority)?;
        let template = Template::new(&name, version, claim).map_err(|e| e.within("claim"))?;

        let (count, template, budget) = (count as usize, Some(template), Budget::default());
        Ok(Service { name, count, template, priority, min_ready, budget })
    }

    /// Sets the limits of rollouts and drains. The default of each is 1.
    ///
    /// # Errors
    ///
    /// Fails if a limit is above the highest count, or if both are 0.
    pub fn with_budget(
        self,
        max_surge: Option<u32>,
        max_unavailable: Option<u32>,
    ) -> Result<Service, Invalid> {
        let parse = |field, value: Option<u32>, default| match value {
            None => Ok(default),
            Some(value @ ..=COUNT_MAX) => Ok(value as usize),
            Some(value) => Err(Invalid::new(field, value, format!("0 to {COUNT_MAX}"))),
        };
        let default = Budget::default();
        let max_surge = parse("max_surge", max_surge, default.max_surge)?;
        let max_unavailable = parse("max_unavailable", max_unavailable, default.max_unavailable)?;

        if max_surge == 0 && max_unavailable == 0 {
            let limit = "1 or more if max_unavailable is 0, or no server could be replaced";
            return Err(Invalid::new("max_surge", 0, limit));
        }
        Ok(Service { budget: Budget { max_surge, max_unavailable }, ..self })
    }

    /// Gives each server this many ranks. The claim then describes one of them.
    ///
    /// # Errors
    ///
    /// Fails if the number is above its limits, or if the claim does not suit several ranks.
    pub fn with_nodes(self, nodes: u32) -> Result<Service, Invalid> {
        if nodes <= 1 {
            return Ok(self);
        }

        let most = (TOTAL_RANKS_MAX / self.count.max(1)).min(limits::RANKS_MAX as usize);
        if nodes as usize > most {
            let limit = format!("1 to {most} with a count of {}", self.count);
            return Err(Invalid::new("claim.nodes", nodes, limit));
        }
        let template = self.template.map(|own| own.with_nodes(nodes)).transpose();
        Ok(Service { template: template.map_err(|e| e.within("claim"))?, ..self })
    }

    /// The lowest feature level at which the table can run the service as requested.
    pub fn feature_level(&self) -> u32 {
        match &self.template {
            Some(own) if own.nodes > 1 => RANKS_LEVEL,
            Some(own) => own.claim.extensions.feature_level(),
            None => FEATURE_LEVEL_MIN,
        }
    }

    /// A service without servers.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid.
    pub fn stopped(name: &str, min_ready: Duration) -> Result<Service, Invalid> {
        let name = parse_name("service", name)?;
        Ok(Service {
            name,
            count: 0,
            template: None,
            priority: 0,
            min_ready,
            budget: Budget::default(),
        })
    }

    pub fn name(&self) -> InstanceName {
        valid(self.name.as_str())
    }

    pub(crate) fn version(&self) -> Option<&Version> {
        self.template.as_ref().map(|template| &template.version)
    }

    /// Whether the claim has the version of this call.
    pub(crate) fn has_version(&self, claim: &Claim) -> bool {
        self.version().is_some_and(|version| version.matches(claim))
    }
}

impl Template {
    fn new(service: &LabelValue, version: LabelValue, claim: Claim) -> Result<Template, Invalid> {
        check_count("labels", claim.labels.len(), limits::LABELS_MAX - ADDED_LABELS)?;
        let own_labels = [NAME_LABEL, VERSION_LABEL, CLAIM_LABEL];
        check_lacks_labels(&claim, own_labels.into_iter().chain([NODES_LABEL]))?;

        let mut claim = Claim {
            name: valid(service.as_str()),
            uid: valid(service.as_str()),
            slot: None,
            holder: Holder::Handover,
            ..claim
        };
        claim.validate()?;
        let claim_hash = hash_of_claim(&claim);

        // A lost worker should take few servers with it, while whole GPUs should stay free.
        if let Placement::Select { policy, .. } = &mut claim.placement {
            *policy = Policy::Spread;
        }
        if let Some(gpus) = &mut claim.gpus {
            gpus.policy.get_or_insert(Policy::Binpack);
        }
        // `run --start-timeout` is the only limit on the time that a server needs to load.
        claim.confirm_within = Some(Millis(limits::SPAN_MAX_MS));

        let app = claim.labels.get(SERVICE_LABEL).unwrap_or(service).clone();
        let values = [app, service.clone(), version.clone(), claim_hash.clone()];
        for (key, value) in [SERVICE_LABEL].into_iter().chain(own_labels).zip(values) {
            claim.labels.insert(valid::<LabelKey>(key), value);
        }
        Ok(Template { claim, version: Version { name: version, claim_hash }, nodes: 1 })
    }

    fn with_nodes(self, nodes: u32) -> Result<Template, Invalid> {
        let Template { mut claim, version, .. } = self;
        if let Some(worker) = claim.placement.worker() {
            let limit = "absent with several nodes, because each rank needs another worker";
            return Err(Invalid::new("worker", worker, limit));
        }
        check_lacks_labels(&claim, [RANK_LABEL])?;

        // The port comes last, because the first one is that for clients.
        let is_master = |ask: &PortRequest| ask.name == Some(valid(MASTER_PORT));
        let (master, others): (Vec<_>, Vec<_>) = claim.ports.iter().cloned().partition(is_master);
        Claim { ports: others.iter().cloned().collect(), ..claim.clone() }.validate()?;
        let any = PortRequest { name: Some(valid(MASTER_PORT)), range: None, ports: Ports::Count(1) };
        claim.ports = others.into_iter().chain([master.into_iter().next().unwrap_or(any)]).collect();
        claim.distinct_worker = true;

        let hashed = format!("{} {nodes}", version.claim_hash);
        let claim_hash: LabelValue = valid(&hex_hash(hashed.as_bytes(), CLAIM_HASH_BYTES));
        let labels = [(NODES_LABEL, valid(&nodes.to_string())), (RANK_LABEL, valid("0"))];
        for (key, value) in labels.into_iter().chain([(CLAIM_LABEL, claim_hash.clone())]) {
            claim.labels.insert(valid::<LabelKey>(key), value);
        }
        claim.validate()?;
        Ok(Template { claim, version: Version { claim_hash, ..version }, nodes })
    }

    /// The claim for one start. Two calls that have read the same revision choose the same name and
    /// uid, so the table treats the second request as a retry.
    pub fn claim_for(&self, slot: &InstanceName, read_at: Revision) -> Claim {
        let start = format!("{:x}", read_at.0);
        Claim {
            name: valid(&format!("{slot}.{start}")),
            uid: valid::<Uid>(&start),
            slot: Some(slot.clone()),
            ..self.claim.clone()
        }
    }
}

/// Marks the claim of a request that waits for a better place, so that later calls recognise it.
pub(crate) fn as_alternative(claim: Claim) -> Claim {
    Claim { uid: valid(&format!("{}{ALTERNATIVE_SUFFIX}", claim.uid)), ..claim }
}

/// The name of a service together with the identity of its caller.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceId {
    pub name: LabelValue,
    /// `None` if the node does not identify its callers.
    pub caller: Option<Arc<str>>,
    /// The worker to which the caller is limited. Root on a worker can become any user there, so
    /// such a caller must not share a service with the same user elsewhere.
    pub worker: Option<String>,
}

impl ServiceId {
    fn of(service: &Service, caller: Option<&Principal>) -> ServiceId {
        let worker = caller.map(|caller| caller.scope.worker.to_string());
        ServiceId {
            name: service.name.clone(),
            caller: caller.map(|caller| caller.name.clone()),
            worker: worker.filter(|worker| !worker.is_empty()),
        }
    }

    /// The beginning of the names of all slots and servers.
    pub fn prefix(&self) -> String {
        let identity = self.caller.as_deref().into_iter().chain(self.worker.as_deref()).join(" ");
        format!("{}-{}-", self.name, hex_hash(identity.as_bytes(), 3))
    }
}

/// A [`Service`] together with its caller.
#[derive(Debug, Clone)]
pub struct Call {
    pub service: Arc<Service>,
    /// `None` if the node does not identify its callers.
    pub caller: Option<Arc<Principal>>,
    prefix: String,
}

impl Call {
    pub fn new(service: Arc<Service>, caller: Option<Arc<Principal>>) -> Call {
        let prefix = ServiceId::of(&service, caller.as_deref()).prefix();
        Call { service, caller, prefix }
    }

    pub fn id(&self) -> ServiceId {
        ServiceId::of(&self.service, self.caller.as_deref())
    }

    /// See [`ServiceId::prefix`].
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    pub(crate) fn slot(&self, number: usize) -> InstanceName {
        valid(&format!("{}{number}", self.prefix))
    }

    /// No server ever runs in this slot.
    pub(crate) fn placeholder_slot(&self) -> InstanceName {
        valid(&format!("{}next", self.prefix))
    }

    /// Whether the claim has the label of the service, whoever has sent it.
    pub(crate) fn has_label(&self, claim: &Claim) -> bool {
        claim.labels.get(NAME_LABEL) == Some(&self.service.name)
    }

    /// Whether a claim with the prefix belongs to the service. The caller counts and not the owner,
    /// because the owner changes when the caller joins a team.
    pub(crate) fn owns(&self, claim: &Claim, sent_by: Option<&Arc<str>>) -> bool {
        self.has_label(claim) && sent_by == self.caller.as_ref().map(|caller| &caller.name)
    }
}

fn check_lacks_labels<'a>(
    claim: &Claim,
    keys: impl IntoIterator<Item = &'a str>,
) -> Result<(), Invalid> {
    match keys.into_iter().find(|key| claim.labels.contains_key(*key)) {
        Some(key) => Err(Invalid::new("labels", key, "absent, because the cluster sets it")),
        None => Ok(()),
    }
}

fn parse_name(field: &str, name: &str) -> Result<LabelValue, Invalid> {
    let limit = format!(
        "1 to {} characters of A-Z a-z 0-9 - . _ : /, beginning and ending with a letter or digit",
        limits::LABEL_VALUE_MAX_BYTES
    );
    let parsed = LabelValue::parse(name).ok().filter(|_| !name.is_empty());
    parsed.ok_or_else(|| Invalid::new(field, name, limit))
}

/// Parses a name that was built from valid parts.
fn valid<T: std::str::FromStr<Err = Invalid>>(name: &str) -> T {
    name.parse().expect("a valid name of a service stays valid with a short suffix")
}

/// Hashes the stored form of a claim, which no upgrade changes. The program is only for display,
/// and the preferred workers concern only later starts.
fn hash_of_claim(claim: &Claim) -> LabelValue {
    let mut claim = Claim { program: None, ..claim.clone() };
    claim.extensions.prefer = None;
    let bytes = bincode::encode_to_vec(claim, bincode::config::standard());
    valid(&hex_hash(&bytes.expect("writing to a vector cannot fail"), CLAIM_HASH_BYTES))
}

/// The first bytes of the SHA-256, as hexadecimal digits.
fn hex_hash(data: &[u8], bytes: usize) -> String {
    format!("{:02x}", Sha256::digest(data)[..bytes].iter().format(""))
}
