//! Finds programs that have a port or a GPU at the same time.
//!
//! A process has its resources from its start to its end, even while it does not use them. If `a`
//! loads from 1 s to 9 s, and `b` listens on the same port from 3 s to 5 s, that is an overlap. It
//! was only luck that `a` did not bind the port at 4 s.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use itertools::Itertools as _;

use crate::machines::records::{Event, Holding, Record, Resource, Time};

/// The time in which one process had its resources.
pub struct Life {
    pub holding: Holding,
    pub time: Range<Time>,
    pub used_from: Option<Time>,
}

pub struct Overlap {
    pub resource: Resource,
    /// It lasts until the first of the programs has ended.
    pub time: Range<Time>,
    pub programs: Vec<String>,
}

impl fmt::Display for Overlap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Overlap { resource, time: Range { start, end }, programs } = self;
        let programs = programs.join(" and ");
        write!(f, "{programs} have {resource} from {start:.2} s to {end:.2} s")?;
        match resource {
            Resource::Port(_) => Ok(()),
            Resource::Gpu(_) => f.write_str(", with more than its memory"),
        }
    }
}

/// Returns the lives in the order of their starts. A process without a recorded end lives until the
/// end of the history.
pub fn lives(records: &[Record]) -> Vec<Life> {
    let end = records.last().map_or(0.0, |record| record.at);
    let (mut lives, mut index_of) = (Vec::new(), BTreeMap::new());
    for Record { at, event } in records {
        match event {
            Event::Has { pid, holding } => {
                index_of.insert(pid, lives.len());
                lives.push(Life { holding: holding.clone(), time: *at..end, used_from: None });
            }
            Event::Uses { pid } => lives[index_of[pid]].used_from = Some(*at),
            Event::Ended { pid } => lives[index_of[pid]].time.end = *at,
            _ => {}
        }
    }
    lives
}

/// Returns one overlap for each program that starts on a resource without room for it.
pub fn find(lives: &[Life], gpu_mib: u64) -> Vec<Overlap> {
    let mut overlaps = Vec::new();
    for (index, new) in lives.iter().enumerate() {
        for resource in new.holding.resources() {
            let earlier = lives[..index].iter().filter(|life| {
                life.time.end > new.time.start && life.holding.resources().contains(&resource)
            });
            let holders = earlier.chain([new]).collect_vec();
            overlaps.extend(overlap_of(&holders, resource, gpu_mib));
        }
    }

    // An engine starts inside the overlap of its server.
    let key = |overlap: &Overlap| (overlap.resource, overlap.programs.iter().sorted().join(" "));
    overlaps.into_iter().unique_by(key).collect()
}

/// Judges processes that all have the resource when the last one starts.
fn overlap_of(holders: &[&Life], resource: Resource, gpu_mib: u64) -> Option<Overlap> {
    // The processes of one program share its grant, so the grant counts once.
    let grants = holders.iter().map(|life| &life.holding).unique_by(|held| &held.program);
    let grants = grants.collect_vec();
    let fits = match resource {
        Resource::Port(_) => grants.len() == 1,
        Resource::Gpu(_) => grants.iter().map(|held| held.gpu_mib).sum::<u64>() <= gpu_mib,
    };
    if fits {
        return None;
    }

    let end_of = |held: &&Holding| {
        let own = holders.iter().filter(|life| life.holding.program == held.program);
        own.map(|life| life.time.end).fold(0.0, f64::max)
    };
    let time = holders.last()?.time.start..grants.iter().map(end_of).reduce(f64::min)?;
    let programs = grants.iter().map(|held| held.program.clone()).collect();
    Some(Overlap { resource, time, programs })
}
