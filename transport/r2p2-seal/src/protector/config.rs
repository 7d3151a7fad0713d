//! Configuration of a protector: which keys open and seal which packets.

use r2p2::Address;

use crate::key::{GateKey, Gates, Key, KeyName, Purpose, Secret, Source};
use crate::salt::WallTime;
use crate::sealer::PACKETS_MAX;
use crate::windows::NODE_WINDOW;

/// A rule that says which received packets are accepted, by the key that encrypts them. It admits
/// either a single key, or the keys derived from one secret.
#[derive(Clone, Debug)]
pub enum Accepted {
    /// Accepts and decrypts packets whose key has this purpose and this epoch (generation of key
    /// rotation). The `Source` derives those keys.
    Of(Purpose, u8, Source),
    /// Accepts and decrypts the packets that are encrypted with this one key.
    Key(Box<Key>),
    /// Accepts packets without decrypting them, if their senders hold keys of this `Purpose` and
    /// epoch (generation in key rotation). Gateways and routers use it to forward requests that
    /// only nodes can read.
    Unopened(Purpose, u8, Gates),
}

impl Accepted {
    /// Returns the key for verifying a packet's gate tag, a short authentication tag that cheaply
    /// rejects floods. `name` identifies the key with which the packet is encrypted. Returns `None`
    /// if `self` does not accept packets with that key.
    pub(super) fn gate(&self, name: KeyName) -> Option<GateKey> {
        let fits = |purpose: &Purpose, epoch: &u8| (*purpose, *epoch) == (name.purpose, name.epoch);
        match self {
            Self::Of(purpose, epoch, source) => {
                fits(purpose, epoch).then(|| source.gate(&name.emit()))
            }
            Self::Unopened(purpose, epoch, gates) => {
                fits(purpose, epoch).then(|| gates.gate(&name.emit()))
            }
            Self::Key(key) => (key.name == name).then_some(key.gate),
        }
    }

    /// Returns the root secret of the key `name`. A separate decryption key is derived from it for
    /// each salt, the id of one sender's packet sequence. Returns `None` if `self` says to accept
    /// packets without decrypting them.
    pub(super) fn root(&self, name: KeyName) -> Option<Secret> {
        match self {
            Self::Of(.., source) => Some(source.key(name).root),
            Self::Key(key) => Some(key.root.clone()),
            Self::Unopened(..) => None,
        }
    }
}

/// The key that nodes share with an aggregator, and predicates that select the messages that it
/// protects. Both functions get an unencrypted packet.
#[derive(Clone, Debug)]
pub struct Aggregation {
    /// The current key that the nodes share with the aggregator, the process that merges the
    /// followers' acknowledgements.
    pub key: Key,
    /// Returns whether an outgoing packet is encrypted and authenticated with the aggregator's key,
    /// instead of the key that only the members have.
    pub seals: fn(&[u8]) -> bool,
    /// Returns whether to accept a received message that was authenticated with the aggregator's
    /// key, rather than with the key that only members have. The argument is the decrypted packet.
    pub opens: fn(&[u8]) -> bool,
}

/// Describes one socket of the thread whose packets are encrypted and authenticated.
#[derive(Clone, Copy, Debug)]
pub struct SocketRole {
    /// Unicast address of this receiver: peers send to it when a packet is meant for this receiver
    /// only.
    pub address: Address,
    /// Index of the socket on which to send security messages, such as anti-replay challenges, in
    /// response to packets that arrive on this socket.
    pub answers: usize,
}

/// Configuration of a [`PacketProtector`](crate::PacketProtector).
#[derive(Clone, Debug)]
pub struct ProtectorConfig {
    /// 32 fresh random bytes, from which the protector (which encrypts and authenticates packets)
    /// derives its random values. No two protectors may share a seed.
    pub seed: Secret,
    /// Wall-clock time at which the thread that encrypts and decrypts packets with this
    /// configuration has started.
    pub started: WallTime,
    /// For each socket, by index: its unicast address, and the socket that sends its challenges.
    /// The list is needed only to receive requests or messages between nodes.
    pub sockets: Vec<SocketRole>,
    /// Rules that say which keys a received packet may be encrypted with. Packets that match no
    /// rule are refused.
    pub accepted: Vec<Accepted>,
    /// Key for messages to members.
    pub messages: Option<Key>,
    /// Key for messages to and from the aggregator.
    pub aggregation: Option<Aggregation>,
    /// Key that protects the FEEDBACK packets, in which a node tells a gateway or router which
    /// requests it has finished.
    pub feedback: Option<Key>,
    /// Key for the FEEDBACK packets in which a node reports the group's members or registers with a
    /// router. It also protects the challenges with which receivers verify such packets.
    pub announcements: Option<Key>,
    /// Key with which this process encrypts and authenticates the requests that it sends.
    pub requests: Option<Key>,
    /// Key that encrypts and authenticates replies to requests that were not authenticated with a
    /// client's key.
    pub answers: Option<Key>,
    /// Key material for packets sent to clients. The `Purpose` says whether these packets are
    /// replies or refusals. The list holds the secrets from which the encryption keys are derived,
    /// each with its key rotation number.
    pub clients: Option<(Purpose, Vec<(u8, Source)>)>,
    /// Secret for address tokens, with which a client proves that it receives packets at its
    /// address. If set, a request needs a valid token, unless it only opens a session or asks for
    /// the members.
    pub addresses: Option<Secret>,
    /// Address of the gateway or router to which this client sends. Encrypted requests to this
    /// address are not cryptographically bound to one receiver, because the gateway or router
    /// forwards them to other processes.
    pub frontend: Option<Address>,
    /// Whether unencrypted requests are accepted if they have no R2P2 header extensions. Their
    /// replies are unencrypted too.
    pub permits_plain: bool,
    /// Limit on the length of each anti-replay window, in packet numbers (at least 64). Older
    /// packets count as replays. Only simulations lower it.
    pub window_max: u64,
    /// Limit on the packets that the protector encrypts under one salt, before it derives a new
    /// key. A value above the default has no effect. Only simulations lower it.
    pub salt_packets_max: u32,
}

impl ProtectorConfig {
    /// Creates a packet encryption configuration without any keys. With it, no packet is accepted
    /// or encrypted.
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
