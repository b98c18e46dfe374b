//! A machine on which bob attacks portwarden with the functions of `floods.py`.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::machine::Machine;
use crate::spawned::Spawned;
use crate::wait::wait_within;

impl Machine {
    /// Starts a machine with two GPUs. They are so large that an account can fill its share of the
    /// table on this one worker.
    pub fn with_gpus(flags: &str) -> (Machine, Spawned) {
        let machine = Machine::new();
        let up = machine.up("root", &format!("--worker w1 {flags}"));
        machine.cli("root", "worker apply w1 --gpu memory=16TiB --gpu memory=16TiB").ok();
        (machine, up)
    }

    /// The command that runs a function of `floods.py` as bob.
    pub fn flood_command(&self, name: &str) -> Command {
        let mut command = self.command("bob", &format!("exec python3 -uc \"$FLOODS\" {name}"));
        command.env("FLOODS", include_str!("floods.py"));
        command
    }

    /// Starts a flood, and waits until it prints this text.
    pub fn flood(&self, name: &str, effect: &str) -> Spawned {
        let mut flood = Spawned::start(&self.files, name.into(), self.flood_command(name));
        wait_within(Duration::from_secs(280), effect, || {
            flood.assert_running();
            flood.stdout().contains(effect).then_some(())
        });
        flood
    }

    /// Returns the durations of alice's `run` for this resource, and of root's `stop`. alice must
    /// also get a port.
    pub fn assert_usable(&self, name: &str, resource: &str) -> [Duration; 2] {
        let timed = |user, line: &str| {
            let began = Instant::now();
            self.cli(user, line).ok();
            began.elapsed()
        };
        let run = timed("alice", &format!("run {resource} -- true"));
        let mut program = self.run("alice", name);
        let durations = [run, timed("root", &format!("stop alice/{name}"))];
        assert_eq!(program.ended(), 128 + 15);
        assert_eq!(self.cli("root", "worker get w1 -o json").ok()["phase"], "READY");
        durations
    }
}
