//! A simulated network between hosts, with TCP connections as programs see them.
//!
//! Each segment takes a random time on its link, and segments of one connection arrive in order.
//! Lossy and broken links only delay data, because TCP sends unacknowledged segments again. If a
//! link breaks, its segments arrive after the repair, possibly long after anybody needs them. A
//! connection ends only if a program closes it, or if one side no longer has it:
//!
//! - If a process is killed, its kernel closes all its connections at once.
//! - If a machine loses power, its peers get no notification. When it runs again, it answers old
//!   segments with a reset.
//!
//! No segment arrives in the step in which it was sent. Therefore the hosts do not influence each
//! other within a step, and their order does not matter.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use parking_lot::{Mutex, MutexGuard};
use portwarden_listener::connections::Caller;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

pub type HostId = usize;

/// Maximum number of bytes in flight or unread, in one direction of a connection.
const WINDOW_BYTES: usize = 256 << 10;
/// Maximum size of one segment.
const SEGMENT_BYTES: usize = 64 << 10;
/// A narrow link drops the segments that are larger than this.
const NARROW_BYTES: usize = 1_400;
/// The first retransmission timeout of TCP. It doubles each time.
const RETRANSMIT: Duration = Duration::from_millis(200);
/// Maximum time from the repair of a link until TCP sends a segment again.
const RETRANSMIT_MAX: Duration = Duration::from_secs(2);

/// The quality of one direction of a link.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Quality {
    pub delay_min: Duration,
    pub delay_max: Duration,
    /// The probability that one segment is lost.
    pub loss: f64,
}

impl Default for Quality {
    fn default() -> Self {
        Quality {
            delay_min: Duration::from_micros(200),
            delay_max: Duration::from_millis(2),
            loss: 0.0,
        }
    }
}

/// A fault of the connections that one host opens to another. Those that the other host opens still
/// work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Block {
    /// A firewall drops all their segments.
    All,
    /// A stateful firewall drops new connections, and established ones continue.
    New,
    /// Connections are accepted and requests arrive, but responses do not, as behind a broken
    /// proxy.
    Responses,
}

impl Block {
    fn drops(self, segment: &Segment) -> bool {
        match self {
            Block::All => true,
            Block::New => matches!(segment.payload, Payload::Connect(_)),
            Block::Responses => segment.side == 0 && !matches!(segment.payload, Payload::Accepted),
        }
    }
}

/// The network. Clones refer to the same one.
#[derive(Clone)]
pub struct Net(Arc<Mutex<State>>);

struct State {
    now: Duration,
    rng: StdRng,
    hosts: Vec<Machine>,
    /// The names and addresses of all hosts.
    names: BTreeMap<String, HostId>,
    links: BTreeMap<(HostId, HostId), Link>,
    quality: Quality,
    connections: BTreeMap<u64, [End; 2]>,
    in_flight: BTreeMap<(Duration, u64), Segment>,
    next: u64,
}

/// The network stack of a host.
struct Machine {
    up: bool,
    /// All outgoing data is dropped, because the process has ended and the simulation will kill it
    /// after this step.
    mute: bool,
    listeners: BTreeMap<u16, Listener>,
    /// The identity that servers see for the connections of this machine, in place of a
    /// certificate.
    caller: Caller,
    /// Segments that arrived while the machine was down.
    waiting: Vec<Segment>,
}

/// A listening port, with the connections that the server has not accepted yet.
#[derive(Default)]
struct Listener {
    arrived: VecDeque<u64>,
    waker: Option<Waker>,
}

/// A link in one direction between two hosts.
struct Link {
    quality: Quality,
    cut: bool,
    /// The link drops large segments, as with a wrong MTU.
    is_narrow: bool,
    /// Applies to the connections that the sender of this link has opened.
    block: Option<Block>,
    /// Segments that wait for the repair of the link.
    waiting: Vec<Segment>,
}

impl Link {
    /// Whether the segment cannot pass a narrow link: it is large, or an earlier one of its
    /// connection has not passed.
    fn is_too_narrow_for(&self, segment: &Segment) -> bool {
        let is_large = matches!(&segment.payload, Payload::Data(data) if data.len() > NARROW_BYTES);
        let is_earlier = |other: &Segment| other.connection == segment.connection;
        self.is_narrow && (is_large || self.waiting.iter().any(is_earlier))
    }
}

