//! The packet protector, which encrypts (seals) the outgoing packets of one thread, and
//! authenticates and decrypts (opens) its incoming packets.

mod config;
mod counters;

use std::collections::VecDeque;
use std::ops::Range;

use ahash::RandomState;
use bytes::{Buf, Bytes};
use r2p2::wire::{
    Answered, HEADER_LEN, HEADER_LEN_MAX, Header, KEY_LEN, MAGIC, MessageType, Packet, SEAL_LEN,
};
use r2p2::{Address, guard, mutated, verify};

use crate::attempts::Attempts;
use crate::key::{GateKey, Key, KeyName, Purpose, Secret};
use crate::packet::{
    CHALLENGE, FORWARDABLE, Malformed, Options, PROOF, Seal, Sealed, Traffic, find_key,
    fingerprint, forwarded, inspect, receiver,
};
use crate::salt::{CLOCK_TOLERANCE, SECOND, Salt, WallTime};
use crate::sealer::{Batch, ClientSealer, Sealer};
use crate::tokens::Tokens;
use crate::windows::Windows;

pub use config::{Accepted, Aggregation, ProtectorConfig, SocketRole};
pub use counters::ProtectorCounters;

/// Capacity of the [`Attempts`] table, first for a server and second for a client. The table
/// remembers recent packets that caused costly work, so that replaying them does not cause that
/// work again.
const ATTEMPTS: (usize, usize) = (1024, 32);

/// Encrypts the outgoing packets of one thread, and authenticates and decrypts its incoming
/// packets. See the [contract](crate).
#[derive(Debug)]
pub struct PacketProtector {
    config: ProtectorConfig,
    sockets: Vec<Socket>,
    messages: Option<Sealer>,
    aggregation: Option<Sealer>,
    feedback: Option<Sealer>,
    announcements: Option<Sealer>,
    /// The address of this node's gateway or router, and the last announcement sent to it. An
    /// announcement is a FEEDBACK packet that lists the cluster's members, or registers this node
    /// as a router's backend. The address is `None` if the announcement had several receivers.
    ///
    /// The announcement is kept so that it can be sent again after this node has answered an
    /// authentication challenge.
    announced: Option<(Option<Address>, Bytes)>,
    requests: Option<Sealer>,
    answers: Option<Sealer>,
    clients: Option<ClientSealer>,
    issuer: Option<Tokens>,
    windows: Windows,
    attempts: Attempts,
    challenges: Challenges,
    /// This client's address tokens, by socket: one for IPv4 and one for IPv6, 0 if there is none
    /// yet. A token proves to servers that the client receives packets at its address.
    tokens: Vec<[u64; 2]>,
    /// The last requests of this client, kept for retransmission in case a receiver refuses one
    /// with a challenge.
    recent: VecDeque<Recent>,
    /// Time at which this client last received a challenge, or else sent its first request. With a
    /// challenge, a receiver demands proof that a request is not a replay. Further challenges are
    /// likely soon after this time, so the client then keeps more requests for retransmission.
    unsure_since: Option<WallTime>,
    /// The last destination address and its hash, as computed by [`receiver`], cached for the next
    /// outgoing packet. The hash binds a packet to its destination. One cached address suffices for
    /// a follower, which binds packets only to its leader.
    last_receiver: (Address, u32),
    control: VecDeque<Control>,
    counters: ProtectorCounters,
}

/// When, where and from where a packet has arrived.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    now: WallTime,
    socket: usize,
    from: Address,
}

/// The addresses of a socket, in the compact form used in a packet's authentication data.
#[derive(Debug)]
struct Socket {
    source: u64,
    receivers: Vec<u32>,
    /// Number of processes that receive a datagram sent to this socket's address. It exceeds 1 only
    /// if the address is shared, as with multicast.
    audience: usize,
}

impl Socket {
    fn new(addresses: &[Address]) -> Self {
        let receivers = addresses.iter().copied().map(receiver).collect();
        Self {
            source: addresses.first().copied().map_or(0, fingerprint),
            receivers,
            audience: 1,
        }
    }
}

