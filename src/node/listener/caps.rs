//! The caps on what one caller can use of a node, and the choice between them ([`Caps::of`]).
//!
//! A scheduler, an agent or an operator may serve a whole fleet, so its caps are large. Any user of
//! a machine has an ordinary Unix account, so the caps of an account are small enough that the
//! worst case is their product (decision 32):
//!
//! | an account can fill | with | MiB |
//! |---|---|---|
//! | the heads of requests | 512 connections × 100 streams × 4 KiB | 200 |
//! | the buffers of connections | 512 connections × (64 KiB received + 256 KiB to send) | 160 |
//! | the bodies of requests | (512 + 128 calls, 512 held calls, 512 watches) × 64 KiB | 104 |
//! | unsent responses and events | | 32 |
//!
//! The sum is [`ACCOUNT_WORST_CASE_BYTES`]. A message is larger while it is decoded or built, but
//! the node works on only two messages of an account at a time: one [in its turn](crate::turns),
//! and one on a thread for large responses. The table has its own caps.

use portwarden_identity::Principal;

/// Connections of an account to the socket of one machine. Each `run` has one.
pub const ACCOUNT_CONNECTIONS_MAX: usize = 512;
/// Streams on each of them. Clients assume 100 until they have received the settings of the server
/// (RFC 9113, section 6.5.2).
const ACCOUNT_STREAMS_PER_CONNECTION_MAX: u32 = 100;
/// Concurrent calls of an account: one for each connection. It can also have this many held calls,
/// and this many watches.
const ACCOUNT_CALLS_MAX: usize = 512;
const ACCOUNT_URGENT_CALLS_MAX: usize = 128;
/// Watches on one connection, and also held calls. A third of the streams stays free for renewals
/// and other calls.
const ACCOUNT_WATCHES_PER_CONNECTION_MAX: usize = 32;
const ACCOUNT_LARGE_MAX: usize = 2;
const ACCOUNT_HEADERS_MAX_BYTES: u32 = 4 << 10;
const ACCOUNT_REQUEST_MAX_BYTES: usize = 64 << 10;
/// The results of one batch stop at this size. The client retries the other commands.
pub const ACCOUNT_BATCH_RESPONSE_MAX_BYTES: usize = 1 << 20;
/// Responses, errors and events that the clients of an account have not read yet.
pub const ACCOUNT_UNSENT_MAX_BYTES: usize = 32 << 20;
/// The write buffer of one connection. h2 has no limit for it, and the headers of unread errors let
/// it grow.
pub const ACCOUNT_WRITE_BUFFER_MAX_BYTES: usize = 256 << 10;
/// Unfinished listings. Each keeps an old version of the table in memory.
pub const ACCOUNT_VIEWS_MAX: usize = 4;
/// The rate of bytes: the socket reads this much from an account in a second.
pub const ACCOUNT_SENT_PER_SECOND_MAX_BYTES: u64 = 512 << 10;
/// The rate of writes, in the events that they cause for watchers. A large event counts as several.
pub const ACCOUNT_EVENTS_PER_SECOND_MAX: u64 = 5_000;

/// The bytes that a node holds for an account that has reached all its caps at once.
pub const ACCOUNT_WORST_CASE_BYTES: usize = {
    let heads = (ACCOUNT_STREAMS_PER_CONNECTION_MAX * ACCOUNT_HEADERS_MAX_BYTES) as usize;
    let buffers = ACCOUNT_REQUEST_MAX_BYTES + ACCOUNT_WRITE_BUFFER_MAX_BYTES;
    let Caps { calls, urgent_calls, held_calls, watches, .. } = Caps::ACCOUNT;
    let bodies = (calls + urgent_calls + held_calls + watches) * ACCOUNT_REQUEST_MAX_BYTES;
    ACCOUNT_CONNECTIONS_MAX * (heads + buffers) + bodies + ACCOUNT_UNSENT_MAX_BYTES
};

