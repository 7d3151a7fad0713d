//! The guard of one thread: which keys open and seal which packets.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use ahash::RandomState;
use bytes::Bytes;
use r2p2::Address;
use r2p2::wire::{Header, MessageType, Packet};

use crate::WallTime;
use crate::key::{GateKey, Gates, Key, Purpose, Secret, Source};
use crate::packet::{ADDRESSED, CONTROL, Malformed, Salt, Sealed, Traffic, find_key, forwarded, inspect};
use crate::sealer::{ClientSealer, Options, Sealer};
use crate::windows::Windows;

/// Age up to which an unknown salt is accepted without a proof.
pub(crate) const FRESH_FOR: Duration = Duration::from_secs(35);
/// Difference between two clocks that has no effect.
pub(crate) const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);
/// Maximum number of challenges per second, because each costs the derivation of a key.
const CHALLENGES_PER_S: u32 = 10_000;
/// Maximum number of packets that a client repeats when a node demands a proof.
const RECENT_MAX: usize = 64;
/// Time for which a challenge can be returned. A challenge of the period before is valid too.
const CHALLENGE_PERIOD: WallTime = 10_000_000;
/// Time for which an address token is valid. A token of the period before is valid too.
const TOKEN_PERIOD: WallTime = 86_400_000_000;
/// Least length of a question for the members without a token: an answer of three times the length
/// has room for nine members.
const PADDED_LEN: usize = 255;

/// Rule for packets under the keys of a secret, or under one key.
#[derive(Clone, Debug)]
pub enum Accepted {
    /// Opens packets under the keys of this purpose and epoch.
    Of(Purpose, u8, Source),
    /// Opens packets under this key.
    Key(Box<Key>),
    /// Passes packets on without opening them, if their senders own keys of this purpose and epoch.
    /// Gateways and routers forward requests that only nodes can read.
    Unopened(Purpose, u8, Gates),
}

/// A socket of the guarded thread.
#[derive(Clone, Copy, Debug)]
pub struct SocketRole {
    /// The address to which peers send if they mean this receiver alone.
    pub address: Address,
    /// Index of the socket that sends the guard's own messages to the senders.
    pub answers: usize,
}

/// Configuration of a [`Guard`].
#[derive(Clone, Debug)]
pub struct GuardConfig {
    /// 32 new random bytes.
    pub seed: Secret,
    /// Time at which the thread has started.
    pub started: WallTime,
    /// The sockets, by index. Only a guard that opens requests or messages of members needs them.
    pub sockets: Vec<SocketRole>,
    /// Rules for received packets. Packets that match none are refused.
    pub accepted: Vec<Accepted>,
    /// Key for messages to members.
    pub messages: Option<Key>,
    /// Key for FEEDBACK.
    pub feedback: Option<Key>,
    /// Key for requests.
    pub requests: Option<Key>,
    /// Key for answers whose requests were not sealed with the key of a client.
    pub answers: Option<Key>,
    /// Secrets for packets to clients, by epoch, and the purpose of these packets.
    pub clients: Option<(Purpose, Vec<(u8, Source)>)>,
    /// Secret for address tokens. Only nodes have it.
    pub addresses: Option<Secret>,
    /// Gateway or router to which this client sends. It forwards requests, so they are not for it
    /// alone.
    pub frontend: Option<Address>,
    /// Whether requests without any extension are accepted, and answered, without a seal.
    pub permits_plain: bool,
}

impl GuardConfig {
    /// A guard that neither opens nor seals anything.
    pub const fn new(seed: Secret, started: WallTime) -> Self {
        Self {
            seed,
            started,
            sockets: Vec::new(),
            accepted: Vec::new(),
            messages: None,
            feedback: None,
            requests: None,
            answers: None,
            clients: None,
            addresses: None,
            frontend: None,
            permits_plain: false,
        }
    }
}

