//! Format versions, and fields that exist only from a later version on.

use std::cell::Cell;

use bincode::de::{BorrowDecode, BorrowDecoder};
use bincode::enc::{Encode, Encoder};
use bincode::error::{DecodeError, EncodeError};

/// The oldest format version. It is below the lowest feature level, because most values still fit into it.
pub const VERSION: u8 = 2;

/// The newest format version. Each feature level has the version with its number.
pub const NEWEST_VERSION: u8 = portwarden_table::FEATURE_LEVEL as u8;

thread_local! {
    /// The version of the value that this thread is encoding or decoding. bincode passes no context to encoders.
    static CURRENT: Cell<u8> = const { Cell::new(VERSION) };
}

/// Runs `code`, which encodes or decodes one value of this version.
pub fn with_version<T>(version: u8, code: impl FnOnce() -> T) -> T {
    CURRENT.set(version);
    code()
}

/// A field that feature level `LEVEL` has added to a released struct or variant.
///
/// Values of older versions have no bytes for the field, and decode to its default. So they can hold only the default:
/// for any other content, encoding fails, and the caller retries with the next version.
#[derive(Debug, PartialEq)]
pub struct Since<const LEVEL: u8, T>(pub T);

impl<const LEVEL: u8, T: Encode + Default + PartialEq> Encode for Since<LEVEL, T> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        const { assert!(VERSION < LEVEL && LEVEL <= NEWEST_VERSION) };
        if CURRENT.get() >= LEVEL {
            self.0.encode(encoder)
        } else if self.0 == T::default() {
            Ok(())
        } else {
            Err(EncodeError::Other("the field needs a newer version"))
        }
    }
}

impl<'de, const LEVEL: u8, Context, T> BorrowDecode<'de, Context> for Since<LEVEL, T>
where
    T: BorrowDecode<'de, Context> + Default,
{
    fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        match CURRENT.get() >= LEVEL {
            true => T::borrow_decode(decoder).map(Since),
            false => Ok(Since(T::default())),
        }
    }
}
