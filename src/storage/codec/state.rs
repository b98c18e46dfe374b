//! Encodes the table as blocks of records, for snapshots and backups. Several threads encode, and one
//! thread decodes.

use std::num::NonZero;
use std::sync::{Arc, Mutex, mpsc};
use std::{mem, thread};

use portwarden_runtime::blocking_threads_disabled;
use portwarden_runtime::guard;
use portwarden_table::{Allocation, FEATURE_LEVEL, FEATURE_LEVEL_MIN, State, StateBuilder};

use super::mirror;
use super::value::{CodecError, Kind, append, decode_part, encode};

/// Number of allocations that a thread encodes before it takes new ones. The code calls this group a
/// *turn*.
const TURN: usize = 2048;
/// Number of blocks that a thread sends to the writer at once. Each message wakes the writer, so single
/// blocks would be slow.
const PORTION_BLOCKS: usize = 4;
/// Number of messages of each thread that may wait for the writer.
const PORTIONS_AHEAD: usize = 2;
/// Largest number of encoding threads.
const ENCODERS_MAX: usize = 4;
/// Nice value of the encoding threads. Next to a busy thread, they get about a tenth of a core.
const ENCODERS_NICE: i32 = 10;

/// Encodes a table and passes it to `sink` in blocks of about `block_bytes`. Each block is a value of
/// its own. `mirror::Record` documents the order of the records. The result does not depend on the number of cores.
///
/// Errors: the first error of `sink` ends the encoding and is returned.
pub fn encode_state<E>(
    state: &State,
    block_bytes: usize,
    mut sink: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut blocks = Blocks::new(block_bytes, &mut sink);
    blocks.add(mirror::records_before(state))?;
    if state.allocation_count() <= TURN {
        blocks.add(mirror::records_of(&state.allocations_after(None).collect::<Vec<_>>()))?;
    } else {
        blocks.cut()?;
        encode_allocations(state, block_bytes, !blocking_threads_disabled(), &mut blocks.sink)?;
    }
    blocks.add(mirror::records_after(state))?;
    for record in state.queue_records() {
        blocks.add(std::iter::once(mirror::Record::Queue((&record).into())))?;
    }
    blocks.cut()
}

/// Collects records into blocks of at least `block_bytes`. A block ends early before a record that needs a newer format
/// version.
struct Blocks<S> {
    block: Vec<u8>,
    block_bytes: usize,
    sink: S,
}

impl<E, S: FnMut(&[u8]) -> Result<(), E>> Blocks<S> {
    fn new(block_bytes: usize, sink: S) -> Self {
        Blocks { block: Vec::with_capacity(2 * block_bytes), block_bytes, sink }
    }

    fn add(&mut self, mut records: impl Iterator<Item = impl bincode::Encode>) -> Result<(), E> {
        records.try_for_each(|record| {
            if self.block.is_empty() || !append(&record, &mut self.block) {
                self.cut()?;
                self.block.extend(encode(Kind::SnapshotRecord, &record));
            }
            if self.block.len() >= self.block_bytes { self.cut() } else { Ok(()) }
        })
    }

    /// Passes the current block to the sink, if it is not empty.
    fn cut(&mut self) -> Result<(), E> {
        if !self.block.is_empty() {
            (self.sink)(&self.block)?;
            self.block.clear();
        }
        Ok(())
    }
}

/// Encodes all allocations. Each thread repeatedly takes the next turn from `rest` and encodes it. The
/// calling thread writes the turns in their original order. Without threads, it also does the encoding.
fn encode_allocations<E>(
    state: &State,
    block_bytes: usize,
    on_threads: bool,
    mut sink: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = if on_threads { cores.min(ENCODERS_MAX) } else { 0 };
    let rest = Mutex::new(state.allocations_after(None));
    let next_turn = |rest: &mut dyn Iterator<Item = _>| rest.take(TURN).collect::<Vec<_>>();
    thread::scope(|scope| {
        let (took, takers) = mpsc::channel();
        let begin = |taker: usize| {
            let (done, portions) = mpsc::sync_channel(PORTIONS_AHEAD);
            let (rest, took) = (&rest, took.clone());
            let run = move || {
                // This affects only the current thread. If it fails, other work gets slightly less
                // processor time.
                let _ = rustix::process::nice(ENCODERS_NICE);
                // The lock covers both steps, so the writer receives the turns in the order in which
                // they were taken.
                let take = || {
                    let mut rest = guard(rest);
                    let turn = next_turn(&mut *rest);
                    (!turn.is_empty() && took.send(taker).is_ok()).then_some(turn)
                };
                // Sending fails once the writer has stopped because of an error.
                while let Some(turn) = take()
                    && send_turn(&turn, block_bytes, &done).is_ok()
                {}
            };
            let thread = thread::Builder::new().name("encoder".into());
            thread.spawn_scoped(scope, run).is_ok().then_some(portions)
        };
        let encoders: Vec<_> = (0..threads).map_while(begin).collect();
        drop(took);
        for taker in takers {
            for Portion { blocks, ends_turn } in &encoders[taker] {
                blocks.iter().try_for_each(|block| sink(block))?;
                if ends_turn {
                    break;
                }
            }
        }
        // Encode the turns that no thread took, for example because no thread could be started.
        loop {
            let turn = next_turn(&mut *guard(&rest));
            if turn.is_empty() {
                return Ok(());
            }
            encode_turn(&turn, block_bytes, &mut sink)?;
        }
    })
}

