//! `portwarden bench`: measures the throughput and latency of a running cluster.
//!
//! A run has four steps:
//!
//! 1. Register workers for this run. Their names begin with `bench-` and a random part.
//! 2. Start the clients. Each sends a request, waits for its response, and sends the next one.
//! 3. Measure for `--seconds`, after a warm-up of one second.
//! 4. Release all allocations and remove the workers, also after Ctrl-C.
//!
//! The latency is that of a call of the client library, including its retries.

use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use portwarden_daemon::service::stop_signals;
use portwarden_loadgen::load::{self, Report};
pub use portwarden_loadgen::workload::Args;
use portwarden_loadgen::workload::{Bench, leader_first};
use tokio::time::sleep;

use crate::error::exit_with;
use crate::globals::Globals;
use crate::layout::{Kind::Fixed, Table};
use crate::output;

const WARM_UP: Duration = Duration::from_secs(1);

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let globals = globals.with_config()?;
    let client = globals.admin_client().await?;
    let run: String = client.new_uid().chars().take(8).collect();
    let bench = Bench {
        prefix: format!("bench-{run}-"),
        endpoints: leader_first(&client, &globals.endpoints).await?,
        options: globals.client_options()?,
        on: Vec::new(),
    };

    let stopped = stop_signals(1)?.shared();
    let report = async {
        let callers = tokio::select! {
            callers = bench.register(&args).and_then(|()| bench.callers(&args)) => callers?,
            () = stopped.clone() => anyhow::bail!("stopped before anything was measured"),
        };
        let over = wait(args.seconds, stopped.clone());
        load::drive(args.workload.name(), callers, WARM_UP, over).await
    };
    let report = report.await;

    // Clean up even if the measurement has failed. Only a second signal interrupts this.
    let again = stop_signals(2)?;
    let cleaned = tokio::select! {
        cleaned = bench.clean_up(&args) => cleaned,
        () = again => Err(anyhow::anyhow!("stopped; workers named {}… are left", bench.prefix)),
    };

    let report = report?;
    output::print(globals.output, &report, || text(&report))?;
    cleaned?;
    exit_with((report.operations == 0).into())
}

/// Waits until the time is over, or until `stopped` resolves. Shows a progress bar if stderr is a
/// terminal.
async fn wait(seconds: u64, stopped: impl Future<Output = ()>) {
    let mut stopped = std::pin::pin!(stopped);
    let bar = output::progress_bar("measuring {bar:40} {pos}/{len} s", seconds);
    for _ in 0..seconds {
        tokio::select! {
            () = sleep(Duration::from_secs(1)) => bar.inc(1),
            () = &mut stopped => break,
        }
    }
    bar.finish_and_clear();
}

fn text(report: &Report) -> String {
    let latency = Vec::from_iter(&report.latency);
    let ms = |value: f64| format!("{value:.2}");
    let calls = Table::of(&latency)
        .column(Fixed, "CALL", |(kind, _)| kind)
        .column(Fixed, "CALLS", |(_, of)| of.calls)
        .column(Fixed, "P50 MS", |(_, of)| ms(of.p50_ms))
        .column(Fixed, "P90 MS", |(_, of)| ms(of.p90_ms))
        .column(Fixed, "P99 MS", |(_, of)| ms(of.p99_ms))
        .column(Fixed, "MAX MS", |(_, of)| ms(of.max_ms));

    let Report { workload, clients, seconds, operations, errors, .. } = report;
    let mut text = format!(
        "{workload}: {clients} clients, {seconds:.1} s\n{operations} operations, {:.0}/s, {:.0} \
         ports/s granted, {errors} errors\n\n{}",
        report.operations_per_second,
        report.ports_per_second,
        calls.render(output::Format::Wide)
    );
    if let Some(example) = &report.example_error {
        text.push_str(&format!("\n\nfirst error: {example}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use portwarden_loadgen::load::{Caller, Done};

    use super::*;

    struct SlowCaller;

    #[tonic::async_trait]
    impl Caller for SlowCaller {
        async fn call(&mut self) -> Result<Done, String> {
            sleep(Duration::from_secs(30)).await;
            Ok(Done::one("get"))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn measurement_lasts_until_a_call_has_returned() {
        let callers: Vec<Box<dyn Caller>> = vec![Box::new(SlowCaller)];
        let report = load::drive("get", callers, WARM_UP, std::future::ready(())).await.unwrap();

        assert_eq!((report.operations, report.seconds.round() as u64), (1, 29));
    }
}
