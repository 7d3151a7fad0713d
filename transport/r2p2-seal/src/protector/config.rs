use r2p2::Address;

use crate::key::{GateKey, Gates, Key, KeyName, Purpose, Secret, Source};
use crate::salt::WallTime;
use crate::sealer::PACKETS_MAX;
use crate::windows::NODE_WINDOW;

/// A rule that admits incoming packets by their key.
#[derive(Clone, Debug)]
pub enum Accepted {
    /// Any key with this purpose and epoch, derived from the `Source`.
    Of(Purpose, u8, Source),
    /// A single key.
    Key(Box<Key>),
    /// Like `Of`, but only checks the gate tag. Gateways and routers use this for requests that
    /// they can't decrypt.
    Unopened(Purpose, u8, Gates),
}

impl Accepted {
    pub(super) fn gate(&self, name: KeyName) -> Option<GateKey> {
        let accepts = |purpose, epoch| purpose == name.purpose && epoch == name.epoch;
        match self {
            Self::Of(purpose, epoch, source) if accepts(*purpose, *epoch) => {
                Some(source.gate(&name.emit()))
            }
            Self::Unopened(purpose, epoch, gates) if accepts(*purpose, *epoch) => {
                Some(gates.gate(&name.emit()))
            }
            Self::Key(key) if key.name == name => Some(key.gate),
            _ => None,
        }
    }

    pub(super) fn root(&self, name: KeyName) -> Option<Secret> {
        match self {
            Self::Of(.., source) => Some(source.key(name).root),
            Self::Key(key) => Some(key.root.clone()),
            Self::Unopened(..) => None,
        }
    }
}

/// The key shared with the aggregator, and predicates on plaintext packets that limit its use.
#[derive(Clone, Debug)]
pub struct Aggregation {
    /// The current key.
    pub key: Key,
    /// Whether to seal a packet with this key instead of the members' key.
    pub seals: fn(&[u8]) -> bool,
    /// Whether to accept a packet that was sealed with this key.
    pub opens: fn(&[u8]) -> bool,
}

/// One of the thread's sockets.
#[derive(Clone, Copy, Debug)]
pub struct SocketRole {
    /// The socket's unicast address.
    pub address: Address,
    /// Index of the socket that sends challenges and proofs on its behalf.
    pub answers: usize,
}

/// Configuration of a [`PacketProtector`](crate::PacketProtector).
#[derive(Clone, Debug)]
pub struct ProtectorConfig {
    /// Fresh randomness, which must never be shared between protectors.
    pub seed: Secret,
    /// When the thread started.
    pub started: WallTime,
    /// The sockets, by index. Only needed to receive requests or member messages.
    pub sockets: Vec<SocketRole>,
    /// Incoming packets must match one of these rules.
    pub accepted: Vec<Accepted>,
    /// Key for messages to members.
    pub messages: Option<Key>,
    /// Key for messages to and from the aggregator.
    pub aggregation: Option<Aggregation>,
    /// Key for reports of answered requests.
    pub feedback: Option<Key>,
    /// Key for announcements and their challenges.
    pub announcements: Option<Key>,
    /// Key for outgoing requests.
    pub requests: Option<Key>,
    /// Key for replies to requests without a client key.
    pub answers: Option<Key>,
    /// Whether we send replies or refusals to clients, and the source of those keys in each epoch.
    pub clients: Option<(Purpose, Vec<(u8, Source)>)>,
    /// Secret for address tokens. If set, requests need a valid token, except to open a session or
    /// ask for the members.
    pub addresses: Option<Secret>,
    /// This client's gateway or router. Requests to it aren't bound to a receiver, so that it can
    /// forward them.
    pub frontend: Option<Address>,
    /// Accept unsealed requests without extensions, and reply to them in plaintext.
    pub permits_plain: bool,
    /// Maximum replay window in packets, at least 64. Only simulations lower it.
    pub window_max: u64,
    /// Packets per salt, capped at the default. Only simulations lower it.
    pub salt_packets_max: u32,
}

impl ProtectorConfig {
    /// Creates a configuration without any keys.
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
