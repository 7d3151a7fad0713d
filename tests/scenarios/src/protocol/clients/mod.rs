//! What clients are promised, although requests and replies are lost, late or repeated.

mod bundles;
mod discovery;
mod handshakes;
mod keys;
mod large_messages;
mod leases;
mod proxies;
mod reads;
mod retransmissions;
pub(crate) mod sessionless;
mod watchers;
