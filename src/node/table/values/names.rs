//! The basic types of the table: names, revisions, tokens, ports and time spans.
//!
//! Each has its own type, which checks its value when it is created. So a request is checked once,
//! when it arrives, and the table cannot contain an invalid value.

use std::fmt;
use std::time::Duration;

use bincode::{BorrowDecode, Encode};
use derive_more::Display;
use smol_str::SmolStr;

use super::collections::SmallMap;
use super::encoding::stored_as;
use super::invalid::Invalid;
use crate::limits::*;

/// Checks that a name has letters, digits and the characters in `inner`, and starts and ends with a
/// letter or digit.
fn check_name(
    field: &str,
    value: &str,
    max_bytes: usize,
    inner: &str,
    may_be_empty: bool,
) -> Result<(), Invalid> {
    let bytes = value.as_bytes();
    let ok = |byte: &u8| byte.is_ascii_alphanumeric() || inner.as_bytes().contains(byte);
    let edge = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let well_formed = bytes.iter().all(ok) && edge(bytes.first()) && edge(bytes.last());
    let fits = bytes.len() <= max_bytes;
    if fits && (well_formed || (may_be_empty && value.is_empty())) {
        return Ok(());
    }

    let low = if may_be_empty { 0 } else { 1 };
    Err(Invalid::new(
        field,
        value,
        format!(
            "{low} to {max_bytes} characters of A-Z a-z 0-9 {}, beginning and ending with a letter \
             or digit",
            inner.chars().map(String::from).collect::<Vec<_>>().join(" ")
        ),
    ))
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $field:literal, $max:expr, $inner:literal, $empty:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
        pub struct $name(SmolStr);

        stored_as!($name, |name| name.as_str(), |text: &str| $name::parse(text));

        impl $name {
            /// Parses a name.
            ///
            /// # Errors
            ///
            /// Fails if the name has a length or a character that this type does not allow, or if
            /// its first or last character is not a letter or digit.
            pub fn parse(value: &str) -> Result<Self, Invalid> {
                check_name($field, value, $max, $inner, $empty)?;
                Ok($name(value.into()))
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// A value that sorts before every name, as the start of a range query.
            #[allow(dead_code)]
            pub(crate) fn lowest() -> Self {
                $name(SmolStr::default())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self.as_str(), f)
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl std::str::FromStr for $name {
            type Err = Invalid;
            fn from_str(value: &str) -> Result<Self, Invalid> {
                Self::parse(value)
            }
        }
    };
}

name_type!(
    /// The name of an instance, which is one running copy of a program. It is unique in the
    /// cluster.
    InstanceName,
    "name",
    NAME_MAX_BYTES,
    "-._:/",
    false
);
name_type!(
    /// The name of a worker, which is one network namespace of one machine.
    WorkerName,
    "worker",
    NAME_MAX_BYTES,
    "-._:/",
    false
);
name_type!(
    /// The name of a range of managed ports on a worker.
    RangeName,
    "range",
    SHORT_NAME_MAX_BYTES,
    "-_",
    false
);
name_type!(
    /// The name that an instance gives to one of its ports. It becomes part of an environment
    /// variable.
    PortName,
    "port name",
    SHORT_NAME_MAX_BYTES,
    "-_",
    false
);
name_type!(
    /// An id that the client chooses for each attempt to start an instance. A retried request has
    /// the same uid, and a competing request for the same name has another one.
    Uid,
    "uid",
    UID_MAX_BYTES,
    "-._:/",
    false
);
name_type!(
    /// The key of a label.
    LabelKey,
    "label key",
    LABEL_KEY_MAX_BYTES,
    "-._/",
    false
);
name_type!(
    /// The value of a label, which may be empty. The name of a model fits, such as
    /// `Qwen/Qwen2.5-0.5B`.
    LabelValue,
    "label value",
    LABEL_VALUE_MAX_BYTES,
    "-._:/",
    true
);

/// The labels of a worker or a claim, in a sorted vector. A B-tree would take 544 bytes for a
/// single label.
pub type Labels = SmallMap<LabelKey, LabelValue>;

/// An estimate of the memory for an item of a list, without its text. Limits depend on it, so it
/// must be the same on all replicas, which `size_of` is not.
pub(super) const ITEM_BYTES: usize = 48;
/// An estimate of the memory for a label without its texts: their reference counts, and its place
/// in the map.
const LABEL_BYTES: usize = 128;

/// An estimate of the memory for these labels.
pub(crate) fn label_bytes(labels: &Labels) -> usize {
    let text = labels.iter().map(|(key, value)| key.as_str().len() + value.as_str().len());
    labels.len() * LABEL_BYTES + text.sum::<usize>()
}

/// Shows a type as its bare number in debug output.
macro_rules! debug_as_number {
    ($name:ident) => {
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

macro_rules! number_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Display)]
        #[derive(Encode, BorrowDecode)]
        pub struct $name(pub u64);

        debug_as_number!($name);
    };
}

/// The highest value of a counter in a valid table. It is half of what the type can hold, so a
/// counter that continues from a loaded table cannot overflow.
pub(crate) const COUNTER_MAX: u64 = u64::MAX / 2;

number_type!(
    /// A version of the table. Each command that changes the table raises it by one, and it never
    /// decreases.
    Revision
);
number_type!(
    /// The fencing token of an allocation: the revision of its grant. It does not change while the
    /// allocation exists.
    Token
);
number_type!(
    /// The id of a lease: the revision at which it was granted.
    LeaseId
);

