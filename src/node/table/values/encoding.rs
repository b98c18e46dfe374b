//! The encoding of values that cannot simply derive it (decision 5).
//!
//! A plain value derives bincode's `Encode` and `BorrowDecode`. Its fields and variants are stored
//! by position, so their order is a part of the format. A type with a checking constructor uses
//! `stored_as!` instead.

/// Stores a type as a simpler one, and decodes it through its constructor. So bytes from a disk or
/// a peer cannot create a value that a request could not.
///
/// The first closure returns the stored form. The second one converts it back, and returns
/// `Result<Self, Invalid>`.
macro_rules! stored_as {
    ($name:ty, |$value:ident| $store:expr, |$stored:ident: $form:ty| $restore:expr) => {
        impl bincode::Encode for $name {
            fn encode<E: bincode::enc::Encoder>(
                &self,
                encoder: &mut E,
            ) -> Result<(), bincode::error::EncodeError> {
                let $value = self;
                bincode::Encode::encode(&$store, encoder)
            }
        }

        impl<'de, Context> bincode::BorrowDecode<'de, Context> for $name {
            fn borrow_decode<D: bincode::de::BorrowDecoder<'de, Context = Context>>(
                decoder: &mut D,
            ) -> Result<Self, bincode::error::DecodeError> {
                let $stored: $form = bincode::BorrowDecode::borrow_decode(decoder)?;
                let restored: Result<Self, Invalid> = $restore;
                restored.map_err(|why| bincode::error::DecodeError::OtherString(why.to_string()))
            }
        }
    };
}

pub(crate) use stored_as;
