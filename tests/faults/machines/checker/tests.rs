//! Small histories that the checker must accept or reject. Their events are one second apart.

use portwarden_harness::linearizability::Verdict;

use super::{Findings, check};
use crate::machines::records::{Event, Holding, Outcome, Record};

fn findings(events: impl IntoIterator<Item = Event>) -> Findings {
    let began = Event::Began { command: String::new(), gpu_mib: 24 };
    let mut records = Vec::new();
    for (second, mut event) in (0..).zip([began].into_iter().chain(events)) {
        let at = f64::from(second);
        if let Event::Set { from, .. } = &mut event {
            *from = at - 0.5;
        }
        records.push(Record { at, event });
    }
    check(&records)
}

fn violations(events: impl IntoIterator<Item = Event>) -> Vec<String> {
    findings(events).violations.into_iter().map(|violation| violation.what).collect()
}

fn port(pid: u32, program: &str, port: u16) -> Event {
    let holding = Holding { program: program.into(), port: Some(port), gpu: None, gpu_mib: 0 };
    Event::Has { pid, holding }
}

fn gpu(pid: u32, program: &str, index: usize, gpu_mib: u64) -> Event {
    let holding = Holding { program: program.into(), port: None, gpu: Some(index), gpu_mib };
    Event::Has { pid, holding }
}

fn ended(pid: u32) -> Event {
    Event::Ended { pid }
}

fn set(value: &str, outcome: Outcome) -> Event {
    Event::Set { from: 0.0, setting: "quota".into(), value: value.into(), outcome }
}

fn read(value: &str) -> Event {
    Event::Read { setting: "quota".into(), value: value.into() }
}

#[test]
fn a_port_has_one_program_at_a_time() {
    assert!(
        violations([port(1, "a", 80), port(2, "b", 81), ended(1), port(1, "c", 80)]).is_empty()
    );
    assert_eq!(
        violations([port(1, "a", 80), port(2, "b", 80), ended(2), ended(1)]),
        ["a and b have port 80 from 2.00 s to 3.00 s"]
    );
}

#[test]
fn the_shares_of_a_gpu_fit_into_its_memory() {
    let full = || [gpu(1, "a", 0, 12), gpu(2, "b", 0, 12), gpu(3, "c", 1, 24)].into_iter();
    assert!(violations(full().chain([ended(1), gpu(4, "d", 0, 12)])).is_empty());
    assert_eq!(
        violations(full().chain([gpu(4, "d", 0, 1), ended(1)])),
        ["a and b and d have GPU 0 from 4.00 s to 5.00 s, with more than its memory"]
    );
}

#[test]
fn an_engine_shares_the_grant_of_its_server_and_keeps_it_after_a_crash() {
    let crashed = || [gpu(1, "a", 0, 24), gpu(2, "a", 0, 24), ended(1)].into_iter();
    assert!(violations(crashed().chain([ended(2), gpu(3, "b", 0, 24)])).is_empty());

    let rival = [gpu(3, "b", 0, 24), gpu(4, "b", 0, 24), Event::Completed];
    assert_eq!(violations(crashed().chain(rival)).len(), 1);
}

#[test]
fn a_restore_excuses_no_overlap() {
    let restored = Event::Restored { backup_began: 0.0 };
    assert_eq!(violations([port(1, "a", 80), restored, port(2, "b", 80), ended(1)]).len(), 1);
}

#[test]
fn an_acknowledged_setting_stays() {
    let both = || [set("4", Outcome::Ok), set("8", Outcome::Ok)].into_iter();
    assert!(violations(both().chain([read("8")])).is_empty());
    assert_eq!(
        violations(both().chain([read("8"), read("4")])),
        ["quota is 4, although 8 was acknowledged at 2.00 s"]
    );
    assert_eq!(violations(both().chain([set("2", Outcome::Refused), read("2")])).len(), 1);
}

#[test]
fn a_write_with_an_unknown_outcome_can_arrive_late() {
    let late = [set("4", Outcome::Unknown), set("8", Outcome::Ok), read("8"), read("4")];
    assert!(violations(late).is_empty());
}

#[test]
fn a_restore_loses_only_the_settings_after_its_backup() {
    for (value, expected) in [("2", 1), ("4", 0), ("8", 0)] {
        let writes = ["2", "4", "8"].map(|value| set(value, Outcome::Ok));
        let restored = [Event::Restored { backup_began: 2.2 }, read(value)];
        assert_eq!(violations(writes.into_iter().chain(restored)).len(), expected, "{value}");
    }
}

#[test]
fn only_a_complete_run_with_working_programs_is_valid() {
    let works = || [port(1, "a", 80), Event::Uses { pid: 1 }].into_iter();
    let aborted = || Event::Aborted { why: String::new() };
    assert_eq!(findings(works().chain([Event::Completed])).verdict(), Verdict::Valid);
    assert_eq!(findings(works()).verdict(), Verdict::Unknown);
    assert_eq!(findings(works().chain([aborted()])).verdict(), Verdict::Unknown);
    assert_eq!(findings([port(1, "a", 80), Event::Completed]).verdict(), Verdict::Unknown);
    assert_eq!(findings(works().chain([port(2, "b", 80), aborted()])).verdict(), Verdict::Invalid);
}
