//! Helpers for the conversions between mirror structs and the types of the table.

use portwarden_table::{Invalid, Millis, Port};

/// Defines the mirror of an enum, and the conversions in both directions. A variant can have one value, whose type
/// converts in both directions too.
macro_rules! mirror_enum {
    ($name:ident { $($variant:ident $(($value:ident: $mirror:ty))?),* }) => {
        #[derive(Debug, PartialEq, bincode::Encode, bincode::BorrowDecode)]
        pub enum $name {
            $($variant $(($mirror))?,)*
        }

        impl From<portwarden_table::$name> for $name {
            fn from(value: portwarden_table::$name) -> Self {
                match value {
                    $(portwarden_table::$name::$variant $(($value))? => Self::$variant $(($value.into()))?,)*
                }
            }
        }

        impl From<$name> for portwarden_table::$name {
            fn from(value: $name) -> Self {
                match value {
                    $($name::$variant $(($value))? => Self::$variant $(($value.into()))?,)*
                }
            }
        }
    };
}

pub(super) use mirror_enum;

/// The reason why a decoded value is invalid.
#[derive(Debug)]
pub struct InvalidData(pub String);

impl From<InvalidData> for String {
    fn from(why: InvalidData) -> String {
        why.0
    }
}

impl From<Invalid> for InvalidData {
    fn from(invalid: Invalid) -> InvalidData {
        InvalidData(invalid.to_string())
    }
}

impl From<String> for InvalidData {
    fn from(why: String) -> InvalidData {
        InvalidData(why)
    }
}

/// The result of converting a decoded value.
pub type Checked<T> = Result<T, InvalidData>;

/// Converts all items. The result has no spare capacity, because most of these lists stay in the table
/// for a long time.
pub fn each<T, U>(
    items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
    mut one: impl FnMut(T) -> Checked<U>,
) -> Checked<Vec<U>> {
    let items = items.into_iter();
    let mut all = Vec::with_capacity(items.len());
    for item in items {
        all.push(one(item)?);
    }
    Ok(all)
}

/// Converts the item if there is one.
pub fn optional<T, U>(item: Option<T>, one: impl FnOnce(T) -> Checked<U>) -> Checked<Option<U>> {
    item.map(one).transpose()
}

pub fn ms(time: Option<Millis>) -> Option<u64> {
    time.map(|time| time.0)
}

pub fn port(number: u16) -> Checked<Port> {
    Ok(Port::new("port", u64::from(number))?)
}
