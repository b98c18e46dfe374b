use std::process::ExitCode;

/// glibc's allocator took a third of a node's processor time under load.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Only test builds have failpoints.
    let _failpoints = fail::has_failpoints().then(fail::FailScenario::setup);
    portwarden_cli::main()
}
