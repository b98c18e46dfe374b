//! This crate has no code. Its manifest lets `cargo test` reuse everything that the README's
//! `cargo run --features testing` has compiled.
//!
//! Some dev-dependencies enable further features of crates that the program also uses. For example,
//! fuser enables `mount` in nix, so `cargo test` would compile nix and all crates above it again.
//! The feature `testing` depends on those dev-dependencies. Cargo unifies the features of all
//! default members, but `cargo run` still compiles only the program.
//!
//! `tests/repository/builds.rs` fails if a dependency is missing here.

// Cargo would warn that these dependencies are unused.
#[cfg(feature = "testing")]
use {fail as _, fuser as _, goldenscript as _, proptest as _, todc_utils as _, tokio as _};
