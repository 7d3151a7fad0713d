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

/// Queries `node`'s status, waiting up to [`ClientOptions::timeout`].
pub fn status(options: &ClientOptions, node: NodeId) -> Result<StatusReport, StatusError> {
    let Some((_, address)) = options.nodes.iter().copied().find(|(id, _)| *id == node) else {
        return Err(StatusError::NoSuchNode {
            node,
            known: options.nodes.iter().map(|(id, _)| *id).collect(),
        });
    };

    let connection = Connection::open(&options.for_reports())?;
    match query(connection, options, address)? {
        Outcome::Ok(report) => {
            if let Some(refusal) = AdminReply::decode_forbidden(&report) {
                return Err(StatusError::Forbidden(refusal.text));
            }
            StatusReport::decode(report).map_err(|_| StatusError::Unreadable { node, address })
        }
        Outcome::Unknown => Err(StatusError::NoReply { node, address }),
        _ => Err(StatusError::Unreadable { node, address }),
    }
}

/// Queries the status of a gateway, router or aggregator, waiting up to [`ClientOptions::timeout`].
pub fn role_status(options: &ClientOptions, address: Address) -> Result<RoleStatus, StatusError> {
    let keys = options.keys.load().map_err(ConnectError::from)?;
    let protector = keys
        .map(|keys| keys.status_protector_config())
        .transpose()
        .map_err(ConnectError::from)?;

    let connection =
        Connection::with_protector(&options.for_reports(), protector.map(PacketProtector::new))?;
    match query(connection, options, address)? {
        Outcome::Ok(report) => {
            RoleStatus::decode(report).map_err(|_| StatusError::UnreadableRole { address })
        }
        Outcome::Unknown => Err(StatusError::NoReplyFromRole { address }),
        _ => Err(StatusError::UnreadableRole { address }),
    }
}

/// Sends a status request to `address`, and blocks until it completes or times out.
fn query(
    mut connection: Connection,
    options: &ClientOptions,
    address: Address,
) -> Result<Outcome, StatusError> {
    let ticket = connection.submit_admin(address, Bytes::from_static(b"status"))?;
    loop {
        // The client core times out every operation, so this loop terminates.
        let completed = connection
            .wait(options.timeout)
            .map_err(StatusError::Socket)?;
        for completion in completed {
            if completion.ticket == ticket {
                return Ok(completion.outcome);
            }
        }
    }
}

/// A status query failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StatusError {
    /// The node isn't in the configuration.
    #[error(
        "there is no node {node} in the configuration; its nodes are {}",
        known.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoSuchNode {
        /// The requested node.
        node: NodeId,
        /// The configured nodes.
        known: Vec<NodeId>,
    },
    /// The key is revoked or has no operator permissions. Contains the node's explanation.
    #[error("{0}")]
    Forbidden(String),
    /// The node didn't answer.
    #[error(
        "node {node} does not answer at {address}; check that it is running, that this is its \
         `requests` address, and that this process has the cluster's key"
    )]
    NoReply {
        /// The queried node.
        node: NodeId,
        /// The queried address.
        address: Address,
    },
    /// The node's reply can't be decoded.
    #[error(
        "cannot decode the status report from {address}; check that this is the `requests` \
         address of node {node}, and that the node runs the same version as this binary"
    )]
    Unreadable {
        /// The queried node.
        node: NodeId,
        /// The queried address.
        address: Address,
    },
    /// The network role didn't answer.
    #[error(
        "no process answers at {address}; check that it is running, that this is its `address`, \
         and that this process has the cluster's key"
    )]
    NoReplyFromRole {
        /// The queried address.
        address: Address,
    },
    /// The network role's reply can't be decoded.
    #[error(
        "cannot decode the status report from {address}; check `address`, and that the process \
         there runs the same version as this binary"
    )]
    UnreadableRole {
        /// The queried address.
        address: Address,
    },
    /// The socket or key file couldn't be opened.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The request couldn't be submitted.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The socket failed.
    #[error("the client's socket failed: {0}")]
    Socket(#[source] io::Error),
}
