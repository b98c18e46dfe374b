//! Runs the commands of `docs/guides/operations.md` as they are written, except for the network of
//! their addresses. A comment such as `# on gpu2` names the machine of the following lines.
//!
//! The machines share root's home, so no token needs a copy. A script stands in for systemd.

use itertools::Itertools as _;
use portwarden_runner::cli::CliOutput;
use portwarden_runner::json::text;
use portwarden_runner::machine::{Kind, Machine};
use portwarden_runner::wait::wait_for;

const PAGE: &str = include_str!("../../../docs/guides/operations.md");
/// The steps of `docs/guides/recovery.md`: on the survivor, and on each other machine that is left.
const RECOVER: &str = "portwarden down; portwarden recover --force; systemctl start portwarden-up";
const LEAVE: &str = "portwarden down; mv /var/lib/portwarden /var/lib/portwarden.old";

/// Starts the command of the unit, and returns once it has its socket, as `Type=notify` does.
const SYSTEMCTL: &str = r#"#!/bin/sh -e
case $1 in
    daemon-reload | is-enabled) exit 0 ;;
    is-active) exec test -S /run/portwarden/portwarden.sock ;;
esac
[ "$1" != restart ] || portwarden down
rm -f /run/portwarden/portwarden.sock
$(sed -n 's/^ExecStart=//p' /etc/systemd/system/portwarden-up.service) >>/var/up.log 2>&1 &
until [ -S /run/portwarden/portwarden.sock ]; do
    kill -0 $! || { cat /var/up.log >&2; exit 1; }
    sleep 0.1
done"#;
/// The mounts and programs of each boot. `/usr/local` must survive a reboot, because `--install`
/// copies the program there if root does not own it.
const BOOT: &str = "mkdir -p /run/systemd/system /home/mnt && mount --bind /home/mnt /mnt &&
    mkdir -p /var/local/bin && mount --bind /var/local /usr/local &&
    ln -s /bin/true /run/bin/dpkg";

/// The commands below one comment.
struct Step {
    place: &'static str,
    commands: String,
}

fn steps(title: &str) -> Vec<Step> {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(title)).expect(title);
    let blocks = section.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let parts = blocks.flat_map(|block| block.split("# on ").skip(1));
    let step = |part: &'static str| {
        let (place, commands) = part.split_once('\n').expect("commands");
        Step { place, commands: commands.trim().replace("10.0.0.", "10.65.0.") }
    };
    parts.map(step).collect()
}

fn prepare(machine: &Machine) {
    machine.sh("root", BOOT).ok();
    machine.write("root", "/run/bin/systemctl", SYSTEMCTL);
}

/// Runs a script as root, under the host name of the page.
fn try_run(machine: &Machine, script: &str) -> CliOutput {
    let name = format!("echo gpu{} >/proc/sys/kernel/hostname", machine.number());
    machine.write("root", "/tmp/step", &format!("{name}\n{script}"));
    machine.sh("root", "timeout 300 unshare --uts sh -ex /tmp/step")
}

fn run(machine: &Machine, script: &str) {
    try_run(machine, script).ok();
}

fn follow(machines: &mut [Machine; 4], steps: &[Step]) {
    for Step { place, commands } in steps {
        let named = place.split_once("gpu").and_then(|(_, rest)| rest[..1].parse::<usize>().ok());
        let chosen = match named {
            Some(number) => number - 1..number,
            None if place.starts_with("each machine in turn") => 0..4,
            // The last machine has the scheduler, and is left after the loss of all nodes.
            None => 3..4,
        };

        for machine in &mut machines[chosen] {
            if commands == "reboot" {
                run(machine, "portwarden down");
                machine.power_off();
                machine.power_on_without_up();
                prepare(machine);
                run(machine, "systemctl start portwarden-up");
            } else {
                run(machine, commands);
            }
        }
    }
}

fn reinstall(machines: &mut [Machine]) {
    machines.iter_mut().for_each(Machine::power_off);
    for machine in machines {
        machine.reinstall();
        prepare(machine);
    }
}

fn wait_for_three_voters(machine: &Machine) {
    let count = "portwarden status --check >&2 && portwarden member list | grep -cw voter";
    machine.wait_for_output("root", count, "3");
}

#[test]
fn page_leads_from_the_first_machine_to_a_restore_on_reinstalled_ones() {
    let mut machines = Machine::boot_all(Kind::Rebootable);
    machines.iter().for_each(prepare);
    follow(&mut machines, &steps("Install three machines"));
    follow(&mut machines, &steps("Add workers"));
    wait_for_three_voters(&machines[0]);

    let mut server = machines[3].run("alice", "server");
    let ports = machines[3].get("alice", "server").expect("its allocation")["ports"].clone();
    let _dies = machines[2].run("alice", "dies");
    for title in ["Give a scheduler", "Watch", "Reboot", "Upgrade", "React to a leaked key"] {
        wait_for_three_voters(&machines[0]);
        follow(&mut machines, &steps(title));
    }

    machines[1].power_off();
    machines[0].wait_for_status("root", "gpu2 is LOST");
    machines[1].reinstall();
    prepare(&machines[1]);
    follow(&mut machines, &steps("Replace a machine"));
    wait_for_three_voters(&machines[0]);

    reinstall(&mut machines[..3]);
    follow(&mut machines, &steps("Restore a backup"));
    follow(&mut machines, &steps("Install three machines")[1..]);
    follow(&mut machines, &steps("Add workers"));
    follow(&mut machines, &steps("Give a scheduler"));

    wait_for_three_voters(&machines[0]);
    let held = wait_for("only the server to hold its port", || {
        let list = machines[0].cli("root", "list -o json").json()?;
        let held = list.as_array()?.iter().exactly_one().ok()?;
        (held["phase"] == "BOUND").then(|| held.clone())
    });
    assert_eq!((&held["worker"], &held["ports"]), (&"gpu4".into(), &ports));
    server.assert_running();
    for machine in &machines {
        machine.cli("alice", "run --ports 1 -- true").ok();
    }
}

