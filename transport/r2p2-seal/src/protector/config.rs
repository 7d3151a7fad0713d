//! Configuration of a protector: which keys open and seal which packets.

use r2p2::Address;

use crate::key::{GateKey, Gates, Key, KeyName, Purpose, Secret, Source};
use crate::salt::WallTime;
use crate::sealer::PACKETS_MAX;
use crate::windows::NODE_WINDOW;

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

impl Accepted {
    /// The gate key for `name`, if this rule is about that key.
    pub(super) fn gate(&self, name: KeyName) -> Option<GateKey> {
        let fits = |purpose: &Purpose, epoch: &u8| (*purpose, *epoch) == (name.purpose, name.epoch);
        match self {
            Self::Of(purpose, epoch, source) => fits(purpose, epoch).then(|| source.gate(&name.emit())),
            Self::Unopened(purpose, epoch, gates) => fits(purpose, epoch).then(|| gates.gate(&name.emit())),
            Self::Key(key) => (key.name == name).then_some(key.gate),
        }
    }

    /// The secret from which the keys of salts derive, if this rule opens packets.
    pub(super) fn root(&self, name: KeyName) -> Option<Secret> {
        match self {
            Self::Of(.., source) => Some(source.key(name).root),
            Self::Key(key) => Some(key.root.clone()),
            Self::Unopened(..) => None,
        }
    }
}

/// The key that nodes share with an aggregator, and the messages for which it counts. Both
/// functions get a packet without a seal.
#[derive(Clone, Debug)]
pub struct Aggregation {
    /// The key in use.
    pub key: Key,
    /// Whether a message is sealed with this key, and not with that of the members.
    pub seals: fn(&[u8]) -> bool,
    /// Whether a message under such a key is accepted.
    pub opens: fn(&[u8]) -> bool,
}

/// A socket of the protected thread.
#[derive(Clone, Copy, Debug)]
pub struct SocketRole {
    /// The address to which peers send if they mean this receiver alone.
    pub address: Address,
    /// Index of the socket that sends the protector's own messages to the senders.
    pub answers: usize,
}

/// Configuration of a [`PacketProtector`](crate::PacketProtector).
#[derive(Clone, Debug)]
pub struct ProtectorConfig {
    /// 32 new random bytes.
    pub seed: Secret,
    /// Time at which the thread has started.
    pub started: WallTime,
    /// The sockets, by index. Only a protector that opens requests or messages of members needs
    /// them.
    pub sockets: Vec<SocketRole>,
    /// Rules for received packets. Packets that match none are refused.
    pub accepted: Vec<Accepted>,
    /// Key for messages to members.
    pub messages: Option<Key>,
    /// Key for messages to and from the aggregator.
    pub aggregation: Option<Aggregation>,
    /// Key for FEEDBACK about finished requests.
    pub feedback: Option<Key>,
    /// Key for all other FEEDBACK, and for the challenges to it.
    pub announcements: Option<Key>,
    /// Key for requests.
    pub requests: Option<Key>,
    /// Key for replies whose requests were not sealed with the key of a client.
    pub answers: Option<Key>,
    /// Secrets for packets to clients, by epoch, and the purpose of these packets.
    pub clients: Option<(Purpose, Vec<(u8, Source)>)>,
    /// Secret for address tokens. With it, a protector opens only requests from proved addresses.
    pub addresses: Option<Secret>,
    /// Gateway or router to which this client sends. It forwards requests, so they are not for it
    /// alone.
    pub frontend: Option<Address>,
    /// Whether requests without any extension are accepted, and answered, without a seal.
    pub permits_plain: bool,
    /// Limit on the numbers that are remembered for each salt, from 64 on. Older packets count as
    /// copies. Only simulations lower it.
    pub window_max: u64,
    /// Limit on the packets under one salt. A value above the default has no effect. Only
    /// simulations lower it.
    pub salt_packets_max: u32,
}

impl ProtectorConfig {
    /// A protector that neither opens nor seals anything.
    pub const fn new(seed: Secret, started: WallTime) -> Self {
        Self {
            seed,
            started,
            sockets: Vec::new(),
            accepted: Vec::new(),
            messages: None,
            aggregation: None,
            feedback: None,
            announcements: None,
            requests: None,
            answers: None,
            clients: None,
            addresses: None,
            frontend: None,
            permits_plain: false,
            window_max: NODE_WINDOW,
            salt_packets_max: PACKETS_MAX,
        }
    }
}
