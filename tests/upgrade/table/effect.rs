//! The results of commands, in a form that does not depend on the version of the table.

use std::fmt::{self, Debug, Write};

use bincode::{BorrowDecode, Encode};

/// One part of the result of a command. Messages are left out, because they may change freely.
#[derive(Debug, PartialEq)]
pub enum Effect {
    Outcome {
        kind: String,
        values: Vec<Value>,
    },
    Refusal {
        kind: String,
    },
    Event {
        kind: String,
        value: Option<Value>,
    },
    Revision(u64),
    /// The work of the log entry so far. It decides where a busy entry stops serving the queue, and
    /// which of its commands are refused.
    Work(u64),
}

/// A stored value of either version. Two values are equal if their bytes are.
pub struct Value {
    pub bytes: Vec<u8>,
    original: Box<dyn Debug>,
}

impl Value {
    pub fn new(value: impl Encode + Debug + 'static) -> Value {
        Value { bytes: encode(&value), original: Box::new(value) }
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.bytes == other.bytes
    }
}

impl Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.original.fmt(f)
    }
}

pub fn encode(value: &impl Encode) -> Vec<u8> {
    bincode::encode_to_vec(value, bincode::config::standard()).expect("every value has an encoding")
}

pub fn decode<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> T {
    let (value, length) = bincode::borrow_decode_from_slice(bytes, bincode::config::standard())
        .expect("both versions must decode the values of the baseline");
    assert_eq!(length, bytes.len(), "a value of the baseline was decoded only in part");
    value
}

/// The name of an enum's variant, which a derived `Debug` writes first.
pub fn variant_name(value: &impl Debug) -> String {
    struct FirstWrite(String);

    impl Write for FirstWrite {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0 = text.into();
            Err(fmt::Error)
        }
    }

    // The error skips the fields, which can be as large as a whole worker.
    let mut name = FirstWrite(String::new());
    let _ = write!(name, "{value:?}");
    name.0
}
