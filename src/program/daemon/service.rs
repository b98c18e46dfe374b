//! The interface to a service manager: the readiness notification, and the signals that stop the
//! process.

use std::io;
use std::sync::LazyLock;

use anyhow::anyhow;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch::Sender;
use tracing::warn;

/// Reports to systemd that this process has started. Does nothing outside a unit with
/// `Type=notify`.
pub fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        warn!("cannot report to systemd that this process has started: {error}");
    }
}

/// Returns a future that resolves once this process has received `count` signals of the kinds
/// SIGTERM and SIGINT. As soon as this function has returned, they no longer terminate the process.
/// Signals also count while nobody waits.
pub fn stop_signals(count: usize) -> anyhow::Result<impl Future<Output = ()>> {
    static RECEIVED: LazyLock<io::Result<Sender<usize>>> = LazyLock::new(|| {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let received = Sender::new(0);
        let counter = received.clone();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
                counter.send_modify(|count| *count += 1);
            }
        });
        Ok(received)
    });

    let received =
        RECEIVED.as_ref().map_err(|error| anyhow!("cannot wait for signals: {error}"))?;
    let mut received = received.subscribe();
    Ok(async move { drop(received.wait_for(|received| *received >= count).await) })
}
