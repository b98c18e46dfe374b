//! Refuses a worker whose machine is already registered under another spelling of its address.
//!
//! The table compares addresses as normalised texts, because a lookup could give each node another
//! result. So the registering command resolves the host names, and applies the same rule to the
//! results: two workers cannot manage the same port of the same address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_proto::v1;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::error::conflict;
use crate::output;

/// Longest wait for all lookups together. A silent name server delays the command by this time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Each lookup in flight needs a thread.
const LOOKUPS_MAX: usize = 64;
const NAMES_SHOWN: usize = 5;

type Worker<'a> = (&'a String, &'a v1::WorkerSpec);
/// The IP addresses of each [`spelling`].
type Resolved = BTreeMap<String, BTreeSet<IpAddr>>;

/// Checks the workers that a command is about to register.
pub async fn check_registration(
    client: &Client,
    workers: &[(String, v1::WorkerSpec)],
) -> anyhow::Result<()> {
    if workers.iter().all(|(_, spec)| spec.ranges.is_empty()) {
        return Ok(());
    }
    check(registered(client).await?, workers).await
}

/// Checks a worker of which a command is about to replace `fields` with those of `patch`.
pub async fn check_update(
    client: &Client,
    name: &str,
    patch: &v1::WorkerSpec,
    fields: &[String],
) -> anyhow::Result<()> {
    let has = |field: &str| fields.iter().any(|named| named == field);
    if !has("address") && !has("advertise_address") && !has("ranges") {
        return Ok(());
    }

    let all = registered(client).await?;
    let Some(old) = all.get(name) else { return Ok(()) };
    let source = |field| if has(field) { patch } else { old };
    let new = v1::WorkerSpec {
        address: source("address").address.clone(),
        advertise_address: source("advertise_address").advertise_address.clone(),
        ranges: source("ranges").ranges.clone(),
        ..Default::default()
    };
    check(all, &[(name.into(), new)]).await
}

async fn registered(client: &Client) -> anyhow::Result<BTreeMap<String, v1::WorkerSpec>> {
    let workers = client.worker_list(v1::ListWorkersRequest::default()).await?.items;
    Ok(workers.into_iter().map(|worker| (worker.name, worker.spec.unwrap_or_default())).collect())
}

async fn check(
    mut all: BTreeMap<String, v1::WorkerSpec>,
    workers: &[(String, v1::WorkerSpec)],
) -> anyhow::Result<()> {
    // An overlap that exists already must not block a change of other fields.
    let mut changed = Vec::new();
    for (name, spec) in workers {
        let old = all.insert(name.clone(), spec.clone()).unwrap_or_default();
        if old.ranges != spec.ranges || !addresses(&old).eq(addresses(spec)) {
            changed.push((name, spec));
        }
    }

    // Only workers with common ports need a lookup.
    let shares_ports = |(name, spec): Worker<'_>, (other, theirs): Worker<'_>| {
        name != other && first_common_port(spec, theirs).is_some()
    };
    changed.retain(|worker| all.iter().any(|other| shares_ports(*worker, other)));
    let rivals = all.iter().filter(|other| changed.iter().any(|w| shares_ports(*w, *other)));
    let involved = changed.iter().copied().chain(rivals).collect_vec();
    let spellings = involved.iter().flat_map(|(_, spec)| addresses(spec)).map(spelling);
    let spellings = spellings.unique().collect_vec();
    if spellings.len() < 2 {
        return Ok(());
    }

    let resolved = resolve_all(spellings).await;
    first_alias(&changed, &involved, &resolved).map_or(Ok(()), |text| Err(conflict(text)))
}

/// Describes the first port that a changed worker and another one manage at the same IP address.
fn first_alias(changed: &[Worker<'_>], all: &[Worker<'_>], resolved: &Resolved) -> Option<String> {
    let mut at_ip = BTreeMap::<_, Vec<_>>::new();
    for &(name, spec) in all {
        for (ip, address) in sites(spec, resolved) {
            at_ip.entry(ip).or_default().push((name, spec, address));
        }
    }

    for &(name, spec) in changed {
        for (ip, address) in sites(spec, resolved) {
            // The table decides about equal spellings, and about two literal addresses.
            let is_alias = |theirs: &str| {
                let (ours, theirs) = (spelling(address), spelling(theirs));
                ours != theirs && (literal(&ours).is_none() || literal(&theirs).is_none())
            };
            for &(other, their_spec, theirs) in at_ip.get(&ip).into_iter().flatten() {
                if other != name
                    && is_alias(theirs)
                    && let Some(port) = first_common_port(spec, their_spec)
                {
                    return Some(format!(
                        "worker {name} at {address} and worker {other} at {theirs} have the same \
                         address {ip}, and both would grant port {port}; use one worker for the \
                         machine, or give the workers separate ranges"
                    ));
                }
            }
        }
    }
    None
}

