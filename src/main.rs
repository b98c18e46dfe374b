use std::process::ExitCode;

use mimalloc::{MiMalloc, sys};

/// glibc's allocator took a third of a node's processor time under load.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// The loader calls this function after mimalloc has started, and before Rust's runtime makes the
/// first allocation, which reserves the heap.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = stop_requesting_huge_pages;

/// Huge pages would add 50 MB to an idle node, and 9 MB to each `run`.
///
/// mimalloc's feature `no_thp` sets the same option, but before mimalloc starts. mimalloc then
/// disables huge pages with `prctl`, and each program under `run` would inherit that.
extern "C" fn stop_requesting_huge_pages() {
    // SAFETY: no other thread exists yet.
    unsafe { sys::mi_option_disable(sys::mi_option_allow_thp) };
}

fn main() -> ExitCode {
    // Only test builds have failpoints.
    let _failpoints = fail::has_failpoints().then(fail::FailScenario::setup);
    portwarden_cli::main()
}
