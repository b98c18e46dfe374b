//! The processes that submitted jobs consist of: the scheduler, and the receiver and the executor
//! of an order.

use std::path::Path;
use std::time::Duration;

use anyhow::anyhow;
use portwarden_daemon::logging::{LogFormat, log_to_stderr};
use portwarden_jobs::{
    Action, Location, Order, Service, Store, deliver, resume_after_attempt, schedule, start_standby,
};
use portwarden_run::RunError;

use crate::account;
use crate::error::{self, usage};
use crate::globals::Globals;
use crate::output::Format;
use crate::user::run::{start_log, to_exit_code};

pub const SCHEDULE: &str = "schedule";

pub async fn run(role: &Path, file: &Path, globals: Globals) -> anyhow::Result<()> {
    match role.to_str() {
        Some(SCHEDULE) => {
            log_to_stderr("warn", LogFormat::Text)?;
            let service = Service::at(file)?;
            let Some(connection) = service.connection()? else { return Ok(()) };
            let globals = globals.with_connection(connection);
            globals.wait_for_up(Duration::MAX).await?;
            schedule(service, globals.patient_client()?, account::prefix(), Box::new(deliver))
                .await?;
        }
        Some("receive") => Order::receive(file)?,
        // The sender shows the last line, so the error must have no hint.
        Some("execute") => execute(file, globals).await.map_err(|error| anyhow!("{error:#}"))?,
        _ => return Err(usage("--internal: the role must be schedule, receive or execute")),
    }
    Ok(())
}

async fn execute(file: &Path, globals: Globals) -> anyhow::Result<()> {
    let (order, submission) = Order::read(file)?;
    start_log(&submission.spec.log)?;
    let globals = match &order.connection {
        Some(of_successor) => globals.with_only(of_successor),
        None => globals.with_connection(order.inherited_connection(&submission.spec)),
    };

    let is_attempt = matches!(order.action, Action::Start { .. }) && !submission.spec.is_attached;
    let here = Location { worker: order.worker.clone(), connection: globals.connection()? };
    let store = Store { dir: submission.dir.parent().unwrap_or(&submission.dir).into() };
    let spec = submission.spec.clone();
    let stand_by = || start_standby(&store, &here, account::name());
    portwarden_jobs::execute(globals.patient_client()?, order, submission, report, stand_by)
        .await?;

    if is_attempt {
        resume_after_attempt(&store, &spec, &here, account::name());
    }
    Ok(())
}

fn report(error: RunError) -> u8 {
    to_exit_code(error).unwrap_or_else(|error| error::report(&error, Format::Table, false))
}