r2p2::counters! {
    /// Counters of a guard, in packets unless stated otherwise.
    pub struct GuardCounters;

    /// Packets opened.
    packets_opened,
    /// Packets sealed.
    packets_sealed,
    /// Packets without a seal, or with an incomplete one.
    packets_refused_unsealed,
    /// Packets under a key that this process does not accept.
    packets_refused_unknown_key,
    /// Packets whose sender does not own the key that they name.
    packets_refused_forged,
    /// Copies of packets that were opened before.
    packets_refused_copies,
    /// Packets under an expired key.
    packets_refused_expired,
    /// Packets under a key that is for other packets.
    packets_refused_wrong_purpose,
    /// Packets refused because too many senders were active.
    packets_refused_full,
    /// Packets whose sender has to prove that it is active, or that it receives packets at its
    /// address.
    packets_refused_unproved,
    /// Packets not sent, because this process has no key for them.
    packets_unsealable,
    /// Challenges sent.
    challenges_sent,
    /// Challenges answered.
    challenges_answered,
}

/// Seals and opens the packets of one thread. See the [contract](crate).
#[derive(Debug)]
pub struct Guard {
    sockets: Vec<SocketRole>,
    started: WallTime,
    accepted: Vec<Accepted>,
    messages: Option<Sealer>,
    feedback: Option<Sealer>,
    requests: Option<Sealer>,
    answers: Option<Sealer>,
    clients: Option<ClientSealer>,
    addresses: Option<GateKey>,
    frontend: Option<Address>,
    permits_plain: bool,
    windows: Windows,
    /// Key of the challenges of this process.
    challenges: GateKey,
    /// Start of the present second, and the number of challenges sent in it.
    challenged: (WallTime, u32),
    /// The tokens with which this client proves the address of each socket; 0 without one.
    tokens: Vec<u64>,
    /// The sockets that have received an answer.
    answered: Vec<bool>,
    /// Requests sent before the first answer.
    recent: VecDeque<Recent>,
    control: VecDeque<(usize, Address, Bytes)>,
    counters: GuardCounters,
}

/// A request that a node may refuse until this client has proved itself.
#[derive(Debug)]
struct Recent {
    salt: Salt,
    number: u64,
    socket: usize,
    packet: Bytes,
}

/// Limit on the messages that wait for [`Guard::poll_control`].
const CONTROL_MAX: usize = 1024;