impl PacketProtector {
    /// Creates a protector.
    pub fn new(config: ProtectorConfig) -> Self {
        let seed = &config.seed;
        let random = |label: &str| u64::from_be_bytes(seed.expand(&[b"salt ", label.as_bytes()]));
        let hash: [u8; 32] = seed.expand(&[b"hash"]);
        let word = |at: usize| u64::from_be_bytes(std::array::from_fn(|i| hash[at * 8 + i]));
        let hash = RandomState::with_seeds(word(0), word(1), word(2), word(3));
        let packets_max = config.salt_packets_max;
        let sealer = |key: Option<&Key>, label| {
            key.map(|key| Sealer::new(key.clone(), random(label), packets_max))
        };
        let clients = |(purpose, sources)| {
            ClientSealer::new(
                purpose,
                sources,
                random("clients"),
                packets_max,
                hash.clone(),
            )
        };
        Self {
            sockets: config
                .sockets
                .iter()
                .map(|socket| Socket::new(&[socket.address]))
                .collect(),
            messages: sealer(config.messages.as_ref(), "messages"),
            aggregation: sealer(
                config
                    .aggregation
                    .as_ref()
                    .map(|aggregation| &aggregation.key),
                "aggregation",
            ),
            feedback: sealer(config.feedback.as_ref(), "feedback"),
            announcements: sealer(config.announcements.as_ref(), "announcements"),
            announced: None,
            requests: sealer(config.requests.as_ref(), "requests"),
            answers: sealer(config.answers.as_ref(), "answers"),
            clients: config.clients.clone().map(clients),
            issuer: config.addresses.as_ref().map(Tokens::new),
            windows: Windows::new(hash.clone(), config.started, config.window_max),
            attempts: Attempts::new(
                hash,
                if config.sockets.is_empty() {
                    ATTEMPTS.1
                } else {
                    ATTEMPTS.0
                },
            ),
            challenges: Challenges::new(seed),
            tokens: Vec::new(),
            recent: VecDeque::new(),
            unsure_since: None,
            last_receiver: (Address::NONE, receiver(Address::NONE)),
            control: VecDeque::new(),
            counters: ProtectorCounters::default(),
            config,
        }
    }

    /// Sets all addresses at which peers reach a socket. The first is the source of its packets.
    pub fn set_addresses(&mut self, socket: usize, addresses: impl AsRef<[Address]>) {
        let (Some(known), new) = (
            self.sockets.get_mut(socket),
            Socket::new(addresses.as_ref()),
        ) else {
            return;
        };
        if known.receivers != new.receivers {
            // Other members have bound the present salt to the old source.
            self.messages
                .iter_mut()
                .chain(&mut self.aggregation)
                .for_each(Sealer::end_salt);
        }
        *known = Socket {
            audience: known.audience,
            ..new
        };
    }

    /// Sets the number of processes in the multicast group of a socket. This limits amplification:
    /// together, these processes answer replayed packets with at most three times the bytes of
    /// those packets.
    pub fn set_audience(&mut self, socket: usize, processes: usize) {
        if let Some(socket) = self.sockets.get_mut(socket) {
            socket.audience = processes;
        }
    }

    /// Sets the new address of the gateway or router, if this client sends to one.
    pub fn set_frontend(&mut self, address: Address) {
        self.config.frontend = self.config.frontend.and(Some(address));
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &ProtectorCounters {
        &self.counters
    }

    /// Returns the number of salts that this protector remembers to detect replays. A salt
    /// identifies one sequence of packets from one sending thread.
    pub fn salts(&self) -> usize {
        self.windows.len()
    }

    /// Returns the encryption state for sending to a peer whose own packets use a key of type
    /// `purpose`. Returns `None` if this process lacks the key, and always for `Request` and
    /// `Feedback`.
    const fn sealer_towards(&mut self, purpose: Purpose) -> Option<&mut Sealer> {
        match purpose {
            Purpose::Members => self.messages.as_mut(),
            Purpose::Aggregation => self.aggregation.as_mut(),
            Purpose::Reply | Purpose::Refusal | Purpose::Roles => self.requests.as_mut(),
            Purpose::Announcement => self.announcements.as_mut(),
            Purpose::Request | Purpose::Feedback => None,
        }
    }

    /// The address of the gateway or router in front of this node. `None` if the node has neither,
    /// or both.
    fn forwarder(&self) -> Option<Address> {
        self.announced.as_ref()?.0
    }

    /// This client's address token for packets from `socket` to `peer`, or 0 if it has none. The
    /// token proves that the client receives packets at its address.
    #[inline(always)]
    fn token(&mut self, socket: usize, peer: Address) -> &mut u64 {
        if self.tokens.len() <= socket {
            self.tokens.resize(socket + 1, [0; 2]);
        }
        &mut self.tokens[socket][usize::from(peer.ip().is_ipv6())]
    }
}

/// Body of a client's first request, which asks for the members of the cluster.
const MEMBERS: &[u8] = b"members";
/// Number of recent request packets that a client keeps, to retransmit them when a receiver refuses
/// them with a challenge.
const RECENT_MAX: usize = 64;
/// Number of recent request packets that a client keeps just after it has started or received an
/// authentication challenge. Receivers are then likely to reject packets with further challenges,
/// and the client resends those packets. A client without a session has no other retransmission, so
/// it would otherwise lose most of its first burst.
const RECENT_AT_FIRST_MAX: usize = 4096;
/// Maximum age of a request that a client retransmits after a receiver has refused it with an
/// authentication challenge. The limit exists because an attacker can provoke such a challenge by
/// replaying an old request.
const RETRANSMITTABLE_FOR: WallTime = 3 * SECOND;

/// A recently sent request, kept for retransmission. A receiver may refuse it until this client has
/// answered a challenge.
#[derive(Clone, Debug)]
struct Recent {
    sealed_as: (Salt, u32),
    sent: WallTime,
    socket: usize,
    to: Address,
    packet: Bytes,
    /// Number of times that the encryption layer itself has retransmitted the request after a
    /// receiver's authentication challenge.
    retransmission: u8,
}

/// A datagram that a driver is about to send.
pub trait Outbound {
    /// Returns the index of the socket that sends the datagram, and its destination.
    fn route(&self) -> (usize, Address);

