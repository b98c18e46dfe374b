//! The certificates that a cluster of `portwarden up` issues itself. [`signing`] is the
//! certificate authority, and [`credentials`] keeps the files of this machine valid.

pub(crate) mod credentials;
pub(crate) mod signing;
