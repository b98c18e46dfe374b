//! Finds the ports that firewall rules publish.
//!
//! A container engine can publish a port without a socket: a NAT rule changes the destination of
//! packets before any socket receives them. The port is then in use, although binding it succeeds.
//! This module reads the rules of nf_tables over netlink, so it needs neither `nft` nor `iptables`.
//! The rules that `iptables-nft` writes are among them.
//!
//! A rule publishes a port if it matches the destination port and leads to a DNAT or REDIRECT,
//! itself or through the chains that it jumps to. Two conditions need care:
//!
//! - A rule for a destination address that this host does not have publishes nothing here. The
//!   cluster addresses of Kubernetes are an example.
//! - All other conditions of a rule, such as the interface or the source, are ignored: the port
//!   counts as published.
//!
//! These are not recognized:
//!
//! - rules of the legacy iptables modules, and all rules without the capability `CAP_NET_ADMIN`
//!   ([`blind_spot`] reports both);
//! - rules without a destination port, which redirect everything;
//! - IPVS, and eBPF programs that redirect packets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::ops::RangeInclusive;

use libc::NETLINK_NETFILTER;
use netlink_packet_core::{NLA_HEADER_SIZE, NLM_F_ACK, NLM_F_DUMP, NlasIterator};
use rustix::io::Errno;

use super::absence::{FORBIDDEN, UNSUPPORTED, absent_if};
use super::netlink;

/// The rules are read again when they have changed, and also after this many samples, because the
/// addresses of the host may have changed.
const RULES_KEPT_SAMPLES: u32 = 12;

// From the kernel's nfnetlink.h and nf_tables.h.
const SUBSYSTEM: u16 = 10 << 8;
const GET_RULES: u16 = SUBSYSTEM | 7;
const GET_SET_ELEMENTS: u16 = SUBSYSTEM | 13;
const GET_GENERATION: u16 = SUBSYSTEM | 16;
const FAMILY_IPV4: u8 = 2;
const JUMP: i32 = -3;
const GOTO: i32 = -4;

/// A range of ports that a rule publishes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    pub ports: RangeInclusive<u16>,
    /// The address that the rule sends connections to, if it names exactly one.
    pub to: Option<IpAddr>,
}

/// The published ports of this network namespace, as of the last sample.
#[derive(Default)]
pub struct Firewall {
    generation: Option<u32>,
    samples: u32,
    published: Vec<Published>,
}

impl Firewall {
    /// Returns the published ports, and reads the rules again if necessary. There are none if the
    /// kernel has no nf_tables, or if this process may not read the rules ([`blind_spot`]).
    pub fn published(&mut self) -> io::Result<&[Published]> {
        let Some(generation) = absent_if(&[UNSUPPORTED, FORBIDDEN], generation())? else {
            return Ok(&[]);
        };
        self.samples += 1;
        if self.generation != Some(generation) || self.samples >= RULES_KEPT_SAMPLES {
            self.published = published(&read_effects()?);
            self.generation = Some(generation);
            self.samples = 0;
        }
        Ok(&self.published)
    }
}

/// Returns the reason if some rules cannot be read.
pub fn blind_spot() -> Option<String> {
    if let Err(error) = absent_if(&[UNSUPPORTED], generation()) {
        return Some(format!(
            "cannot read the firewall rules (CAP_NET_ADMIN is required): {error}"
        ));
    }
    let tables = ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"];
    let has_nat = |path: &str| {
        std::fs::read_to_string(path).is_ok_and(|names| names.lines().any(|name| name == "nat"))
    };
    tables.iter().any(|path| has_nat(path)).then(|| {
        "this host has NAT rules of iptables-legacy, which the agent cannot read (it reads \
         nftables and iptables-nft)"
            .into()
    })
}

/// A chain of one table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Chain {
    family: u8,
    table: Vec<u8>,
    name: Vec<u8>,
}

