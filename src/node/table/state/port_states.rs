//! The state of each port of a range, and the queue of freed ports.
//!
//! [`PortStates`] is an array with one entry for each port. A port that was never used has no entry
//! yet. The queue of freed ports is a doubly linked list whose links are stored in the entries
//! themselves. So to free a port, or to take it out of the middle of the queue, touches only its
//! own entry and those of its neighbours.
//!
//! The array is divided into blocks of 32 entries. A block is allocated when one of its ports is
//! first used. Clones of the table share the blocks, and a change copies only the block that it
//! touches.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use imbl::Vector;

use crate::values::names::{InstanceName, Revision};
use crate::values::owner::Owner;

/// The number of ports in a block. A change copies a whole block if a clone shares it.
const BLOCK: usize = 32;

/// The state of a port that was used before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PortState {
    /// An allocation holds the port.
    Held(InstanceName),
    /// The port is free again and is in the queue of freed ports.
    Freed(Links),
    /// The port is out of use. The [`Pool`](crate::Pool) stores the reason.
    Quarantined,
    /// The spec of the worker excludes the port.
    Reserved,
    /// The port was released, and the worker's agent has not seen it closed yet, or it is still
    /// kept. The revision is that of the release, or that at which the port was seen closed.
    Closing(Revision, Option<Arc<Kept>>),
}

/// The last holder of a closing port, for which the port is kept. `kept_ports.rs` has the rules.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Kept {
    pub name: InstanceName,
    pub owner: Owner,
    /// The worker's agent has seen the port closed, so the last holder can have it.
    pub seen_closed: bool,
}

/// The links of a port in the queue of freed ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Links {
    /// The position in the queue. Each port has a higher one than the port before it.
    pub position: u64,
    /// The port that was freed before this one.
    previous: Option<u16>,
    /// The port that was freed after this one.
    next: Option<u16>,
}

/// The entries of a range and the queue of freed ports. A clone is O(1) and does not change with
/// the original.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PortStates {
    /// The port of the first entry.
    first: u16,
    /// The blocks up to the highest port that was used. `None` if no port of a block was used.
    blocks: Vector<Option<Arc<Block>>>,
    /// The head of the queue: the port that has been free for the longest time.
    oldest: Option<u16>,
    /// The tail of the queue: the port that was freed last.
    newest: Option<u16>,
    /// The length of the queue.
    freed: u32,
}

type Block = [Option<PortState>; BLOCK];

/// The block and the index within it of the port at this offset from the first one.
fn locate(offset: u16) -> (usize, usize) {
    (usize::from(offset) / BLOCK, usize::from(offset) % BLOCK)
}

impl PortStates {
    /// The entries of a range that starts with the port `first` and was never used.
    pub fn new(first: u16) -> Self {
        PortStates { first, blocks: Vector::new(), oldest: None, newest: None, freed: 0 }
    }

    /// The state of a port. `None` if it was never used.
    pub fn get(&self, number: u16) -> Option<&PortState> {
        let (block, at) = locate(number.checked_sub(self.first)?);
        self.blocks.get(block)?.as_ref()?[at].as_ref()
    }

    /// An upper bound of the memory for the blocks.
    pub fn data_bytes(&self) -> usize {
        self.blocks.len() * size_of::<Block>()
    }

    /// The memory for the blocks that a later version has replaced.
    pub fn unshared_bytes(&self, later: &PortStates) -> usize {
        let address = |block: &Option<Arc<Block>>| block.as_ref().map(Arc::as_ptr);
        let pairs = self.blocks.iter().zip(&later.blocks);
        pairs.filter(|(old, new)| address(old) != address(new)).count() * size_of::<Block>()
    }

