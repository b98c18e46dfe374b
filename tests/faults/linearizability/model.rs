//! The sequential model: the ports of one worker, and their holders.
//!
//! The model does not predict which port a request gets. It accepts any port that is free:
//!
//! ```text
//! state               action              result
//! {}                  Grant(a: 40001)     {a: 40001}
//! {a: 40001}          Grant(b: 40001)     rejected: a double grant
//! {a: 40001}          NotFound(a)         rejected: a stale read, or a lost grant
//! {a: 40001}          Free(a: 40001)      {}
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

use itertools::Itertools as _;

/// An instance with its ports. Clients choose the name and the uid. If the cluster replaces a port
/// after a conflict, one holding ends and another one begins.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Holding<'a> {
    pub name: &'a str,
    pub uid: &'a str,
    pub swaps: u32,
    pub ports: Vec<u32>,
}

#[derive(Debug, Clone)]
pub enum Action<'a> {
    Grant(Rc<Holding<'a>>),
    Free(Rc<Holding<'a>>),
    /// A response contains the holding.
    Found(Rc<Holding<'a>>),
    /// A response states that no allocation has this name.
    NotFound(&'a str),
    /// A response contains all holdings of the worker.
    List(BTreeSet<Rc<Holding<'a>>>),
}

/// A fact that makes an action impossible.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contradiction<'a> {
    Held(Rc<Holding<'a>>),
    NotHeld(Rc<Holding<'a>>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Ports<'a>(BTreeSet<Rc<Holding<'a>>>);

impl<'a> Ports<'a> {
    pub fn apply(&mut self, action: &Action<'a>) -> Result<(), Vec<Contradiction<'a>>> {
        let required = match action {
            Action::Grant(_) => Vec::new(),
            _ => action.holdings(),
        };
        let forbidden = self.0.iter().filter(|held| action.excludes(held)).cloned();
        let missing = required.into_iter().filter(|holding| !self.0.contains(*holding)).cloned();
        let contradictions = forbidden
            .map(Contradiction::Held)
            .chain(missing.map(Contradiction::NotHeld))
            .collect_vec();
        if !contradictions.is_empty() {
            return Err(contradictions);
        }

        if let Action::Grant(holding) = action {
            self.0.insert(holding.clone());
        } else if let Action::Free(holding) = action {
            self.0.remove(holding);
        }
        Ok(())
    }
}

impl<'a> Action<'a> {
    /// Whether the action is impossible while this holding exists.
    pub fn excludes(&self, held: &Holding<'a>) -> bool {
        match self {
            Action::Grant(new) => {
                held.name == new.name || held.ports.iter().any(|port| new.ports.contains(port))
            }
            Action::NotFound(name) => held.name == *name,
            Action::List(listed) => !listed.contains(held),
            Action::Free(_) | Action::Found(_) => false,
        }
    }

    /// The holdings that exist just before or just after the action.
    pub fn holdings(&self) -> Vec<&Rc<Holding<'a>>> {
        match self {
            Action::Grant(holding) | Action::Free(holding) | Action::Found(holding) => {
                vec![holding]
            }
            Action::NotFound(_) => Vec::new(),
            Action::List(listed) => listed.iter().collect(),
        }
    }
}

impl<'a> Contradiction<'a> {
    pub fn holding(&self) -> &Rc<Holding<'a>> {
        let (Contradiction::Held(holding) | Contradiction::NotHeld(holding)) = self;
        holding
    }
}

impl fmt::Display for Holding<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (port {})", self.name, self.ports.iter().join(", "))
    }
}

impl fmt::Display for Action<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Grant(holding) => write!(f, "grants {holding}"),
            Action::Free(holding) => write!(f, "frees {holding}"),
            Action::Found(holding) => write!(f, "finds {holding}"),
            Action::NotFound(name) => write!(f, "does not find {name}"),
            Action::List(listed) => {
                if listed.is_empty() {
                    write!(f, "lists nothing")
                } else {
                    write!(f, "lists {}", listed.iter().map(|held| held.name).join(", "))
                }
            }
        }
    }
}

impl fmt::Display for Contradiction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Contradiction::Held(holding) => write!(f, "{holding} is allocated"),
            Contradiction::NotHeld(holding) => write!(f, "{holding} is not allocated"),
        }
    }
}
