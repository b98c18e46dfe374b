//! The problems of `status`, which each message has twice: as plain text, and with their details.
//!
//! Version 0.7.0 sends only the text. A receiver calls `fill_in_problem_details` once, and then
//! reads only the details. A problem of such a node has no kind, no subject and no advice.

use std::fmt;

use crate::peer::ProbeResponse;
use crate::v1::{Problem, StatusResponse};

impl Problem {
    fn of_text(text: &str) -> Problem {
        Problem { text: text.into(), ..Problem::default() }
    }
}

/// The plain text of a problem includes its advice.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.advice.as_str() {
            "" => f.write_str(&self.text),
            advice => write!(f, "{}. {advice}", self.text),
        }
    }
}

impl StatusResponse {
    /// Sets the problems in both of their forms.
    pub fn set_problems(&mut self, problems: Vec<Problem>) {
        let of_table = problems.iter().filter(|problem| problem.concerns_table);
        self.table_problems = of_table.map(Problem::to_string).collect();
        self.problems = problems.iter().map(Problem::to_string).collect();
        self.problem_details = problems;
    }

    pub(crate) fn fill_in_problem_details(&mut self) {
        if !self.problem_details.is_empty() {
            return;
        }

        for text in &self.problems {
            let concerns_table = self.table_problems.contains(text);
            self.problem_details.push(Problem { concerns_table, ..Problem::of_text(text) });
        }
    }
}

impl ProbeResponse {
    /// Derives the plain text of all problems from their details.
    pub fn with_problem_texts(self) -> ProbeResponse {
        let not_replicating = self.not_replicating_details.iter();
        ProbeResponse {
            problems: self.problem_details.iter().map(Problem::to_string).collect(),
            local_problems: self.local_problem_details.iter().map(Problem::to_string).collect(),
            not_replicating: not_replicating.map(|(id, why)| (*id, why.to_string())).collect(),
            ..self
        }
    }

    pub fn fill_in_problem_details(&mut self) {
        for (details, texts) in [
            (&mut self.problem_details, &self.problems),
            (&mut self.local_problem_details, &self.local_problems),
        ] {
            if details.is_empty() {
                details.extend(texts.iter().map(|text| Problem::of_text(text)));
            }
        }
        for (id, text) in &self.not_replicating {
            self.not_replicating_details.entry(*id).or_insert_with(|| Problem::of_text(text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::problem::Kind;

    fn problem(text: &str, concerns_table: bool) -> Problem {
        let (kind, advice) = (Kind::DiskHangs.into(), "Repair it.".into());
        Problem { kind, subject: None, text: text.into(), advice, concerns_table }
    }

    #[test]
    fn status_without_details_keeps_its_problems() {
        let mut status = StatusResponse::default();
        let sent = vec![problem("a", false), problem("b", true)];
        status.set_problems(sent.clone());
        status.fill_in_problem_details();
        assert_eq!(status.problem_details, sent);

        status.problem_details.clear();
        status.fill_in_problem_details();
        let of_table = Problem { concerns_table: true, ..Problem::of_text("b. Repair it.") };
        assert_eq!(status.problem_details, [Problem::of_text("a. Repair it."), of_table]);
    }

    #[test]
    fn probe_without_details_keeps_its_problems() {
        let sent = ProbeResponse {
            problem_details: vec![problem("a", false)],
            local_problem_details: vec![problem("b", false)],
            not_replicating_details: [(3, problem("c", false))].into(),
            ..ProbeResponse::default()
        }
        .with_problem_texts();
        let mut new = sent.clone();
        new.fill_in_problem_details();
        assert_eq!(new, sent);

        let ProbeResponse { problems, local_problems, not_replicating, .. } = sent;
        let mut old =
            ProbeResponse { problems, local_problems, not_replicating, ..Default::default() };
        old.fill_in_problem_details();
        assert_eq!(old.problem_details, [Problem::of_text("a. Repair it.")]);
        assert_eq!(old.local_problem_details, [Problem::of_text("b. Repair it.")]);
        assert_eq!(old.not_replicating_details[&3], Problem::of_text("c. Repair it."));
    }
}
