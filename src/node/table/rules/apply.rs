//! Applies commands to the table. No other code changes it.
//!
//! Applying never fails: the result is an outcome or a refusal, and it is the same on all replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use portwarden_identity::Role;
use portwarden_planted::{self as planted, Bug};

use super::access::check_access;
use super::accounts::capped_account;
use super::change::{Change, Origin};
use crate::command::Command;
use crate::command::outcome::{Applied, Events, Outcome};
use crate::command::properties::{Growth, Properties};
use crate::command::refusal::Refusal;
use crate::limits::{ACCOUNT_CLAIMS_MAX, WORK_PER_CALLER_MAX, WORK_PER_ENTRY_MAX};
use crate::placement::budget::Budget;
use crate::state::State;
use crate::state::accounts::Cap;
use crate::values::names::Revision;

/// A scan of this many shapes fits into the share of one caller, even if all claims of an account
/// are in the way of each shape. A search needs two units of work for each of these claims.
const CHEAP_SHAPES_MAX: usize = WORK_PER_CALLER_MAX as usize / (2 * ACCOUNT_CLAIMS_MAX);

/// Applies one command as if it were alone in its log entry. See [`EntryBudget::apply`].
pub fn apply(state: &mut State, origin: &Origin, command: &Command) -> (Applied, Events) {
    EntryBudget::default().apply(state, origin, command)
}

/// Applies [`Command::Dispatch`] until the queue has nothing more to do, and returns the results
/// that have events.
pub fn settle(state: &mut State, origin: &Origin) -> Vec<(Applied, Events)> {
    let all = std::iter::from_fn(|| EntryBudget::default().dispatch(state, origin));
    all.filter(|(_, events)| !events.is_empty()).collect()
}

/// The work that the commands of one log entry have caused so far.
///
/// A node serves no reads while it applies an entry, and the size of a command does not predict its
/// cost: a short claim can examine a thousand workers. So the rules count their work, in units of
/// roughly a microsecond. A caller that has caused [`WORK_PER_CALLER_MAX`] units gets
/// [`Refusal::Overloaded`] for its further commands that grow the table. After
/// [`WORK_PER_ENTRY_MAX`] units, every caller does, except for operators. Commands that confirm or
/// free resources are always applied.
///
/// The queue runs only until half of the entry's work is used, so a busy queue leaves the other
/// half to the callers. The leader continues it in further entries.
///
/// Even a release restarts a scan of the queue, and new requests wait for that scan. So two further
/// rules apply to an ordinary Unix account:
///
/// - The work of the queue after its commands counts as its own. Once it has used its share, all
///   its commands are refused.
/// - If it has more than [`CHEAP_SHAPES_MAX`] waiting shapes, it must retry while a scan is
///   unfinished. So it cannot keep the scan from reaching the requests behind its own.
#[derive(Debug, Default)]
pub struct EntryBudget {
    total: u64,
    /// The ordinary Unix account that has sent the last command, if any.
    last_account: Option<Arc<str>>,
    /// All callers without a name count as one.
    by_caller: BTreeMap<Option<Arc<str>>, u64>,
}

impl EntryBudget {
    /// Applies the next command of the entry. This never fails: the outcome may be a refusal, which
    /// changes nothing.
    ///
    /// A command that changes the table raises the revision by one and returns at least one event.
    /// All other commands return no events. Only the record of a guarded setting is no such change.
    ///
    /// Some commands are valid only under the leader that proposed them, because they rest on its
    /// timers or on agent reports that it received. They are refused if another leader wrote the
    /// log entry: the new leader has started its own timers.
    pub fn apply(
        &mut self,
        state: &mut State,
        origin: &Origin,
        command: &Command,
    ) -> (Applied, Events) {
        state.refresh_free_index_if_due();

        let revision = Revision(state.revision.0 + 1);
        let caller = origin.caller.as_deref();
        let Properties { under, target, growth, .. } = command.properties();
        let is_over = self.is_spent(origin, growth);
        let mut change = Change {
            revision,
            at: origin.at,
            caller,
            state,
            events: Events::new(),
            work: 0,
            // A `Dispatch` of the leader makes progress even in a full entry.
            dispatch_work_max: self.left_for_queue().max(1),
            budget: Budget::default(),
        };

        let outcome = match under {
            Some(proposed) if proposed != origin.leader && !planted::is(Bug::DeposedExpiry) => {
                Err(Refusal::Deposed { proposed, leader: origin.leader })
            }
            _ if is_over => Err(Refusal::Overloaded),
            _ => command.validate().map_err(Refusal::from).and_then(|()| {
                command.check_level(change.state.feature_level)?;
                if let Some(caller) = caller {
                    check_access(change.state, caller, target)?;
                }
                if must_await_scans(change.state, origin, command.unguarded()) {
                    return Err(Refusal::Overloaded);
                }
                let outcome = command.run(&mut change)?;
                change.end_ranks_together();
                Ok(change.update_service_records(command, outcome))
            }),
        };

        change.end_displaced_vacancies();
        change.review_awaited_slots();
        change.schedule_for_events();
        let Change { events, work, .. } = change;
        self.charge(origin, command, work);

        debug_assert!(outcome.is_ok() || events.is_empty(), "a refusal changes nothing");
        if !events.is_empty() {
            state.revision.0 += 1;
        }
        (Applied { revision: state.revision, outcome }, events)
    }

