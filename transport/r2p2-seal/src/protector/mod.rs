mod config;
mod counters;

use std::collections::VecDeque;
use std::ops::Range;

use ahash::RandomState;
use bytes::{Buf, Bytes};
use r2p2::wire::{
    Answered, ClientKey, HEADER_LEN, HEADER_LEN_MAX, Header, KEY_LEN, MAGIC, MessageType, Packet,
    SEAL_LEN,
};
use r2p2::{Address, guard, mutated, verify};

use crate::attempts::{Attempts, CachedKey};
use crate::key::{GateKey, Key, KeyName, Purpose, Secret};
use crate::packet::{
    CHALLENGE, FORWARDABLE, Malformed, Options, PROOF, Seal, Sealed, TrafficKey,
    find_key_extension, fingerprint, forwarded_client, parse_seal, receiver, session_of,
};
use crate::recipients::Recipients;
use crate::salt::{CLOCK_TOLERANCE, SECOND, Salt, WallTime};
use crate::sealer::{Batch, ClientSealer, PacketId, Sealer};
use crate::tokens::Tokens;
use crate::windows::Windows;

pub use config::{Accepted, Aggregation, ProtectorConfig, SocketRole};
pub use counters::ProtectorCounters;

const SERVER_ATTEMPT_SLOTS: usize = 1024;
const CLIENT_ATTEMPT_SLOTS: usize = 32;

/// Seals one thread's outgoing packets and opens its incoming ones.
#[derive(Debug)]
pub struct PacketProtector {
    config: ProtectorConfig,
    sockets: Vec<Socket>,
    messages: Option<Sealer>,
    aggregation: Option<Sealer>,
    feedback: Option<Sealer>,
    announcements: Option<Sealer>,
    last_announcement: Option<Announcement>,
    requests: Option<Sealer>,
    answers: Option<Sealer>,
    clients: Option<ClientSealer>,
    recipients: Recipients,
    token_issuer: Option<Tokens>,
    windows: Windows,
    attempts: Attempts,
    challenges: Challenges,
    /// A client's IPv4 and IPv6 address tokens per socket, or 0 if it has none yet.
    tokens: Vec<[u64; 2]>,
    recent_requests: VecDeque<RecentRequest>,
    /// When we were last challenged, or else sent our first request. More challenges are likely
    /// soon afterwards.
    last_challenged_at: Option<WallTime>,
    /// One entry suffices for a follower, which only addresses its leader.
    last_receiver: HashedAddress,
    control_queue: VecDeque<Control>,
    counters: ProtectorCounters,
}

#[derive(Debug)]
struct Announcement {
    /// `None` if it had several recipients.
    to: Option<Address>,
    packet: Bytes,
}

#[derive(Debug)]
struct HashedAddress {
    address: Address,
    hash: u32,
}

