//! Finds acknowledged settings that were undone.
//!
//! A read must return the value of a write that no later write has certainly replaced. If `4` is
//! acknowledged, and then `8`, only `8` is right. Two kinds of writes may or may not be in effect:
//!
//! - A write with an unknown outcome can take effect at any later time, or never.
//! - A restore can lose each write that was not acknowledged before its backup began.

use crate::machines::records::{Event, Outcome, Record, Time};

struct Write<'a> {
    from: Time,
    acknowledged: Option<Time>,
    setting: &'a str,
    value: &'a str,
    may_be_lost: bool,
}

/// Returns the time and a description of each read that contradicts the writes. The history must
/// have no write that is concurrent with a read, because a call is recorded at its end.
pub fn undone(records: &[Record]) -> Vec<(Time, String)> {
    let (mut writes, mut undone) = (Vec::new(), Vec::new());
    for Record { at, event } in records {
        match event {
            Event::Set { from, setting, value, outcome } if *outcome != Outcome::Refused => {
                let acknowledged = (*outcome == Outcome::Ok).then_some(*at);
                writes.push(Write {
                    from: *from,
                    acknowledged,
                    setting,
                    value,
                    may_be_lost: false,
                });
            }
            Event::Restored { backup_began } => {
                for write in &mut writes {
                    write.may_be_lost |= write.acknowledged.is_some_and(|at| at > *backup_began);
                }
            }
            Event::Read { setting, value } => {
                undone.extend(contradiction(&writes, setting, value).map(|why| (*at, why)));
            }
            _ => {}
        }
    }
    undone
}

fn contradiction(writes: &[Write], setting: &str, value: &str) -> Option<String> {
    let mut own = writes.iter().filter(|write| write.setting == setting);
    let last = own.clone().rfind(|write| write.acknowledged.is_some() && !write.may_be_lost)?;
    let is_replaced = |write: &Write| write.acknowledged.is_some_and(|at| at < last.from);
    if own.any(|write| write.value == value && !is_replaced(write)) {
        return None;
    }

    let (expected, at) = (last.value, last.acknowledged?);
    Some(format!("{setting} is {value}, although {expected} was acknowledged at {at:.2} s"))
}