/// The effect of a rule on the packets that it matches, as far as published ports depend on it.
#[derive(Debug, Clone)]
struct Effect {
    /// The chain that the rule is in.
    chain: Chain,
    /// The destination ports that it matches; `None` if it does not ask for any.
    ports: Option<Vec<RangeInclusive<u16>>>,
    next: Next,
}

#[derive(Debug, Clone)]
enum Next {
    /// DNAT or REDIRECT, with the new address if it is a constant.
    Translate(Option<IpAddr>),
    Jump(Chain),
}

/// The destinations of the packets that enter each chain.
type Targets<'a> = BTreeMap<&'a Chain, BTreeSet<Option<IpAddr>>>;

/// The ports that these rules publish.
fn published(effects: &[Effect]) -> Vec<Published> {
    // A chain can jump to one whose rules come later.
    let mut targets = Targets::new();
    let reached = |next: &Next, targets: &Targets<'_>| match next {
        Next::Translate(to) => BTreeSet::from([*to]),
        Next::Jump(chain) => targets.get(chain).cloned().unwrap_or_default(),
    };
    let mut has_changed = true;
    while std::mem::take(&mut has_changed) {
        for Effect { chain, next, .. } in effects {
            for to in reached(next, &targets) {
                has_changed |= targets.entry(chain).or_default().insert(to);
            }
        }
    }

    let mut published = Vec::new();
    for Effect { ports, next, .. } in effects {
        let all = reached(next, &targets);
        if let Some((first, ports)) = all.first().zip(ports.as_ref()) {
            let to = if all.len() == 1 { *first } else { None };
            published.extend(ports.iter().map(|ports| Published { ports: ports.clone(), to }));
        }
    }
    published
}

fn read_effects() -> io::Result<Vec<Effect>> {
    let rules = ask(GET_RULES, 0, &[])?;
    let mut sets = BTreeMap::new();
    let effects = effects(&rules, &mut |table, set| {
        let read = || read_elements(table, set);
        let elements = sets.entry((table.clone(), set.to_vec())).or_insert_with(read);
        elements.iter().flatten().cloned().collect()
    });
    // The effects are incomplete if a set could not be read.
    sets.into_values().find_map(Result::err).map_or(Ok(effects), Err)
}

/// The effects of rules, each with its address family, in the kernel's format.
fn effects(rules: &[(u8, Vec<u8>)], elements: &mut Elements<'_>) -> Vec<Effect> {
    let mut effects = Vec::new();
    for (family, rule) in rules {
        let text = |kind| attribute(rule, kind).map(without_nul).unwrap_or_default();
        let chain = Chain { family: *family, table: text(1), name: text(2) };
        let mut reader =
            Rule { chain, ports: None, registers: BTreeMap::new(), effects: Vec::new() };
        let expressions = attribute(rule, 4).unwrap_or_default();
        let is_for_this_host = attributes(expressions).all(|(_, expression)| {
            let name = attribute(expression, 1).map(without_nul).unwrap_or_default();
            reader.step(&name, attribute(expression, 2).unwrap_or_default(), elements)
        });
        if is_for_this_host {
            effects.extend(reader.effects);
        }
    }
    effects
}

/// The content of a register, which is identified by its first byte.
enum Value {
    DestinationPort,
    /// The length of the address in bytes.
    DestinationAddress(usize),
    Constant(Vec<u8>),
}

/// A rule that is being read: its expressions load registers and compare them.
struct Rule {
    chain: Chain,
    ports: Option<Vec<RangeInclusive<u16>>>,
    registers: BTreeMap<usize, Value>,
    effects: Vec<Effect>,
}

/// Returns the elements of a set of a table.
type Elements<'a> = dyn FnMut(&Chain, &[u8]) -> Vec<Element> + 'a;

/// An element of a set or map.
#[derive(Debug, Clone)]
struct Element {
    key: Vec<u8>,
    /// The last key of a range, included.
    last: Vec<u8>,
    /// The chain that a verdict map leads to.
    chain: Option<Vec<u8>>,
}

