//! Sans-IO authentication and encryption of R2P2 packets. See docs/internals/protocol/keys.md.
//!
//! A [`PacketProtector`] sits between a thread's sockets and its cores, *sealing* outgoing packets
//! and *opening* incoming ones. Opened requests carry the client's authenticated key number and
//! permissions in the *key* extension.
//!
//! # Guarantees
//!
//! - Only packets sealed with an accepted key are delivered.
//! - Requests, announcements and member messages are delivered at most once, and never if they
//!   predate the protector, so replays have no effect even across restarts.
//! - Rejecting a packet that wasn't sealed by a key holder costs only the checks of its
//!   authentication tags, and no allocation.
//! - A node replies with at most one short message until the client has validated its address.
//! - A node sends events only to sessions that have shown it a key that is still valid.
//!
//! # Usage
//!
//! Create one protector per sending thread, each with a fresh random [`ProtectorConfig::seed`].
//! After [`PacketProtector::open`], drain [`PacketProtector::poll_control`]. Use a new [`Batch`]
//! for new packets.
//!
//! # Salts
//!
//! Each protector picks its own *salt*, a random value with a timestamp, and derives its
//! AES-128-GCM key from it. The protector numbers the packets that it seals under a salt. A
//! packet's nonce consists of that number and [`Batch::random`].
//!
//! A receiver accepts an unknown salt immediately if the timestamp is recent. Otherwise the packet
//! might be a replay, so the receiver sends a *challenge*, and accepts only packets sealed after
//! the sender has answered it. Clock skew therefore costs a round trip.

#![forbid(unsafe_code)]

mod attempts;
mod key;
mod packet;
mod protector;
mod recipients;
mod salt;
mod sealer;
mod secrets;
#[cfg(test)]
mod tests;
mod tokens;
mod window;
mod windows;

pub use key::{Gates, Key, KeyName, Purpose, Secret, Source, Tagger, client_number, is_equal};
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
