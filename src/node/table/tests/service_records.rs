//! Tests the records of the services of `Reconcile`.

use std::sync::Arc;

use super::*;
use crate::levels::SERVICE_RECORDS_LEVEL;
use crate::limits::SERVICE_RECORDS_PER_CALLER_MAX;

const ID: &str = "llm-3fa9c1";

fn server(id: &str, start: &str) -> Claim {
    let (service, _) = id.rsplit_once('-').unwrap();
    let labels = labels(&[(RECONCILED_LABEL, service)]);
    Claim { labels, holder: Holder::Handover, ..claim(&format!("{id}-{start}"), "w").count(1) }
}

/// Starts a server whose `run` has collected the grant.
fn start(table: &mut Table, start: &str) -> Arc<Allocation> {
    let held = table.grant(server(ID, start));
    let Outcome::Lease(lease) = table.ok(grant_lease(10_000)) else { panic!("no lease") };
    table.ok(collect(held.name().as_str(), held.token, lease.id, 7));
    table.state.allocation(held.name()).unwrap().clone()
}

fn exit(table: &mut Table, held: &Allocation, code: i32) {
    table.ok(release_exited(held.name().as_str(), held.token, code));
}

fn delete() -> Command {
    for_good(stop(ID, Token(0), ""))
}

/// The restarts and the last exit code of the only service, if it has a record.
fn restarts(table: &Table) -> Option<(u64, Option<i32>)> {
    assert_eq!(rebuilt(&table.state).unwrap(), table.state);
    let record = table.state.service_records_from(None).next()?;
    Some((record.restarts, record.last_failure.as_ref().and_then(|last| last.exit_code)))
}

#[test]
fn only_servers_that_have_run_and_failed_are_restarts() {
    let mut table = Table::with_ports(40009);
    let uncollected = table.grant(server(ID, "0.a"));
    table.ok(release(uncollected.name().as_str(), uncollected.token));
    let replaced = start(&mut table, "0.b");
    table.ok(stop(replaced.name().as_str(), replaced.token, "outdated"));
    exit(&mut table, &replaced, 143);
    assert_eq!(restarts(&table), Some((0, None)));

    let killed = start(&mut table, "0.c");
    exit(&mut table, &killed, 137);
    assert_eq!(restarts(&table), Some((1, Some(137))));

    let hung = start(&mut table, "0.d");
    table.ok(set_health(hung.name().as_str(), hung.token, Some("503")));
    table.ok(stop(hung.name().as_str(), hung.token, "unhealthy"));
    exit(&mut table, &hung, 143);
    assert_eq!(restarts(&table), Some((2, Some(143))));

    let vanished = start(&mut table, "0.e");
    table.ok(expire(vanished.lease().unwrap()));
    assert_eq!(restarts(&table), Some((3, None)));
}

#[test]
fn service_without_servers_stays_until_its_id_is_stopped_for_good() {
    let mut table = Table::with_ports(40009);
    let held = start(&mut table, "0.a");
    table.noop(delete());

    exit(&mut table, &held, 1);
    table.noop(stop(ID, Token(0), ""));
    table.noop(for_good(stop("llm-000000", Token(0), "")));
    assert_eq!(table.apply_from(&origin_of("unix:bob"), delete()), Ok(Outcome::Stopping(None)));
    assert_eq!(restarts(&table), Some((1, Some(1))));

    assert_eq!(table.ok(delete()), Outcome::ServiceDeleted);
    assert_eq!(restarts(&table), None);
    table.noop(delete());
}

#[test]
fn stop_for_good_of_the_last_server_deletes_the_service() {
    let mut table = Table::with_ports(40009);
    let [first, last] = ["0.a", "1.a"].map(|name| start(&mut table, name));
    table.ok(for_good(stop(first.name().as_str(), first.token, "")));
    assert!(restarts(&table).is_some());

    table.ok(for_good(stop(last.name().as_str(), last.token, "")));
    exit(&mut table, &first, 143);
    table.ok(force(last.name().as_str(), "its machine is dead"));
    assert_eq!(restarts(&table), None);
}

#[test]
fn earlier_level_has_no_records_but_its_servers_count_after_the_upgrade() {
    let mut table = Table::with_ports(40009);
    table.state.feature_level = SERVICE_RECORDS_LEVEL - 1;
    let [first, second] = ["0.a", "1.a"].map(|name| start(&mut table, name));
    exit(&mut table, &first, 1);
    assert_eq!(restarts(&table), None);

    table.ok(Command::SetFeatureLevel { level: SERVICE_RECORDS_LEVEL });
    exit(&mut table, &second, 2);
    assert_eq!(restarts(&table), Some((1, Some(2))));
}

#[test]
fn caller_with_too_many_services_displaces_no_record() {
    let mut state = Table::with_ports(42000).state;
    let mut grant = |caller, id: &str| {
        apply(&mut state, &origin_of(caller), &allocate(&[server(id, "0.a")])).0.outcome.unwrap()
    };
    for number in 0..=SERVICE_RECORDS_PER_CALLER_MAX {
        grant("bob", &format!("s{number}-000000"));
    }
    grant("ann", ID);

    let records = state.service_records_from(None).count() as u64;
    assert_eq!(records, SERVICE_RECORDS_PER_CALLER_MAX + 1);
    assert_eq!(state.service_records.like(&instance(ID)).len(), 1);
}