    /// Returns the UDP payload.
    fn packet(&self) -> &Bytes;

    /// Replaces the datagram's payload by `sealed`, its encrypted and authenticated form.
    fn set_sealed(&mut self, sealed: Bytes);
}

/// Methods that encrypt and authenticate outgoing packets, and choose the key for each kind of
/// packet.
impl PacketProtector {
    /// Seals (encrypts and authenticates) all datagrams, and removes those for which this process
    /// has no key. Adjacent datagrams that share their payload are sealed once and stay equal, so
    /// that the kernel can send them together.
    pub fn seal_all<D: Outbound>(&mut self, batch: Batch, datagrams: &mut Vec<D>) {
        let mut first = 0;
        while let Some(one) = datagrams.get(first) {
            let (socket, to) = one.route();
            let packet = one.packet();
            let others = datagrams[first + 1..].iter();
            let end = first
                + 1
                + others
                    .take_while(|other| std::ptr::eq(&other.packet()[..], &packet[..]))
                    .count();
            let Some(sealed) = self.seal(batch, socket, to, packet, end > first + 1) else {
                datagrams.drain(first..end);
                continue;
            };

            for other in &mut datagrams[first + 1..end] {
                other.set_sealed(sealed.clone());
            }
            datagrams[first].set_sealed(sealed);
            first = end;
        }
    }

    /// Encrypts and authenticates a packet that `socket` will send to `to`. `batch` supplies the
    /// current time and a random part of the nonce. `shared` says that the same packet also goes to
    /// other receivers, which all get the same bytes. Returns `None` if this process has no key for
    /// the packet, which must not be sent then.
    pub fn seal(
        &mut self,
        batch: Batch,
        socket: usize,
        to: Address,
        packet: &Bytes,
        shared: bool,
    ) -> Option<Bytes> {
        let is = |kind: MessageType| packet.get(2).is_some_and(|byte| byte >> 4 == kind as u8);
        let sealed = match find_key(packet) {
            Some((at, KEY_LEN)) => self.seal_reply(batch, to, packet, at),
            // A gateway forwards what others have sealed.
            Some(_) => return Some(packet.clone()),
            None if is(MessageType::RaftMessage) => {
                self.seal_message(batch, socket, to, packet, shared)
            }
            None if is(MessageType::Request) && self.requests.is_some() => {
                self.seal_request(batch, socket, to, packet, shared, 0)
            }
            None if is(MessageType::Feedback) && is_announcement(packet) => {
                self.announced = Some(((!shared).then_some(to), packet.clone()));
                self.seal_announcement(batch)
            }
            None if is(MessageType::Feedback) => self
                .feedback
                .as_mut()
                .and_then(|sealer| sealer.seal(batch, packet, Options::default())),
            None => match &mut self.answers {
                Some(sealer) if is(MessageType::Response) => {
                    sealer.seal(batch, packet, Options::default())
                }
                _ if self.config.permits_plain => return Some(packet.clone()),
                _ => None,
            },
        };
        match sealed {
            Some(_) => self.counters.packets_sealed += 1,
            None => self.counters.packets_unsealable += 1,
        }
        sealed
    }

    fn seal_announcement(&mut self, batch: Batch) -> Option<Bytes> {
        self.announcements
            .as_mut()?
            .seal(batch, &self.announced.as_ref()?.1, Options::default())
    }

    /// Encrypts and authenticates a packet for a client. The header extension at the offset
    /// `key_at` in `packet` has the number of the client key to use.
    fn seal_reply(
        &mut self,
        batch: Batch,
        to: Address,
        packet: &[u8],
        key_at: usize,
    ) -> Option<Bytes> {
        let number = u32::from_be_bytes(*packet.get(key_at + 2..)?.first_chunk()?);
        let token = self
            .issuer
            .as_mut()
            .map_or(0, |issuer| issuer.issue(batch.now, number, to));
        let options = Options {
            token,
            key_at: Some(key_at),
            ..Options::default()
        };
        self.clients.as_mut()?.seal(batch, number, packet, options)
    }