/// Encodes one turn. Its last block may be small, because no block spans two turns.
fn encode_turn<E>(
    turn: &[&Arc<Allocation>],
    block_bytes: usize,
    sink: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut blocks = Blocks::new(block_bytes, sink);
    blocks.add(mirror::records_of(turn))?;
    blocks.cut()
}

/// Encoded blocks of one turn. A turn consists of one or more of these messages.
#[derive(Default)]
struct Portion {
    blocks: Vec<Vec<u8>>,
    ends_turn: bool,
}

/// Encodes a turn and sends it to the writer. Fails if the writer has stopped.
fn send_turn(
    turn: &[&Arc<Allocation>],
    block_bytes: usize,
    to: &mpsc::SyncSender<Portion>,
) -> Result<(), mpsc::SendError<Portion>> {
    let mut portion = Portion::default();
    encode_turn(turn, block_bytes, |block| {
        portion.blocks.push(block.to_vec());
        match portion.blocks.len() {
            PORTION_BLOCKS => to.send(mem::take(&mut portion)),
            _ => Ok(()),
        }
    })?;
    to.send(Portion { ends_turn: true, ..portion })
}

/// Decodes the blocks written by [`encode_state`]. They must be passed in the same order.
#[derive(Debug, Default)]
pub struct StateDecoder {
    progress: Option<mirror::PartialState>,
}

impl StateDecoder {
    /// Decodes the next block.
    pub fn block(&mut self, bytes: &[u8]) -> Result<(), CodecError> {
        let kind = Kind::SnapshotRecord;
        let (version, mut rest) = kind.split_prefix(bytes)?;
        while !rest.is_empty() {
            let record: mirror::Record<'_>;
            (record, rest) = decode_part(kind, version, rest)?;
            if let mirror::Record::Header { feature_level: found, .. } = record {
                if found > FEATURE_LEVEL {
                    return Err(CodecError::FeatureLevel { found, known: FEATURE_LEVEL });
                }
                if found < FEATURE_LEVEL_MIN {
                    return Err(CodecError::FeatureLevelTooOld { found });
                }
            }
            mirror::take_record(&mut self.progress, record).map_err(|why| kind.malformed(why))?;
        }
        Ok(())
    }

    /// Returns the table. Fails if records are missing or an invariant is violated.
    pub fn finish(self) -> Result<State, CodecError> {
        let kind = Kind::SnapshotRecord;
        let progress = self.progress.ok_or_else(|| kind.malformed("the header is missing"))?;
        let restore: StateBuilder = progress.complete().map_err(|why| kind.malformed(why))?;
        restore.finish().map_err(|why| kind.malformed(why))
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use portwarden_table::apply;
    use portwarden_table::make::{Ask as _, ORIGIN, allocate, claim, register, spec};

    use super::*;
    use crate::codec::version::Since;

    /// A table with one worker and the given number of allocations.
    fn state(allocations: u32) -> State {
        let named = |i| allocate(&[claim(&format!("a{i}"), "w").count(1)]);
        let registered = register("w", spec(&[("s", 1, 9999)], &[]));
        let mut state = State::default();
        for command in std::iter::once(registered).chain((0..allocations).map(named)) {
            apply(&mut state, &ORIGIN, &command).0.outcome.unwrap();
        }
        state
    }

    #[test]
    fn blocks_do_not_depend_on_threads() {
        let turn = TURN as u32;
        for allocations in [1, turn, turn + 1, 4 * turn + 5] {
            let state = state(allocations);
            let blocks = |on_threads| {
                let mut all = Vec::new();
                let keep = |block: &[u8]| {
                    all.push(block.to_vec());
                    Ok::<_, Infallible>(())
                };
                let Ok(()) = encode_allocations(&state, 4000, on_threads, keep);
                all
            };
            let here = blocks(false);
            assert!(here.len() as u32 >= allocations.div_ceil(turn));
            assert!(here == blocks(true), "{allocations} allocations");
        }
    }

    #[test]
    fn record_that_uses_a_later_field_begins_a_block_of_that_version() {
        let records = [(1_u8, 0_u8), (2, 0), (3, 7), (4, 0)];
        let mut written = Vec::new();
        let mut blocks = Blocks::new(100, |block: &[u8]| {
            written.push(block.to_vec());
            Ok::<_, Infallible>(())
        });
        let Ok(()) = blocks.add(records.into_iter().map(|(id, new)| (id, Since::<3, _>(new))));
        let Ok(()) = blocks.cut();
        assert_eq!(written, [&b"R\x02\x01\x02"[..], b"R\x03\x03\x07\x04\x00"]);
    }

    #[test]
    fn encoding_threads_stop_after_a_write_error() {
        let state = state(4 * TURN as u32);
        let mut left = 3;
        let result = encode_allocations(&state, 4000, true, |_: &[u8]| {
            left -= 1;
            if left > 0 { Ok(()) } else { Err("disk full") }
        });
        assert_eq!((result, left), (Err("disk full"), 0));
    }
}