    /// The ports that were used, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u16, &PortState)> {
        let first = usize::from(self.first);
        self.blocks.iter().enumerate().flat_map(move |(block, states)| {
            let states = states.iter().flat_map(|states| states.iter()).enumerate();
            let used = states.filter_map(|(at, state)| Some((at, state.as_ref()?)));
            used.map(move |(at, state)| ((first + block * BLOCK + at) as u16, state))
        })
    }

    /// Sets the state of a port and returns the previous one. A port that was free leaves the
    /// queue.
    pub fn put(&mut self, number: u16, state: PortState) -> Option<PortState> {
        let previous = self.entry_mut(number).replace(state);
        if let Some(PortState::Freed(links)) = previous {
            self.unlink(links);
        }
        previous
    }

    /// Appends a port to the queue and returns its previous state. The port must not be free, and
    /// `position` must be higher than all positions in the queue.
    pub fn free(&mut self, number: u16, position: u64) -> Option<PortState> {
        let previous = self.newest.replace(number);
        *self.next_link(previous) = Some(number);
        self.freed += 1;
        let links = Links { position, previous, next: None };
        let state = self.entry_mut(number).replace(PortState::Freed(links));
        debug_assert!(!matches!(state, Some(PortState::Freed(_))), "port {number} is already free");
        state
    }

    /// The port that has been free for the longest time, without the ports that were never used.
    pub fn oldest(&self) -> Option<u16> {
        self.oldest
    }

    /// The position of the last port in the queue.
    pub fn newest(&self) -> Option<u64> {
        self.newest.map(|number| self.links(number).position)
    }

    /// The freed ports with their positions, starting with the one that has been free for the
    /// longest time.
    pub fn queue(&self) -> impl ExactSizeIterator<Item = (u64, u16)> + '_ {
        let mut next = self.oldest;
        (0..self.freed).map(move |_| {
            let number = next.unwrap_or_else(|| unreachable!("the queue is too short"));
            let links = self.links(number);
            next = links.next;
            (links.position, number)
        })
    }

    fn links(&self, number: u16) -> &Links {
        match self.get(number) {
            Some(PortState::Freed(links)) => links,
            other => unreachable!("port {number} is in the queue, but its state is {other:?}"),
        }
    }

    /// The entry of a port. Creates its block if necessary.
    fn entry_mut(&mut self, number: u16) -> &mut Option<PortState> {
        let (block, at) = locate(number - self.first);
        while self.blocks.len() <= block {
            self.blocks.push_back(None);
        }
        let block = self.blocks[block].get_or_insert_with(|| Arc::new([const { None }; BLOCK]));
        &mut Arc::make_mut(block)[at]
    }

    /// Takes a port with these links out of the queue.
    fn unlink(&mut self, links: Links) {
        *self.next_link(links.previous) = links.next;
        *self.previous_link(links.next) = links.previous;
        self.freed -= 1;
    }

    /// The link to the port after `number`. For `None`, this is the head of the queue.
    fn next_link(&mut self, number: Option<u16>) -> &mut Option<u16> {
        match number {
            Some(number) => &mut self.links_mut(number).next,
            None => &mut self.oldest,
        }
    }

    /// The link to the port before `number`. For `None`, this is the tail of the queue.
    fn previous_link(&mut self, number: Option<u16>) -> &mut Option<u16> {
        match number {
            Some(number) => &mut self.links_mut(number).previous,
            None => &mut self.newest,
        }
    }

    fn links_mut(&mut self, number: u16) -> &mut Links {
        match self.entry_mut(number) {
            Some(PortState::Freed(links)) => links,
            other => unreachable!("port {number} is in the queue, but its state is {other:?}"),
        }
    }

    /// Checks the invariants of the queue. The error describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        let mut previous = None;
        let mut last_position = 0;
        let mut next = self.oldest;
        for _ in 0..self.freed {
            let links = match next.map(|number| (number, self.get(number))) {
                Some((number, Some(PortState::Freed(links)))) if links.previous == previous => {
                    previous = Some(number);
                    links
                }
                other => return Err(format!("{other:?} follows port {previous:?} in the queue")),
            };
            if links.position <= last_position {
                let position = links.position;
                return Err(format!("position {position} follows {last_position} in the queue"));
            }
            last_position = links.position;
            next = links.next;
        }

        if next.is_some() || self.newest != previous {
            return Err("the queue of freed ports is longer than its length, or has no end".into());
        }

        let queued = self.iter().filter(|(_, state)| matches!(state, PortState::Freed(_))).count();
        if queued != self.freed as usize {
            return Err(format!("{queued} ports are free again, {} are in the queue", self.freed));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_port_is_unlinked_from_the_queue() {
        let mut states = PortStates::new(1);
        let numbers = [40_000, 7, 65_535, 40_001, 1];
        for (at, number) in (1..).zip(numbers) {
            assert_eq!(states.free(number, at), None);
        }
        let order =
            |states: &PortStates| states.queue().map(|(_, number)| number).collect::<Vec<_>>();
        assert_eq!(order(&states), numbers);
        let clone = states.clone();
        for (number, left) in [
            (65_535, &[40_000, 7, 40_001, 1][..]),
            (40_000, &[7, 40_001, 1]),
            (1, &[7, 40_001]),
            (7, &[40_001]),
            (40_001, &[]),
        ] {
            assert!(matches!(states.put(number, PortState::Reserved), Some(PortState::Freed(_))));
            states.check().unwrap();
            assert_eq!(order(&states), left);
            assert_eq!(states.oldest(), left.first().copied());
        }
        assert_eq!(states.free(7, 9), Some(PortState::Reserved));
        assert_eq!(states.queue().collect::<Vec<_>>(), [(9, 7)]);
        assert_eq!(states.iter().map(|(number, _)| number).collect::<Vec<_>>(), {
            let mut sorted = numbers;
            sorted.sort();
            sorted
        });
        assert_eq!(order(&clone), numbers, "a clone does not change");
        clone.check().unwrap();
    }
}