    fn seal_message(
        &mut self,
        batch: Batch,
        socket: usize,
        to: Address,
        packet: &[u8],
        shared: bool,
    ) -> Option<Bytes> {
        let token = self.sockets.get(socket).map_or(0, |socket| socket.source);
        let options = Options {
            token,
            ..self.addressed(to, shared)
        };
        let is_aggregated = self
            .config
            .aggregation
            .as_ref()
            .is_some_and(|rules| (rules.seals)(packet));
        let sealer = if is_aggregated {
            &mut self.aggregation
        } else {
            &mut self.messages
        };
        sealer.as_mut()?.seal(batch, packet, options)
    }

    fn seal_request(
        &mut self,
        batch: Batch,
        socket: usize,
        to: Address,
        packet: &Bytes,
        shared: bool,
        retransmission: u8,
    ) -> Option<Bytes> {
        let token = *self.token(socket, to);
        let options = self.addressed(to, shared);
        let pad = token == 0
            && options.receiver != 0
            && packet.get(usize::from(packet[1])..) == Some(MEMBERS);
        let sealer = self.requests.as_mut()?;
        let sealed = sealer.seal(
            batch,
            packet,
            Options {
                token,
                pad,
                ..options
            },
        )?;
        let is_unsure = batch
            .now
            .abs_diff(*self.unsure_since.get_or_insert(batch.now))
            < RETRANSMITTABLE_FOR;
        while self.recent.len()
            >= if is_unsure {
                RECENT_AT_FIRST_MAX
            } else {
                RECENT_MAX
            }
        {
            self.recent.pop_front();
        }
        let sealed_as = sealer.last();
        let packet = packet.clone();
        self.recent.push_back(Recent {
            sealed_as,
            sent: batch.now,
            socket,
            to,
            packet,
            retransmission,
        });
        Some(sealed)
    }

    /// Returns the options for encrypting and authenticating a packet to `to`. Normally they make
    /// the packet valid only at that receiver. They do not if the packet has several receivers
    /// (`shared`, or a multicast address), or goes to a gateway or router.
    fn addressed(&mut self, to: Address, shared: bool) -> Options {
        if self.config.frontend == Some(to) {
            Options {
                flags: FORWARDABLE,
                ..Options::default()
            }
        } else if shared || to.ip().is_multicast() || mutated!(ReceiverUnnamed) {
            Options::default()
        } else {
            if self.last_receiver.0 != to {
                self.last_receiver = (to, receiver(to));
            }
            Options {
                receiver: self.last_receiver.1,
                ..Options::default()
            }
        }
    }
}

/// Whether a FEEDBACK packet does more than report finished requests, such as naming the members or
/// registering a worker. Only the network thread of a node sends such announcements.
fn is_announcement(packet: &[u8]) -> bool {
    let answered = Packet::new_checked(packet).and_then(|packet| Answered::of(&packet));
    !matches!(
        answered,
        Ok(Some(Answered {
            registers: false,
            leaves: false,
            ..
        }))
    )
}

/// Limit on amplification, as in RFC 9000 §8: the bytes that all receivers together may send to an
/// unvalidated address for each byte received from it.
const AMPLIFICATION_MAX: usize = 3;

/// Counts a refused packet.
fn refuse<T>(counter: &mut u64) -> Option<T> {
    *counter += 1;
    None
}

/// Checks of incoming packets. The cheap checks come first, and a packet's number counts as seen
/// only after all checks have passed. So an invalid copy that an attacker delivers first does not
/// displace the original.
impl PacketProtector {
    /// Authenticates and decrypts, in place, a packet that `socket` has received from `from`.
    /// Returns the range of `packet` that then holds the plain packet, or `None` if the packet must
    /// be ignored. It is safe to call with arbitrary bytes.
    pub fn open(
        &mut self,
        now: WallTime,
        socket: usize,
        from: Address,
        packet: &mut [u8],
    ) -> Option<Range<usize>> {
        let sealed = &match inspect(packet) {
            Ok(Some(sealed)) => sealed,
            Ok(None) if self.config.permits_plain && is_plain_request(packet) => {
                return Some(0..packet.len());
            }
            Ok(None) | Err(Malformed) => {
                return refuse(&mut self.counters.packets_refused_unsealed);
            }
        };
        let arrival = Arrival { now, socket, from };
        let Sealed { seal, name, .. } = sealed;
        self.screen(arrival, sealed)?;
        self.challenges.follow_clock(now);
        self.windows.forget(now);
        let is_at_proved_address =
            self.is_at_proved_address(arrival, sealed) || mutated!(AddressUnproved);
        let may_answer = is_at_proved_address || has_short_reply(sealed, packet);
        let range = self.authenticate(arrival, sealed, may_answer, packet)?;
        let body = &packet[sealed.header_len..range.end];
        if seal.has(CHALLENGE | PROOF) {
            self.answer_challenge(arrival, sealed, body);
            return None;
        }
        let is_permitted = match (name.purpose, &self.config.aggregation) {
            (Purpose::Aggregation, rules) => rules
                .as_ref()
                .is_some_and(|rules| (rules.opens)(&packet[range.clone()])),
            _ => {
                is_at_proved_address
                    || body == MEMBERS
                    || body.is_empty() && sealed.header_len < HEADER_LEN_MAX
            }
        };
        if guard!("seal-message-beyond-key", !is_permitted) {
            return refuse(&mut self.counters.packets_refused_wrong_purpose);
        }
        // The reply may be a recorded one, so only a challenge replaces a token.
        if name.purpose == Purpose::Reply && *self.token(socket, from) == 0 {
            *self.token(socket, from) = seal.token();
        }
        self.counters.packets_opened += 1;
        Some(range)
    }