/// An end of a connection, with the data that arrives there.
struct End {
    host: HostId,
    state: EndState,
    unread: VecDeque<Bytes>,
    /// The number of bytes that are in flight to this side, or unread.
    window_used: usize,
    /// The next segment must not arrive before this time, so that the order is kept.
    next_arrival: Duration,
    /// The other side has closed its sending direction.
    fin: bool,
    /// The task that waits for data, or for the connection.
    reader: Option<Waker>,
    /// The task of the other side that waits for free space in the window.
    writer: Option<Waker>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EndState {
    Connecting,
    Open,
    Refused,
    Reset,
    /// The program has closed the connection or has ended.
    Closed,
}

#[derive(Debug, Clone)]
struct Segment {
    connection: u64,
    /// The side that receives it: 0 connected, 1 accepted.
    side: usize,
    payload: Payload,
}

/// The content of a segment.
#[derive(Debug, Clone)]
enum Payload {
    Connect(u16),
    Accepted,
    Refused,
    Data(Bytes),
    Fin,
    Reset,
}

impl Net {
    pub fn new(seed: u64) -> Net {
        Net(Arc::new(Mutex::new(State {
            now: Duration::ZERO,
            rng: StdRng::seed_from_u64(seed),
            hosts: Vec::new(),
            names: BTreeMap::new(),
            links: BTreeMap::new(),
            quality: Quality::default(),
            connections: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            next: 0,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn add_host(&self, name: &str) -> HostId {
        let mut state = self.state();
        state.hosts.push(Machine {
            up: true,
            mute: false,
            listeners: BTreeMap::new(),
            caller: Caller::Unchecked,
            waiting: Vec::new(),
        });
        let host = state.hosts.len() - 1;
        state.names.insert(name.into(), host);
        host
    }

    /// Gives a host another name or address. A name that belonged to another host now leads to this
    /// one.
    pub fn set_name(&self, name: &str, host: HostId) {
        self.state().names.insert(name.into(), host);
    }

    pub fn set_caller(&self, host: HostId, caller: Caller) {
        self.state().hosts[host].caller = caller;
    }

    /// Delivers all segments that are due.
    pub fn deliver(&self, now: Duration) {
        let mut state = self.state();
        state.now = now;
        while let Some(next) = state.in_flight.first_entry()
            && next.key().0 <= now
        {
            let segment = next.remove();
            state.arrive(segment);
        }
    }

    /// Sets the quality of all links without their own.
    pub fn set_default_quality(&self, quality: Quality) {
        self.state().quality = quality;
    }

    pub fn set_quality(&self, from: HostId, to: HostId, quality: Quality) {
        self.state().link(from, to).quality = quality;
    }

    /// Cuts one direction of a link.
    pub fn cut(&self, from: HostId, to: HostId) {
        self.state().link(from, to).cut = true;
    }

    /// Repairs one direction of a link, and sends the waiting segments again.
    pub fn mend(&self, from: HostId, to: HostId) {
        let mut state = self.state();
        let link = state.link(from, to);
        link.cut = false;
        let waiting = std::mem::take(&mut link.waiting);
        state.send_again(waiting);
    }

    /// Lets one direction of a link drop large segments, or repairs it.
    pub fn set_narrow(&self, from: HostId, to: HostId, is_narrow: bool) {
        let mut state = self.state();
        let link = state.link(from, to);
        link.is_narrow = is_narrow;
        let waiting = std::mem::take(&mut link.waiting);
        state.send_again(waiting);
    }

    /// Sets or removes the block of the connections from `client` to `server`.
    pub fn set_block(&self, client: HostId, server: HostId, block: Option<Block>) {
        let mut state = self.state();
        state.link(client, server).block = block;
        for (from, to) in [(client, server), (server, client)] {
            let waiting = std::mem::take(&mut state.link(from, to).waiting);
            state.send_again(waiting);
        }
    }

    /// Repairs all links, and resets their quality.
    pub fn mend_all(&self) {
        let mut state = self.state();
        let healthy = state.quality;
        let keys: Vec<_> = state.links.keys().copied().collect();
        for key in keys {
            let Some(link) = state.links.get_mut(&key) else { continue };
            link.cut = false;
            link.is_narrow = false;
            link.quality = healthy;
            link.block = None;
            let waiting = std::mem::take(&mut link.waiting);
            state.send_again(waiting);
        }
    }

    /// The hosts with a link that is cut, narrow, blocked, slow or lossy.
    pub fn disturbed(&self) -> BTreeSet<HostId> {
        let state = self.state();
        let is_bad = |link: &Link| {
            link.cut || link.is_narrow || link.block.is_some() || link.quality != state.quality
        };
        let bad = state.links.iter().filter(|(_, link)| is_bad(link));
        bad.flat_map(|((from, to), _)| [*from, *to]).collect()
    }

    /// Closes all connections of a host, because its process has ended.
    pub fn process_ended(&self, host: HostId) {
        let mut state = self.state();
        state.hosts[host].mute = false;
        state.close_all(host, true);
    }

    /// Cuts the power of a host. Its peers get no notification.
    pub fn power_off(&self, host: HostId) {
        let mut state = self.state();
        state.hosts[host].up = false;
        state.hosts[host].mute = false;
        state.close_all(host, false);
    }

    pub fn power_on(&self, host: HostId) {
        let mut state = self.state();
        state.hosts[host].up = true;
        let waiting = std::mem::take(&mut state.hosts[host].waiting);
        state.send_again(waiting);
    }

    /// Drops all outgoing data of a host, until its process has ended.
    pub fn mute(&self, host: HostId) {
        self.state().hosts[host].mute = true;
    }

    /// Listens on a port. The stream of connections never ends.
    pub fn listen(&self, host: HostId, port: u16) -> Incoming {
        self.state().hosts[host].listeners.insert(port, Listener::default());
        Incoming { net: self.clone(), host, port }
    }

    /// Connects to an address of the form `name:port`.
    pub async fn connect(self, from: HostId, to: String) -> io::Result<Socket> {
        let socket = self.begin_to_connect(from, &to)?;
        std::future::poll_fn(|cx| socket.poll_connected(cx)).await?;
        Ok(socket)
    }

    fn begin_to_connect(&self, from: HostId, to: &str) -> io::Result<Socket> {
        let unknown = || io::Error::new(io::ErrorKind::NotFound, format!("{to}: no such host"));
        let (name, port) = to.rsplit_once(':').ok_or_else(unknown)?;
        let port = port.parse().map_err(|_| unknown())?;
        let mut state = self.state();
        let host = *state.names.get(name).ok_or_else(unknown)?;
        state.next += 1;
        let connection = state.next;
        let end = |host, end_state| End {
            host,
            state: end_state,
            unread: VecDeque::new(),
            window_used: 0,
            next_arrival: Duration::ZERO,
            fin: false,
            reader: None,
            writer: None,
        };
        let ends = [end(from, EndState::Connecting), end(host, EndState::Connecting)];
        state.connections.insert(connection, ends);
        state.send(Segment { connection, side: 1, payload: Payload::Connect(port) });
        Ok(Socket { net: self.clone(), connection, side: 0 })
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl State {
    fn link(&mut self, from: HostId, to: HostId) -> &mut Link {
        let quality = self.quality;
        let new =
            || Link { quality, cut: false, is_narrow: false, block: None, waiting: Vec::new() };
        self.links.entry((from, to)).or_insert_with(new)
    }

    /// The sender and the receiver of a segment; `None` if the connection no longer exists.
    fn route(&self, segment: &Segment) -> Option<(HostId, HostId)> {
        let ends = self.connections.get(&segment.connection)?;
        Some((ends[1 - segment.side].host, ends[segment.side].host))
    }

    /// Sends a segment with a random delay. Each loss adds a retransmission timeout.
    fn send(&mut self, segment: Segment) {
        let Some((from, to)) = self.route(&segment) else { return };
        if self.hosts[from].mute {
            return;
        }
        let Quality { delay_min, delay_max, loss } = self.link(from, to).quality;
        let mut delay = self.rng.random_range(delay_min..=delay_max);
        let mut again = RETRANSMIT;
        while loss > 0.0 && self.rng.random_bool(loss) {
            delay += again;
            again *= 2;
        }
        self.schedule(segment, delay);
    }

    /// Sends segments again that waited for a link or a machine. Later segments of the same
    /// connections must wait for them, so these are delayed too.
    fn send_again(&mut self, segments: Vec<Segment>) {
        let way = |segment: &Segment| (segment.connection, segment.side);
        let late: BTreeSet<_> = segments.iter().map(way).collect();
        let behind = self.in_flight.extract_if(.., |_, segment| late.contains(&way(segment)));
        let behind: Vec<Segment> = behind.map(|(_, segment)| segment).collect();
        for segment in segments.into_iter().chain(behind) {
            let delay = self.rng.random_range(Duration::ZERO..RETRANSMIT_MAX);
            self.schedule(segment, delay);
        }
    }

    /// Schedules the arrival of a segment, after all earlier ones of its connection.
    fn schedule(&mut self, segment: Segment, delay: Duration) {
        let at = self.now + delay;
        let Some(ends) = self.connections.get_mut(&segment.connection) else { return };
        let end = &mut ends[segment.side];
        end.next_arrival = end.next_arrival.max(at);
        self.next += 1;
        self.in_flight.insert((end.next_arrival, self.next), segment);
    }

    /// Delivers a segment, or keeps it if it cannot pass the link, or the machine is down.
    fn arrive(&mut self, segment: Segment) {
        let Some((from, to)) = self.route(&segment) else { return };
        let (client, server) = if segment.side == 0 { (to, from) } else { (from, to) };
        let is_blocked = self.link(client, server).block.is_some_and(|block| block.drops(&segment));
        let link = self.link(from, to);
        if link.cut || is_blocked || link.is_too_narrow_for(&segment) {
            link.waiting.push(segment);
            return;
        }
        if !self.hosts[to].up {
            self.hosts[to].waiting.push(segment);
            return;
        }
        let Segment { connection, side, payload } = segment;
        match payload {
            Payload::Connect(port) => self.accept(connection, port),
            payload => self.receive(connection, side, payload),
        }
    }

    /// Accepts a connection if the host listens on the port, and refuses it otherwise.
    fn accept(&mut self, connection: u64, port: u16) {
        let Some(ends) = self.connections.get_mut(&connection) else { return };
        let Some(listener) = self.hosts[ends[1].host].listeners.get_mut(&port) else {
            ends[1].state = EndState::Closed;
            return self.send(Segment { connection, side: 0, payload: Payload::Refused });
        };
        ends[1].state = EndState::Open;
        listener.arrived.push_back(connection);
        wake(&mut listener.waker);
        self.send(Segment { connection, side: 0, payload: Payload::Accepted });
    }

    /// Processes a segment of an existing connection.
    fn receive(&mut self, connection: u64, side: usize, payload: Payload) {
        let Some(ends) = self.connections.get_mut(&connection) else { return };
        let end = &mut ends[side];
        let closed = end.state == EndState::Closed;
        match payload {
            // This side no longer has the connection.
            Payload::Data(_) | Payload::Fin | Payload::Accepted if closed => {
                return self.send(Segment { connection, side: 1 - side, payload: Payload::Reset });
            }
            _ if closed => {}
            Payload::Accepted => end.state = EndState::Open,
            Payload::Refused => end.state = EndState::Refused,
            Payload::Data(bytes) => end.unread.push_back(bytes),
            Payload::Fin => end.fin = true,
            Payload::Reset => end.state = EndState::Reset,
            Payload::Connect(_) => {}
        }
        wake(&mut end.reader);
        if matches!(end.state, EndState::Reset | EndState::Refused) {
            wake(&mut ends[1 - side].writer);
        }
        self.remove_if_closed(connection);
    }

    /// Removes a connection that both sides have closed.
    fn remove_if_closed(&mut self, connection: u64) {
        let over = |end: &End| end.state == EndState::Closed;
        if self.connections.get(&connection).is_some_and(|ends| ends.iter().all(over)) {
            self.connections.remove(&connection);
        }
    }

    /// Closes all connections of a host. With `notify_peers`, its peers get a reset.
    fn close_all(&mut self, host: HostId, notify_peers: bool) {
        self.hosts[host].listeners.clear();
        let of_host = |(id, ends): (&u64, &[End; 2])| {
            let side = ends.iter().position(|end| end.host == host)?;
            (ends[side].state != EndState::Closed).then_some((*id, side))
        };
        let open: Vec<_> = self.connections.iter().filter_map(of_host).collect();
        for (connection, side) in open {
            if let Some(ends) = self.connections.get_mut(&connection) {
                ends[side].state = EndState::Closed;
                (ends[side].reader, ends[1 - side].writer) = (None, None);
                ends[side].unread.clear();
            }
            if notify_peers {
                self.send(Segment { connection, side: 1 - side, payload: Payload::Reset });
            }
            self.remove_if_closed(connection);
        }
    }
}

/// The incoming connections of a listening port.
pub struct Incoming {
    net: Net,
    host: HostId,
    port: u16,
}

impl Stream for Incoming {
    type Item = io::Result<Socket>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.net.state();
        let Some(listener) = state.hosts[self.host].listeners.get_mut(&self.port) else {
            return Poll::Ready(None);
        };
        let Some(connection) = listener.arrived.pop_front() else {
            listener.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(Some(Ok(Socket { net: self.net.clone(), connection, side: 1 })))
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.net.state().hosts[self.host].listeners.remove(&self.port);
    }
}

/// A TCP socket: one side of a connection.
pub struct Socket {
    net: Net,
    connection: u64,
    side: usize,
}

impl Socket {
    fn poll_connected(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.net.state();
        let Some(ends) = state.connections.get_mut(&self.connection) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let end = &mut ends[self.side];
        match end.state {
            EndState::Open => Poll::Ready(Ok(())),
            EndState::Connecting => {
                end.reader = Some(cx.waker().clone());
                Poll::Pending
            }
            EndState::Refused => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
            EndState::Reset | EndState::Closed => {
                Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
            }
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.net.state();
        let Some(ends) = state.connections.get_mut(&self.connection) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let end = &mut ends[self.side];
        if let Some(bytes) = end.unread.front_mut() {
            let taken = bytes.split_to(bytes.len().min(buf.remaining()));
            buf.put_slice(&taken);
            end.window_used -= taken.len();
            if bytes.is_empty() {
                end.unread.pop_front();
            }
            wake(&mut end.writer);
            return Poll::Ready(Ok(()));
        }
        match end.state {
            EndState::Reset | EndState::Refused | EndState::Closed => {
                Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
            }
            EndState::Open | EndState::Connecting if end.fin => Poll::Ready(Ok(())),
            EndState::Open | EndState::Connecting => {
                end.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.net.state();
        let Some(ends) = state.connections.get_mut(&self.connection) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        if ends[self.side].state != EndState::Open {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let peer = &mut ends[1 - self.side];
        let room = WINDOW_BYTES.saturating_sub(peer.window_used);
        if room == 0 {
            peer.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let taken = buf.len().min(room).min(SEGMENT_BYTES);
        peer.window_used += taken;
        let (connection, side) = (self.connection, 1 - self.side);
        let payload = Payload::Data(Bytes::copy_from_slice(&buf[..taken]));
        state.send(Segment { connection, side, payload });
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (connection, side) = (self.connection, 1 - self.side);
        self.net.state().send(Segment { connection, side, payload: Payload::Fin });
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut state = self.net.state();
        let (connection, side) = (self.connection, self.side);
        let Some(ends) = state.connections.get_mut(&connection) else { return };
        if ends[side].state == EndState::Closed {
            return;
        }
        ends[side].state = EndState::Closed;
        ends[side].unread.clear();
        state.send(Segment { connection, side: 1 - side, payload: Payload::Fin });
        state.remove_if_closed(connection);
    }
}

impl Connected for Socket {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        let state = self.net.state();
        let client = state.connections.get(&self.connection).map(|ends| ends[0].host);
        client.map_or(Caller::Anonymous, |host| state.hosts[host].caller.clone())
    }
}
