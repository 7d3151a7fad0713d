//! Authentication and encryption of R2P2 packets (docs/internals/protocol/keys.md). This crate
//! performs no I/O: the time and random bytes are arguments.
//!
//! A [`PacketProtector`] stands between the sockets and the cores of one thread. It *seals* every
//! packet that leaves, and *opens* every packet that arrives. The cores see packets without a seal.
//! A request then carries the extension *key* with the number and the rights of the key that its
//! client has proved.
//!
//! # Guarantees
//!
//! - A protector passes on only packets that the owner of an accepted key has sealed.
//! - It passes on each request, announcement and message of a member at most once, and none from
//!   before its own start. So a recorded one has no effect, also after a restart.
//! - A packet that costs more than the check of its tags has a seal that the owner of a key has
//!   written. The protector allocates nothing for any other packet.
//! - A node answers a request with at most one short message until the client has proved that it
//!   receives packets at its address.
//!
//! # Contract with the driver
//! Create one protector for each thread that sends, with a new random [`ProtectorConfig::seed`].
//! After calls of [`PacketProtector::open`], send what [`PacketProtector::poll_control`] returns.
//! Use a new [`Batch`] for new packets. [`ClusterSecrets`] configures the protector of each kind of
//! process.
//!
//! # Salts
//! Each protector seals under a *salt* of its own, which has the time of its creation, and counts
//! its packets. Every salt has its own key for AES-128-GCM. The count and [`Batch::random`] form
//! the nonce.
//!
//! A protector accepts an unknown salt at once if it is new. Otherwise it sends a *challenge*, and
//! accepts the salt when its owner returns it. So wrong clocks cost a round trip.
//! Nothing that a sender has sealed before it returned the challenge is accepted.

#![forbid(unsafe_code)]

mod attempts;
mod key;
mod packet;
mod protector;
mod salt;
mod sealer;
mod secrets;
#[cfg(test)]
mod tests;
mod tokens;
mod window;
mod windows;

pub use key::{Gates, Key, KeyName, Purpose, Secret, Source, Tagger, is_equal};
pub use protector::{
    Accepted, Aggregation, Outbound, PacketProtector, ProtectorConfig, ProtectorCounters,
    SocketRole,
};
pub use salt::WallTime;
pub use sealer::Batch;
pub use secrets::{
    AggregatedMessages, AggregatorKeys, ClientKeys, ClusterSecrets, Epochs, GatewayKeys, Rotation,
    status_protector,
};
