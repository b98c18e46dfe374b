//! The method `Allocator.Batch`: many commands in one request.
//!
//! A batch goes through the dispatcher as one call. The leader proposes its commands together, and
//! the response has one result for each command. Any node answers a batch that only reads.

use std::sync::Arc;

use futures::future;
use portwarden_identity::Principal;
use portwarden_listener::caps::ACCOUNT_BATCH_RESPONSE_MAX_BYTES;
use portwarden_proto::batch::Size;
use portwarden_proto::{methods, v1};
use portwarden_server::{CallError, Node, Table, Written, request_trace};
use portwarden_table::{Command, FEATURE_LEVEL_MIN, InstanceName, Invalid, Millis, Outcome};
use tonic::{Code, Status};
use v1::batch_command::Command as CommandMessage;
use v1::batch_result::Answer;

use super::admission;
use super::allocator::{Allocate, Attach, Claims, Confirm, Get, ReportConflict};
use super::convert::{self, Lookup};
use super::method::{Encoded, Method, Read as _, Reply, Write, denial_of, respond, validated};
use super::release::{ParsedRelease, Release};
use super::state::Services;
use crate::api::Context;
use crate::errors::{self, Failure};
use crate::handler::Route;
use crate::telemetry::record_denial;

pub(crate) struct Batch;

/// A parsed batch.
pub(crate) struct ParsedBatch {
    commands: Vec<ParsedCommand>,
    /// Whether one of the commands is urgent.
    urgent: bool,
}

/// A parsed command.
#[allow(clippy::large_enum_variant)] // most are writes
enum ParsedCommand {
    Allocate(Claims),
    Write(Command),
    Release(ParsedRelease),
    Read(InstanceName),
    /// The command is invalid. The others in the batch still run.
    Rejected(Status),
}

impl Method for Batch {
    type Request = v1::BatchRequest;
    type Response = v1::BatchResponse;
    type Parsed = ParsedBatch;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::BATCH;

    fn parse(request: &v1::BatchRequest) -> Result<ParsedBatch, Status> {
        let messages = request.commands.iter().map(|command| command.command.as_ref());
        let size = messages.clone().map(Size::of).fold(Size::default(), Size::plus);
        if let Some((field, given, limit)) = size.exceeded_limit() {
            let limit = format!("at most {limit} in one batch");
            return Err(errors::invalid(Invalid::new(field, given, limit)));
        }
        let urgent = messages.clone().flatten().any(|command| command.method().is_urgent());
        let parse = |message| parse_command(message).unwrap_or_else(ParsedCommand::Rejected);
        Ok(ParsedBatch { commands: messages.map(parse).collect(), urgent })
    }

    fn route(batch: &ParsedBatch) -> Route {
        if batch.commands.iter().all(ParsedCommand::is_read) {
            Route::UpToDate
        } else {
            Route::Leader
        }
    }

    fn is_urgent(batch: &ParsedBatch) -> bool {
        batch.urgent
    }

    /// A batch is forwarded unchanged, so one command above the cluster's level fails all of it.
    fn feature_level(batch: &ParsedBatch) -> u32 {
        let levels = batch.commands.iter().map(|command| match command {
            ParsedCommand::Allocate(claims) => claims.feature_level(),
            ParsedCommand::Write(command)
            | ParsedCommand::Release(ParsedRelease { command, .. }) => {
                command.properties().feature_level
            }
            ParsedCommand::Read(_) | ParsedCommand::Rejected(_) => FEATURE_LEVEL_MIN,
        });
        levels.max().unwrap_or(FEATURE_LEVEL_MIN)
    }