impl Guard {
    /// Creates a guard.
    pub fn new(config: GuardConfig) -> Self {
        let seed = config.seed;
        let random = |label: &str| u64::from_be_bytes(seed.expand(&[b"salt ", label.as_bytes()]));
        let hash: [u8; 32] = seed.expand(&[b"hash"]);
        let word = |at: usize| u64::from_be_bytes(std::array::from_fn(|i| hash[at * 8 + i]));
        let hash = RandomState::with_seeds(word(0), word(1), word(2), word(3));
        let sealer = |key: Option<Key>, label| key.map(|key| Sealer::new(key, random(label)));
        let clients = config.clients;
        Self {
            sockets: config.sockets,
            started: config.started,
            accepted: config.accepted,
            messages: sealer(config.messages, "messages"),
            feedback: sealer(config.feedback, "feedback"),
            requests: sealer(config.requests, "requests"),
            answers: sealer(config.answers, "answers"),
            clients: clients
                .map(|(purpose, sources)| ClientSealer::new(purpose, sources, random("clients"), hash.clone())),
            addresses: config.addresses.map(|secret| GateKey(secret.expand(&[b"addresses"]))),
            frontend: config.frontend,
            permits_plain: config.permits_plain,
            windows: Windows::new(hash),
            challenges: GateKey(seed.expand(&[b"challenges"])),
            challenged: (0, 0),
            tokens: Vec::new(),
            answered: Vec::new(),
            recent: VecDeque::new(),
            control: VecDeque::new(),
            counters: GuardCounters::default(),
        }
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &GuardCounters {
        &self.counters
    }

    /// Returns the number of salts that this guard remembers.
    pub fn salts(&self) -> usize {
        self.windows.len()
    }

    /// Returns the next message of this guard to another: the socket that sends it, its receiver, and
    /// the packet.
    pub fn poll_control(&mut self) -> Option<(usize, Address, Bytes)> {
        self.control.pop_front()
    }
}

/// Opening.
impl Guard {
    /// Opens a packet that `socket` has received, in place. Returns the range that now has the packet
    /// without its seal, or `None` if the packet has to be ignored. Any bytes are safe.
    pub fn open(&mut self, now: WallTime, socket: usize, from: Address, packet: &mut [u8]) -> Option<Range<usize>> {
        let sealed = match inspect(packet) {
            Ok(Some(sealed)) => sealed,
            Ok(None) if self.permits_plain && is_plain_request(packet) => return Some(0..packet.len()),
            Ok(None) | Err(Malformed) => {
                self.counters.packets_refused_unsealed += 1;
                return None;
            }
        };
        let name = sealed.seal.name;
        if name.expiry != 0 && now / 60_000_000 >= u64::from(name.expiry) {
            self.counters.packets_refused_expired += 1;
            return None;
        }
        let id = (name, sealed.seal.salt);
        let receiver = self.sockets.get(socket).map_or(from, |socket| socket.address);
        let (range, body) = if let Some(known) = self.windows.get_mut(&id) {
            if !known.window.is_new(sealed.seal.number) {
                self.counters.packets_refused_copies += 1;
                return None;
            }
            let Some(opened) = sealed.open(&known.traffic, receiver, packet) else {
                self.counters.packets_refused_forged += 1;
                return None;
            };
            known.window.insert(sealed.seal.number);
            opened
        } else {
            match self.open_first(now, socket, from, &sealed, packet)? {
                First::Opened(opened) => opened,
                First::Unopened => return Some(0..packet.len()),
            }
        };
        if sealed.seal.flags & CONTROL != 0 {
            let message = packet[body].to_vec();
            self.handle_control(now, socket, from, &sealed, &message);
            return None;
        }
        if !is_for(name.purpose, packet[range.start + 2] >> 4) {
            self.counters.packets_refused_wrong_purpose += 1;
            return None;
        }
        match name.purpose {
            Purpose::Answer if sealed.seal.token != 0 => {
                self.set_token(socket, sealed.seal.token);
                if !std::mem::replace(&mut self.answered[socket], true) {
                    self.recent.retain(|recent| recent.socket != socket);
                }
            }
            Purpose::Request if !self.may_answer(now, from, &sealed, &packet[range.clone()]) => {
                self.challenge(now, socket, from, &sealed);
                return None;
            }
            _ => {}
        }
        self.counters.packets_opened += 1;
        Some(range)
    }

    /// Opens the first packet of a salt.
    fn open_first(
        &mut self,
        now: WallTime,
        socket: usize,
        from: Address,
        sealed: &Sealed,
        packet: &mut [u8],
    ) -> Option<First> {
        let seal = &sealed.seal;
        let name = seal.name;
        let accepted = self.accepted.iter().find(|accepted| match accepted {
            Accepted::Of(purpose, epoch, _) | Accepted::Unopened(purpose, epoch, _) => {
                (*purpose, *epoch) == (name.purpose, name.epoch)
            }
            Accepted::Key(key) => key.name == name,
        });
        let Some(accepted) = accepted else {
            self.counters.packets_refused_unknown_key += 1;
            return None;
        };
        let gate = match accepted {
            Accepted::Of(.., source) => source.gate(&name.emit()),
            Accepted::Unopened(.., gates) => gates.gate(&name.emit()),
            Accepted::Key(key) => key.gate,
        };
        if !sealed.passes(gate) {
            self.counters.packets_refused_forged += 1;
            return None;
        }
        let key = match accepted {
            Accepted::Unopened(..) => return Some(First::Unopened),
            _ if seal.flags & CONTROL == 0 && name.purpose.demands_proof() && !self.is_fresh(now, seal.salt) => {
                self.challenge(now, socket, from, sealed);
                return None;
            }
            Accepted::Of(.., source) => source.key(name),
            Accepted::Key(key) => (**key).clone(),
        };
        let traffic = Traffic::new(&key.root, seal.salt);
        let receiver = self.sockets.get(socket).map_or(from, |socket| socket.address);
        let Some(opened) = sealed.open(&traffic, receiver, packet) else {
            self.counters.packets_refused_forged += 1;
            return None;
        };
        let is_fresh = !name.purpose.demands_proof() || self.is_fresh(now, seal.salt);
        let is_proof = seal.flags & CONTROL != 0 && self.is_proof(now, seal.salt, &packet[opened.1.clone()]);
        if !is_fresh && !is_proof {
            // A challenge of a process that has not proved itself yet. It only causes a proof.
            return Some(First::Opened(opened));
        }
        // After a proof, nothing counts that was sealed before it.
        let is_known = self.windows.insert(now, (name, seal.salt), traffic, seal.number, !is_fresh);
        if !is_known {
            self.counters.packets_refused_full += 1;
            return None;
        }
        Some(First::Opened(opened))
    }

