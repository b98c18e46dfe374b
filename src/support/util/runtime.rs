//! The async runtime of a node, which the bare programs of `benches/peers` also use.

use std::thread;

use tokio::runtime::{Builder, Runtime, RuntimeFlavor};
use tokio::sync::oneshot;

/// Builds the tokio runtime, whose tasks use all cores but one. Run it with [`block_on`].
///
/// Every response waits for the thread that writes the Raft log. The spare core serves that thread,
/// and the kernel's network stack. On two cores, a second thread would also need more system calls
/// for each request, and the scheduler for a single thread saves 8 % of the processor time.
/// `TOKIO_WORKER_THREADS` overrides the number.
pub fn build() -> std::io::Result<Runtime> {
    if std::env::var_os("TOKIO_WORKER_THREADS").is_some() {
        return Builder::new_multi_thread().enable_all().build();
    }
    match thread::available_parallelism().map_or(1, usize::from) {
        ..=2 => Builder::new_current_thread().enable_all().build(),
        cores => Builder::new_multi_thread().worker_threads(cores - 1).enable_all().build(),
    }
}

/// Runs a future on this thread, and the tasks of the runtime on others. So the future can block
/// without delaying them, whichever scheduler the runtime has.
#[expect(clippy::disallowed_methods, reason = "the simulation has a runtime of its own")]
pub fn block_on<F: Future>(runtime: &Runtime, future: F) -> F::Output {
    if runtime.handle().runtime_flavor() != RuntimeFlavor::CurrentThread {
        return runtime.block_on(future);
    }

    thread::scope(|scope| {
        let (_running, ended) = oneshot::channel::<()>();
        scope.spawn(|| runtime.block_on(ended));
        runtime.handle().block_on(future)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn tasks_run_while_the_main_future_blocks() {
        let runtime = Builder::new_current_thread().build().unwrap();
        let received = block_on(&runtime, async {
            let (sender, receiver) = mpsc::channel();
            tokio::spawn(async move { sender.send(7) });
            receiver.recv()
        });
        assert_eq!(received, Ok(7));
    }
}