    /// Makes the checks that need no key: the packet's origin, receiver and type, and the expiry of
    /// its key. Returns `None` if the packet must be ignored.
    fn screen(
        &mut self,
        arrival: Arrival,
        Sealed {
            seal, name, kind, ..
        }: &Sealed,
    ) -> Option<()> {
        if matches!(name.purpose, Purpose::Members | Purpose::Aggregation) {
            // Multicast returns to its sender, and brings an aggregator all messages of the nodes.
            let has_aggregation = self.aggregation.is_some();
            if self
                .sealer_towards(name.purpose)
                .map_or(has_aggregation, |own| own.last().0 == seal.salt())
            {
                return None;
            }
        }
        if name.expiry != 0 && arrival.now / (60 * SECOND) >= u64::from(name.expiry) {
            guard!("seal-key-expired");
            return refuse(&mut self.counters.packets_refused_expired);
        }
        let socket = self.sockets.get(arrival.socket);
        if seal.receiver() != 0
            && !socket.is_some_and(|socket| socket.receivers.contains(&seal.receiver()))
        {
            guard!("seal-other-receiver");
            return refuse(&mut self.counters.packets_refused_other_receiver);
        }
        // The owner of a shared secret could derive a key that names a client.
        let is_personal = matches!(
            name.purpose,
            Purpose::Request | Purpose::Reply | Purpose::Refusal
        );
        if is_personal != name.client.is_some()
            || !seal.has(CHALLENGE | PROOF) && !name.purpose.covers(*kind)
        {
            return refuse(&mut self.counters.packets_refused_wrong_purpose);
        }
        Some(())
    }

    /// Whether the packet needs no address token, or has a valid one for the address that will get
    /// its reply. The token proves that the client receives packets at that address.
    fn is_at_proved_address(
        &mut self,
        Arrival { now, from, .. }: Arrival,
        sealed: &Sealed,
    ) -> bool {
        // A network role answers requests for its status. Those of clients are the business of the
        // nodes.
        let answered = if self.answers.is_some() {
            Purpose::Roles
        } else {
            Purpose::Request
        };
        let needs_token =
            sealed.kind == MessageType::Request as u8 && sealed.name.purpose == answered;
        self.issuer
            .as_mut()
            .filter(|_| needs_token)
            .is_none_or(|issuer| {
                issuer.is_valid(
                    now,
                    sealed.name.number(),
                    sealed.forwarded.unwrap_or(from),
                    sealed.seal.token(),
                )
            })
    }

    /// Checks that `packet` is authentic and not a replay, and decrypts it in place. Returns the
    /// byte range of the decrypted packet, or `None` if it is refused. `may_answer` is false if the
    /// sender's address is unverified and the reply could be long; the packet is then refused.
    fn authenticate(
        &mut self,
        arrival: Arrival,
        sealed: &Sealed,
        may_answer: bool,
        packet: &mut [u8],
    ) -> Option<Range<usize>> {
        let seal = &sealed.seal;
        let from = arrival.from;
        let Some(known) = self.windows.get_mut(&seal.salt_id()) else {
            return self.authenticate_unproved(arrival, sealed, may_answer, packet);
        };
        let is_message = matches!(sealed.name.purpose, Purpose::Members | Purpose::Aggregation);
        if is_message && seal.receiver() == 0 && !seal.has(CHALLENGE | PROOF) {
            if known.source.is_none()
                && seal.token() == fingerprint(from)
                && sealed.passes(known.gate)
            {
                known.source = Some(from);
            }
            if known.source.is_some_and(|source| source != from) {
                guard!("seal-copy-from-other-source");
                return refuse(&mut self.counters.packets_refused_copies);
            }
        }
        // A request may have waited in a router while its client proved itself. A challenge gets it
        // retransmitted.
        let is_overtaken = guard!(
            "seal-forwarded-before-proof",
            sealed.forwarded.is_some() && seal.number() < known.proved_at
        );
        if !is_overtaken && !known.window.is_new(seal.number().into()) {
            guard!("seal-replay");
            return refuse(&mut self.counters.packets_refused_copies);
        }
        if !may_answer || is_overtaken {
            return self.authenticate_unproved(arrival, sealed, false, packet);
        }
        let opened = match &known.traffic {
            Some(traffic) => sealed.open(traffic, packet),
            None => sealed.passes(known.gate).then_some(0..packet.len()),
        };
        let Some(range) = opened else {
            guard!("seal-forged");
            return refuse(&mut self.counters.packets_refused_forged);
        };
        known.window.insert(seal.number().into());
        verify!(
            !known.window.is_new(seal.number().into()),
            "an accepted number is used up"
        );
        Some(range)
    }

