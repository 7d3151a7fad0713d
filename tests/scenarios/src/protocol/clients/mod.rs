//! The guarantees that clients get even when requests and replies are lost, delayed or duplicated.

mod bundles;
mod discovery;
mod handshakes;
mod keys;
mod large_messages;
mod leases;
mod order;
mod proxies;
mod reads;
mod retransmissions;
pub(crate) mod sessionless;
mod slow_reads;
mod waiting_reads;
mod watchers;