impl HashedAddress {
    fn new(address: Address) -> Self {
        Self {
            address,
            hash: receiver(address),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Arrival {
    now: WallTime,
    socket: usize,
    from: Address,
}

/// A socket's addresses, hashed as they appear in seals.
#[derive(Debug)]
struct Socket {
    source: u64,
    receivers: Vec<u32>,
    /// Number of processes that share this address, as with multicast.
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
        let salt_seed =
            |label: &str| u64::from_be_bytes(seed.expand(&[b"salt ", label.as_bytes()]));
        let hash_seed: [u8; 32] = seed.expand(&[b"hash"]);
        let word =
            |index: usize| u64::from_be_bytes(std::array::from_fn(|i| hash_seed[index * 8 + i]));
        let hasher = RandomState::with_seeds(word(0), word(1), word(2), word(3));

        let packets_max = config.salt_packets_max;
        let sealer = |key: Option<&Key>, label| {
            key.map(|key| Sealer::new(key.clone(), salt_seed(label), packets_max))
        };
        let client_sealer = |(purpose, sources)| {
            ClientSealer::new(
                purpose,
                sources,
                salt_seed("clients"),
                packets_max,
                hasher.clone(),
            )
        };
        let attempt_slots = if config.sockets.is_empty() {
            CLIENT_ATTEMPT_SLOTS
        } else {
            SERVER_ATTEMPT_SLOTS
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
            last_announcement: None,
            requests: sealer(config.requests.as_ref(), "requests"),
            answers: sealer(config.answers.as_ref(), "answers"),
            clients: config.clients.clone().map(client_sealer),
            recipients: Recipients::default(),
            token_issuer: config.addresses.as_ref().map(Tokens::new),
            windows: Windows::new(hasher, config.started, config.window_max),
            attempts: Attempts::new(&seed.expand(&[b"attempts"]), attempt_slots),
            challenges: Challenges::new(seed),
            tokens: Vec::new(),
            recent_requests: VecDeque::new(),
            last_challenged_at: None,
            last_receiver: HashedAddress::new(Address::NONE),
            control_queue: VecDeque::new(),
            counters: ProtectorCounters::default(),
            config,
        }
    }

    /// Lets this protector seal events for the clients whose requests `receiver` opens on another
    /// thread of the same node.
    #[must_use]
    pub fn sending_for(mut self, receiver: &Self) -> Self {
        self.recipients = receiver.recipients.clone();
        self
    }

    /// Sets the addresses at which peers reach a socket. The first is its source address.
    pub fn set_addresses(&mut self, socket: usize, addresses: impl AsRef<[Address]>) {
        let new = Socket::new(addresses.as_ref());
        let Some(current) = self.sockets.get_mut(socket) else {
            return;
        };

        if current.receivers != new.receivers {
            // Other members have bound the current salt to the old source address.
            for sealer in self.messages.iter_mut().chain(&mut self.aggregation) {
                sealer.retire_salt();
            }
        }
        *current = Socket {
            audience: current.audience,
            ..new
        };
    }

    /// Sets the size of a socket's multicast group, so that the amplification limit applies to the
    /// group as a whole.
    pub fn set_audience(&mut self, socket: usize, processes: usize) {
        if let Some(socket) = self.sockets.get_mut(socket) {
            socket.audience = processes;
        }
    }

    /// Updates the address of this client's gateway or router, if it has one.
    pub fn set_frontend(&mut self, address: Address) {
        if let Some(frontend) = &mut self.config.frontend {
            *frontend = address;
        }
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &ProtectorCounters {
        &self.counters
    }

    /// Returns the number of salts tracked for replay protection.
    pub fn salts(&self) -> usize {
        self.windows.len()
    }

    const fn sealer_towards(&mut self, purpose: Purpose) -> Option<&mut Sealer> {
        match purpose {
            Purpose::Members => self.messages.as_mut(),
            Purpose::Aggregation => self.aggregation.as_mut(),
            Purpose::Reply | Purpose::Refusal | Purpose::Roles => self.requests.as_mut(),
            Purpose::Announcement => self.announcements.as_mut(),
            Purpose::Request | Purpose::Feedback => None,
        }
    }

    /// This node's gateway or router, if it has exactly one.
    fn forwarder(&self) -> Option<Address> {
        self.last_announcement.as_ref()?.to
    }

    #[inline(always)]
    fn token_mut(&mut self, socket: usize, peer: Address) -> &mut u64 {
        if self.tokens.len() <= socket {
            self.tokens.resize(socket + 1, [0; 2]);
        }
        &mut self.tokens[socket][usize::from(peer.ip().is_ipv6())]
    }
}

const MEMBERS_REQUEST: &[u8] = b"members";
const RECENT_MAX: usize = 64;
/// Replaces `RECENT_MAX` while challenges are likely. Sessionless clients don't retransmit, so they
/// would otherwise lose most of their first burst.
const RECENT_BURST_MAX: usize = 4096;
/// Older requests aren't resent, because an attacker can provoke a challenge by replaying one.
const RESEND_MAX_AGE: WallTime = 3 * SECOND;

#[derive(Clone, Debug)]
struct RecentRequest {
    sealed_as: PacketId,
    sent_at: WallTime,
    socket: usize,
    to: Address,
    packet: Bytes,
    retransmission: u8,
}

/// An outgoing datagram.
pub trait Outbound {
    /// Returns the sending socket's index and the destination.
    fn route(&self) -> (usize, Address);

    /// Returns the UDP payload.
    fn packet(&self) -> &Bytes;

    /// Replaces the payload with its sealed form.
    fn set_sealed(&mut self, sealed: Bytes);
}

impl PacketProtector {
    /// Seals `datagrams`, removing those we have no key for.
    ///
    /// Adjacent datagrams that share a payload are sealed once, so that the kernel can still batch
    /// them.
    pub fn seal_all<D: Outbound>(&mut self, batch: Batch, datagrams: &mut Vec<D>) {
        let mut start = 0;
        while let Some(datagram) = datagrams.get(start) {
            let (socket, to) = datagram.route();
            let packet = datagram.packet();
            let copies = datagrams[start + 1..]
                .iter()
                .take_while(|other| std::ptr::eq(&other.packet()[..], &packet[..]))
                .count();
            let end = start + 1 + copies;

            let is_shared = copies > 0;
            let Some(sealed) = self.seal(batch, socket, to, packet, is_shared) else {
                datagrams.drain(start..end);
                continue;
            };

            for copy in &mut datagrams[start + 1..end] {
                copy.set_sealed(sealed.clone());
            }
            datagrams[start].set_sealed(sealed);
            start = end;
        }
    }

    /// Seals a packet from `socket` to `to`. Set `shared` if the same bytes also go to other
    /// receivers.
    ///
    /// Returns `None` if we have no key for the packet, in which case it must not be sent.
    pub fn seal(
        &mut self,
        batch: Batch,
        socket: usize,
        to: Address,
        packet: &Bytes,
        shared: bool,
    ) -> Option<Bytes> {
        let has_type =
            |kind: MessageType| packet.get(2).is_some_and(|byte| byte >> 4 == kind as u8);
        let sealed = match find_key_extension(packet) {
            // A plain *key* extension names the client that a reply is for.
            Some(key) if key.value_len == KEY_LEN => self.seal_reply(batch, to, packet, key.offset),
            // Already sealed, as when a gateway forwards it.
            Some(_) => return Some(packet.clone()),
            None if has_type(MessageType::RaftMessage) => {
                self.seal_message(batch, socket, to, packet, shared)
            }
            None if has_type(MessageType::Request) && self.requests.is_some() => {
                self.seal_request(batch, socket, to, packet, shared, 0)
            }
            None if has_type(MessageType::Feedback) && is_announcement(packet) => {
                self.last_announcement = Some(Announcement {
                    to: if shared { None } else { Some(to) },
                    packet: packet.clone(),
                });
                self.seal_announcement(batch)
            }
            None if has_type(MessageType::Feedback) => self
                .feedback
                .as_mut()
                .and_then(|sealer| sealer.seal(batch, packet, Options::default())),
            None => match &mut self.answers {
                Some(sealer) if has_type(MessageType::Response) => {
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
        let sealer = self.announcements.as_mut()?;
        let announced = self.last_announcement.as_ref()?;
        sealer.seal(batch, &announced.packet, Options::default())
    }

    /// Seals a packet for the client identified by the *key* extension at `key_at`.
    fn seal_reply(
        &mut self,
        batch: Batch,
        to: Address,
        packet: &[u8],
        key_at: usize,
    ) -> Option<Bytes> {
        let [number @ .., _rights, epoch] = *packet.get(key_at + 2..)?.first_chunk::<KEY_LEN>()?;
        let key_number = u64::from_be_bytes(number);
        // The cluster's own key never expires.
        if packet[2] >> 4 == MessageType::Event as u8 && key_number != ClientKey::OWNER {
            let (session, event_number) = session_of(packet)?;
            // A probe holds no event, and makes a client that we don't know show its key.
            let is_probe = event_number == 0;
            // A label marks the answer to a SACK. Its key has just been checked, but by a follower
            // if this node doesn't hear the client.
            let is_requested = || Packet::new_checked(packet).is_ok_and(|it| it.rid() != 0);
            let is_entitled = || (self.recipients).is_entitled(batch.now, key_number, session, to);
            if !is_probe && !is_entitled() && !is_requested() {
                return None;
            }
        }

        let token = self
            .token_issuer
            .as_mut()
            .map_or(0, |issuer| issuer.issue(batch.now, key_number, to));
        let options = Options {
            token,
            key_offset: Some(key_at),
            ..Options::default()
        };
        self.clients
            .as_mut()?
            .seal(batch, (key_number, epoch), packet, options)
    }

    /// Seals a Raft message, with the aggregator's key if its rules say so.
    ///
    /// The token field carries our source address, so that receivers can detect copies sent from
    /// elsewhere.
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
            ..self.addressing_options(to, shared)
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

    /// Seals a request, and keeps it for resending in case it's challenged.
    fn seal_request(
        &mut self,
        batch: Batch,
        socket: usize,
        to: Address,
        packet: &Bytes,
        shared: bool,
        retransmission: u8,
    ) -> Option<Bytes> {
        let token = *self.token_mut(socket, to);
        let options = self.addressing_options(to, shared);
        // Without a token, a request for the member list must be padded to stay within the
        // amplification limit.
        let pad = token == 0
            && options.receiver != 0
            && packet.get(usize::from(packet[1])..) == Some(MEMBERS_REQUEST);

        let options = Options {
            token,
            pad,
            ..options
        };
        let sealer = self.requests.as_mut()?;
        let sealed = sealer.seal(batch, packet, options)?;

        let last_challenged_at = *self.last_challenged_at.get_or_insert(batch.now);
        let are_challenges_likely = batch.now.abs_diff(last_challenged_at) < RESEND_MAX_AGE;
        let recent_max = if are_challenges_likely {
            RECENT_BURST_MAX
        } else {
            RECENT_MAX
        };
        while self.recent_requests.len() >= recent_max {
            self.recent_requests.pop_front();
        }

        let sealed_as = sealer.last_sealed();
        let packet = packet.clone();
        self.recent_requests.push_back(RecentRequest {
            sealed_as,
            sent_at: batch.now,
            socket,
            to,
            packet,
            retransmission,
        });
        Some(sealed)
    }

    /// Binds a packet to the receiver `to`, unless it has several receivers or may be forwarded.
    fn addressing_options(&mut self, to: Address, shared: bool) -> Options {
        if self.config.frontend == Some(to) {
            Options {
                flags: FORWARDABLE,
                ..Options::default()
            }
        } else if shared || to.ip().is_multicast() || mutated!(ReceiverUnnamed) {
            Options::default()
        } else {
            if self.last_receiver.address != to {
                self.last_receiver = HashedAddress::new(to);
            }
            Options {
                receiver: self.last_receiver.hash,
                ..Options::default()
            }
        }
    }
}

/// Whether a FEEDBACK is an announcement, meaning that it does more than report answered requests.
/// Only a node's network thread sends announcements.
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

/// Bytes that all receivers together may send to an unvalidated address per byte received (RFC 9000
/// §8).
const AMPLIFICATION_MAX: usize = 3;

fn refuse<T>(counter: &mut u64) -> Option<T> {
    *counter += 1;
    None
}

// Cheap checks come first. A packet number is only consumed once all checks pass, so that a forged
// copy can't displace the original.
impl PacketProtector {
    /// Authenticates and decrypts a received packet in place. Returns the range of the plaintext
    /// packet, or `None` if it must be ignored.
    pub fn open(
        &mut self,
        now: WallTime,
        socket: usize,
        from: Address,
        packet: &mut [u8],
    ) -> Option<Range<usize>> {
        let sealed = &match parse_seal(packet) {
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
        self.check_without_key(arrival, sealed)?;

        self.challenges.observe_clock(now);
        self.windows.forget_expired(now);
        let is_address_validated =
            self.is_address_validated(arrival, sealed) || mutated!(AddressUnproved);
        let may_answer = is_address_validated || has_short_reply(sealed, packet);
        let range = self.authenticate(arrival, sealed, may_answer, packet)?;
        let body = &packet[sealed.header_len..range.end];

        if seal.has_flag(CHALLENGE | PROOF) {
            self.answer_challenge(arrival, sealed, body);
            return None;
        }

        // The aggregation key is only valid for certain messages. A client without a validated
        // address may only ask for the members, or send an unpadded request without a body.
        let is_permitted = match (name.purpose, &self.config.aggregation) {
            (Purpose::Aggregation, rules) => rules
                .as_ref()
                .is_some_and(|rules| (rules.opens)(&packet[range.clone()])),
            _ => {
                is_address_validated
                    || body == MEMBERS_REQUEST
                    || (body.is_empty() && sealed.header_len < HEADER_LEN_MAX)
            }
        };
        if guard!("seal-message-beyond-key", !is_permitted) {
            return refuse(&mut self.counters.packets_refused_wrong_purpose);
        }

        // A reply could be a replay, so only a challenge may replace an existing token.
        if name.purpose == Purpose::Reply && *self.token_mut(socket, from) == 0 {
            *self.token_mut(socket, from) = seal.token();
        }

        if name.number > ClientKey::OWNER
            && matches!(self.config.clients, Some((Purpose::Reply, _)))
            && let Some((session, _)) = session_of(&packet[range.clone()])
        {
            let client = sealed.forwarded.unwrap_or(from);
            self.recipients.record(*name, session, client);
        }

        self.counters.packets_opened += 1;
        Some(range)
    }

    /// Runs the checks that need no key: the packet's origin, expiry, receiver and purpose.
    ///
    /// Returns `None` if the packet must be ignored.
    fn check_without_key(
        &mut self,
        arrival: Arrival,
        Sealed {
            seal, name, kind, ..
        }: &Sealed,
    ) -> Option<()> {
        if matches!(name.purpose, Purpose::Members | Purpose::Aggregation) {
            // Multicast loops our own packets back, and delivers all node traffic to the
            // aggregator.
            let has_aggregation = self.aggregation.is_some();
            let is_ignored = match self.sealer_towards(name.purpose) {
                Some(sealer) => sealer.last_sealed().salt == seal.salt(),
                None => has_aggregation,
            };
            if is_ignored {
                return None;
            }
        }

        if arrival.now >= name.expires_at() {
            guard!("seal-key-expired");
            return refuse(&mut self.counters.packets_refused_expired);
        }

        let socket = self.sockets.get(arrival.socket);
        if seal.receiver_hash() != 0
            && !socket.is_some_and(|socket| socket.receivers.contains(&seal.receiver_hash()))
        {
            guard!("seal-other-receiver");
            return refuse(&mut self.counters.packets_refused_other_receiver);
        }

        // Only client purposes may name a client. Otherwise the holder of a shared secret could
        // derive a key that impersonates one.
        let is_client_purpose = matches!(
            name.purpose,
            Purpose::Request | Purpose::Reply | Purpose::Refusal
        );
        if is_client_purpose != name.has_client()
            || (!seal.has_flag(CHALLENGE | PROOF) && !name.purpose.covers(*kind))
        {
            return refuse(&mut self.counters.packets_refused_wrong_purpose);
        }
        Some(())
    }

    /// Also true if the packet needs no address token.
    fn is_address_validated(
        &mut self,
        Arrival { now, from, .. }: Arrival,
        sealed: &Sealed,
    ) -> bool {
        // Network roles only answer status requests, and leave client requests to the nodes.
        let served_purpose = if self.answers.is_some() {
            Purpose::Roles
        } else {
            Purpose::Request
        };
        let needs_token =
            sealed.kind == MessageType::Request as u8 && sealed.name.purpose == served_purpose;
        if !needs_token {
            return true;
        }
        let Some(issuer) = &mut self.token_issuer else {
            return true;
        };

        let reply_to = sealed.forwarded.unwrap_or(from);
        issuer.is_valid(now, sealed.name.number, reply_to, sealed.seal.token())
    }

    /// Rejects forgeries and replays, and decrypts `packet`.
    ///
    /// `may_answer` is false if the reply could be used for amplification.
    fn authenticate(
        &mut self,
        arrival: Arrival,
        sealed: &Sealed,
        may_answer: bool,
        packet: &mut [u8],
    ) -> Option<Range<usize>> {
        let seal = &sealed.seal;
        let from = arrival.from;
        let Some(stream) = self.windows.get_mut(&seal.salt_id()) else {
            return self.authenticate_unproved(arrival, sealed, may_answer, packet);
        };

        // A member message that names no receiver is bound to its source address instead. Learn
        // that address from the first seal that confirms it.
        let is_member_message =
            matches!(sealed.name.purpose, Purpose::Members | Purpose::Aggregation);
        if is_member_message && seal.receiver_hash() == 0 && !seal.has_flag(CHALLENGE | PROOF) {
            if stream.source.is_none()
                && seal.token() == fingerprint(from)
                && sealed.has_valid_gate_tag(stream.gate)
            {
                stream.source = Some(from);
            }
            if stream.source.is_some_and(|source| source != from) {
                guard!("seal-copy-from-other-source");
                return refuse(&mut self.counters.packets_refused_copies);
            }
        }

        // A request may have been queued in a router while its client answered a challenge.
        // Challenging again makes the client resend it.
        let is_overtaken = guard!(
            "seal-forwarded-before-proof",
            sealed.forwarded.is_some() && seal.number() < stream.proof_number
        );
        if !is_overtaken && !stream.window.is_new(seal.number().into()) {
            guard!("seal-replay");
            return refuse(&mut self.counters.packets_refused_copies);
        }

        if !may_answer || is_overtaken {
            let may_answer = false;
            return self.authenticate_unproved(arrival, sealed, may_answer, packet);
        }

        // A gateway or router has no traffic key, so it only checks the gate tag.
        let opened = match &stream.traffic {
            Some(traffic) => sealed.open(traffic, packet),
            None if sealed.has_valid_gate_tag(stream.gate) => Some(0..packet.len()),
            None => None,
        };
        let Some(range) = opened else {
            guard!("seal-forged");
            return refuse(&mut self.counters.packets_refused_forged);
        };

        stream.window.insert(seal.number().into());
        verify!(
            !stream.window.is_new(seal.number().into()),
            "an accepted number is used up"
        );
        Some(range)
    }

    /// The slow path, for unknown salts, unvalidated addresses, and forwarded requests overtaken by
    /// their client's proof.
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
        if !sealed.has_valid_gate_tag(gate) {
            return refuse(&mut self.counters.packets_refused_forged);
        }

        if seal.has_flag(PROOF) && !self.challenges.is_valid_proof(now, seal) {
            guard!("seal-invalid-proof");
            return refuse(&mut self.counters.packets_refused_unproved);
        }
        if name.purpose == Purpose::Feedback && !self.windows.is_plausible(now, seal.salt()) {
            guard!("seal-old-feedback");
            return refuse(&mut self.counters.packets_refused_copies);
        }

        let demands_proof = seal.has_flag(PROOF) || name.purpose.requires_proof(*kind);
        let may_be_replay = demands_proof && !self.windows.is_fresh(now, seal.salt());
        if !may_answer
            || guard!(
                "seal-unproved-salt",
                may_be_replay && !seal.has_flag(CHALLENGE | PROOF)
            )
        {
            return self.refuse_unproved(arrival, sealed, may_answer);
        }

        // Cache the derived key, so that replays can't make us derive it over and over.
        let salt_id = seal.salt_id();
        let cached_key = self.attempts.cached_key_mut(seal.salt_id());
        if cached_key
            .as_ref()
            .is_none_or(|cached| cached.salt_id != salt_id)
        {
            *cached_key = rule.root(*name).map(|root| CachedKey {
                salt_id,
                traffic: TrafficKey::new(&root, seal.salt()),
            });
            if cached_key.is_some() {
                self.counters.keys_derived += 1;
            }
        }

        let opened = match cached_key {
            Some(cached) => sealed.open(&cached.traffic, packet),
            None => Some(0..packet.len()),
        };
        let Some(range) = opened else {
            return refuse(&mut self.counters.packets_refused_forged);
        };

        // A challenge from an unproved sender is answered, but gets no replay window. A proof gets
        // a window that excludes everything sealed before it.
        if !may_be_replay || seal.has_flag(PROOF) {
            let take_keys = || (gate, cached_key.take().map(|cached| cached.traffic));
            if self.windows.insert(now, sealed, take_keys, may_be_replay) {
                return Some(range);
            }
            if demands_proof {
                return refuse(&mut self.counters.packets_refused_full);
            }
        }

        if self.attempts.record(sealed, ()).is_none() {
            return refuse(&mut self.counters.packets_refused_copies);
        }
        Some(range)
    }

    /// Refuses a packet, and challenges its sender if the rate limits allow.
    fn refuse_unproved(
        &mut self,
        arrival: Arrival,
        sealed: &Sealed,
        may_answer: bool,
    ) -> Option<Range<usize>> {
        // Track packets by how they arrived, so that seals forged by a gateway can't make the
        // client's own look like duplicates.
        let is_from_forwarder = self
            .forwarder()
            .is_some_and(|forwarder| forwarder.ip() == arrival.from.ip());
        let is_from_sealed_source = sealed.seal.token() == fingerprint(arrival.from);
        let is_direct_and_answerable = may_answer && sealed.forwarded.is_none();
        let context = (
            is_direct_and_answerable,
            (is_from_forwarder, is_from_sealed_source),
        );
        let Some(attempt) = self.attempts.record(sealed, context) else {
            return refuse(&mut self.counters.packets_refused_copies);
        };

        // Every process at our address may send a challenge, and together they must stay within the
        // amplification limit.
        let audience = self
            .sockets
            .get(arrival.socket)
            .map_or(1, |socket| socket.audience);
        let price = (audience * CHALLENGE_LEN).div_ceil(AMPLIFICATION_MAX);
        if attempt.try_pay_for_challenge(price)
            && sealed
                .forwarded
                .is_none_or(|client| self.attempts.may_challenge(arrival.now, client.ip()))
        {
            self.queue_challenge(arrival, sealed);
        }
        refuse(&mut self.counters.packets_refused_unproved)
    }
}

/// Whether the request may be answered without an address token.
///
/// Opening a session and asking one node for the members need no address token, because they barely
/// amplify.
fn has_short_reply(sealed: &Sealed, packet: &[u8]) -> bool {
    let Ok(header) = Packet::new_checked(packet).and_then(|packet| Header::parse(&packet)) else {
        return false;
    };
    let is_short = if header.extensions.admin {
        // A request for the members must be padded, and addressed to a single node.
        sealed.header_len == HEADER_LEN_MAX && sealed.seal.receiver_hash() != 0
    } else {
        header
            .extensions
            .session
            .is_some_and(|session| session.client == 0)
    };
    is_short && header.first && header.last && sealed.seal.token() == 0
}

/// Whether this is a request from the C implementation, possibly forwarded.
fn is_plain_request(packet: &[u8]) -> bool {
    let header_len = HEADER_LEN + forwarded_client(packet).map_or(0, |_| r2p2::FORWARDED_LEN);
    let has_plain_header = packet
        .get(1)
        .is_some_and(|len| *len == 8 || usize::from(*len) == header_len);
    has_plain_header
        && packet
            .get(2)
            .is_some_and(|kind| kind >> 4 == MessageType::Request as u8)
}

const CONTROL_QUEUE_MAX: usize = 1024;
/// Lifetime of a challenge value. Proofs may also echo the previous one.
const CHALLENGE_PERIOD: WallTime = 10 * SECOND;
/// Resends per request. A gateway and a node may each challenge it, and a fast client clock causes
/// a third challenge.
const RETRANSMISSIONS_MAX: u8 = 3;
/// Header of challenges and proofs. They are typed as ACKs so that processes unaware of them ignore
/// them.
const CONTROL_HEADER: [u8; HEADER_LEN] = [
    MAGIC,
    8,
    (MessageType::Ack as u8) << 4 | 1,
    0xc0,
    0,
    0,
    0,
    1,
];
/// A challenge holds the refused packet's salt and number, the value to echo, and the challenger's
/// time.
const CHALLENGE_LEN: usize = HEADER_LEN + SEAL_LEN + Salt::LEN + 4 + 8 + 8;

#[derive(Debug)]
struct Control {
    socket: usize,
    to: Address,
    message: Message,
}

#[derive(Debug)]
enum Message {
    Challenge(KeyName, Seal),
    /// The challenger's purpose, and the value to echo.
    Proof(Purpose, u64),
    /// A request to resend, and its retransmission count.
    Request(Bytes, u8),
    Announcement,
}

#[derive(Debug)]
struct Challenges {
    key: GateKey,
    latest_time: WallTime,
    /// Times the clock has stepped back. Mixed into each value so that old proofs can't become
    /// valid again.
    clock_setbacks: u64,
}

impl Challenges {
    fn new(seed: &Secret) -> Self {
        Self {
            key: GateKey(seed.expand(&[b"challenges"])),
            latest_time: 0,
            clock_setbacks: 0,
        }
    }

    fn observe_clock(&mut self, now: WallTime) {
        if guard!(
            "seal-clock-set-back",
            now + CLOCK_TOLERANCE < self.latest_time
        ) {
            self.clock_setbacks += 1;
            self.latest_time = now;
        } else {
            self.latest_time = now.max(self.latest_time);
        }
    }

    fn value(&self, now: WallTime, salt: Salt) -> u64 {
        let mut bytes = [0; 16 + Salt::LEN];
        bytes[..8].copy_from_slice(&(now / CHALLENGE_PERIOD).to_be_bytes());
        bytes[8..16].copy_from_slice(&self.clock_setbacks.to_be_bytes());
        bytes[16..].copy_from_slice(&salt.0);
        self.key.tag(&bytes)
    }

    fn is_valid_proof(&self, now: WallTime, seal: &Seal) -> bool {
        // A salt from the future would look fresh after a restart.
        !seal.salt().is_from_the_future(now)
            && [now, now.saturating_sub(CHALLENGE_PERIOD)]
                .iter()
                .any(|time| self.value(*time, seal.salt()) == seal.token())
    }
}

impl PacketProtector {
    /// Returns whether [`Self::poll_control`] has pending packets.
    pub fn has_control(&self) -> bool {
        !self.control_queue.is_empty()
    }

    /// Returns the next challenge, proof or retransmission to send, with its socket index and
    /// destination.
    pub fn poll_control(&mut self, batch: Batch) -> Option<(usize, Address, Bytes)> {
        loop {
            let Control {
                socket,
                to,
                message,
            } = self.control_queue.pop_front()?;
            let sealed = match message {
                Message::Challenge(name, seal) => self.seal_challenge(batch, to, name, &seal),
                Message::Proof(purpose, token) => {
                    let options = Options {
                        flags: PROOF,
                        token,
                        ..Options::default()
                    };
                    self.sealer_towards(purpose)
                        .and_then(|sealer| sealer.seal(batch, &CONTROL_HEADER, options))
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

    fn queue_challenge(&mut self, Arrival { socket, from, .. }: Arrival, sealed: &Sealed) {
        self.push_control(
            socket,
            sealed.forwarded.unwrap_or(from),
            Message::Challenge(sealed.name, sealed.seal),
        );
    }

    /// Seals a challenge to the sender of the `refused` seal, whose key is `name`.
    fn seal_challenge(
        &mut self,
        batch: Batch,
        to: Address,
        name: KeyName,
        refused: &Seal,
    ) -> Option<Bytes> {
        let number = refused.number();
        let value = self.challenges.value(batch.now, refused.salt());
        let packet = [
            &CONTROL_HEADER[..],
            &refused.salt().0,
            &number.to_be_bytes(),
            &value.to_be_bytes(),
            &batch.now.to_be_bytes(),
        ];
        let packet = packet.concat();

        let token = self
            .token_issuer
            .as_mut()
            .map_or(0, |issuer| issuer.issue(batch.now, name.number, to));
        let options = Options {
            flags: CHALLENGE,
            token,
            ..Options::default()
        };

        let sealed = match name.purpose {
            Purpose::Request => {
                self.clients
                    .as_mut()?
                    .seal(batch, (name.number, name.epoch), &packet, options)
            }
            Purpose::Roles => self.answers.as_mut()?.seal(batch, &packet, options),
            purpose => self.sealer_towards(purpose)?.seal(batch, &packet, options),
        };
        self.counters.challenges_sent += 1;
        sealed
    }

    /// Queues a proof, and resends the refused request or announcement. Does nothing for a proof,
    /// whose `body` is empty.
    fn answer_challenge(&mut self, arrival: Arrival, sealed: &Sealed, body: &[u8]) -> Option<()> {
        let Arrival { socket, from, .. } = arrival;
        let purpose = sealed.name.purpose;
        // Our response is larger than the challenge, so don't let it be reflected at a victim.
        if purpose == Purpose::Announcement
            && self.forwarder().is_some_and(|forwarder| forwarder != from)
        {
            return None;
        }

        let (salt, mut rest) = body.split_first_chunk()?;
        let salt = Salt(*salt);
        let number = rest.try_get_u32().ok()?;
        let value = rest.try_get_u64().ok()?;
        let challenger_time = rest.try_get_u64().ok()?;

        let refused = self
            .recent_requests
            .iter()
            .rfind(|recent| recent.sealed_as == PacketId { salt, number })
            .cloned();
        let sealer = self.sealer_towards(purpose)?;
        if sealer.last_sealed().salt == salt {
            sealer.compare_clock(challenger_time);
            self.counters.challenges_answered += 1;
            self.push_control(socket, from, Message::Proof(purpose, value));
            if purpose == Purpose::Announcement {
                self.push_control(socket, from, Message::Announcement);
            }
        } else if refused.is_none() {
            // The challenge is stale or replayed.
            return None;
        }

        if matches!(purpose, Purpose::Reply | Purpose::Roles) {
            *self.token_mut(socket, from) = sealed.seal.token();
        }
        self.last_challenged_at = Some(arrival.now);

        let refused = refused?;
        if refused.retransmission >= RETRANSMISSIONS_MAX
            || arrival.now.abs_diff(refused.sent_at) >= RESEND_MAX_AGE
        {
            return None;
        }

        // A refusal comes from the gateway or router, so resend to that only if the request went
        // there.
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

    /// Queues a control packet on the socket that answers for `socket`, or drops it if the queue is
    /// full.
    fn push_control(&mut self, socket: usize, to: Address, message: Message) {
        if self.control_queue.len() >= CONTROL_QUEUE_MAX {
            self.counters.control_dropped_full += 1;
            return;
        }

        let socket = self
            .config
            .sockets
            .get(socket)
            .map_or(socket, |socket| socket.answers);
        self.control_queue.push_back(Control {
            socket,
            to,
            message,
        });
    }
}