impl Rule {
    /// Follows one expression; false if the rule is for an address that this host does not have.
    fn step(&mut self, name: &[u8], data: &[u8], elements: &mut Elements<'_>) -> bool {
        let number = |kind| attribute(data, kind).and_then(be32);
        let register = |kind| number(kind).map(register_offset);
        match name {
            b"payload" => self.load_payload(data),
            b"cmp" => {
                let (Some(at), Some(op)) = (register(1), number(2)) else { return true };
                let value =
                    attribute(data, 3).and_then(|data| attribute(data, 1)).unwrap_or_default();
                return self.compare(at, op, value);
            }
            b"range" => {
                let value =
                    |kind| attribute(data, kind).and_then(|data| attribute(data, 1)).and_then(be16);
                if let (Some(at), Some(0), Some(first), Some(last)) =
                    (register(1), number(2), value(3), value(4))
                    && matches!(self.registers.get(&at), Some(Value::DestinationPort))
                {
                    self.matches(vec![first..=last]);
                }
            }
            b"lookup" => return self.look_up(data, elements),
            b"immediate" => {
                let Some(value) = attribute(data, 2) else { return true };
                if let Some(chain) = attribute(value, 2).and_then(jump) {
                    self.leads_to(Next::Jump(self.beside(chain)));
                } else if let (Some(at), Some(bytes)) = (register(1), attribute(value, 1)) {
                    self.registers.insert(at, Value::Constant(bytes.to_vec()));
                }
            }
            b"nat" if number(1) == Some(1) => {
                let to = register(3).and_then(|at| match self.registers.get(&at) {
                    Some(Value::Constant(bytes)) => address(bytes),
                    _ => None,
                });
                self.leads_to(Next::Translate(to));
            }
            b"redir" => self.leads_to(Next::Translate(None)),
            b"match" | b"target" => self.extension(data),
            // These load something else into a register.
            b"meta" | b"ct" | b"fib" | b"bitwise" => {
                if let Some(written) = register(if name == b"bitwise" { 2 } else { 1 }) {
                    self.registers.remove(&written);
                }
            }
            _ => {}
        }
        true
    }

    /// Follows an expression that copies bytes of the packet into registers.
    fn load_payload(&mut self, data: &[u8]) {
        let number = |kind| attribute(data, kind).and_then(be32);
        let (Some(at), Some(base), Some(offset), Some(length)) =
            (number(1).map(register_offset), number(2), number(3), number(4))
        else {
            return;
        };
        self.registers.retain(|byte, _| !(at..at + length as usize).contains(byte));

        // Base 1 is the network header (IPv4 or IPv6), and base 2 is the transport header.
        let (at, value) = match (base, offset, length) {
            (2, 2, 2) => (at, Value::DestinationPort),
            (2, 0, 4) => (at + 2, Value::DestinationPort),
            (1, 16, 1..=4) | (1, 24, 1..=16) => (at, Value::DestinationAddress(length as usize)),
            _ => return,
        };
        self.registers.insert(at, value);
    }

    fn leads_to(&mut self, next: Next) {
        let (chain, ports) = (self.chain.clone(), self.ports.clone());
        self.effects.push(Effect { chain, ports, next });
    }

    /// Another chain of the same table.
    fn beside(&self, name: Vec<u8>) -> Chain {
        Chain { name, ..self.chain.clone() }
    }

    /// Restricts the rule to these destination ports, in addition to earlier conditions.
    fn matches(&mut self, ports: Vec<RangeInclusive<u16>>) {
        let both = |a: &RangeInclusive<u16>, b: &RangeInclusive<u16>| {
            let both = *a.start().max(b.start())..=*a.end().min(b.end());
            (!both.is_empty()).then_some(both)
        };
        self.ports = Some(match self.ports.take() {
            None => ports,
            Some(before) => {
                before.iter().flat_map(|a| ports.iter().filter_map(|b| both(a, b))).collect()
            }
        });
    }

