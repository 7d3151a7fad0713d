//! Requests status reports from nodes, gateways, routers and aggregators.

use std::io;

use bytes::Bytes;
use hovercraft_core::admin::AdminReply;
use hovercraft_core::id::NodeId;
use hovercraft_core::node::StatusReport;
use hovercraft_multicast::RoleStatus;
use prost::Message as _;
use r2p2::Address;
use r2p2::client::{Outcome, SubmitError};
use r2p2_seal::PacketProtector;

use hovercraft_config::ClientOptions;
use hovercraft_runtime::client::ConnectError;
use hovercraft_runtime::client::Connection;

/// Returns the status of `node`. Waits for its reply for at most [`ClientOptions::timeout`].
///
/// # Errors
/// Why no status was received, and what to do about it.
pub fn status(options: &ClientOptions, node: NodeId) -> Result<StatusReport, StatusError> {
    let Some((_, address)) = options.nodes.iter().copied().find(|(id, _)| *id == node) else {
        return Err(StatusError::NoSuchNode {
            node,
            known: options.nodes.iter().map(|(id, _)| *id).collect(),
        });
    };
    match ask(Connection::open(&options.for_reports())?, options, address)? {
        Outcome::Ok(report) => match AdminReply::forbidden(&report) {
            Some(refusal) => Err(StatusError::Forbidden(refusal.text)),
            None => {
                StatusReport::decode(report).map_err(|_| StatusError::Unreadable { node, address })
            }
        },
        Outcome::Unknown => Err(StatusError::NoReply { node, address }),
        _ => Err(StatusError::Unreadable { node, address }),
    }
}

/// Returns the status of the gateway, router or aggregator at `address`. Waits for its reply for at
/// most [`ClientOptions::timeout`].
///
/// # Errors
/// Why no status was received, and what to do about it.
pub fn role_status(options: &ClientOptions, address: Address) -> Result<RoleStatus, StatusError> {
    let keys = options.keys.load().map_err(ConnectError::from)?;
    let protector = keys
        .map(|keys| keys.role_status())
        .transpose()
        .map_err(ConnectError::from)?;
    let client =
        Connection::with_protector(&options.for_reports(), protector.map(PacketProtector::new))?;
    match ask(client, options, address)? {
        Outcome::Ok(report) => {
            RoleStatus::decode(report).map_err(|_| StatusError::UnreadableRole { address })
        }
        Outcome::Unknown => Err(StatusError::Silent { address }),
        _ => Err(StatusError::UnreadableRole { address }),
    }
}

fn ask(
    mut client: Connection,
    options: &ClientOptions,
    address: Address,
) -> Result<Outcome, StatusError> {
    let ticket = client.submit_admin(address, Bytes::from_static(b"status"))?;
    loop {
        // The core ends every operation by itself, so the timeout of a single wait does not matter.
        let completed = client.wait(options.timeout).map_err(StatusError::Socket)?;
        if let Some(completion) = completed
            .into_iter()
            .find(|completion| completion.ticket == ticket)
        {
            return Ok(completion.outcome);
        }
    }
}

/// Reason why there is no status report.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StatusError {
    /// The configuration does not list the node.
    #[error(
        "there is no node {node} in the configuration; its nodes are {}",
        known.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoSuchNode {
        /// The requested node.
        node: NodeId,
        /// The nodes in the configuration.
        known: Vec<NodeId>,
    },
    /// The key of this program is revoked, or lacks the rights of an operator. Contains the node's
    /// explanation.
    #[error("{0}")]
    Forbidden(String),
    /// The node did not answer.
    #[error(
        "node {node} does not answer at {address}; check that it is running, that this is its \
         `requests` address, and that this program has the key of the cluster"
    )]
    NoReply {
        /// The node that did not reply.
        node: NodeId,
        /// The address to which the status request was sent.
        address: Address,
    },
    /// The reply cannot be decoded.
    #[error(
        "the reply from {address} is not a status report of this version; check that {address} is \
         the `requests` address of node {node}, and that the node runs the same version of this \
         program"
    )]
    Unreadable {
        /// The node whose status was requested.
        node: NodeId,
        /// The address to which the status request was sent.
        address: Address,
    },
    /// The gateway, router or aggregator did not answer.
    #[error(
        "no process answers at {address}; check that it is running, that this is its `address`, \
         and that this program has the key of the cluster"
    )]
    Silent {
        /// The address to which the status request was sent.
        address: Address,
    },
    /// The reply cannot be decoded.
    #[error(
        "the reply from {address} is not a status report of this version; check `address`, and \
         that the process there runs the same version of this program"
    )]
    UnreadableRole {
        /// The address to which the status request was sent.
        address: Address,
    },
    /// The client cannot open a socket, or cannot use its key file.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The client did not accept the request.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The socket has failed.
    #[error("the client's socket has failed: {0}")]
    Socket(#[source] io::Error),
}
