//! The async runtime of a node, which the bare programs of `benches/peers` also use.

/// Builds the tokio runtime, with one worker thread less than there are cores.
///
/// Every response waits for the thread that writes the Raft log. The spare core serves that thread,
/// and the kernel's network stack. On two cores, a second worker thread would also need more system
/// calls for each request. `TOKIO_WORKER_THREADS` overrides the number.
pub fn build() -> std::io::Result<tokio::runtime::Runtime> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        runtime.worker_threads((cores - 1).max(1));
    }
    runtime.enable_all().build()
}