    fn compare(&mut self, at: usize, op: u32, value: &[u8]) -> bool {
        for (byte, loaded) in self.registers.range(at..at + value.len()) {
            let given = &value[byte - at..];
            match (loaded, op) {
                (Value::DestinationPort, 0 | 2..=5) => {
                    let Some(port) = be16(given) else { continue };
                    let ports = match op {
                        0 => port..=port,
                        2 => 0..=port.saturating_sub(1),
                        3 => 0..=port,
                        4 => port.saturating_add(1)..=u16::MAX,
                        _ => port..=u16::MAX,
                    };
                    self.matches(vec![ports]);
                    return true;
                }
                (Value::DestinationAddress(length), 0) => {
                    return is_local(&given[..given.len().min(*length)]);
                }
                _ => {}
            }
        }
        true
    }

    fn look_up(&mut self, data: &[u8], elements: &mut Elements<'_>) -> bool {
        let is_inverted = attribute(data, 5).and_then(be32).is_some_and(|flags| flags & 1 != 0);
        let at = attribute(data, 2).and_then(be32).map(register_offset);
        let (Some(at), Some(set), false) = (at, attribute(data, 1), is_inverted) else {
            return true;
        };

        let table = self.beside(Vec::new());
        let elements = elements(&table, set);

        // The key of a set can concatenate several fields, such as an address and a port.
        let length = elements.first().map_or(0, |element| element.key.len());
        let key: Vec<_> =
            self.registers.range(at..at + length).map(|(byte, value)| (byte - at, value)).collect();
        let port_at = key
            .iter()
            .find(|(_, value)| matches!(value, Value::DestinationPort))
            .map(|(at, _)| *at);
        let address_at = key.iter().find_map(|(at, value)| match value {
            Value::DestinationAddress(length) => Some(*at..at + length),
            _ => None,
        });
        let is_for_this_host = |element: &&Element| {
            address_at.clone().is_none_or(|bytes| {
                element.key != element.last || element.key.get(bytes).is_none_or(is_local)
            })
        };

        let mut all_ports = Vec::new();
        let mut matched = false;
        for element in elements.iter().filter(is_for_this_host) {
            matched = true;
            let port = |key: &[u8]| port_at.and_then(|at| key.get(at..)).and_then(be16);
            let ports =
                port(&element.key).zip(port(&element.last)).map(|(first, last)| first..=last);
            all_ports.extend(ports.clone());
            if let Some(name) = &element.chain {
                let before = self.ports.clone();
                if let Some(ports) = ports {
                    self.matches(vec![ports]);
                }
                self.leads_to(Next::Jump(self.beside(name.clone())));
                self.ports = before;
            }
        }

        if port_at.is_some() {
            self.matches(all_ports);
        }
        matched
    }

    /// Reads an extension of iptables. If `iptables-nft` has no expression for an extension, it
    /// keeps the extension's own format, with numbers in the byte order of the host.
    fn extension(&mut self, data: &[u8]) {
        let name = attribute(data, 1).map(without_nul).unwrap_or_default();
        let info = attribute(data, 3).unwrap_or_default();
        let port = |at: usize| Some(u16::from_ne_bytes(info.get(at..at + 2)?.try_into().ok()?));
        match &*name {
            b"tcp" | b"udp" => {
                let inverted = info.get(if *name == *b"tcp" { 11 } else { 8 });
                if let (Some(first), Some(last), Some(0 | 1)) = (port(4), port(6), inverted)
                    && (first, last) != (0, u16::MAX)
                {
                    self.matches(vec![first..=last]);
                }
            }
            // The layout of `xt_multiport_v1`: flags, a count, 15 ports, 15 marks for ports that
            // begin a range, and an invert flag.
            b"multiport" => {
                let (Some(1 | 2), Some(count), Some(0)) = (info.first(), info.get(1), info.get(47))
                else {
                    return;
                };

                let mut ports = Vec::new();
                let mut i = 0;
                while i < usize::from(*count).min(15) {
                    let is_range = info.get(32 + i).is_some_and(|mark| *mark != 0);
                    let last = i + usize::from(is_range);
                    if let (Some(first), Some(last)) = (port(2 + 2 * i), port(2 + 2 * last)) {
                        ports.push(first..=last);
                    }
                    i = last + 1;
                }
                self.matches(ports);
            }
            b"DNAT" => {
                // Revision 0 of the DNAT target has a further 4 bytes, the number of ranges, before
                // the address.
                let is_old = attribute(data, 2).and_then(be32) == Some(0);
                let at = if is_old { 8 } else { 4 };
                let length = if self.chain.family == FAMILY_IPV4 { 4 } else { 16 };
                let to = info.get(at..at + length).and_then(address);
                self.leads_to(Next::Translate(to.filter(|to| !to.is_unspecified())));
            }
            b"REDIRECT" => self.leads_to(Next::Translate(None)),
            _ => {}
        }
    }
}