    /// Whether a salt must have been created after the start of this process, and not long ago.
    fn is_fresh(&self, now: WallTime, salt: Salt) -> bool {
        let tolerance = CLOCK_TOLERANCE.as_micros() as u64;
        salt.time > self.started + tolerance
            && salt.time <= now + tolerance
            && now.saturating_sub(salt.time) <= FRESH_FOR.as_micros() as u64
    }

    /// Whether an answer to this request cannot be used to flood another address: the client has
    /// proved its address, or the answer is not much longer than the request.
    fn may_answer(&self, now: WallTime, from: Address, sealed: &Sealed, packet: &[u8]) -> bool {
        let Some(key) = self.addresses else { return true };
        let client = sealed.forwarded.unwrap_or(from);
        let number = sealed.seal.name.client.map_or(0, |client| client.number);
        let period = now / TOKEN_PERIOD;
        if [period, period.saturating_sub(1)]
            .iter()
            .any(|period| token(key, number, client, *period) == sealed.seal.token)
        {
            return true;
        }
        let Ok(parsed) = Packet::new_checked(packet) else { return false };
        let Ok(header) = Header::parse(&parsed) else { return false };
        let opens_session = header.extensions.session.is_some_and(|session| session.client == 0);
        let asks_for_members = header.extensions.admin && parsed.payload() == b"members";
        header.first && header.last && (opens_session || asks_for_members && sealed.header_len() >= PADDED_LEN)
    }
}

/// Result of the first packet of a salt.
enum First {
    Opened((Range<usize>, Range<usize>)),
    Unopened,
}

/// Messages between guards.
impl Guard {
    /// Asks the sender of a packet to prove that it is active now, and receives packets at its
    /// address.
    fn challenge(&mut self, now: WallTime, socket: usize, from: Address, sealed: &Sealed) {
        self.counters.packets_refused_unproved += 1;
        if now.saturating_sub(self.challenged.0) >= 1_000_000 {
            self.challenged = (now, 0);
        }
        if self.challenged.1 >= CHALLENGES_PER_S || self.control.len() >= CONTROL_MAX {
            return;
        }
        self.challenged.1 += 1;
        let salt = sealed.seal.salt;
        let mut body = vec![CHALLENGE];
        body.extend_from_slice(&self.expected(now / CHALLENGE_PERIOD, salt).to_be_bytes());
        body.extend_from_slice(&salt.emit());
        body.extend_from_slice(&sealed.seal.number.to_be_bytes());
        body.extend_from_slice(&now.to_be_bytes());
        let (to, packet) = (sealed.forwarded.unwrap_or(from), control_packet(&body));
        let options = Options { flags: CONTROL, ..Options::default() };
        let sealed = match sealed.seal.name.client {
            Some(client) => {
                let token = self.addresses.map_or(0, |key| token(key, client.number, to, now / TOKEN_PERIOD));
                let clients = self.clients.as_mut();
                clients.and_then(|clients| clients.seal(now, client.number, &packet, Options { token, ..options }))
            }
            None => self.messages.as_mut().and_then(|messages| messages.seal(now, &packet, options)),
        };
        if let Some(packet) = sealed {
            self.counters.challenges_sent += 1;
            self.push_control(socket, to, packet);
        }
    }

    /// The number that the owner of a salt has to return.
    fn expected(&self, period: u64, salt: Salt) -> u64 {
        let mut bytes = [0; 8 + Salt::LEN];
        bytes[..8].copy_from_slice(&period.to_be_bytes());
        bytes[8..].copy_from_slice(&salt.emit());
        self.challenges.tag(&bytes)
    }

