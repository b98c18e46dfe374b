//! The problems of `status`, which the response has twice: as plain text, and with their details.

use std::fmt;

use crate::v1::{Problem, StatusResponse};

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
}
