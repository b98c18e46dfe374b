//! The rules in the kernel's map. [`policy`](crate::policy) derives them, and
//! [`programs`](crate::programs) reads them.

use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};

use crate::bpf::Key;

/// The offsets of the three fields in a key.
pub const KIND: i16 = 0;
pub const RESOURCE: i16 = 4;
pub const SUBJECT: i16 = 8;

/// A character device or a port, in the form in which the programs compute it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Resource(u32);

impl Resource {
    pub(crate) const MINOR_BITS: i32 = 20;

    /// The bits are inverted, so that no device equals a port.
    pub fn device(major: u32, minor: u32) -> Resource {
        Resource(!(major << Resource::MINOR_BITS | minor))
    }

    pub(crate) fn port(number: u32) -> Resource {
        Resource((number as u16).to_be().into())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// Opening the device, or binding the port, needs a right.
    Managed(Resource),
    /// Connecting to the port at a local address needs a right.
    Private(Resource),
    /// The processes with this user id have a right to the resource.
    User(Resource, u32),
    /// The job whose cgroup has this id has a right to the resource.
    Cgroup(Resource, u64),
    /// The holder shares its right with the cgroup of a container.
    Shared(Resource, u64),
    /// The cgroup is a job, in which only its own rights to devices count.
    Job(u64),
    /// The address leads to this machine. IPv4 addresses are mapped to IPv6.
    Local(Ipv6Addr),
}

pub enum Kind {
    Managed,
    Private,
    User,
    Cgroup,
    Shared,
    Job,
    Local,
}

impl Rule {
    /// The bytes of a key that the rule does not need are 0.
    pub fn key(self) -> Key {
        let (kind, Resource(resource), subject): (_, _, &[u8]) = match self {
            Rule::Managed(resource) => (Kind::Managed, resource, &[]),
            Rule::Private(resource) => (Kind::Private, resource, &[]),
            Rule::User(resource, uid) => (Kind::User, resource, &uid.to_ne_bytes()),
            Rule::Cgroup(resource, id) => (Kind::Cgroup, resource, &id.to_ne_bytes()),
            Rule::Shared(resource, id) => (Kind::Shared, resource, &id.to_ne_bytes()),
            Rule::Job(id) => (Kind::Job, Resource(0), &id.to_ne_bytes()),
            Rule::Local(address) => (Kind::Local, Resource(0), &local_key(address)),
        };
        let fields = [&(kind as u32).to_ne_bytes(), &resource.to_ne_bytes(), subject].concat();
        let mut key = Key::default();
        key[..fields.len()].copy_from_slice(&fields);
        key
    }
}

/// All of 127.0.0.0/8 shares one key. The programs shorten an address in the same way, whatever its
/// first 12 bytes are.
fn local_key(address: Ipv6Addr) -> [u8; 16] {
    let mut octets = address.octets();
    if octets[12] == 127 {
        octets[13..].fill(0);
    }
    octets
}