    fn denial(batch: &ParsedBatch, caller: &Principal) -> Option<&'static str> {
        batch.commands.iter().find_map(|command| match command {
            ParsedCommand::Write(command)
            | ParsedCommand::Release(ParsedRelease { command, .. }) => denial_of(command, caller),
            ParsedCommand::Allocate(claims) => claims.denial(caller),
            _ => None,
        })
    }

    async fn run(services: &Services, batch: &ParsedBatch, context: &Context) -> Reply<Self> {
        let commands = &batch.commands;
        let node = services.node();
        let deadline = context.deadline;
        let within = node.confirm_within();

        let writes = commands.iter().filter_map(|command| command.write(within)).collect();
        let has_reads = commands.iter().any(ParsedCommand::is_read);
        let proposed = admission::propose_all(node, writes, context);
        let (applied, read) = future::join(proposed, async {
            match Self::route(batch) {
                Route::UpToDate => Some(node.read_on_any_node(deadline).await),
                // On a former leader, the reads must fail like the writes, so that the whole batch
                // is forwarded.
                _ if has_reads => Some(node.read(deadline).await),
                _ => None,
            }
        })
        .await;
        if let Some(error) = not_leader_error(&applied, read.as_ref()) {
            return Err(Failure::Call(error));
        }

        let mut applied = finish_releases(node, commands, applied, context).await.into_iter();
        let mut bytes_of_account = 0;
        let result = |command: &ParsedCommand| {
            let answer = match (command, &read) {
                (ParsedCommand::Rejected(status), _) => Err(status.clone()),
                _ if bytes_of_account > ACCOUNT_BATCH_RESPONSE_MAX_BYTES => {
                    Err(errors::outcome_unknown("the results of the batch are too large"))
                }
                (
                    ParsedCommand::Allocate(_)
                    | ParsedCommand::Write(_)
                    | ParsedCommand::Release(_),
                    _,
                ) => match applied.next() {
                    Some(Ok(written)) => {
                        respond(node, written, context, write_answer).map_err(Status::from)
                    }
                    Some(Err(error)) => Err(errors::call(error)),
                    None => Err(errors::outcome_unknown("the command got no answer")),
                },
                (ParsedCommand::Read(name), Some(Ok(view))) => {
                    Get::answer(&view.state, name, context).map(Answer::Get)
                }
                (ParsedCommand::Read(_), Some(Err(error))) => Err(errors::call(error.clone())),
                (ParsedCommand::Read(_), None) => {
                    Err(errors::not_ready("the table could not be read"))
                }
            };

            let answer = answer.unwrap_or_else(|status| {
                record_denial(Self::METHOD.info.path, &context.caller, None, &status);
                if status.code() == Code::Unknown {
                    request_trace::record_unknown_outcome(status.message());
                }
                error_answer(status)
            });
            if context.caller.is_account() {
                bytes_of_account += answer.encoded_len();
            }
            v1::BatchResult { answer: Some(answer) }
        };

        let results = commands.iter().map(result).collect();
        Ok(Encoded::new(&v1::BatchResponse { results }))
    }
}

impl ParsedCommand {
    fn is_read(&self) -> bool {
        matches!(self, ParsedCommand::Read(_))
    }

    /// Returns the command to propose, if this is a write. `within` is the leader's default for the
    /// confirm deadline.
    fn write(&self, within: Millis) -> Option<Command> {
        match self {
            ParsedCommand::Allocate(claims) => Some(claims.command(within)),
            ParsedCommand::Write(command)
            | ParsedCommand::Release(ParsedRelease { command, .. }) => Some(command.clone()),
            ParsedCommand::Read(_) | ParsedCommand::Rejected(_) => None,
        }
    }
}

/// Takes the second step of each release that needs it. `applied` has the results of the writes.
async fn finish_releases(
    node: &Node,
    commands: &[ParsedCommand],
    applied: Vec<Result<Written, CallError>>,
    context: &Context,
) -> Vec<Result<Written, CallError>> {
    let lingers = |written: &Written| matches!(written.applied.outcome, Ok(Outcome::Lingers(_)));
    if !applied.iter().flatten().any(lingers) {
        return applied;
    }

    let writes = commands
        .iter()
        .filter(|command| !matches!(command, ParsedCommand::Read(_) | ParsedCommand::Rejected(_)));
    let mut finished = Vec::new();
    for (command, result) in writes.zip(applied) {
        finished.push(async move {
            match (command, result) {
                (ParsedCommand::Release(release), Ok(first)) => {
                    Ok(release.finish(node, first, context).await)
                }
                (_, result) => result,
            }
        });
    }
    future::join_all(finished).await
}

