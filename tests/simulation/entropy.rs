//! A simulated clock and simulated random numbers for the whole process.
//!
//! All Rust code gets both from two functions of the C library. `std::time::Instant` and
//! `SystemTime` call `clock_gettime`. The keys of `HashMap`, UUIDs, `rand::rng` and the seeds of
//! tokio's runtimes come from `getrandom`. This module defines both functions, so the linker uses
//! these definitions for all crates in the program.
//!
//! Until [`start_simulation`] is called they pass each call on to the kernel. Afterwards the clock
//! shows the simulated time, and the random bytes come from a generator with the seed of the run.
//! This requires that the process has one thread and executes one run.
//!
//! The names of simulated hosts must not reach the resolver of the machine, so `getaddrinfo` is
//! replaced too.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use libc::{addrinfo, c_char, c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};

static SIMULATED: AtomicBool = AtomicBool::new(false);
static NOW: AtomicU64 = AtomicU64::new(0);
static RANDOM: AtomicU64 = AtomicU64::new(0);

/// The wall clock at the start of a run, in seconds since 1970.
const WALL_BEGINS: i64 = 1_700_000_000;
/// The monotonic clock at the start of a run, in seconds. It is far from zero, as on a machine that
/// has been up for a while.
const MONOTONIC_BEGINS: i64 = 100_000;
const NANOS: u64 = 1_000_000_000;

thread_local! {
    /// The error of the wall clock of the current host, in seconds.
    static WALL_SKEW: Cell<i64> = const { Cell::new(0) };
}

/// Replaces the clock and the random numbers of this process from now on.
pub fn start_simulation(seed: u64) {
    RANDOM.store(seed, Ordering::Relaxed);
    SIMULATED.store(true, Ordering::Relaxed);
}

/// Sets the simulated time since the start of the run.
pub fn set_now(now: Duration) {
    NOW.store(now.as_nanos() as u64, Ordering::Relaxed);
}

pub fn simulated_now() -> Duration {
    Duration::from_nanos(NOW.load(Ordering::Relaxed))
}

pub fn set_wall_skew(seconds: i64) {
    WALL_SKEW.set(seconds);
}

/// The next random number, from SplitMix64 (Steele, Lea, Flood: "Fast Splittable Pseudorandom
/// Number Generators", 2014).
fn next_random() -> u64 {
    let state = RANDOM.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
    let mut z = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Replaces `getrandom` of the C library.
///
/// # Safety
///
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    if !SIMULATED.load(Ordering::Relaxed) {
        // SAFETY: the caller guarantees that the buffer is large enough.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as ssize_t };
    }
    // SAFETY: the caller guarantees that the buffer is large enough.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&next_random().to_le_bytes()[..chunk.len()]);
    }
    length as ssize_t
}

/// Replaces `clock_gettime` of the C library. The time is constant within a step, so additional
/// reads of the clock, for example for a log line, change nothing.
///
/// # Safety
///
/// `time` must be valid for the write of one `timespec`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if !SIMULATED.load(Ordering::Relaxed) {
        // SAFETY: the caller guarantees that `time` is valid.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int };
    }
    let now = NOW.load(Ordering::Relaxed);
    let begins = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => WALL_BEGINS + WALL_SKEW.get(),
        _ => MONOTONIC_BEGINS,
    };
    let value = timespec { tv_sec: begins + (now / NANOS) as i64, tv_nsec: (now % NANOS) as i64 };
    // SAFETY: the caller guarantees that `time` is valid.
    unsafe { time.write(value) };
    0
}

/// Replaces `getaddrinfo` of the C library. No name has an address.
#[unsafe(no_mangle)]
pub extern "C" fn getaddrinfo(
    _host: *const c_char,
    _service: *const c_char,
    _hints: *const addrinfo,
    _found: *mut *mut addrinfo,
) -> c_int {
    libc::EAI_NONAME
}

/// The real monotonic clock, even during a simulation.
pub fn real_now() -> Duration {
    real(libc::CLOCK_MONOTONIC)
}

/// The processor time of this process. Unlike elapsed time, it does not depend on the load of the
/// machine.
pub fn processor_time() -> Duration {
    real(libc::CLOCK_PROCESS_CPUTIME_ID)
}

fn real(clock: clockid_t) -> Duration {
    let mut time = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for the write of one `timespec`.
    unsafe { libc::syscall(libc::SYS_clock_gettime, clock, &mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