    /// Authenticates a packet whose salt (the id of its sender's packet sequence) is unknown, or
    /// whose source address is not validated. Also handles a forwarded request that its client's
    /// proof has overtaken. May refuse the packet, and challenge the sender instead.
    #[cold]
    fn authenticate_unproved(
        &mut self,
        arrival: Arrival,
        sealed: &Sealed,
        may_answer: bool,
        packet: &mut [u8],
    ) -> Option<Range<usize>> {
        let now = arrival.now;
        let Sealed {
            seal, name, kind, ..
        } = sealed;
        let Some((rule, gate)) = self
            .config
            .accepted
            .iter()
            .find_map(|rule| Some((rule, rule.gate(*name)?)))
        else {
            return refuse(&mut self.counters.packets_refused_unknown_key);
        };
        if !sealed.passes(gate) {
            return refuse(&mut self.counters.packets_refused_forged);
        }
        if seal.has(PROOF) && !self.challenges.is_proof(now, seal) {
            guard!("seal-invalid-proof");
            return refuse(&mut self.counters.packets_refused_unproved);
        }
        if name.purpose == Purpose::Feedback && !self.windows.is_plausible(now, seal.salt()) {
            guard!("seal-old-feedback");
            return refuse(&mut self.counters.packets_refused_copies);
        }
        let demands_proof = seal.has(PROOF) || name.purpose.demands_proof(*kind);
        let is_doubtful = demands_proof && !self.windows.is_fresh(now, seal.salt());
        if !may_answer
            || guard!(
                "seal-unproved-salt",
                is_doubtful && !seal.has(CHALLENGE | PROOF)
            )
        {
            // Seals that a gateway invents must not make those of their client look like copies.
            let is_forwarder = self
                .forwarder()
                .is_some_and(|at| at.ip() == arrival.from.ip());
            let source = (is_forwarder, seal.token() == fingerprint(arrival.from));
            let Some(attempt) = self
                .attempts
                .note(sealed, (may_answer && sealed.forwarded.is_none(), source))
            else {
                return refuse(&mut self.counters.packets_refused_copies);
            };
            let audience = self
                .sockets
                .get(arrival.socket)
                .map_or(1, |socket| socket.audience);
            if attempt.affords((audience * CHALLENGE_LEN).div_ceil(AMPLIFICATION_MAX))
                && sealed
                    .forwarded
                    .is_none_or(|client| self.attempts.may_disturb(now, client.ip()))
            {
                self.challenge(arrival, sealed);
            }
            return refuse(&mut self.counters.packets_refused_unproved);
        }
        let id = seal.salt_id();
        let key = self.attempts.key(seal.salt_id());
        if key.as_ref().is_none_or(|(salt, _)| *salt != id) {
            *key = rule
                .root(*name)
                .map(|root| (id, Traffic::new(&root, seal.salt())));
            self.counters.keys_derived += u64::from(key.is_some());
        }
        let opened = key.as_ref().map_or(Some(0..packet.len()), |(_, traffic)| {
            sealed.open(traffic, packet)
        });
        let Some(range) = opened else {
            return refuse(&mut self.counters.packets_refused_forged);
        };
        // The challenge of a process that has not proved itself only causes a proof. After a proof,
        // nothing counts that was sealed before it.
        if !is_doubtful || seal.has(PROOF) {
            if self.windows.insert(
                now,
                sealed,
                || (gate, key.take().map(|(_, traffic)| traffic)),
                is_doubtful,
            ) {
                return Some(range);
            }
            if demands_proof {
                return refuse(&mut self.counters.packets_refused_full);
            }
        }
        self.attempts
            .note(sealed, ())
            .map(|_| range)
            .or_else(|| refuse(&mut self.counters.packets_refused_copies))
    }
}

/// Whether the packet is a request that may be answered although the client has no token that
/// proves its source address. Two requests qualify: opening a session, and asking a single node for
/// the member list. Their replies are not much longer than the requests, so they cause little
/// amplification.
fn has_short_reply(sealed: &Sealed, packet: &[u8]) -> bool {
    let Ok(header) = Packet::new_checked(packet).and_then(|packet| Header::parse(&packet)) else {
        return false;
    };
    let is_short = match header.extensions.session {
        _ if header.extensions.admin => {
            sealed.header_len == HEADER_LEN_MAX && sealed.seal.receiver() != 0
        }
        session => session.is_some_and(|session| session.client == 0),
    };
    is_short && header.first && header.last && sealed.seal.token() == 0
}

/// Whether a packet is a request in the format of the published C implementation, perhaps forwarded
/// by a gateway.
fn is_plain_request(packet: &[u8]) -> bool {
    let header_len = HEADER_LEN + forwarded(packet).map_or(0, |_| r2p2::FORWARDED_LEN);
    let is_plain = packet
        .get(1)
        .is_some_and(|len| *len == 8 || usize::from(*len) == header_len);
    is_plain
        && packet
            .get(2)
            .is_some_and(|kind| kind >> 4 == MessageType::Request as u8)
}

/// Limit on the messages that wait for [`PacketProtector::poll_control`].
const CONTROL_MAX: usize = 1024;
/// Period for which the value in an anti-replay challenge stays the same. The challenged sender may
/// answer with the value of the current period or of the previous one.
const PERIOD: WallTime = 10 * SECOND;
/// Maximum number of times that one request is retransmitted because a receiver has answered it
/// with an authentication challenge. A gateway and a node may each send one challenge, and a client
/// clock that is ahead causes a third.
const RETRANSMISSIONS_MAX: u8 = 3;
/// R2P2 header of authentication challenges and of the responses to them. Its message type is ACK,
/// so a process that does not handle challenges ignores these packets.
const HEADER: [u8; HEADER_LEN] = [
    MAGIC,
    8,
    (MessageType::Ack as u8) << 4 | 1,
    0xc0,
    0,
    0,
    0,
    1,
];
/// Length in bytes of a challenge, which asks the sender of a refused packet to authenticate
/// itself. The body has that packet's salt and number, a value that the answer must echo, and the
/// challenger's time.
const CHALLENGE_LEN: usize = HEADER_LEN + SEAL_LEN + Salt::LEN + 4 + 8 + 8;

/// A packet that the encryption layer sends on its own, such as a challenge or a retransmission. It
/// waits here to be encrypted and sent.
#[derive(Debug)]
struct Control {
    socket: usize,
    to: Address,
    message: Message,
}

#[derive(Debug)]
enum Message {
    /// A challenge that asks the sender of a rejected packet to authenticate itself. The `KeyName`
    /// identifies the key that the packet used, and the `Seal` is the packet's cryptographic
    /// header.
    Challenge(KeyName, Seal),
    /// The response to a receiver's challenge. It proves that this sender is live, and that its
    /// packets are not replayed. Holds the `Purpose` of the challenger's encryption key, and the
    /// challenge value to echo.
    Proof(Purpose, u64),
    /// A request packet to encrypt and send again, and the number of this retransmission.
    Request(Bytes, u8),
    /// A retransmission of this node's last announcement, which tells its gateway or router the
    /// group's members or whether to send it requests.
    Announcement,
}

/// Computes and checks the values that peers must return in response to this process's challenges.
/// It stores none of the values.
#[derive(Debug)]
struct Challenges {
    key: GateKey,
    latest: WallTime,
    /// Number of times that the clock was set back. It is part of each challenge value, so that a
    /// replayed proof does not become valid again.
    setbacks: u64,
}

impl Challenges {
    fn new(seed: &Secret) -> Self {
        Self {
            key: GateKey(seed.expand(&[b"challenges"])),
            latest: 0,
            setbacks: 0,
        }
    }