/// A leader of the cluster. No two leaders have the same term and node.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Display, Encode, BorrowDecode,
)]
#[display("node {node} in term {term}")]
pub struct Leader {
    pub term: u64,
    pub node: u64,
}

/// A time span in milliseconds, or a Unix time in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, BorrowDecode)]
pub struct Millis(pub u64);

/// Shows a span such as `2days 1h 30s`. The table stores this text in the reasons of stops, so it
/// is a part of the digest, and must never change. That is why no library formats it.
impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// The milliseconds of each unit, its name, and its plural. A year has 365.25 days, and a
        /// month 30.44.
        const UNITS: [(u64, &str, &str); 7] = [
            (31_557_600_000, "year", "years"),
            (2_630_016_000, "month", "months"),
            (86_400_000, "day", "days"),
            (3_600_000, "h", "h"),
            (60_000, "m", "m"),
            (1_000, "s", "s"),
            (1, "ms", "ms"),
        ];

        if self.0 == 0 {
            return f.write_str("0s");
        }
        let (mut rest_ms, mut separator) = (self.0, "");
        for (unit_ms, singular, plural) in UNITS {
            let count = rest_ms / unit_ms;
            if count > 0 {
                write!(f, "{separator}{count}{}", if count == 1 { singular } else { plural })?;
                separator = " ";
            }
            rest_ms %= unit_ms;
        }
        Ok(())
    }
}

impl From<Duration> for Millis {
    fn from(span: Duration) -> Millis {
        Millis(span.as_millis().try_into().unwrap_or(u64::MAX))
    }
}

impl Millis {
    /// Checks a time span that a client sent. The limits are the same for all of them.
    ///
    /// # Errors
    ///
    /// Fails if the span is shorter than 1 s or longer than 24 h.
    pub fn span(field: &str, ms: u64) -> Result<Self, Invalid> {
        if (SPAN_MIN_MS..=SPAN_MAX_MS).contains(&ms) {
            return Ok(Millis(ms));
        }
        Err(Invalid::new(field, Millis(ms), "1s to 24h"))
    }

    /// The difference, or 0 if `earlier` is later.
    pub fn since(self, earlier: Millis) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }
}

/// A port number from 1 to 65535. An allocation holds it for both TCP and UDP.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct Port(u16);

debug_as_number!(Port);
stored_as!(Port, |port| port.0, |number: u16| Port::new("port", number.into()));

impl Port {
    /// # Errors
    ///
    /// Fails if the number is 0 or above 65535.
    pub fn new(field: &str, number: u64) -> Result<Self, Invalid> {
        match u16::try_from(number) {
            Ok(number) if number != 0 => Ok(Port(number)),
            _ => Err(Invalid::new(field, number, "1 to 65535")),
        }
    }

    pub fn get(self) -> u16 {
        self.0
    }

    /// This port and the next ones, `count` in total, or fewer if the port numbers end before.
    pub fn run_of(self, count: u32) -> impl Iterator<Item = Port> {
        (self.0..=u16::MAX).map(Port).take(count as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_accepted_up_to_their_length_limit() {
        assert!(InstanceName::parse(&"a".repeat(NAME_MAX_BYTES)).is_ok());
        let error = InstanceName::parse(&"a".repeat(NAME_MAX_BYTES + 1)).unwrap_err();
        assert_eq!(error.field, "name");
        assert!(error.limit.contains("253"), "{error}");
        assert!(error.value.len() < 120, "a long value is cut: {error}");
        assert!(RangeName::parse(&"r".repeat(SHORT_NAME_MAX_BYTES)).is_ok());
        assert!(RangeName::parse(&"r".repeat(SHORT_NAME_MAX_BYTES + 1)).is_err());
    }

    /// Released tables have stored these texts.
    #[test]
    fn spans_keep_their_text() {
        const DAY_MS: u64 = 86_400_000;
        for (ms, text) in [
            (0, "0s"),
            (61_001, "1m 1s 1ms"),
            (DAY_MS, "1day"),
            (30 * DAY_MS + 3_600_000, "30days 1h"),
            (31 * DAY_MS, "1month 13h 26m 24s"),
            (90 * DAY_MS, "2months 29days 2h 52m 48s"),
            (366 * DAY_MS, "1year 18h"),
            (3650 * DAY_MS, "9years 11months 27days 21h 50m 24s"),
        ] {
            assert_eq!(Millis(ms).to_string(), text);
        }
    }

    #[test]
    fn names_with_other_characters_are_refused() {
        for good in ["qwen2.5-0.5b", "a", "team/app:1", "A_b"] {
            assert!(InstanceName::parse(good).is_ok(), "{good}");
        }
        for bad in ["", "-a", "a-", "a b", "ä", "a\n", "a\0b", "/a"] {
            assert!(InstanceName::parse(bad).is_err(), "{bad:?}");
        }
        assert!(LabelValue::parse("").is_ok());
        assert!(LabelKey::parse("").is_err());
    }

    #[test]
    fn port_numbers_are_1_to_65535() {
        assert!(Port::new("port", 1).is_ok());
        assert!(Port::new("port", 65535).is_ok());
        for bad in [0, 65536, u64::MAX] {
            let error = Port::new("port", bad).unwrap_err();
            assert_eq!((error.value, error.limit.as_str()), (bad.to_string(), "1 to 65535"));
        }
    }
}
