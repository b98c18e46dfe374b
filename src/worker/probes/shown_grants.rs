//! Finds the grants that the environments of live processes show.
//!
//! `run` and the libraries pass a grant to its program in variables, and all its children inherit
//! them. So the variables identify a program that has no handle in the table, even before it opens
//! a port or a GPU.

use std::collections::BTreeSet;
use std::io;

use portwarden_table::InstanceName;
use portwarden_table::limits::{GPUS_PER_CLAIM_MAX, NAME_MAX_BYTES, PORTS_PER_CLAIM_MAX};

use crate::bounded::read_each;
use crate::processes::{self, AllocationId, Environment, unread_users};

/// The grant in the environment of one process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShownGrant {
    pub pid: u32,
    pub id: AllocationId,
    pub worker: Option<String>,
    pub ports: BTreeSet<u16>,
    /// The UUIDs or the indexes of the GPUs.
    pub gpus: BTreeSet<String>,
}

#[derive(Debug, Clone, Default)]
pub struct ShownGrants {
    /// A child with the grant of its parent is left out, because it may have changed the variables.
    /// For example, a launcher shows each of its workers only one GPU.
    pub grants: Vec<ShownGrant>,
    /// As [`Seen::unread_users`](crate::Seen::unread_users).
    pub unread_users: BTreeSet<Option<String>>,
}

/// Reads the environments of all processes.
pub(crate) fn read() -> io::Result<ShownGrants> {
    let all = processes::processes()?;
    let shown = read_each(all.iter(), |pid| Ok(parse(pid, &Environment::of(pid)?)));

    let grant_of = |pid: u32| shown.get(&pid)?.as_ref();
    let grants = all.iter().filter_map(|process| {
        let grant = grant_of(process.pid)?;
        let is_inherited = grant_of(process.parent).is_some_and(|parent| parent.id == grant.id);
        (!is_inherited).then(|| grant.clone())
    });

    let mut unread_users = unread_users(&all, &shown);
    if all.unread.is_some() {
        unread_users.insert(None);
    }
    Ok(ShownGrants { grants: grants.collect(), unread_users })
}

/// Any user can set these variables, so each value is checked or limited.
fn parse(pid: u32, environment: &Environment) -> Option<ShownGrant> {
    let id = environment.instance().filter(|(name, _)| InstanceName::parse(name).is_ok())?;
    let list = |name| environment.long_value(name).unwrap_or_default().split(',');

    // With enforcement, `run` numbers the GPUs in CUDA_VISIBLE_DEVICES from 0. An image sets
    // NVIDIA_VISIBLE_DEVICES to `all`, and a scheduler may set only the first variable.
    let is_gpu =
        |id: &&str| !["", "all", "void", "none"].contains(id) && id.len() <= NAME_MAX_BYTES;
    let has_nvidia = list("NVIDIA_VISIBLE_DEVICES").any(|id| is_gpu(&id));
    let nvidia = list(if has_nvidia { "NVIDIA_VISIBLE_DEVICES" } else { "CUDA_VISIBLE_DEVICES" });
    let gpus = nvidia.chain(list("ROCR_VISIBLE_DEVICES")).filter(is_gpu).take(GPUS_PER_CLAIM_MAX);
    let ports = list("PORT").chain(list("PORTS").take(PORTS_PER_CLAIM_MAX as usize));

    Some(ShownGrant {
        pid,
        id,
        worker: environment.value("PORTWARDEN_WORKER").map(String::from),
        ports: ports.flat_map(str::parse).collect(),
        gpus: gpus.map(String::from).collect(),
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn grant_is_that_of_the_topmost_process() {
        let name = format!("shown-{}", std::process::id());
        let gpus = Vec::from_iter((0..8).map(|index| format!("GPU-{index:036}")));
        let mut shell = Command::new("sh")
            .args(["-c", "NVIDIA_VISIBLE_DEVICES=7 sh -c 'echo; read line'; true"])
            .envs([("PORTWARDEN_NAME", &*name), ("PORTWARDEN_TOKEN", "7")])
            .envs([("PORT", "20000"), ("PORTS", "20000,20001,70000")])
            .envs([("CUDA_VISIBLE_DEVICES", "0,1"), ("NVIDIA_VISIBLE_DEVICES", &*gpus.join(","))])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        BufReader::new(shell.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();

        // A busy machine can leave processes unread.
        let mut scans = std::iter::repeat_with(|| read().unwrap()).take(100);
        let mut grants = scans.find(|shown| shown.unread_users.is_empty()).unwrap().grants;
        shell.wait().unwrap();

        grants.retain(|grant| grant.id.0 == name);
        let (ports, gpus) = ([20000, 20001].into(), gpus.into_iter().collect());
        assert_eq!(
            grants,
            [ShownGrant { pid: shell.id(), id: (name, 7), worker: None, ports, gpus }]
        );
    }
}
