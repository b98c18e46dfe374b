//! The rule for a command with a guard: a late copy changes nothing.

use portwarden_planted::{self as planted, Bug};

use super::change::Change;
use crate::command::Command;
use crate::command::outcome::Outcome;
use crate::command::refusal::Refusal;
use crate::state::recent_settings::Novelty;
use crate::values::guard::Guard;

impl Change<'_> {
    pub(crate) fn run_guarded(
        &mut self,
        guard: Guard,
        setting: &Command,
    ) -> Result<Outcome, Refusal> {
        let subject = setting.subject().expect("the command was validated");
        let recent = &self.state.recent_settings;

        match recent.judge(guard, subject) {
            Novelty::Outdated => Err(Refusal::OutdatedSetting { last: recent.last }),
            Novelty::Repeated if !planted::is(Bug::LateSettingApplied) => self.repeat(setting),
            Novelty::New | Novelty::Repeated => {
                let outcome = setting.run(self)?;
                self.state.recent_settings.record(guard.call, subject);
                Ok(outcome)
            }
        }
    }

    /// Answers a further attempt of a setting. It succeeds only if it would change nothing.
    fn repeat(&mut self, setting: &Command) -> Result<Outcome, Refusal> {
        let before = self.state.clone();
        let outcome = setting.run(self);
        if self.events.is_empty() {
            return outcome;
        }

        *self.state = before;
        self.events.clear();
        Err(Refusal::ReplacedSetting)
    }
}
