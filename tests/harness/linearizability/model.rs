//! The sequential model: the allocations of one worker, and their fencing tokens.
//!
//! The model does not predict which port or GPU a request gets. It accepts any that is free. This
//! worker has two ports:
//!
//! ```text
//! state                  action                     result
//! {}                     Grant(a: 40001, token 4)   {a: 40001, token 4}
//! {a: 40001, token 4}    Grant(b: 40001, token 5)   rejected: a double grant
//! {a: 40001, token 4}    NotFound(a)                rejected: a stale read, or a lost grant
//! {a: 40001, token 4}    Refuse(no room for 1 port) rejected: a port is free
//! {a: 40001, token 4}    TakeOver(a, from 4 to 6)   {a: 40001, token 6}
//! {a: 40001, token 6}    Free(a, token 4)           rejected: a stale token
//! {a: 40001, token 6}    Free(a, token 6)           {}
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use itertools::Itertools as _;

pub type Token = u64;

/// An instance with its ports and GPUs. Clients choose the name and the uid. If the cluster
/// replaces a port after a conflict, one holding ends and another one begins.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Holding<'a> {
    pub name: &'a str,
    pub uid: &'a str,
    pub swaps: u32,
    pub ports: Vec<u32>,
    /// The shares by the index of their GPU.
    pub gpus: BTreeMap<u32, Share>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Share {
    Exclusive,
    Bytes(u64),
}

#[derive(Debug, Default)]
pub struct Capacity {
    pub ports: usize,
    /// The memory by the index of its GPU. The model does not limit the memory of other GPUs.
    pub gpu_bytes: BTreeMap<u32, u64>,
}