    fn follow_clock(&mut self, now: WallTime) {
        let is_set_back = guard!("seal-clock-set-back", now + CLOCK_TOLERANCE < self.latest);
        self.setbacks += u64::from(is_set_back);
        self.latest = if is_set_back {
            now
        } else {
            now.max(self.latest)
        };
    }

    fn value(&self, now: WallTime, salt: Salt) -> u64 {
        let mut bytes = [0; 16 + Salt::LEN];
        bytes[..8].copy_from_slice(&(now / PERIOD).to_be_bytes());
        bytes[8..16].copy_from_slice(&self.setbacks.to_be_bytes());
        bytes[16..].copy_from_slice(&salt.0);
        self.key.tag(&bytes)
    }

    fn is_proof(&self, now: WallTime, seal: &Seal) -> bool {
        // A salt from the future would seem to be new to the next process.
        !seal.salt().is_from_the_future(now)
            && [now, now.saturating_sub(PERIOD)]
                .iter()
                .any(|time| self.value(*time, seal.salt()) == seal.token())
    }
}

/// The handshake that protects against replayed packets. The receiver sends a challenge, and the
/// sender echoes the challenge's value. The sender also retransmits the request that was refused
/// meanwhile.
impl PacketProtector {
    /// Returns whether [`Self::poll_control`] has a packet to send: an authentication challenge,
    /// the response to one, or a retransmitted request or announcement.
    pub fn has_control(&self) -> bool {
        !self.control.is_empty()
    }

