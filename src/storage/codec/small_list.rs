//! A short list that is encoded like a vector, but needs no heap allocation for up to two items.

use std::ops::Deref;

use bincode::de::{BorrowDecode, BorrowDecoder, Decode, Decoder};
use bincode::enc::{Encode, Encoder};
use bincode::error::{DecodeError, EncodeError};
use smallvec::SmallVec;

/// The claims of a command, or the ports, GPUs or labels of a claim. Most have one or two of each.
#[derive(Debug)]
pub struct SmallList<T>(SmallVec<[T; 2]>);

impl<T> FromIterator<T> for SmallList<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        SmallList(items.into_iter().collect())
    }
}

impl<T> IntoIterator for SmallList<T> {
    type Item = T;
    type IntoIter = smallvec::IntoIter<[T; 2]>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<T> Deref for SmallList<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T: Encode> Encode for SmallList<T> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        write_length(self.0.len(), encoder)?;
        self.0.iter().try_for_each(|item| item.encode(encoder))
    }
}

impl<'de, Context, T: BorrowDecode<'de, Context>> BorrowDecode<'de, Context> for SmallList<T> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let length = read_length::<T>(decoder)?;
        let mut items = SmallVec::with_capacity(length);
        for _ in 0..length {
            decoder.unclaim_bytes_read(size_of::<T>());
            items.push(T::borrow_decode(decoder)?);
        }
        Ok(SmallList(items))
    }
}

/// Writes the length of a list in the format that bincode uses for vectors.
pub fn write_length(length: usize, encoder: &mut impl Encoder) -> Result<(), EncodeError> {
    (length as u64).encode(encoder)
}

/// Reads the length of a list, and reserves the memory of its items in the budget of the decoder. A
/// wrong length thus fails at once. Before each item is read, its share must be released again, because
/// the item reserves its own memory.
pub fn read_length<T>(decoder: &mut impl Decoder) -> Result<usize, DecodeError> {
    let length = u64::decode(decoder)?;
    let length = usize::try_from(length).map_err(|_| DecodeError::OutsideUsizeRange(length))?;
    decoder.claim_container_read::<T>(length)?;
    Ok(length)
}
