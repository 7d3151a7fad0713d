//! What a starting node needs from its driver: [`Host`].

use bytes::Bytes;
use hovercraft_core::id::Incarnation;
use hovercraft_core::membership::Addresses;
use hovercraft_core::service::BoxError;
use hovercraft_core::storage::Identity;
use r2p2::Address;

use crate::BoxFuture;
use crate::operator::Transport;

/// The environment of a starting node: its network, its files and its clock.
///
/// Its [`Transport`] implementation knows the nodes that the configuration lists.
/// [`Transport::completions`] must also stop waiting promptly when a datagram arrives for
/// [`Host::receive`], or when the node is asked to stop.
pub trait Host: Transport {
    /// Returns the present addresses of the node.
    fn addresses(&self) -> Addresses;

    /// Returns the next datagram that has arrived at a socket of the node, with its source.
    fn receive(&mut self) -> Option<(Socket, Address, Bytes)>;

    /// Sends a datagram from a socket of the node.
    fn send(&mut self, socket: Socket, to: Address, packet: Bytes);

    /// Returns whether the node was asked to stop.
    fn is_stopping(&self) -> bool;

    /// Changes the files of the node, if it has any. The next write begins only after this one has
    /// succeeded. An error ends the start, which returns it unchanged.
    fn write(&mut self, write: Write) -> BoxFuture<'_, Result<(), BoxError>>;
}

/// A socket of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Socket {
    /// The socket for requests to this node alone.
    Requests,
    /// The sockets for messages of other nodes.
    Peers,
}

/// A change of the files of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Write {
    /// Mark the node's stored data as damaged, unless it belongs to a later incarnation than the
    /// given one. A node's incarnation is a number that increases each time the node loses its
    /// storage.
    Mark(Incarnation),
    /// Move the data of this incarnation (one generation of the node's storage) out of the data
    /// directory. Keep the marker that says that the node's data must be replaced.
    SetAside(Incarnation),
    /// Create a store in the empty data directory.
    Store(Identity),
    /// Remove the marker that says that the node's data must be replaced.
    RemoveMark,
}
