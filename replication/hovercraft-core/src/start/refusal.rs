//! The reasons why a node does not start.

use crate::operator::OperatorError;
use crate::service::Misfit;

/// The reason why a node may not run. `E` is the error of its [`Host`](super::Host).
#[derive(Debug)]
pub enum Refusal<E> {
    /// The program cannot execute the service that the cluster has in force.
    Misfit(Misfit),
    /// The data directory cannot be used, and has no mark.
    Unreadable,
    /// The node has neither joined nor started an empty cluster.
    NotJoined(NotJoined),
    /// The host cannot open a socket or change a file.
    Host(E),
}

/// The reason why a node has neither joined its group nor started an empty one.
#[derive(Debug, thiserror::Error)]
pub enum NotJoined {
    /// No running member was found, and some members cannot be asked whether they have the state.
    #[error(
        "{why}; no member has answered that it still has the state, and these members cannot be asked: {unreachable}. \
         Start them: the cluster starts empty when all its members have lost their state. If they are lost for good, \
         start this node with `hovercraft node --new`, and the cluster starts empty without them"
    )]
    Unreachable {
        /// Why the node has to be added.
        why: String,
        /// The members that did not answer, with their addresses.
        unreachable: String,
    },
    /// The node may not start an empty cluster, because members still run.
    #[error(
        "{why}; `--new` does not start an empty cluster, because these members run and may still have the state: \
         {running}. They have not added the node: {source}. Start the missing nodes without `--new`, or see \
         `hovercraft cluster recover --help`"
    )]
    StillRunning {
        /// Why the node has to be added.
        why: String,
        /// Addresses of the running members.
        running: String,
        /// Why the group did not add the node.
        source: Box<OperatorError>,
    },
    /// The node's data is damaged, and the members did not add it. A later start may succeed.
    #[error(
        "{why}; the group did not add it: {source}. The damaged files stay in place. The other voters must be a \
         majority without this node: start the missing ones. If too many have lost their data, let an intact node \
         continue alone (`hovercraft cluster recover --help`), or restore a backup"
    )]
    Damaged {
        /// Why the node has to be added.
        why: String,
        /// Why the group did not add it.
        source: Box<OperatorError>,
    },
    /// The node's data is damaged, and there is no node that could add it.
    #[error(
        "the stored data is damaged: {what}. The configuration names no other node from which this one could get the \
         data. Repair the disk, or restore a backup"
    )]
    Alone {
        /// A description of the damage.
        what: String,
    },
    /// The node's data is damaged, and the group has given its place away.
    #[error(
        "the stored data is damaged: {what}. The group has removed this node, or has it at another address, so it does \
         not join by itself. If this machine is to be that node, start it with `--join`"
    )]
    Superseded {
        /// A description of the damage.
        what: String,
    },
    /// The members did not add the node.
    #[error(
        "{why}; the group did not add it: {source}. A group can add nodes only while a majority of its voters is \
         running: start the missing nodes, or, if they are lost for good, see `hovercraft cluster recover --help`"
    )]
    Refused {
        /// Why the node has to be added.
        why: String,
        /// Why the group did not add it.
        source: Box<OperatorError>,
    },
}
