//! Tests that use all processors, or measure time or memory under a flood. `.ci/run stress` runs
//! them one at a time, on an optimised build.

mod churn;
mod concurrent_calls;
mod costly_requests;
mod floods;
mod ordinary_work;
mod power_loss;
mod starvation;
mod unfinished_calls;

#[test]
fn server_listens_on_all_its_ports() {
    portwarden_runner::spawned::test_server();
}
