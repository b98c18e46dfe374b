//! The seeds and the numbers of rounds of randomised tests.

use rand::SeedableRng as _;
use rand::rngs::StdRng;

/// Reads a number from an environment variable. `None` if it is not set; panics if it is not a
/// number.
pub fn number_from_env(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number")))
}

/// A random generator with the seed in `PORTWARDEN_SEED`, or else with a new one. It prints the
/// command that repeats the test.
pub fn seeded_random() -> StdRng {
    let seed = number_from_env("PORTWARDEN_SEED").unwrap_or_else(rand::random);
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    eprintln!("PORTWARDEN_SEED={seed} cargo test --test slow {test}");
    StdRng::seed_from_u64(seed)
}
