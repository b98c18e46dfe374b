//! The tests of `cargo test` that start the real program. They need neither root nor other
//! programs, and must pass on a busy laptop. Begin with [`mission`].

mod allocation;
mod api;
mod gpus;
mod membership;
mod mission;
mod programs;
mod replication;
mod security;
mod storage;

#[test]
fn server_listens_on_all_its_ports() {
    portwarden_runner::spawned::test_server();
}