    fn is_proof(&self, now: WallTime, salt: Salt, body: &[u8]) -> bool {
        let Some((&PROOF, returned)) = body.split_first() else { return false };
        let Ok(returned) = returned.try_into().map(u64::from_be_bytes) else { return false };
        let period = now / CHALLENGE_PERIOD;
        // A salt from the future would seem to be new after it was forgotten.
        salt.time <= now + CLOCK_TOLERANCE.as_micros() as u64
            && [period, period.saturating_sub(1)].iter().any(|period| self.expected(*period, salt) == returned)
    }

    fn handle_control(&mut self, now: WallTime, socket: usize, from: Address, sealed: &Sealed, body: &[u8]) {
        let Some((&CHALLENGE, rest)) = body.split_first() else { return };
        let Ok(rest) = <&[u8; 8 + Salt::LEN + 8 + 8]>::try_from(rest) else { return };
        let challenge: [u8; 8] = std::array::from_fn(|i| rest[i]);
        let salt = Salt::parse(std::array::from_fn(|i| rest[8 + i]));
        let number = u64::from_be_bytes(std::array::from_fn(|i| rest[24 + i]));
        let theirs = u64::from_be_bytes(std::array::from_fn(|i| rest[32 + i]));
        let sealer = match sealed.seal.name.purpose {
            Purpose::Members => self.messages.as_mut(),
            Purpose::Answer => self.requests.as_mut(),
            Purpose::Roles | Purpose::Request | Purpose::Refusal => None,
        };
        // A challenge about an earlier salt is late, or an old copy.
        let Some(sealer) = sealer.filter(|sealer| sealer.last().0 == salt) else { return };
        sealer.compare_clock(theirs);
        let proof = control_packet(&[&[PROOF], &challenge[..]].concat());
        let options = Options { flags: CONTROL | ADDRESSED, receiver: Some(from), ..Options::default() };
        if let Some(packet) = sealer.seal(now, &proof, options) {
            self.counters.challenges_answered += 1;
            self.push_control(socket, from, packet);
        }
        if sealed.seal.token != 0 {
            self.set_token(socket, sealed.seal.token);
        }
        let refused = self.recent.iter().find(|recent| (recent.salt, recent.number) == (salt, number));
        if let Some(Recent { socket, packet, .. }) = refused {
            let (socket, packet) = (*socket, packet.clone());
            if let Some(packet) = self.seal_request(now, socket, from, &packet, false) {
                self.push_control(socket, from, packet);
            }
        }
    }

    fn set_token(&mut self, socket: usize, token: u64) {
        if self.tokens.len() <= socket {
            self.tokens.resize(socket + 1, 0);
            self.answered.resize(socket + 1, false);
        }
        self.tokens[socket] = token;
    }

    fn push_control(&mut self, socket: usize, to: Address, packet: Bytes) {
        if self.control.len() < CONTROL_MAX {
            let socket = self.sockets.get(socket).map_or(socket, |socket| socket.answers);
            self.control.push_back((socket, to, packet));
        }
    }
}

/// Sealing.
impl Guard {
    /// Seals a packet that `socket` will send to `to`. With `shared`, the same packet goes to other
    /// receivers too, and all get the same bytes. Returns `None` if this process has no key for the
    /// packet, which must not be sent then.
    pub fn seal(&mut self, now: WallTime, socket: usize, to: Address, packet: &Bytes, shared: bool) -> Option<Bytes> {
        let kind = packet.get(2).map(|kind| kind >> 4);
        let key = find_key(packet);
        let addressed = self.addressed(to, shared);
        let sealed = match key {
            Some((at, r2p2::wire::KEY_LEN)) => {
                let number = packet.get(at + 2..at + 6).and_then(|number| number.try_into().ok());
                let number = number.map(u32::from_be_bytes)?;
                let token = self.addresses.map_or(0, |key| token(key, number, to, now / TOKEN_PERIOD));
                let clients = self.clients.as_mut();
                clients.and_then(|clients| clients.seal(now, number, packet, Options { token, ..Options::default() }))
            }
            // A gateway forwards what others have sealed.
            Some(_) => return Some(packet.clone()),
            None if kind == Some(MessageType::RaftMessage as u8) => {
                self.messages.as_mut().and_then(|sealer| sealer.seal(now, packet, addressed))
            }
            None if kind == Some(MessageType::Feedback as u8) => {
                self.feedback.as_mut().and_then(|sealer| sealer.seal(now, packet, Options::default()))
            }
            None if kind == Some(MessageType::Request as u8) => self.seal_request(now, socket, to, packet, shared),
            None => match &mut self.answers {
                Some(sealer) if kind == Some(MessageType::Response as u8) => {
                    sealer.seal(now, packet, Options::default())
                }
                _ if self.permits_plain => return Some(packet.clone()),
                _ => None,
            },
        };
        match sealed {
            Some(_) => self.counters.packets_sealed += 1,
            None => self.counters.packets_unsealable += 1,
        }
        sealed
    }