/// The IP addresses of a worker, each with the address in its spec that leads to it.
fn sites<'a>(spec: &'a v1::WorkerSpec, resolved: &Resolved) -> Vec<(IpAddr, &'a str)> {
    let ips = |address: &str| resolved.get(&spelling(address)).into_iter().flatten();
    addresses(spec).flat_map(|address| ips(address).map(move |ip| (*ip, address))).collect()
}

fn addresses(spec: &v1::WorkerSpec) -> impl Iterator<Item = &str> {
    [&*spec.address, &*spec.advertise_address].into_iter().filter(|address| !address.is_empty())
}

fn first_common_port(one: &v1::WorkerSpec, other: &v1::WorkerSpec) -> Option<u32> {
    let mut pairs = one.ranges.iter().cartesian_product(&other.ranges);
    pairs.find_map(|(a, b)| Some(a.first.max(b.first)).filter(|port| *port <= a.last.min(b.last)))
}

/// A host name in lower case, and without a trailing dot.
fn spelling(address: &str) -> String {
    address.strip_suffix('.').unwrap_or(address).to_ascii_lowercase()
}

/// The IP addresses of a spelling that needs no lookup.
fn literal(spelling: &str) -> Option<BTreeSet<IpAddr>> {
    if spelling == "localhost" || spelling.ends_with(".localhost") {
        return Some([Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].into());
    }
    spelling.parse().ok().map(|ip: IpAddr| [ip.to_canonical()].into())
}

/// A name that does not resolve is no error, because it may resolve for the worker's clients.
async fn resolve_all(spellings: Vec<String>) -> Resolved {
    let (mut resolved, mut names) = (Resolved::new(), Vec::new());
    for spelling in spellings {
        match literal(&spelling) {
            Some(ips) => drop(resolved.insert(spelling, ips)),
            None => names.push(spelling),
        }
    }

    let lookups = stream::iter(names.clone()).map(look_up_on_thread).buffer_unordered(LOOKUPS_MAX);
    let answers: Vec<_> = lookups.take_until(sleep(LOOKUP_TIMEOUT)).collect().await;
    resolved.extend(answers.into_iter().flatten());

    names.retain(|name| !resolved.contains_key(name));
    if !names.is_empty() {
        output::note(&format!(
            "no name server has resolved {} within {LOOKUP_TIMEOUT:?}; check that no machine is \
             registered twice",
            names.iter().take(NAMES_SHOWN).join(", ")
        ));
    }
    resolved
}

#[expect(clippy::disallowed_methods, reason = "the exit would wait for a blocking task of tokio")]
async fn look_up_on_thread(name: String) -> Option<(String, BTreeSet<IpAddr>)> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let ips = look_up(&name);
        let _ = sender.send((name, ips));
    });
    receiver.await.ok()
}

/// The resolver also reads unusual forms of IP addresses, such as `10.2` and `0x0a000002`.
fn look_up(name: &str) -> BTreeSet<IpAddr> {
    let found = (name.trim_matches(['[', ']']), 0).to_socket_addrs().into_iter().flatten();
    let mut ips: BTreeSet<_> = found.map(|socket| socket.ip().to_canonical()).collect();
    // A filtering name server returns this address for every blocked name.
    ips.retain(|ip| !ip.is_unspecified());

    // Debian resolves a machine's own name to 127.0.1.1, while others reach it at its interfaces.
    let host = portwarden_probes::host_name().unwrap_or_default();
    let is_own_name = spelling(&host).split('.').next() == name.split('.').next();
    if is_own_name && ips.iter().any(IpAddr::is_loopback) {
        let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
        ips.extend(interfaces.filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|socket| IpAddr::from(socket.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|socket| socket.ip().into()))
        }));
    }
    ips
}
