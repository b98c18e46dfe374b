//! Tests that need root, or other programs such as ip, nft, sshd, strace, curl and python3:
//! `.ci/run slow` installs them.

mod api;
mod gpus;
mod jobs;
mod operations;
mod programs;
mod replication;
mod security;
mod storage;

#[test]
fn server_listens_on_all_its_ports() {
    portwarden_runner::spawned::test_server();
}
