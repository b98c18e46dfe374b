//! Optional fields that a stored type gets after its format was released (decision 5).
//!
//! bincode stores fields by position, so an ordinary new field changes the bytes of every value.
//! An *extension* is stored only if it is set, behind a tag. The tag 0 ends the list.
//!
//! # Example
//!
//! A release adds `1 => disk_gib: u64, since 12;` to [`WorkerExtensions`]:
//!
//! ```text
//! disk_gib  bytes   the leader accepts it   an older node
//! None      0       always                  has the same bytes, and so the same digest
//! Some(7)   1 7 0   from feature level 12   fails to decode it, and so never drops the field
//! ```

use std::sync::Arc;

use bincode::error::DecodeError;

use super::names::{InstanceName, Millis, WorkerName};
use crate::levels::{FEATURE_LEVEL_MIN, RANKS_LEVEL, ROLLOUTS_LEVEL, SERVICES_LEVEL};

pub(super) const END_TAG: u8 = 0;

/// Declares a struct of extensions. Each line `TAG => name: Type, since LEVEL;` becomes a field of
/// the type `Option<Type>`. The tags must be 1, 2, 3 and so on.
macro_rules! extensions {
    (
        $(#[$attribute:meta])*
        pub struct $name:ident {
            $($(#[$doc:meta])* $tag:literal => $field:ident: $type:ty, since $level:expr;)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, PartialEq, Eq, Default)]
        pub struct $name {
            $($(#[$doc])* pub $field: Option<$type>,)*
        }

        const _: () = {
            use bincode::de::BorrowDecoder;
            use bincode::enc::Encoder;
            use bincode::error::{DecodeError, EncodeError};
            use bincode::{BorrowDecode, Encode};
            use $crate::values::extensions::{END_TAG, assert_consecutive, unexpected_tag};

            assert_consecutive(&[$($tag),*]);

            impl $name {
                /// The lowest feature level at which all nodes can decode this value.
                pub fn feature_level(&self) -> u32 {
                    $crate::levels::FEATURE_LEVEL_MIN
                        $(.max(if self.$field.is_some() { $level } else { 0 }))*
                }
            }

            impl Encode for $name {
                fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
                    $(if let Some(value) = &self.$field {
                        u8::encode(&$tag, encoder)?;
                        value.encode(encoder)?;
                    })*
                    END_TAG.encode(encoder)
                }
            }

            impl<'de, Context> BorrowDecode<'de, Context> for $name {
                fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(
                    decoder: &mut D,
                ) -> Result<Self, DecodeError> {
                    let tag = u8::borrow_decode(decoder)?;
                    $(let ($field, tag) = if tag == $tag {
                        (Some(BorrowDecode::borrow_decode(decoder)?), u8::borrow_decode(decoder)?)
                    } else {
                        (None, tag)
                    };)*

                    if tag != END_TAG {
                        return Err(unexpected_tag(stringify!($name), tag));
                    }
                    Ok($name { $($field),* })
                }
            }
        };
    };
}
pub(super) use extensions;

extensions! {
    /// The later fields of a [`Claim`](crate::Claim).
    pub struct ClaimExtensions {
        /// Whether an adopted instance is ready for requests. A retry may have another value.
        1 => is_ready: bool, since FEATURE_LEVEL_MIN;
        /// The workers that a claim with the policy `Spread` tries first (`placement/spread.rs`). A
        /// retry may have other ones.
        2 => prefer: Arc<[WorkerName]>, since RANKS_LEVEL;
        /// The server behind whose ranks a placeholder may reserve (`successors.rs`).
        3 => replaces: InstanceName, since RANKS_LEVEL;
    }
}

extensions! {
    /// The later fields of [`RequestOptions`](crate::RequestOptions), and so of a waiting request.
    /// The first three are the stored form of a [`RequestKind`](crate::RequestKind).
    #[derive(Copy)]
    pub struct RequestExtensions {
        1 => is_successor: bool, since SERVICES_LEVEL;
        2 => is_placeholder: bool, since SERVICES_LEVEL;
        3 => is_move: bool, since SERVICES_LEVEL;
        /// The cluster clock until which a placeholder keeps its free place (`successors.rs`).
        4 => turn_ends: Millis, since ROLLOUTS_LEVEL;
        /// The number of ranks of the server that a successor replaces, if it has several.
        5 => replaced_ranks: u32, since RANKS_LEVEL;
    }
}

extensions! {
    /// The later fields of a [`WorkerSpec`](crate::WorkerSpec) and its GPUs. A patch has the same
    /// ones.
    pub struct WorkerExtensions {}
}

extensions! {
    /// The later fields of a [`Quota`](crate::Quota).
    #[derive(Copy)]
    pub struct QuotaExtensions {}
}

pub(super) const fn assert_consecutive(tags: &[u8]) {
    let mut i = 0;
    while i < tags.len() {
        assert!(tags[i] as usize == i + 1, "the tags must be 1, 2, 3 and so on");
        i += 1;
    }
}

pub(super) fn unexpected_tag(name: &str, tag: u8) -> DecodeError {
    DecodeError::OtherString(format!(
        "{name} has the unexpected field {tag}, which a newer build may have written"
    ))
}

#[cfg(test)]
mod tests {
    use bincode::config::standard;
    use bincode::{BorrowDecode, Encode};

    use super::*;

    extensions! {
        pub struct Older {}
    }

    extensions! {
        pub struct Newer {
            1 => disk_gib: u64, since FEATURE_LEVEL_MIN + 1;
            2 => zone: String, since FEATURE_LEVEL_MIN + 2;
        }
    }

    fn encode(value: impl Encode) -> Vec<u8> {
        bincode::encode_to_vec(value, standard()).unwrap()
    }

    fn decode<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
        Ok(bincode::borrow_decode_from_slice(bytes, standard())?.0)
    }

    #[test]
    fn value_without_new_fields_keeps_its_bytes_and_its_level() {
        let bytes = encode(Older {});
        assert_eq!(encode(Newer::default()), bytes);
        assert_eq!(decode::<Newer>(&bytes).unwrap(), Newer::default());
        assert_eq!(Newer::default().feature_level(), Older {}.feature_level());
    }

    #[test]
    fn new_field_needs_its_level_and_is_refused_by_an_older_build() {
        for (disk_gib, zone, bytes, levels_above) in [
            (Some(7), None, vec![1, 7, 0], 1),
            (None, Some("a"), vec![2, 1, b'a', 0], 2),
            (Some(0), Some("a"), vec![1, 0, 2, 1, b'a', 0], 2),
        ] {
            let value = Newer { disk_gib, zone: zone.map(String::from) };
            assert_eq!(encode(&value), bytes);
            assert_eq!(decode::<Newer>(&bytes).unwrap(), value);
            assert_eq!(value.feature_level(), FEATURE_LEVEL_MIN + levels_above);

            let error = decode::<Older>(&bytes).unwrap_err().to_string();
            assert!(error.contains("a newer build"), "{error}");
        }
    }

    #[test]
    fn repeated_unordered_unknown_and_truncated_fields_are_refused() {
        for bytes in [&[1, 7, 1, 7, 0][..], &[2, 0, 1, 7, 0], &[1, 7, 3, 0, 0], &[1, 7]] {
            assert!(decode::<Newer>(bytes).is_err(), "{bytes:?}");
        }
    }
}