/// Maximum size of a request, as protobuf or as JSON. The largest valid request has two thirds of
/// this size.
pub const REQUEST_MAX_BYTES: usize = 1 << 20;
const HEADERS_MAX_BYTES: u32 = 16 << 10;
const STREAMS_PER_CONNECTION_MAX: u32 = 1_024;
/// Half of the calls that a node can serve.
const CALLS_PER_CALLER_MAX: usize = 8_192;
const URGENT_CALLS_PER_CALLER_MAX: usize = 2_048;
const HELD_PER_CALLER_MAX: usize = 4_096;
/// Half of the streams of a connection.
const HELD_PER_CONNECTION_MAX: usize = 512;
const WATCHES_PER_CALLER_MAX: usize = 1_024;
const WATCHES_PER_CONNECTION_MAX: usize = 64;
const LARGE_PER_CALLER_MAX: usize = 16;
/// Watches of all accounts of a machine. Each `run` has one.
const WATCHES_PER_MACHINE_MAX: usize = 4_096;

/// The caps of one caller, for all its connections together unless the name says otherwise.
#[derive(Debug, PartialEq, Eq)]
pub struct Caps {
    /// The size of one request. It is also the flow-control window of a connection.
    pub request_bytes: usize,
    /// The size of the headers of one request with HTTP/2.
    pub headers_bytes: u32,
    pub streams_per_connection: u32,
    pub calls: usize,
    /// Additional calls that are urgent, such as releases and renewals.
    pub urgent_calls: usize,
    /// Long polls of `Await`.
    pub held_calls: usize,
    pub held_calls_per_connection: usize,
    /// Watches and other streaming calls.
    pub watches: usize,
    pub watches_per_connection: usize,
    /// Calls with large responses, from the queue until the response is sent.
    pub large_responses: usize,
}

impl Caps {
    pub const ACCOUNT: Caps = Caps {
        request_bytes: ACCOUNT_REQUEST_MAX_BYTES,
        headers_bytes: ACCOUNT_HEADERS_MAX_BYTES,
        streams_per_connection: ACCOUNT_STREAMS_PER_CONNECTION_MAX,
        calls: ACCOUNT_CALLS_MAX,
        urgent_calls: ACCOUNT_URGENT_CALLS_MAX,
        held_calls: ACCOUNT_CALLS_MAX,
        held_calls_per_connection: ACCOUNT_WATCHES_PER_CONNECTION_MAX,
        watches: ACCOUNT_CALLS_MAX,
        watches_per_connection: ACCOUNT_WATCHES_PER_CONNECTION_MAX,
        large_responses: ACCOUNT_LARGE_MAX,
    };

    /// The caps of schedulers, agents and operators, and of each connection without TLS.
    pub const FLEET: Caps = Caps {
        request_bytes: REQUEST_MAX_BYTES,
        headers_bytes: HEADERS_MAX_BYTES,
        streams_per_connection: STREAMS_PER_CONNECTION_MAX,
        calls: CALLS_PER_CALLER_MAX,
        urgent_calls: URGENT_CALLS_PER_CALLER_MAX,
        held_calls: HELD_PER_CALLER_MAX,
        held_calls_per_connection: HELD_PER_CONNECTION_MAX,
        watches: WATCHES_PER_CALLER_MAX,
        watches_per_connection: WATCHES_PER_CONNECTION_MAX,
        large_responses: LARGE_PER_CALLER_MAX,
    };

    /// The caps of all accounts of one machine together, because its root user can create any
    /// number of them.
    pub const MACHINE: Caps = Caps { watches: WATCHES_PER_MACHINE_MAX, ..Caps::FLEET };

    pub fn of(caller: Option<&Principal>) -> &'static Caps {
        match caller {
            Some(caller) if caller.is_limited_to_own() => &Caps::ACCOUNT,
            _ => &Caps::FLEET,
        }
    }
}
