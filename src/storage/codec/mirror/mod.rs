//! The mirror structs, which define the binary format.
//!
//! They are encoded by bincode's standard configuration: little-endian, with variable-length integers,
//! and enum variants by their position. Strings borrow from the encoded or decoded data. For each type
//! of [`portwarden_table`] that is stored, a struct here has the same name. `From` converts into it, and
//! `restore` converts back and checks the values.
//!
//! Fields and variants are never reordered or removed. The rules for new ones are in [`super`].

mod certificates;
mod claim;
mod command;
mod convert;
mod decoder;
mod log;
mod queue;
mod snapshot;
mod worker;

pub use self::command::{Callers, restore_callers};
pub use self::decoder::{PartialState, take_record};
pub use self::log::{Commands, Payload};
pub use self::snapshot::{Record, SnapshotHead, records_after, records_before, records_of};