    /// Binds a packet to its receiver, if there is only one.
    fn addressed(&self, to: Address, shared: bool) -> Options {
        if shared || to.ip().is_multicast() || self.frontend == Some(to) {
            return Options::default();
        }
        Options { flags: ADDRESSED, receiver: Some(to), ..Options::default() }
    }

    fn seal_request(
        &mut self,
        now: WallTime,
        socket: usize,
        to: Address,
        packet: &Bytes,
        shared: bool,
    ) -> Option<Bytes> {
        let token = self.tokens.get(socket).copied().unwrap_or(0);
        let pad = token == 0 && packet.ends_with(b"members");
        let options = Options { token, pad, ..self.addressed(to, shared) };
        let sealer = self.requests.as_mut()?;
        let sealed = sealer.seal(now, packet, options);
        if !self.answered.get(socket).is_some_and(|answered| *answered) {
            if self.recent.len() >= RECENT_MAX {
                self.recent.pop_front();
            }
            let (salt, number) = sealer.last();
            self.recent.push_back(Recent { salt, number, socket, packet: packet.clone() });
        }
        sealed
    }
}

/// First byte of a challenge: the number to return, the salt and the number of the refused packet,
/// and the time of the receiver.
const CHALLENGE: u8 = 1;
/// First byte of a proof: the returned number.
const PROOF: u8 = 2;

/// Writes a packet for another guard. Its type is ACK, which no other process acts on.
fn control_packet(body: &[u8]) -> Vec<u8> {
    let mut packet = vec![r2p2::wire::MAGIC, 8, (MessageType::Ack as u8) << 4 | 1, 0xc0, 0, 0, 0, 1];
    packet.extend_from_slice(body);
    packet
}

/// The token with which a client proves that it receives packets at its address.
fn token(key: GateKey, client: u32, address: Address, period: u64) -> u64 {
    let mut bytes = [0; 12 + Address::LEN];
    bytes[..4].copy_from_slice(&client.to_be_bytes());
    bytes[12..].copy_from_slice(&address.to_bytes());
    bytes[4..12].copy_from_slice(&period.to_be_bytes());
    // 0 means that there is no token.
    key.tag(&bytes).max(1)
}

/// Whether a packet of this type can be under a key of this purpose.
const fn is_for(purpose: Purpose, kind: u8) -> bool {
    match purpose {
        Purpose::Members => kind == MessageType::RaftMessage as u8,
        Purpose::Roles => {
            kind == MessageType::Request as u8
                || kind == MessageType::Response as u8
                || kind == MessageType::Feedback as u8
        }
        Purpose::Request => kind == MessageType::Request as u8,
        Purpose::Answer => {
            kind == MessageType::Response as u8
                || kind == MessageType::Event as u8
                || kind == MessageType::Ack as u8
                || kind == MessageType::Drop as u8
        }
        Purpose::Refusal => kind == MessageType::Drop as u8,
    }
}

/// Whether a packet is a request in the format of the published C implementation, perhaps forwarded by
/// a gateway.
fn is_plain_request(packet: &[u8]) -> bool {
    let header_len = r2p2::wire::HEADER_LEN + forwarded(packet).map_or(0, |_| r2p2::FORWARDED_LEN);
    let is_plain = packet.get(1).is_some_and(|len| *len == 8 || usize::from(*len) == header_len);
    is_plain && packet.get(2).is_some_and(|kind| kind >> 4 == MessageType::Request as u8)
}
