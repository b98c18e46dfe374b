//! Finds the processes that have a GPU open. The kernel cannot take a descriptor back, so the agent
//! reports those that outlive their grants. Nothing else depends on the scan, so it skips whatever
//! it cannot read.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use procfs::process::{Process, all_processes};
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};

use crate::cgroup;
use crate::rule::Resource;

pub struct OpenGpus {
    pub pid: i32,
    pub uid: u32,
    pub cgroup: u64,
    /// The open nodes, each with the index of its GPU.
    pub nodes: BTreeMap<Resource, u32>,
}

pub fn scan(managed: &BTreeMap<Resource, u32>) -> Vec<OpenGpus> {
    if managed.is_empty() {
        return Vec::new();
    }
    let processes = all_processes().into_iter().flatten();
    processes.filter_map(|process| open_gpus(&process.ok()?, managed)).collect()
}

fn open_gpus(process: &Process, managed: &BTreeMap<Resource, u32>) -> Option<OpenGpus> {
    let node_of = |entry: fs::DirEntry| {
        // Without this flag, the call would wait for the server of a FUSE or network file system.
        let file = statx(CWD, entry.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
        let is_device = FileType::from_raw_mode(file.stx_mode.into()).is_char_device();
        let node = is_device.then(|| Resource::device(file.stx_rdev_major, file.stx_rdev_minor))?;
        Some((node, *managed.get(&node)?))
    };
    let pid = process.pid;
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.map_while(Result::ok);
    let nodes: BTreeMap<_, _> = descriptors.filter_map(node_of).collect();
    nodes.first_key_value()?;
    // A process must not evade the report in a cgroup whose path cannot be read. No cgroup has the
    // id 0.
    let cgroup = cgroup::dir_of(pid).and_then(fs::metadata).map_or(0, |dir| dir.ino());
    Some(OpenGpus { pid, uid: process.status().ok()?.ruid, cgroup, nodes })
}
