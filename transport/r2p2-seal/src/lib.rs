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
//! - A packet whose seal wasn't written by a key holder costs only the tag checks, and no
//!   allocation.
//! - A node replies with at most one short message until the client has validated its address.
//!
//! # Usage
//!
//! Create one protector per sending thread, each with a fresh random [`ProtectorConfig::seed`].
//! After [`PacketProtector::open`], drain [`PacketProtector::poll_control`]. Use a new [`Batch`]
//! for new packets.
//!
//! # Salts
//!
//! Each protector numbers its packets under its own timestamped *salt*, from which the AES-128-GCM
//! key is derived. The nonce is the packet number plus [`Batch::random`].
//!
//! An unknown salt is accepted immediately if it's recent. Otherwise the receiver sends a
//! *challenge*, and accepts only packets sealed after the sender has answered it. Clock skew
//! therefore costs a round trip.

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