/// Parses one command.
fn parse_command(message: Option<&CommandMessage>) -> Result<ParsedCommand, Status> {
    fn write<W: Write>(request: &W::Request) -> Result<ParsedCommand, Status> {
        validated(W::command(request)?).map(ParsedCommand::Write)
    }

    let invalid = |field, value: &str, limit| errors::invalid(Invalid::new(field, value, limit));
    match message {
        Some(CommandMessage::Allocate(request)) if request.dry_run => {
            Err(invalid("dry_run", "true", "false in a batch"))
        }
        Some(CommandMessage::Allocate(request))
            if request.claims.iter().any(|claim| claim.adopt.is_some()) =>
        {
            Err(invalid("adopt", "given", "left out in a batch"))
        }
        Some(CommandMessage::Allocate(request)) => {
            Allocate::parse(request).map(ParsedCommand::Allocate)
        }
        Some(CommandMessage::Confirm(request)) => write::<Confirm>(request),
        Some(CommandMessage::Attach(request)) => write::<Attach>(request),
        Some(CommandMessage::Release(request)) => {
            Release::parse(request).map(ParsedCommand::Release)
        }
        Some(CommandMessage::ReportConflict(request)) => write::<ReportConflict>(request),
        Some(CommandMessage::Get(request))
            if request.read.is_some_and(|read| read != Default::default()) =>
        {
            Err(invalid("read", "given", "left out in a batch"))
        }
        Some(CommandMessage::Get(request)) => {
            Ok(ParsedCommand::Read(convert::instance(&request.name)?))
        }
        None => Err(invalid(
            "command",
            "",
            "allocate, confirm, attach, release, report_conflict or get",
        )),
    }
}

/// Returns an error if every command failed because another node leads. The dispatcher then sends
/// the whole batch there.
fn not_leader_error(
    applied: &[Result<Written, CallError>],
    read: Option<&Result<Arc<Table>, CallError>>,
) -> Option<CallError> {
    let writes = applied.iter().map(|applied| applied.as_ref().err());
    let mut all = writes.chain(read.map(|read| read.as_ref().err())).peekable();
    let first = all.peek().copied().flatten().cloned();
    let elsewhere = |error: Option<&CallError>| matches!(error, Some(CallError::NotLeader { .. }));
    if all.all(elsewhere) { first } else { None }
}

/// Creates the answer to a write.
fn write_answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<Answer> {
    match &outcome {
        Outcome::Allocated { .. } | Outcome::Waiting(_) => {
            Allocate::answer(revision, outcome, lookup).map(Answer::Allocate)
        }
        Outcome::Confirmed(_) => Confirm::answer(revision, outcome, lookup).map(Answer::Confirm),
        Outcome::Attached(_) => Attach::answer(revision, outcome, lookup).map(Answer::Attach),
        Outcome::Released(_) | Outcome::Lingers(_) | Outcome::VacancyEnded => {
            Release::answer(revision, outcome, lookup).map(Answer::Release)
        }
        Outcome::Swapped(_) | Outcome::NotSwapped { .. } | Outcome::Reclaimed { .. } => {
            ReportConflict::answer(revision, outcome, lookup).map(Answer::ReportConflict)
        }
        _ => None,
    }
}

fn error_answer(status: Status) -> Answer {
    Answer::Error(v1::BatchError {
        code: status.code().into(),
        message: status.message().into(),
        details: status.details().to_vec(),
        summary: Some(errors::summary(&status)),
    })
}