#[derive(Debug, Clone)]
pub enum Action<'a> {
    Grant(Rc<Holding<'a>>, Token),
    Free(Rc<Holding<'a>>, Token),
    TakeOver {
        holding: Rc<Holding<'a>>,
        from: Token,
        to: Token,
    },
    /// A response contains the holding. The token is that of the request, if it has one.
    Found(Rc<Holding<'a>>, Token),
    /// A response states that no allocation has this name.
    NotFound(&'a str),
    /// A response contains all holdings of the worker.
    List(BTreeMap<Rc<Holding<'a>>, Token>),
    Refuse(Refusal<'a>),
}

/// A refusal that only existing allocations can justify.
#[derive(Debug, Clone, Copy)]
pub enum Refusal<'a> {
    NameTaken(&'a str),
    WrongToken(&'a str, Token),
    NoRoom { ports: usize, gpu: Option<Share> },
}

/// A fact that makes an action impossible.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contradiction<'a> {
    Held(Rc<Holding<'a>>),
    NotHeld(Rc<Holding<'a>>),
    HasToken(Rc<Holding<'a>>, Token),
    GpuFull(u32),
    NoObstacle,
}

/// The holdings, each with its current token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Worker<'a>(BTreeMap<Rc<Holding<'a>>, Token>);

impl<'a> Worker<'a> {
    pub fn apply(
        &mut self,
        action: &Action<'a>,
        capacity: &Capacity,
    ) -> Result<(), Vec<Contradiction<'a>>> {
        let forbidden = self.0.keys().filter(|held| action.excludes(held));
        let mut contradictions = forbidden.cloned().map(Contradiction::Held).collect_vec();
        contradictions.extend(self.unmet_requirements(action, capacity));
        if !contradictions.is_empty() {
            return Err(contradictions);
        }

        match action {
            Action::Grant(holding, token) | Action::TakeOver { holding, to: token, .. } => {
                self.0.insert(holding.clone(), *token);
            }
            Action::Free(holding, _) => self.end(holding),
            _ => {}
        }
        Ok(())
    }

    /// Ends a holding without a request, as a timer does.
    pub fn end(&mut self, holding: &Holding<'a>) {
        self.0.remove(holding);
    }

    /// Applies an unacknowledged takeover, unless a later one has happened.
    pub fn raise_token(&mut self, holding: &Holding<'a>, token: Token) {
        if let Some(current) = self.0.get_mut(holding) {
            *current = token.max(*current);
        }
    }

    fn unmet_requirements(
        &self,
        action: &Action<'a>,
        capacity: &Capacity,
    ) -> Vec<Contradiction<'a>> {
        match action {
            Action::Grant(new, _) => {
                let full =
                    new.gpus.iter().filter(|(gpu, share)| !self.fits(**gpu, **share, capacity));
                full.map(|(gpu, _)| Contradiction::GpuFull(*gpu)).collect()
            }
            Action::Refuse(refusal) if !self.justifies(*refusal, capacity) => {
                vec![Contradiction::NoObstacle]
            }
            Action::TakeOver { holding, from, to } if to <= from => {
                vec![Contradiction::HasToken(holding.clone(), *from)]
            }
            // A retry returns the result of the first attempt.
            Action::TakeOver { holding, to, .. } if self.0.get(holding) == Some(to) => Vec::new(),
            _ => {
                let required = action.holdings().into_iter();
                required.filter_map(|(holding, token)| self.mismatch(holding, token)).collect()
            }
        }
    }

    fn mismatch(&self, holding: &Rc<Holding<'a>>, token: Token) -> Option<Contradiction<'a>> {
        match self.0.get(holding) {
            Some(current) if *current == token => None,
            Some(current) => Some(Contradiction::HasToken(holding.clone(), *current)),
            None => Some(Contradiction::NotHeld(holding.clone())),
        }
    }

    fn fits(&self, gpu: u32, new: Share, capacity: &Capacity) -> bool {
        let held = self.0.keys().filter_map(|held| held.gpus.get(&gpu).copied());
        let shares = held.chain([new]).collect_vec();

        let mut total_bytes = 0;
        for share in &shares {
            match share {
                Share::Exclusive => return shares.len() == 1,
                Share::Bytes(bytes) => total_bytes += bytes,
            }
        }
        capacity.gpu_bytes.get(&gpu).is_none_or(|limit| total_bytes <= *limit)
    }

    fn justifies(&self, refusal: Refusal, capacity: &Capacity) -> bool {
        match refusal {
            Refusal::NameTaken(name) => self.0.keys().any(|held| held.name == name),
            Refusal::WrongToken(name, sent) => {
                self.0.iter().any(|(held, token)| held.name == name && *token != sent)
            }
            Refusal::NoRoom { ports, gpu } => {
                let held_ports: usize = self.0.keys().map(|held| held.ports.len()).sum();
                let fits_no_gpu =
                    |share| capacity.gpu_bytes.keys().all(|gpu| !self.fits(*gpu, share, capacity));
                held_ports + ports > capacity.ports || gpu.is_some_and(fits_no_gpu)
            }
        }
    }
}

impl<'a> Action<'a> {
    /// Whether the action is impossible while this holding exists.
    pub fn excludes(&self, held: &Holding<'a>) -> bool {
        match self {
            Action::Grant(new, _) => {
                held.name == new.name || held.ports.iter().any(|port| new.ports.contains(port))
            }
            Action::NotFound(name) => held.name == *name,
            Action::List(listed) => !listed.contains_key(held),
            _ => false,
        }
    }

    /// The holdings that the action creates or requires, with their tokens.
    pub fn holdings(&self) -> Vec<(&Rc<Holding<'a>>, Token)> {
        match self {
            Action::Grant(holding, token)
            | Action::Free(holding, token)
            | Action::Found(holding, token)
            | Action::TakeOver { holding, from: token, .. } => vec![(holding, *token)],
            Action::NotFound(_) | Action::Refuse(_) => Vec::new(),
            Action::List(listed) => listed.iter().map(|(held, token)| (held, *token)).collect(),
        }
    }

    pub fn contains(&self, holding: &Rc<Holding<'a>>) -> bool {
        self.holdings().iter().any(|(own, _)| *own == holding)
    }
}

impl<'a> Contradiction<'a> {
    pub fn holding(&self) -> Option<&Rc<Holding<'a>>> {
        match self {
            Contradiction::Held(holding)
            | Contradiction::NotHeld(holding)
            | Contradiction::HasToken(holding, _) => Some(holding),
            Contradiction::GpuFull(_) | Contradiction::NoObstacle => None,
        }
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
            Action::Grant(holding, token) => write!(f, "grants {holding} with token {token}"),
            Action::Free(holding, token) => write!(f, "frees {holding} with token {token}"),
            Action::Found(holding, token) => write!(f, "finds {holding} with token {token}"),
            Action::TakeOver { holding, from, to } => {
                write!(f, "takes {holding} over from token {from} to {to}")
            }
            Action::NotFound(name) => write!(f, "does not find {name}"),
            Action::List(listed) if listed.is_empty() => write!(f, "lists nothing"),
            Action::List(listed) => {
                write!(f, "lists {}", listed.keys().map(|held| held.name).join(", "))
            }
            Action::Refuse(refusal) => write!(f, "is refused with {refusal:?}"),
        }
    }
}

impl fmt::Display for Contradiction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Contradiction::Held(holding) => write!(f, "{holding} is allocated"),
            Contradiction::NotHeld(holding) => write!(f, "{holding} is not allocated"),
            Contradiction::HasToken(holding, token) => write!(f, "{holding} has token {token}"),
            Contradiction::GpuFull(gpu) => write!(f, "GPU {gpu} has no room for that"),
            Contradiction::NoObstacle => write!(f, "no allocation justifies that"),
        }
    }
}