    /// Applies [`Command::Dispatch`] if the queue has work to do and budget left. Each node calls
    /// this after every command until it returns `None`, so a release and the grants that it allows
    /// need only one round of the log.
    pub fn dispatch(&mut self, state: &mut State, origin: &Origin) -> Option<(Applied, Events)> {
        (state.needs_dispatch() && self.left_for_queue() > 0)
            .then(|| self.apply(state, &Origin { caller: None, ..*origin }, &Command::Dispatch))
    }

    /// The units of work of the entry so far.
    pub fn work(&self) -> u64 {
        self.total
    }

    fn left_for_queue(&self) -> u64 {
        (WORK_PER_ENTRY_MAX / 2).saturating_sub(self.total)
    }

    fn is_spent(&self, origin: &Origin, growth: Growth) -> bool {
        let has_used_share = || {
            !self.by_caller.is_empty()
                && self
                    .by_caller
                    .get(&caller_name(origin))
                    .is_some_and(|work| *work >= WORK_PER_CALLER_MAX)
        };
        if growth != Growth::Grows {
            return capped_account(origin.caller.as_deref()).is_some() && has_used_share();
        }
        let has_reserve =
            origin.caller.as_ref().is_some_and(|caller| caller.role.allows(Role::Operator));
        self.total >= WORK_PER_ENTRY_MAX && !has_reserve || has_used_share()
    }

    fn charge(&mut self, origin: &Origin, command: &Command, work: u64) {
        self.total += work;
        let payer = if matches!(command, Command::Dispatch) {
            let Some(account) = &self.last_account else { return };
            Some(account.clone())
        } else {
            self.last_account = capped_account(origin.caller.as_deref()).cloned();
            caller_name(origin)
        };
        if work > 0 {
            *self.by_caller.entry(payer).or_default() += work;
        }
    }
}

/// Whether the command could restart an unfinished scan, and its account has enough waiting shapes
/// to make that scan long.
fn must_await_scans(state: &State, origin: &Origin, command: &Command) -> bool {
    let is_costly = |account| state.queue.accounts.get(account, Cap::Shapes) > CHEAP_SHAPES_MAX;
    let starts_a_job = matches!(
        command,
        Command::GrantLease { .. }
            | Command::Collect { .. }
            | Command::CollectRank { .. }
            | Command::Attach { .. }
            | Command::Confirm { .. }
            | Command::ConfirmReadiness { .. }
    );
    state.needs_dispatch()
        && !starts_a_job
        && capped_account(origin.caller.as_deref()).is_some_and(is_costly)
}

fn caller_name(origin: &Origin) -> Option<Arc<str>> {
    origin.caller.as_ref().map(|caller| caller.name.clone())
}

