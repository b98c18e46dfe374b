//! The parts of a machine that outlast a reboot, and the namespaces that each boot creates.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use portwarden_probes::stand_in::StandIn;
use tempfile::TempDir;

use crate::cli::binary;
use crate::cluster::Cluster;
use crate::mounts::Tmpfs;
use crate::network::Host;
use crate::spawned::Spawned;

/// The isolation between the processes of a machine and those of the test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The machine has a PID namespace. So it can reboot, but its agent does not report the end of
    /// a process.
    Rebootable,
    /// The machine has a root cgroup instead, and its agent sees all processes. No filter of
    /// `--enforce` applies outside of that cgroup.
    Watched,
    /// Like `Watched`, and the machines of a cluster start with `--enforce`.
    Enforced,
}

pub(super) struct Hardware {
    pub kind: Kind,
    /// The user id of alice. The other accounts follow.
    pub first_uid: u32,
    cgroup: Option<RootCgroup>,
    pub driver: Option<StandIn>,
    /// Machines that share `/home` also run sshd.
    pub shared_homes: Option<Arc<Disk>>,
    disk: Disk,
    pub host: Host,
}

impl Hardware {
    pub fn new(host: Host, kind: Kind) -> Hardware {
        let cgroup = (kind != Kind::Rebootable).then(RootCgroup::new);
        let disk = Disk::new("mode=755");
        Hardware { kind, first_uid: 2001, cgroup, driver: None, shared_homes: None, disk, host }
    }

    pub fn replace_disk(&mut self) {
        self.disk = Disk::new("mode=755");
    }

    /// The position of the machine in its network, from 1.
    pub fn number(&self) -> u8 {
        self.host.address.octets()[3]
    }

    /// Starts the process that keeps the namespaces alive, and waits until they are prepared.
    pub fn boot(&self, files: &Cluster) -> Spawned {
        let unshare = self.host.command("unshare");
        let mut command = self.in_cgroup(".");
        command.arg(unshare.get_program()).args(unshare.get_args()).args(["--mount", "--uts"]);
        if self.cgroup.is_some() {
            command.arg("--cgroup").env("HAS_CGROUP", "true");
        } else {
            command.args(["--pid", "--kill-child", "--mount-proc"]);
        }

        command.args(["sh", "-c", include_str!("boot.sh")]).current_dir(self.disk.path());
        command.env("PROGRAM", binary()).env("NAME", format!("w{}", self.number()));
        command.env("FIRST_UID", self.first_uid.to_string());
        if let Some(homes) = &self.shared_homes {
            command.env("SHARED_HOMES", homes.path());
        }
        if let Some(driver) = &self.driver {
            command.env("DRIVER", driver.path().parent().expect("its directory"));
        }

        let init = Spawned::start(files, "the machine".into(), command);
        init.wait_for_stdout("ready");
        init
    }

    /// The pid of the first process in the namespaces that [`Hardware::boot`] has created.
    pub fn first_process(&self, init: &Spawned) -> u32 {
        if self.cgroup.is_some() {
            return init.pid();
        }
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", init.pid()));
        children.expect("the machine runs").trim().parse().expect("one pid")
    }

    /// A command that runs its arguments in the namespaces of the machine.
    pub fn enter(&self, init: &Spawned) -> Command {
        let processes = if self.cgroup.is_some() { "--cgroup" } else { "--pid" };
        let mut command = self.in_cgroup("session");
        command.args(["nsenter", "--mount", "--net", "--uts", processes, "--target"]);
        command.arg(self.first_process(init).to_string());
        command
    }

    /// A command that runs its arguments in this cgroup of the machine, if the machine has cgroups.
    fn in_cgroup(&self, name: &str) -> Command {
        let mut command = Command::new("env");
        command.env_clear().env("PATH", "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        if let Some(RootCgroup(root)) = &self.cgroup {
            command.args(["sh", "-ec", r#"echo $$ >"$0/cgroup.procs"; exec "$@""#]);
            command.arg(root.path().join(name));
        }
        command
    }
}

/// A [`Tmpfs`] on a temporary mount point.
pub(super) struct Disk {
    tmpfs: Tmpfs,
    _mount_point: TempDir,
}

impl Disk {
    pub fn new(options: &str) -> Disk {
        let dir = TempDir::new().expect("a temporary directory");
        Disk { tmpfs: Tmpfs::mount(dir.path(), options), _mount_point: dir }
    }

    pub fn path(&self) -> &Path {
        self.tmpfs.path()
    }
}

/// The root cgroup of a machine. Dropping it kills its processes.
struct RootCgroup(TempDir);

impl RootCgroup {
    fn new() -> RootCgroup {
        let mounts = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
        let mount = mounts.iter().find(|mount| mount.join("cgroup.controllers").exists());
        RootCgroup(TempDir::with_prefix_in("portwarden-test", mount.expect("cgroup v2")).unwrap())
    }
}

impl Drop for RootCgroup {
    fn drop(&mut self) {
        let remove = "echo 1 >$0/cgroup.kill; until find $0 -type d -delete; do sleep 0.1; done";
        let _ =
            Command::new("timeout").args(["60", "sh", "-c", remove]).arg(self.0.path()).output();
    }
}
