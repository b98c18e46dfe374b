//! Scheduled backups on a file system that is not always mounted.

use portwarden_runner::machine::Machine;

const MOUNT: &str = "mount --bind /run/server /var/nfs";

fn machine_with_file_server() -> Machine {
    let machine = Machine::new();
    machine.output("root", "mkdir /var/nfs /run/server");
    machine
}

#[test]
fn backups_wait_for_a_mount_that_is_missing_after_a_restart() {
    let machine = machine_with_file_server();
    let count = "ls /run/server/pw | grep -c backup$";
    machine.output("root", MOUNT);
    let mut up = machine.up("root", "--backup-dir /var/nfs/pw");
    machine.wait_for_output("root", count, "1");
    let place = machine.cli("root", "status -o json").ok()["backups"][0].take();
    assert_eq!([&place["dir"], &place["mount_point"]], ["/var/nfs/pw", "/var/nfs"]);
    up.terminate();

    machine.output("root", "umount /var/nfs && rm /run/server/pw/*");
    let _up = machine.up("root", "");
    machine.wait_for_status("root", "/var/nfs is not mounted");
    assert_eq!(machine.cli("root", "status --check").code(), 1);
    assert_eq!(machine.output("root", "ls -A /var/nfs"), "");

    machine.output("root", MOUNT);
    machine.wait_for_output("root", count, "1");
    machine.wait_for_output("root", "portwarden status --check >/dev/null && echo ok", "ok");

    // No backup is due now.
    machine.output("root", "umount --lazy /var/nfs");
    machine.wait_for_status("root", "/var/nfs is not mounted");
}

#[test]
fn first_start_expects_the_mounts_of_fstab() {
    let machine = machine_with_file_server();
    machine.write("root", "/etc/fstab", "nas:/backups /var/nfs nfs nofail 0 0");

    let _up = machine.up("root", "--backup-dir /var/nfs");
    machine.wait_for_status("root", "/var/nfs is not mounted");
    assert_eq!(machine.output("root", "ls -A /var/nfs"), "");
}

#[test]
fn status_names_a_directory_on_the_disk_of_the_data() {
    let machine = machine_with_file_server();
    let _up = machine.up("root", "--backup-dir /var/nfs");
    machine.wait_for_status("root", "backups to /var/nfs, on the same file system as its data");
}