    /// Returns the next control packet of the encryption layer to send, such as a challenge or the
    /// answer to one. The tuple is the index of the sending socket, the receiver, and the packet.
    pub fn poll_control(&mut self, batch: Batch) -> Option<(usize, Address, Bytes)> {
        loop {
            let Control {
                socket,
                to,
                message,
            } = self.control.pop_front()?;
            let sealed = match message {
                Message::Challenge(name, seal) => self.seal_challenge(batch, to, name, &seal),
                Message::Proof(purpose, token) => {
                    let options = Options {
                        flags: PROOF,
                        token,
                        ..Options::default()
                    };
                    self.sealer_towards(purpose)
                        .and_then(|sealer| sealer.seal(batch, &HEADER, options))
                }
                Message::Announcement => self.seal_announcement(batch),
                Message::Request(packet, retransmission) => {
                    self.seal_request(batch, socket, to, &packet, false, retransmission)
                }
            };
            if let Some(packet) = sealed {
                return Some((socket, to, packet));
            }
        }
    }

    /// Asks the sender of a packet to prove that it is active now, and receives packets at its
    /// address.
    fn challenge(&mut self, Arrival { socket, from, .. }: Arrival, sealed: &Sealed) {
        self.push_control(
            socket,
            sealed.forwarded.unwrap_or(from),
            Message::Challenge(sealed.name, sealed.seal),
        );
    }

    fn seal_challenge(
        &mut self,
        batch: Batch,
        to: Address,
        name: KeyName,
        about: &Seal,
    ) -> Option<Bytes> {
        let number = about.number();
        let value = self.challenges.value(batch.now, about.salt());
        let packet = [
            &HEADER[..],
            &about.salt().0,
            &number.to_be_bytes(),
            &value.to_be_bytes(),
            &batch.now.to_be_bytes(),
        ];
        let packet = packet.concat();
        let token = self
            .issuer
            .as_mut()
            .map_or(0, |issuer| issuer.issue(batch.now, name.number(), to));
        let options = Options {
            flags: CHALLENGE,
            token,
            ..Options::default()
        };
        let sealed = match name.purpose {
            Purpose::Request => self
                .clients
                .as_mut()?
                .seal(batch, name.number(), &packet, options),
            Purpose::Roles => self.answers.as_mut()?.seal(batch, &packet, options),
            purpose => self.sealer_towards(purpose)?.seal(batch, &packet, options),
        };
        self.counters.challenges_sent += 1;
        sealed
    }

    /// Answers a challenge, which a receiver sends to check that this sender's packets are not
    /// replays. Queues a reply that echoes the challenge's value, and resends the packet that the
    /// receiver has rejected: a request or an announcement. Does nothing if `body` is empty,
    /// because the packet is then itself the answer to a challenge.
    fn answer_challenge(&mut self, arrival: Arrival, sealed: &Sealed, body: &[u8]) -> Option<()> {
        let Arrival { socket, from, .. } = arrival;
        let purpose = sealed.name.purpose;
        // The reply is longer than the challenge, so it must not go to a victim.
        if purpose == Purpose::Announcement && self.forwarder().is_some_and(|at| at != from) {
            return None;
        }
        let (salt, mut rest) = body
            .split_first_chunk()
            .map(|(salt, rest)| (Salt(*salt), rest))?;
        let number = rest.try_get_u32().ok()?;
        let value = rest.try_get_u64().ok()?;
        let theirs = rest.try_get_u64().ok()?;
        let refused = self
            .recent
            .iter()
            .rfind(|recent| recent.sealed_as == (salt, number))
            .cloned();
        let sealer = self.sealer_towards(purpose)?;
        if sealer.last().0 == salt {
            sealer.compare_clock(theirs);
            self.counters.challenges_answered += 1;
            self.push_control(socket, from, Message::Proof(purpose, value));
            if purpose == Purpose::Announcement {
                self.push_control(socket, from, Message::Announcement);
            }
        } else if refused.is_none() {
            // It is late, or a recorded one.
            return None;
        }
        if matches!(purpose, Purpose::Reply | Purpose::Roles) {
            *self.token(socket, from) = sealed.seal.token();
        }
        self.unsure_since = Some(arrival.now);
        let is_awaited = |sent: WallTime| arrival.now.abs_diff(sent) < RETRANSMITTABLE_FOR;
        let refused = refused.filter(|refused| {
            refused.retransmission < RETRANSMISSIONS_MAX && is_awaited(refused.sent)
        })?;
        let to = if purpose == Purpose::Refusal {
            self.config.frontend.filter(|to| *to == refused.to)?
        } else {
            from
        };
        self.push_control(
            refused.socket,
            to,
            Message::Request(refused.packet, refused.retransmission + 1),
        );
        Some(())
    }

    fn push_control(&mut self, socket: usize, to: Address, message: Message) {
        if self.control.len() >= CONTROL_MAX {
            self.counters.control_dropped_full += 1;
            return;
        }
        let socket = self
            .config
            .sockets
            .get(socket)
            .map_or(socket, |socket| socket.answers);
        self.control.push_back(Control {
            socket,
            to,
            message,
        });
    }
}
