//! Encodes the table as blocks of records, for snapshots and backups. Several threads encode, and
//! one thread decodes.

use std::hint::black_box;
use std::num::NonZero;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::{mem, thread};

use parking_lot::Mutex;
use portwarden_planted::{self as planted, Bug};
use portwarden_table::{Allocation, FEATURE_LEVEL, FEATURE_LEVEL_MIN, Record, State, StateBuilder};
use portwarden_util::blocking_threads_disabled;

use super::value::{CodecError, Kind, append, decode_part};

/// Number of allocations that a thread encodes before it takes new ones. The code calls this group
/// a *turn*.
const TURN: usize = 2048;
/// Number of blocks that a thread sends to the writer at once. Each message wakes the writer, so
/// single blocks would be slow.
const PORTION_BLOCKS: usize = 4;
/// Number of messages of each thread that may wait for the writer.
const PORTIONS_AHEAD: usize = 2;
/// Largest number of encoding threads.
const ENCODERS_MAX: usize = 4;
/// Nice value of the encoding threads. Next to a busy thread, they get about a tenth of a core.
const ENCODERS_NICE: i32 = 10;

/// Encodes a table and passes it to `sink` in blocks of about `block_bytes`. Each block is a value
/// of its own. [`Record`] documents the order of the records. The result does not depend on the
/// number of cores.
///
/// # Errors
///
/// The first error of `sink` ends the encoding and is returned.
pub fn encode_state<E>(
    state: &State,
    block_bytes: usize,
    mut sink: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut blocks = Blocks::new(block_bytes, &mut sink);
    blocks.add(state.records_before_allocations().map(with_planted_bug))?;
    if state.allocation_count() <= TURN {
        blocks.add(records_of(&state.allocations_after(None).collect::<Vec<_>>()))?;
    } else {
        blocks.cut()?;
        encode_allocations(state, block_bytes, !blocking_threads_disabled(), &mut blocks.sink)?;
    }
    blocks.add(state.records_after_allocations())?;
    blocks.cut()
}

fn with_planted_bug(mut record: Record) -> Record {
    if planted::is(Bug::SnapshotWithoutQuarantines)
        && let Record::Worker(worker) = &mut record
    {
        for pool in &mut worker.pools {
            pool.quarantines.clear();
        }
    }
    record
}

fn records_of(allocations: &[&Arc<Allocation>]) -> impl Iterator<Item = Record> {
    const AHEAD: usize = 64;
    allocations
        .chunks(AHEAD)
        .inspect(|allocations| fetch(allocations))
        .flatten()
        .map(|allocation| Record::Allocation(Arc::clone(allocation)))
}

/// Reads a few fields of each allocation, so that they are in the processor cache when they are
/// encoded. These reads do not depend on each other, so the processor loads many cache lines at the
/// same time. During encoding, it would wait for each one.
fn fetch(allocations: &[&Arc<Allocation>]) {
    for a in allocations {
        black_box((a.token, a.version, a.conflicts.swaps, a.changed_at, a.worker.as_str().len()));
        black_box((
            a.liveness().is_some(),
            a.lingering_reason().is_some(),
            a.lease(),
            a.last_change.is_some(),
        ));
    }
    for a in allocations {
        let claim = &a.claim;
        black_box((claim.name.as_str().len(), claim.uid.as_str().len(), claim.bound));
        black_box((claim.lease, claim.labels.len(), claim.ports.len(), claim.gpus.is_some()));
        black_box(a.ports.first().map(|port| port.number));
    }
    for a in allocations {
        black_box(a.claim.ports.first().map(|port| port.ports));
    }
}

/// Collects records into blocks of at least `block_bytes`.
struct Blocks<S> {
    block: Vec<u8>,
    block_bytes: usize,
    sink: S,
}

impl<E, S: FnMut(&[u8]) -> Result<(), E>> Blocks<S> {
    fn new(block_bytes: usize, sink: S) -> Self {
        Blocks { block: Vec::with_capacity(2 * block_bytes), block_bytes, sink }
    }