#[test]
fn worker_is_reinstalled_and_all_machines_join_again_after_a_recovery() {
    let mut machines = Machine::boot_all(Kind::Rebootable);
    machines.iter().for_each(prepare);
    follow(&mut machines, &steps("Install three machines"));
    follow(&mut machines, &steps("Add workers"));

    let _dies = machines[3].run("alice", "dies");
    reinstall(&mut machines[3..]);
    machines[0].wait_for_status("root", "gpu4 is LOST");
    let removal = steps("Replace a machine")[0].commands.replace("gpu2", "gpu4");
    run(&machines[0], &removal);
    follow(&mut machines, &steps("Add workers"));
    wait_for_three_voters(&machines[0]);

    let mut server = machines[3].run("alice", "server");
    let scheduler = steps("Give a scheduler");
    follow(&mut machines, &scheduler[..2]);
    reinstall(&mut machines[1..3]);
    run(&machines[0], RECOVER);
    run(&machines[3], LEAVE);

    // The scheduler continues with its token once that is confirmed, and the join tokens are gone.
    run(&machines[0], "portwarden recover --confirm fleet");
    follow(&mut machines, &scheduler[1..2]);
    assert_eq!(machines[0].count("token list"), 1);
    machines[0].wait_for_status("root", "worker gpu4 is UNVERIFIED, and its agent does not report");

    follow(&mut machines, &steps("Install three machines")[1..]);
    follow(&mut machines, &steps("Add workers"));
    wait_for_three_voters(&machines[0]);
    server.assert_running();
    for machine in &machines {
        machine.cli("alice", "run --ports 1 -- true").ok();
    }
}

#[test]
fn restore_does_not_choose_between_the_backups_of_two_clusters() {
    let [machine] = Machine::boot_all(Kind::Rebootable);
    prepare(&machine);
    let install = &steps("Install three machines")[0].commands;
    let [own, mistake] = [1, 2].map(|backups| {
        run(&machine, install);
        let count = "ls /mnt/backups | cut -d - -f 2 | grep . | uniq | wc -l";
        machine.wait_for_output("root", count, &backups.to_string());
        let id = machine.cli("root", "status -o json").ok()["cluster_id"].take();
        run(&machine, "portwarden down; rm -r /var/lib/portwarden");
        text(&id)
    });

    let restore = &steps("Restore a backup")[1].commands;
    let refused = try_run(&machine, restore);
    refused.refused(4, &own);
    refused.refused(4, &mistake);

    // The cluster of a damaged file is unknown.
    machine.sh("root", &format!("truncate --size 100 /mnt/backups/*{mistake}*")).ok();
    try_run(&machine, restore).refused(2, "is not a complete backup");

    machine
        .sh("root", &format!("rm /mnt/backups/*{mistake}*; touch -d -3hours /mnt/backups/*"))
        .ok();
    let restored = try_run(&machine, restore);
    restored.refused(0, &format!("cluster {own}, written "));
    assert!(!restored.stderr().contains("written 3h"), "the time of the file does not count");
}

#[test]
fn install_can_be_repeated_and_explains_a_service_that_waits() {
    let [machine] = Machine::boot_all(Kind::Rebootable);
    prepare(&machine);
    let install = &steps("Install three machines")[0].commands;
    run(&machine, install);
    assert!(machine.output("root", install).contains("already running"));
    machine.sh("root", &format!("{install} --log-level debug")).refused(4, "other settings");

    // A node at a new address is not ready until a majority has recorded that address.
    machine.cli("root", "down").ok();
    machine.write("root", "/run/bin/systemctl", "#!/bin/sh\n[ $1 != enable ] || exec sleep 1000");
    machine.spawn_program("root", install).wait_for_stderr("journalctl -u portwarden-up");
}

#[test]
fn removed_machine_is_not_installed_with_its_old_data() {
    let [first, mut removed] = Machine::cluster(&["node"]);
    first.cli("root", "member remove w2 --force --yes").ok();
    removed.up.take().expect("`up` runs").ended();

    prepare(&removed);
    first.cli("root", "join-token create >token").ok();
    removed
        .cli("root", "up --install --join 10.65.0.1 --address 10.65.0.2 --join-token-file token")
        .refused(1, "an empty data directory and a new join token");
}

#[test]
fn worker_that_has_missed_the_move_of_all_nodes_needs_only_an_address() {
    let [mut node, mut worker] = Machine::cluster(&["worker"]);
    worker.stop_up();
    node.stop_up();
    node.sh("root", "ip address add 10.65.0.11/16 dev eth0").ok();
    let _moved = node.up("root", "--address 10.65.0.11");

    worker.start_up("--join 10.65.0.11");
    worker.cli("alice", "run --ports 1 -- true").ok();
}
