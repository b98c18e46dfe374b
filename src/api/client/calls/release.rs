//! Releases an allocation, and states that its instance has ended only if that is the caller.

use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;

use crate::{Client, Result};

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// The initial pid namespace has this fixed inode number (`PROC_PID_INIT_INO` in Linux).
const HOST_PID_NAMESPACE: &str = "pid:[4026531836]";

impl Client {
    /// Releases an allocation, as its last confirmation returned it.
    ///
    /// Its GPUs are free at once if its handle is the calling process outside of a container, or if
    /// it has no handle and they are vacant. Otherwise it lingers until the worker's agent has seen
    /// the instance end. The exit of a server does not show that: its children can keep the GPU.
    /// If you have checked those too, set `now` in [`Client::release_with`].
    ///
    /// # Errors
    ///
    /// The errors of [`Client::release`].
    pub async fn release_allocation(&self, held: &v1::Allocation) -> Result<v1::ReleaseResponse> {
        self.release_with(request_for(held)).await
    }

    /// Like [`Client::release_allocation`], for a server that will not restart. Its slot keeps no
    /// place, even if the allocation has already ended.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::release`].
    pub async fn release_for_good(&self, held: &v1::Allocation) -> Result<v1::ReleaseResponse> {
        self.release_with(v1::ReleaseRequest { for_good: true, ..request_for(held) }).await
    }

    /// Gives an allocation up although its instance may still run. On a worker with an agent, it
    /// keeps its GPUs until the agent has seen them unused.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::release`].
    pub async fn release_may_run(&self, held: &v1::Allocation) -> Result<v1::ReleaseResponse> {
        self.release_with(v1::ReleaseRequest { may_run: true, ..by_holder(&held.name, held.token) })
            .await
    }
}

pub(super) fn by_holder(name: &str, token: u64) -> v1::ReleaseRequest {
    let authority = Some(v1::release_request::Authority::Token(token));
    v1::ReleaseRequest { name: name.into(), authority, ..Default::default() }
}

fn request_for(held: &v1::Allocation) -> v1::ReleaseRequest {
    let now = has_pids_of_host() && held.liveness.as_ref().is_some_and(is_own_process);
    v1::ReleaseRequest { now, ..by_holder(&held.name, held.token) }
}

/// In another pid namespace, the pid of the caller may be that of another process.
fn has_pids_of_host() -> bool {
    std::fs::read_link("/proc/self/ns/pid").is_ok_and(|link| link.as_os_str() == HOST_PID_NAMESPACE)
}

/// A holder's own process counts as ended: it has finished its work, but it cannot exit before the
/// release.
fn is_own_process(liveness: &v1::Liveness) -> bool {
    let Some(Handle::Process(process)) = &liveness.handle else { return false };
    std::fs::read_to_string(BOOT_ID_PATH).is_ok_and(|id| id.trim() == liveness.boot_id)
        && process.pid == std::process::id()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_the_own_process_of_this_boot_counts_as_ended() {
        let this_boot = std::fs::read_to_string(BOOT_ID_PATH).unwrap();
        let has_ended = |boot: &str, handle| {
            is_own_process(&v1::Liveness { boot_id: boot.trim().into(), handle: Some(handle) })
        };
        let process = |pid| Handle::Process(v1::Process { pid, start_ticks: 1 });
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        assert!(!has_ended(&this_boot, process(child.id())));
        child.wait().unwrap();
        assert!(!has_ended(&this_boot, process(child.id())), "it may have left children");
        assert!(has_ended(&this_boot, process(std::process::id())));
        assert!(!has_ended("another machine", process(std::process::id())));
        assert!(!has_ended(&this_boot, Handle::Container("0123456789ab".into())));
    }
}