/// The elements of a set, ranges as one element each.
fn read_elements(table: &Chain, set: &[u8]) -> io::Result<Vec<Element>> {
    let mut request = Vec::new();
    for (kind, value) in [(1_u16, &*[&table.table[..], b"\0"].concat()), (2, set)] {
        request.extend((value.len() as u16 + 4).to_ne_bytes());
        request.extend(kind.to_ne_bytes());
        request.extend(value);
        request.resize(request.len().next_multiple_of(4), 0);
    }
    let answers = ask(GET_SET_ELEMENTS, table.family, &request)?;
    Ok(parse_elements(&Vec::from_iter(answers.into_iter().map(|(_, answer)| answer))))
}

fn parse_elements(answers: &[Vec<u8>]) -> Vec<Element> {
    let mut elements = Vec::new();
    // A set with ranges stores each range as two elements: its first key, and a flagged element
    // with the key after its last.
    let mut ends = BTreeSet::new();
    let lists = answers.iter().filter_map(|answer| attribute(answer, 3));
    for (_, element) in lists.flat_map(attributes) {
        let key =
            |kind| attribute(element, kind).and_then(|key| attribute(key, 1)).map(<[u8]>::to_vec);
        let Some(first) = key(1) else { continue };
        if attribute(element, 3).and_then(be32).is_some_and(|flags| flags & 1 != 0) {
            ends.insert(first);
            continue;
        }

        let verdict = attribute(element, 2).and_then(|data| attribute(data, 2));
        let last = key(10).unwrap_or_else(|| first.clone());
        elements.push(Element { key: first, last, chain: verdict.and_then(jump) });
    }

    if !ends.is_empty() {
        for element in &mut elements {
            element.last = match ends.range(element.key.clone()..).find(|end| **end > element.key) {
                Some(end) => before(end),
                None => vec![u8::MAX; element.key.len()],
            };
        }
    }
    elements
}

/// Subtracts one from the big-endian port in the first two bytes of a key. The padding after it
/// stays as it is.
fn before(key: &[u8]) -> Vec<u8> {
    let mut key = key.to_vec();
    if let Some(port) = be16(&key) {
        key[..2].copy_from_slice(&port.wrapping_sub(1).to_be_bytes());
    }
    key
}

/// The chain that a verdict jumps to, if it does.
fn jump(verdict: &[u8]) -> Option<Vec<u8>> {
    let code = attribute(verdict, 1).and_then(be32)? as i32;
    matches!(code, JUMP | GOTO).then(|| attribute(verdict, 2).map(without_nul))?
}

