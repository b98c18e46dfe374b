//! Accounts that prepare a data directory for another user's command.

use portwarden_runner::machine::Machine;

/// The start of a command that restores into the directory that follows.
const RESTORE: &str = "snapshot restore /var/backup --id 1 --initial-cluster 1=127.0.0.1:7701 \
                       --data-dir";

/// Returns a machine with the file `/var/backup`, which belongs to root.
fn machine_with_backup() -> Machine {
    let machine = Machine::new();
    let _up = machine.up("root", "");
    machine.cli("root", "snapshot save /var/backup").ok();
    machine.cli("root", "down").ok();
    machine
}

#[test]
fn root_follows_no_link_of_another_account() {
    let machine = machine_with_backup();
    machine.sh("root", "mkdir /var/victim /var/empty && echo precious >/var/victim/file").ok();

    let of_alice = "belongs to the user with the id";
    for (plant, restore_says) in [
        ("mkdir /tmp/d && ln -s /var/victim /tmp/d/.restore", "is a symbolic link"),
        ("mkdir /tmp/d && ln -s /var/victim/file /tmp/d/LOCK", "is a symbolic link"),
        ("ln -s /var/empty /tmp/d", of_alice),
    ] {
        machine.sh("alice", &format!("rm -rf /tmp/d && {plant}")).ok();

        machine.cli("root", &format!("{RESTORE} /tmp/d")).refused(1, restore_says);
        for line in [
            &format!("{RESTORE} /tmp/d/new"),
            "serve --id 1 --initial-cluster 1=127.0.0.1:7701 --data-dir /tmp/d",
            "up --data-dir /tmp/d/new",
            "dev --data-dir /tmp/d",
        ] {
            machine.cli("root", line).refused(1, of_alice);
        }
        assert_eq!(machine.output("root", "ls -A /var/empty; cat /var/victim/*"), "precious");
    }

    machine
        .sh("alice", "mkdir /tmp/node && ln -s /var/victim/file /tmp/node/bootstrap-secret")
        .ok();
    machine.cli("root", "token bootstrap --data-dir /tmp/node").refused(2, "symbolic links");
}

#[test]
fn root_restores_and_recovers_as_the_owner_of_the_directory() {
    let machine = machine_with_backup();
    machine.sh("root", "chmod 600 /var/backup && install -d -o alice /var/service").ok();

    machine.cli("root", &format!("{RESTORE} /var/service")).ok();
    machine.cli("root", "recover --data-dir /var/service").ok();

    assert_eq!(machine.output("root", "find /var/service ! -user alice"), "");
    machine.cli("alice", "recover --inspect --data-dir /var/service").ok();
}

#[test]
fn service_user_restores_into_each_kind_of_volume() {
    let machine = machine_with_backup();
    machine.sh("root", "chmod 644 /var/backup").ok();
    let group = machine.output("alice", "id -g");

    for (dir, options) in [
        ("/var/fs-group", format!("mode=2770,gid={group}")),
        ("/var/local-path", "mode=777".into()),
        ("/var/file-server", format!("mode=770,uid=12345,gid={group}")),
    ] {
        let mount = format!("mkdir {dir} && mount -t tmpfs -o {options} tmpfs {dir}");
        machine.sh("root", &format!("{mount} && mkdir -m 700 {dir}/lost+found")).ok();

        machine.cli("alice", &format!("{RESTORE} {dir}")).ok();
        machine.cli("alice", &format!("recover --data-dir {dir}")).ok();
    }
}

#[test]
fn backups_can_be_copied_linked_and_handed_over() {
    let machine = Machine::new();
    let root = |line: &str| machine.output("root", &format!("cd /var/lib/portwarden && {line}"));
    let wait_for_backup_in = |dir: &str| {
        let find = format!("ls {dir}/ | grep -q '.backup$' && echo found");
        machine.wait_for_output("root", &find, "found");
    };

    let mut up = machine.up("root", "--backup-every 1s");
    wait_for_backup_in("/var/lib/portwarden/backups");
    up.terminate();

    root("cp -al backups /var/copy && cp -al backups daily && chown -R alice backups");
    machine.up("root", "").terminate();

    root("rm -r backups && mkdir /var/disk && ln -s /var/disk backups");
    let mut up = machine.up("root", "");
    wait_for_backup_in("/var/disk");
    up.terminate();

    // The planted link is the directory itself, or the target of root's link.
    root("mkdir /var/victim && ln -s /var/victim /var/planted && chown -h alice /var/planted");
    for plant in
        ["ln -sfn /var/victim backups && chown -h alice backups", "ln -sfn /var/planted backups"]
    {
        root(plant);
        let mut up = machine.up("root", "");
        up.wait_for_stderr("is a link of the user with the id");
        up.terminate();
        assert_eq!(root("ls -A /var/victim"), "");
    }
}