impl Command {
    /// Passes the command to its rule.
    pub(super) fn run(&self, change: &mut Change<'_>) -> Result<Outcome, Refusal> {
        match self {
            Command::RegisterWorker { name, spec } => change.register(name, spec),
            Command::UpdateWorker { name, patch } => change.update(name, patch),
            Command::SetWorkerPhase { name, phase, by } => change.set_phase(name, *phase, *by),
            Command::VerifyWorker { name, by: _ } => change.verify(name),
            Command::RemoveWorker { name, force } => change.remove_worker(name, force.as_deref()),
            Command::Allocate { claims, confirm_within, known, options } => {
                change.allocate(claims, *confirm_within, *known, *options)
            }
            Command::Replace(succession) => change.replace(succession),
            Command::Cancel { claims } => change.cancel(claims),
            Command::Tick { from, elapsed, under: _ } => Ok(change.tick(*from, *elapsed)),
            Command::Update { name, token, time, priority } => {
                change.update_options(name, *token, *time, *priority)
            }
            Command::SetNotice { name, token, text, under: _ } => {
                change.set_notice(name, *token, text)
            }
            Command::StopIdle { request, idle, under: _ } => change.stop_idle(request, idle),
            Command::Dispatch => Ok(change.dispatch()),
            Command::MarkOverdue { name, token, under: _ } => change.mark_overdue(name, *token),
            Command::SetQuota { owner, quota } => change.set_quota(owner.as_ref(), *quota),
            Command::SetTeam { team, members } => change.set_team(team, members),
            Command::Confirm { name, token, version, liveness, lease } => {
                change.confirm(name, *token, *version, liveness.as_ref(), *lease, None)
            }
            Command::ConfirmReadiness { name, token, version, liveness, lease, is_ready } => {
                change.confirm(name, *token, *version, liveness.as_ref(), *lease, Some(*is_ready))
            }
            Command::Attach { name, token, version, lease } => {
                change.attach(name, *token, *version, *lease)
            }
            Command::TakeOver { name, token, lease, force } => {
                change.take_over(name, *token, *lease, *force)
            }
            Command::Release { name, facts } => change.release(name, facts),
            Command::ReleaseForGood { name, facts } => change.release_for_good(name, facts),
            Command::Collect { name, token, lease, runner } => {
                change.collect(name, *token, *lease, runner)
            }
            Command::CollectRank { name, token, lease, runner, has_final_ports } => {
                change.collect_rank(name, *token, *lease, runner, *has_final_ports)
            }
            Command::Stop { name, token, reason, kind } => change.stop(name, *token, reason, *kind),
            Command::StopForGood { name, token, reason, kind } => {
                change.stop_for_good(name, *token, reason, *kind)
            }
            Command::Unlist { name, token, reason } => change.unlist(name, *token, reason),
            Command::SetHealth { name, token, failure } => {
                change.set_health(name, *token, failure.as_deref())
            }
            Command::SetLoopbackPorts { name, token, ports } => {
                change.set_loopback_ports(name, *token, ports)
            }
            Command::ReportConflict { name, token, version, port, or_keep, also_in_use } => {
                change.report_conflict(name, *token, *version, *port, *or_keep, also_in_use)
            }
            Command::MarkSeenOpen { name, token, version, under: _ } => {
                change.mark_seen_open(name, *token, *version)
            }
            Command::Reclaim { name, token, version, ground, under: _ } => {
                change.reclaim(name, *token, *version, ground)
            }
            Command::Quarantine { worker, ports, reason, by } => {
                change.quarantine(worker, ports, reason, *by)
            }
            Command::LiftQuarantine { worker, ports, by, seen } => {
                change.lift(worker, ports, *by, *seen)
            }
            Command::QuarantineGpus { worker, gpus, by } => {
                change.quarantine_gpus(worker, gpus, *by)
            }
            Command::LiftGpuQuarantine { worker, gpus, by, seen } => {
                change.lift_gpus(worker, gpus, *by, *seen)
            }
            Command::MarkForeignUse { worker, gpus, under: _ } => {
                change.mark_foreign_use(worker, gpus)
            }
            Command::GrantLease { ttl } => change.grant_lease(*ttl),
            Command::RevokeLease { id } => change.end_lease(*id, false),
            Command::ExpireLease { id, under: _ } => change.end_lease(*id, true),
            Command::Checkpoint(_) => Ok(Outcome::CheckpointLogged),
            Command::SetFeatureLevel { level } => change.set_feature_level(*level),
            Command::CreateAccessToken { principal, hash, expires_at, bootstrap } => {
                change.create_access_token(principal, *hash, *expires_at, *bootstrap)
            }
            Command::RevokeAccessToken { name } => change.revoke_access_token(name),
            Command::SetSizing { sizing, initial } => change.set_sizing(*sizing, *initial),
            Command::RecordCertificates { records } => change.record_certificates(records),
            Command::RevokeCertificates { name } => change.revoke_certificates(name),
            Command::Guarded { guard, setting } => change.run_guarded(*guard, &setting.0),
            Command::ConfirmCredentials { names } => change.confirm_credentials(names.as_deref()),
        }
    }
}
