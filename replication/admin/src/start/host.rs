//! The interface between a starting node and its driver.

use bytes::Bytes;
use hovercraft_core::id::Incarnation;
use hovercraft_core::membership::Addresses;
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::BoxError;
use hovercraft_core::storage::Identity;
use r2p2::Address;

use crate::BoxFuture;
use crate::operator::Transport;

/// The network, files and clock of a starting node.
///
/// Its [`Transport`] is seeded with the configured nodes. [`Transport::completions`] must also
/// return promptly when a datagram arrives for [`Host::receive`] or the node is asked to stop.
pub trait Host: Transport {
    /// Returns the node's current addresses.
    fn addresses(&self) -> Addresses;

    /// Returns the next datagram received on any of the node's sockets, with its source.
    fn receive(&mut self) -> Option<(Socket, Address, Bytes)>;

    /// Sends a datagram from `socket`.
    fn send(&mut self, socket: Socket, to: Address, packet: Bytes);

    /// Returns whether the node's own process has asked for its status since the last call, as its
    /// health checks do. The answer goes to [`Host::answer_status`].
    fn take_status_request(&mut self) -> bool {
        false
    }

    /// Passes the node's status to its own process.
    fn answer_status(&mut self, _status: &StatusReport) {}

    /// Returns whether the node was asked to stop.
    fn is_stopping(&self) -> bool;

    /// Updates the node's files, if it has any.
    ///
    /// Writes never overlap. An error aborts startup and is returned unchanged.
    fn write(&mut self, write: Write) -> BoxFuture<'_, Result<(), BoxError>>;
}

/// One of a node's sockets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Socket {
    /// Receives unicast requests.
    Requests,
    /// Receives messages from peers.
    Peers,
}

/// A change to a node's files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Write {
    /// Mark the stored data as damaged, unless it belongs to a later incarnation.
    Mark(Incarnation),
    /// Move this incarnation's data out of the data directory, keeping the mark.
    SetAside(Incarnation),
    /// Create a store in the empty data directory.
    Store(Identity),
    /// Remove the mark that flags the data for replacement.
    RemoveMark,
}
