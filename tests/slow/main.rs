//! Tests with real processes that wait for timers or repeat many rounds: `cargo test --test slow`.
//! They need no root.

mod allocation;
mod api;
mod gpus;
mod membership;
mod operations;
mod programs;
mod replication;
mod security;
mod storage;

#[test]
fn server_listens_on_all_its_ports() {
    portwarden_runner::spawned::test_server();
}