    fn add(&mut self, records: impl Iterator<Item = Record>) -> Result<(), E> {
        for record in records {
            if self.block.is_empty() {
                self.block.extend(Kind::SnapshotRecord.prefix());
            }
            append(&record, &mut self.block);
            if self.block.len() >= self.block_bytes {
                self.cut()?;
            }
        }
        Ok(())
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

/// Encodes all allocations. Each thread repeatedly takes the next turn from `rest` and encodes it.
/// The calling thread writes the turns in their original order. Without threads, it also does the
/// encoding.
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
            let rest = &rest;
            let took = took.clone();
            let run = move || {
                // This affects only the current thread. If it fails, other work gets slightly less
                // processor time.
                let _ = rustix::process::nice(ENCODERS_NICE);

                // The lock covers both steps, so the writer receives the turns in the order in
                // which they were taken.
                let take = || {
                    let mut rest = rest.lock();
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
                for block in blocks.iter() {
                    sink(block)?;
                }
                if ends_turn {
                    break;
                }
            }
        }

        // Encode the turns that no thread took, for example because no thread could be started.
        loop {
            let turn = next_turn(&mut *rest.lock());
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
    blocks.add(records_of(turn))?;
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

/// Returns the feature level of a table from its first block, even if this build does not support
/// that level.
///
/// # Errors
///
/// [`CodecError::Version`] if the block has another format version, and [`CodecError::Malformed`]
/// if it does not begin with a header.
pub fn decode_feature_level(first_block: &[u8]) -> Result<u32, CodecError> {
    let kind = Kind::SnapshotRecord;
    match decode_part(kind, kind.strip_prefix(first_block)?)? {
        (Record::Header(header), _) => Ok(header.feature_level),
        _ => Err(kind.malformed("the first record is not the header")),
    }
}

/// The feature levels of 0.6.0 and 0.7.0. Raising them changed only the queue, which a restore
/// drops.
const RESTORABLE_LEVELS: Range<u32> = 9..FEATURE_LEVEL_MIN;

/// Decodes the blocks written by [`encode_state`]. They must be passed in the same order.
#[derive(Debug, Default)]
pub struct StateDecoder {
    builder: StateBuilder,
    is_for_restore: bool,
}

impl StateDecoder {
    /// A decoder that also accepts a table of 0.6.0 or 0.7.0, and raises it to the lowest supported
    /// feature level. No log may be applied to the result, because its entries had other rules.
    pub fn for_restore() -> StateDecoder {
        StateDecoder { is_for_restore: true, ..StateDecoder::default() }
    }

    /// Decodes the next block.
    ///
    /// # Errors
    ///
    /// - [`CodecError::Version`] if the block has another format version.
    /// - [`CodecError::FeatureLevel`] or [`CodecError::FeatureLevelTooOld`] if this build does not
    ///   support the feature level of the table.
    /// - [`CodecError::Malformed`] if the block cannot be decoded, or the table rejects a record.
    pub fn block(&mut self, bytes: &[u8]) -> Result<(), CodecError> {
        let kind = Kind::SnapshotRecord;
        let mut rest = kind.strip_prefix(bytes)?;
        while !rest.is_empty() {
            let mut record: Record;
            (record, rest) = decode_part(kind, rest)?;
            if let Record::Header(header) = &mut record {
                header.feature_level = self.supported_level(header.feature_level)?;
            }
            self.builder.add(record).map_err(|why| kind.malformed(why))?;
        }
        Ok(())
    }

    fn supported_level(&self, found: u32) -> Result<u32, CodecError> {
        match found {
            FEATURE_LEVEL_MIN..=FEATURE_LEVEL => Ok(found),
            _ if self.is_for_restore && RESTORABLE_LEVELS.contains(&found) => Ok(FEATURE_LEVEL_MIN),
            ..FEATURE_LEVEL_MIN => Err(CodecError::FeatureLevelTooOld { found }),
            _ => Err(CodecError::FeatureLevel { found, known: FEATURE_LEVEL }),
        }
    }

    /// Returns the table.
    ///
    /// # Errors
    ///
    /// [`CodecError::Malformed`] if records are missing or an invariant is violated.
    pub fn finish(self) -> Result<State, CodecError> {
        self.builder.finish().map_err(|why| Kind::SnapshotRecord.malformed(why))
    }
}

#[cfg(test)]
mod tests {

    use portwarden_table::apply;
    use portwarden_table::make::{Ask as _, ORIGIN, allocate, claim, register, spec};

    use super::*;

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
                    Ok::<_, !>(())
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
