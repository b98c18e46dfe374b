//! Logs drift, the differences between the host and the table: once when a difference appears, and once when it is
//! gone. A difference may last for days, so it is not logged with every report.

use std::collections::BTreeMap;

use portwarden_proto::v1;
use tracing::{info, warn};

/// The current differences with their details, by kind, name and port. A report has a limited number of them, so the
/// map is bounded, too.
#[derive(Default)]
pub struct Differences(BTreeMap<Key, String>);

type Key = (i32, String, u32);

impl Differences {
    /// Logs the changes since the previous call.
    pub fn log_changes(&mut self, drift: &[v1::Drift]) {
        let (appeared, gone) = self.replace(drift);
        for (kind, name, port, detail) in appeared {
            warn!(kind, name, port, "{detail}");
        }
        for (kind, name, port) in gone {
            info!(kind, name, port, "the difference is gone");
        }
    }

    /// Replaces the current differences. Returns the new ones and those that are gone.
    fn replace(&mut self, drift: &[v1::Drift]) -> (Vec<Appeared>, Vec<Gone>) {
        let now: BTreeMap<Key, String> =
            drift.iter().map(|d| ((d.kind, d.name.clone(), d.port), d.detail.clone())).collect();
        let Differences(before) = self;
        let appeared = now.iter().filter(|(key, _)| !before.contains_key(key));
        let appeared = appeared.map(|((kind, name, port), detail)| {
            (kind_name(*kind), name.clone(), *port, detail.clone())
        });
        let gone = before.keys().filter(|key| !now.contains_key(key));
        let gone = gone.map(|(kind, name, port)| (kind_name(*kind), name.clone(), *port));
        let changes = (appeared.collect(), gone.collect());
        self.0 = now;
        changes
    }
}

type Appeared = (&'static str, String, u32, String);
type Gone = (&'static str, String, u32);

fn kind_name(kind: i32) -> &'static str {
    v1::DriftKind::try_from(kind).unwrap_or_default().as_str_name()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_is_logged_when_it_appears_and_when_it_is_gone() {
        let drift = |port| v1::Drift {
            kind: v1::DriftKind::OpenButUnknown.into(),
            port,
            detail: "in use".into(),
            ..Default::default()
        };
        let kind = "OPEN_BUT_UNKNOWN";
        let appeared = |port| (kind, String::new(), port, "in use".to_string());
        let mut differences = Differences::default();
        let both = vec![appeared(1), appeared(2)];
        assert_eq!(differences.replace(&[drift(1), drift(2)]), (both, vec![]));
        assert_eq!(differences.replace(&[drift(1), drift(2)]), (vec![], vec![]));
        let gone = (kind, String::new(), 1);
        assert_eq!(differences.replace(&[drift(2), drift(3)]), (vec![appeared(3)], vec![gone]));
    }
}
