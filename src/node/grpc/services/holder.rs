//! Converts the holders of claims between their messages and the types of the table.

use std::sync::Arc;

use portwarden_proto::v1;
use portwarden_proto::v1::holder::Kind;
use portwarden_table::{Holder, InstanceName, Invalid, Runner, SubmittedJob, Uid};

pub fn parse(holder: Option<&v1::Holder>) -> Result<Holder, Invalid> {
    let Some(holder) = holder else { return Ok(Holder::Scheduler) };
    let in_field = |field: &str, error| Invalid { field: format!("holder.job.{field}"), ..error };
    Ok(match &holder.kind {
        None => return Err(Invalid::new("holder", "", "one of run, hold, job and handover")),
        Some(Kind::Run(requester)) => Holder::Run(parse_runner(requester.clone())),
        Some(Kind::Hold(_)) => Holder::Hold,
        Some(Kind::Handover(_)) => Holder::Handover,
        Some(Kind::Job(job)) => {
            let array = holder.array().map(InstanceName::parse).transpose();
            Holder::Job(Arc::new(SubmittedJob {
                submission: Uid::parse(&job.submission).map_err(|e| in_field("submission", e))?,
                array: array.map_err(|e| in_field("array", e))?,
                generation: job.generation,
            }))
        }
    })
}

pub fn parse_runner(runner: v1::Runner) -> Arc<Runner> {
    let v1::Runner { process, boot_id, pid_namespace, has_container } = runner;
    let v1::Process { pid, start_ticks } = process.unwrap_or_default();
    Arc::new(Runner { pid, start_ticks, boot_id, pid_namespace, has_container })
}

pub fn message(holder: &Holder) -> Option<v1::Holder> {
    match holder {
        Holder::Scheduler => None,
        Holder::Run(requester) => Some(runner_message(requester).into()),
        Holder::Hold => Some(v1::Holder::HOLD),
        Holder::Handover => Some(v1::Holder::HANDOVER),
        Holder::Job(job) => Some(v1::Holder::from(v1::SubmittedJob {
            submission: job.submission.to_string(),
            array: job.array.as_ref().map(ToString::to_string).unwrap_or_default(),
            generation: job.generation,
        })),
    }
}

pub fn runner_message(runner: &Runner) -> v1::Runner {
    let Runner { pid, start_ticks, boot_id, pid_namespace, has_container } = runner.clone();
    let process = Some(v1::Process { pid, start_ticks });
    v1::Runner { process, boot_id, pid_namespace, has_container }
}
