//! The guard of one thread.

mod config;
mod control;
mod counters;
mod opening;
mod sealing;

use std::collections::VecDeque;

use ahash::RandomState;
use bytes::Bytes;
use r2p2::Address;

use crate::attempts::Attempts;
use crate::key::{Key, Purpose};
use crate::packet::{fingerprint, receiver};
use crate::salt::WallTime;
use crate::sealer::{ClientSealer, Sealer};
use crate::tokens::Tokens;
use crate::windows::Windows;
pub use config::{Accepted, Aggregation, GuardConfig, SocketRole};
use control::{Challenges, Control};
pub use counters::GuardCounters;
use sealing::Recent;

/// Size of the table of [`Attempts`] in a server, and in a client.
const ATTEMPTS: (usize, usize) = (1024, 32);

/// Seals and opens the packets of one thread. See the [contract](crate).
#[derive(Debug)]
pub struct Guard {
    config: GuardConfig,
    sockets: Vec<Socket>,
    messages: Option<Sealer>,
    aggregation: Option<Sealer>,
    feedback: Option<Sealer>,
    announcements: Option<Sealer>,
    /// The gateway or router of this node, and the last announcement to it. The guard sends that
    /// announcement again after it has answered a challenge.
    announced: Option<(Option<Address>, Bytes)>,
    requests: Option<Sealer>,
    answers: Option<Sealer>,
    clients: Option<ClientSealer>,
    issuer: Option<Tokens>,
    windows: Windows,
    attempts: Attempts,
    challenges: Challenges,
    /// The tokens with which this client proves the addresses of each socket, for IPv4 and for
    /// IPv6.
    tokens: Vec<[u64; 2]>,
    /// The last requests of this client.
    recent: VecDeque<Recent>,
    /// Time of its first request, or of the last challenge.
    unsure_since: Option<WallTime>,
    control: VecDeque<Control>,
    counters: GuardCounters,
}

/// When, where and from where a packet has arrived.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    now: WallTime,
    socket: usize,
    from: Address,
}

/// The addresses of a socket, as seals state them.
#[derive(Debug)]
struct Socket {
    source: u64,
    receivers: Vec<u32>,
    /// Number of processes that a datagram to this socket reaches.
    audience: usize,
}

impl Socket {
    fn new(addresses: &[Address]) -> Self {
        let receivers = addresses.iter().copied().map(receiver).collect();
        Self { source: addresses.first().copied().map_or(0, fingerprint), receivers, audience: 1 }
    }
}

impl Guard {
    /// Creates a guard.
    pub fn new(config: GuardConfig) -> Self {
        let seed = &config.seed;
        let random = |label: &str| u64::from_be_bytes(seed.expand(&[b"salt ", label.as_bytes()]));
        let hash: [u8; 32] = seed.expand(&[b"hash"]);
        let word = |at: usize| u64::from_be_bytes(std::array::from_fn(|i| hash[at * 8 + i]));
        let hash = RandomState::with_seeds(word(0), word(1), word(2), word(3));
        let sealer = |key: Option<&Key>, label| key.map(|key| Sealer::new(key.clone(), random(label)));
        let clients = |(purpose, sources)| ClientSealer::new(purpose, sources, random("clients"), hash.clone());
        Self {
            sockets: config.sockets.iter().map(|socket| Socket::new(&[socket.address])).collect(),
            messages: sealer(config.messages.as_ref(), "messages"),
            aggregation: sealer(config.aggregation.as_ref().map(|aggregation| &aggregation.key), "aggregation"),
            feedback: sealer(config.feedback.as_ref(), "feedback"),
            announcements: sealer(config.announcements.as_ref(), "announcements"),
            announced: None,
            requests: sealer(config.requests.as_ref(), "requests"),
            answers: sealer(config.answers.as_ref(), "answers"),
            clients: config.clients.clone().map(clients),
            issuer: config.addresses.as_ref().map(Tokens::new),
            windows: Windows::new(hash.clone(), config.started),
            attempts: Attempts::new(hash, if config.sockets.is_empty() { ATTEMPTS.1 } else { ATTEMPTS.0 }),
            challenges: Challenges::new(seed),
            tokens: Vec::new(),
            recent: VecDeque::new(),
            unsure_since: None,
            control: VecDeque::new(),
            counters: GuardCounters::default(),
            config,
        }
    }

    /// Sets all addresses at which peers reach a socket. The first is the source of its packets.
    pub fn set_addresses(&mut self, socket: usize, addresses: impl AsRef<[Address]>) {
        let (Some(known), new) = (self.sockets.get_mut(socket), Socket::new(addresses.as_ref())) else { return };
        if known.receivers != new.receivers {
            // Other members have bound the present salt to the old source.
            self.messages.iter_mut().chain(&mut self.aggregation).for_each(Sealer::end_salt);
        }
        *known = Socket { audience: known.audience, ..new };
    }

    /// Sets the number of processes in the multicast group of a socket. Together they answer
    /// recorded packets with at most three times their bytes.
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
    pub const fn counters(&self) -> &GuardCounters {
        &self.counters
    }

    /// Returns the number of salts that this guard remembers.
    pub fn salts(&self) -> usize {
        self.windows.len()
    }

    /// The sealer of the packets to which a sender under a key of this purpose reacts.
    const fn sealer_towards(&mut self, purpose: Purpose) -> Option<&mut Sealer> {
        match purpose {
            Purpose::Members => self.messages.as_mut(),
            Purpose::Aggregation => self.aggregation.as_mut(),
            Purpose::Answer | Purpose::Refusal | Purpose::Roles => self.requests.as_mut(),
            Purpose::Announcement => self.announcements.as_mut(),
            Purpose::Request | Purpose::Feedback => None,
        }
    }

    /// The address of the gateway or router in front of this node, unless it has none or both.
    fn forwarder(&self) -> Option<Address> {
        self.announced.as_ref()?.0
    }

    /// The token of this client for packets from `socket` to `peer`; 0 without one.
    fn token(&mut self, socket: usize, peer: Address) -> &mut u64 {
        if self.tokens.len() <= socket {
            self.tokens.resize(socket + 1, [0; 2]);
        }
        &mut self.tokens[socket][usize::from(peer.ip().is_ipv6())]
    }
}