/// The byte at which a register begins: 1 to 4 have 16 bytes each, and 8 to 23 are their quarters.
fn register_offset(register: u32) -> usize {
    match register as usize {
        register @ 1..=4 => (register - 1) * 16,
        register => register.saturating_sub(8) * 4,
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Whether this host has an address, which is found out by binding it. A network prefix has fewer
/// bytes than an address, and counts as local. So does an address for which the answer is unknown.
fn is_local(bytes: &[u8]) -> bool {
    let Some(address) = address(bytes) else { return true };
    let bound =
        absent_if(&[&[Errno::ADDRNOTAVAIL, Errno::AFNOSUPPORT]], UdpSocket::bind((address, 0)));
    !matches!(bound, Ok(None))
}

fn be16(bytes: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(bytes.get(..2)?.try_into().ok()?))
}

fn be32(bytes: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.get(..4)?.try_into().ok()?))
}

fn without_nul(text: &[u8]) -> Vec<u8> {
    text.strip_suffix(b"\0").unwrap_or(text).to_vec()
}

/// The attributes that follow each other in a message: their kinds and their contents.
fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    let all = NlasIterator::new(bytes).map_while(Result::ok);
    all.map(|nla| (nla.kind(), &nla.into_inner()[NLA_HEADER_SIZE..nla.length().into()]))
}

fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _)| *kind == wanted).map(|(_, content)| content)
}

/// The generation number of the rules. It changes with every change of them.
fn generation() -> io::Result<u32> {
    let generation =
        ask(GET_GENERATION, 0, &[])?.pop().and_then(|(_, message)| be32(attribute(&message, 1)?));
    generation.ok_or_else(|| io::Error::other("the kernel returned no generation of its rules"))
}

/// Sends a request to nf_tables. Returns the address family and the attributes of each message of
/// the response.
fn ask(kind: u16, family: u8, attributes: &[u8]) -> io::Result<Vec<(u8, Vec<u8>)>> {
    let flags = if kind == GET_GENERATION { NLM_F_ACK } else { NLM_F_DUMP };
    let request = [&[family, 0, 0, 0], attributes].concat();
    let response = netlink::request(NETLINK_NETFILTER, kind, flags, &request)?;
    Ok(response
        .iter()
        .filter_map(|message| Some((*message.first()?, message.get(4..)?.to_vec())))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hexadecimal: &str) -> Vec<u8> {
        let digit = |at: usize| u8::from_str_radix(&hexadecimal[at..at + 2], 16).unwrap();
        (0..hexadecimal.len()).step_by(2).map(digit).collect()
    }

    #[test]
    fn published_ports_are_read_from_nft_and_iptables_rules() {
        let mut rules = Vec::new();
        let mut sets: BTreeMap<(Chain, Vec<u8>), Vec<Vec<u8>>> = BTreeMap::new();
        for line in include_str!("firewall/rules.txt").lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["rule", family, rule] => rules.push((family.parse().unwrap(), bytes(rule))),
                ["set", family, table, name, elements] => {
                    let (family, table) = (family.parse().unwrap(), table.into());
                    let key = (Chain { family, table, name: Vec::new() }, name.into());
                    sets.entry(key).or_default().push(bytes(elements));
                }
                _ => assert!(line.starts_with('#'), "{line}"),
            }
        }
        let effects = effects(&rules, &mut |table, set| {
            parse_elements(&sets[&(table.clone(), without_nul(set))])
        });
        let shown = |Published { ports, to }: Published| {
            let to = to.map_or("?".into(), |to| to.to_string());
            format!("{}-{} {to}", ports.start(), ports.end())
        };
        let shown: BTreeSet<_> = published(&effects).into_iter().map(shown).collect();
        // Not among them are the ports of 192.0.2.1 and 192.0.2.9, which this host does not have.
        let expected = [
            "100-103 ?",
            "30080-30080 10.0.0.7",
            "7000-7010 ?",
            "8080-8080 10.0.0.2",
            "8082-8082 172.17.0.2",
            "81-81 10.0.0.3",
            "85-85 ?",
            "8600-8600 fd00::2",
            "8701-8701 10.0.0.7",
            "90-95 10.0.0.3",
            "99-99 ?",
        ];
        assert_eq!(shown, expected.map(String::from).into());
    }
}
