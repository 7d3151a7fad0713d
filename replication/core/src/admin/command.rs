use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use r2p2::Address;

use super::{Application, Entries, Precondition, RefusalReason};
use crate::id::{ClusterId, LogIndex, NodeId};
use crate::mixing::mix;
use crate::service::data::DataQuery;

/// Admin protocol version of this build. Nodes refuse commands with a newer version.
pub const VERSION: u32 = 1;

/// Maximum length of a command in bytes.
pub const COMMAND_LEN_MAX: usize = 1024;

/// The body of an admin request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminMessage {
    /// A request for a report.
    Query(Query),
    /// A command, with the state its sender last observed.
    Command(AdminCommand, Precondition),
}

/// A request for a report, encoded as a plain word so that every version understands it. An empty
/// body means `Status`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Query {
    /// Requests a [`StatusReport`](crate::node::StatusReport).
    Status,
    /// Requests a [`MembersReport`](super::MembersReport).
    Members,
    /// Requests a [`ServiceReport`](super::ServiceReport).
    Service,
    /// Requests a [`SnapshotsReport`](super::SnapshotsReport).
    Snapshots,
}

/// A command to a node. Node ids are `u32` because protobuf has no 16-bit integers.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum AdminCommand {
    /// Adds a node. The sender retries until the reply contains the assigned member id.
    #[prost(message, tag = "3")]
    Add(Application),
    /// Removes the given node.
    #[prost(uint32, tag = "4")]
    Remove(u32),
    /// Transfers leadership to the given node. 0 selects the eligible follower with the longest
    /// log, excluding lagging ones.
    #[prost(uint32, tag = "5")]
    Transfer(u32),
    /// Takes a snapshot unless one already covers this index. 0 means the last executed entry.
    #[prost(uint64, tag = "6")]
    Snapshot(LogIndex),
    /// Lets a node continue alone after the permanent loss of a majority. The id must be the
    /// receiver's, to guard against a wrong address.
    #[prost(uint32, tag = "7")]
    Recover(u32),
    /// Reads a snapshot chunk as a [`ChunkReport`](super::ChunkReport).
    #[prost(message, tag = "8")]
    Chunk(Chunk),
    /// Changes a cluster setting.
    #[prost(message, tag = "9")]
    Set(Setting),
    /// Skips an operation that makes the service panic.
    #[prost(message, tag = "10")]
    Skip(Operation),
    /// Initializes a new cluster. The receiver must be a founder and have no data.
    #[prost(message, tag = "11")]
    Init(Founders),
    /// Revokes a client key in every epoch that a member accepts, and closes its sessions.
    #[prost(fixed64, tag = "12")]
    Revoke(u64),
    /// Reinstates a revoked client key.
    #[prost(fixed64, tag = "13")]
    Reinstate(u64),
    /// Sets the table size quota, in bytes.
    #[prost(uint64, tag = "14")]
    Quota(u64),
    /// Restores the default quota.
    #[prost(message, tag = "15")]
    DefaultQuota(()),
    /// Confirms that the receiver's clock is correct despite a jump. A leader then briefly lets the
    /// cluster's time of day jump to match.
    #[prost(message, tag = "16")]
    AcceptTime(()),
    /// Lets the receiver adopt the state of the given node, which must be the leader, when no
    /// majority agrees on a state or the receiver has diverged.
    #[prost(uint32, tag = "17")]
    AcceptState(u32),
    /// Pins the active version, even if all members run a newer build.
    #[prost(message, tag = "18")]
    Hold(()),
    /// Allows upgrades again after `Hold`.
    #[prost(message, tag = "19")]
    Release(Release),
    /// Reads executed log entries as an [`EntriesReport`](super::EntriesReport).
    #[prost(message, tag = "20")]
    Entries(Entries),
    /// Asks whether the receiver has seen this client key in use, for a
    /// [`KeyReport`](super::KeyReport).
    #[prost(fixed64, tag = "21")]
    KeyUse(u64),
    /// Reads a part of the receiver's state as a [`DataReport`](crate::service::data::DataReport).
    #[prost(message, tag = "22")]
    Data(DataQuery),
}

/// Identifies a snapshot chunk.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Chunk {
    /// The snapshot's id.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Zero-based chunk number.
    #[prost(uint64, tag = "2")]
    pub number: u64,
}

/// A new value for one of the [`Settings`](crate::log::settings::Settings).
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Setting {
    /// The setting's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new value.
    #[prost(uint64, tag = "2")]
    pub value: u64,
}

/// Identifies an operation in the log.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Operation {
    /// The entry's index.
    #[prost(uint64, tag = "1")]
    pub index: LogIndex,
    /// Position within a bundle, otherwise 0.
    #[prost(uint32, tag = "2")]
    pub position: u32,
}

/// Arguments of [`AdminCommand::Release`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Release {
    /// Nodes that are down. If non-empty, the upgrade either proceeds immediately without them or
    /// is refused.
    #[prost(uint32, repeated, tag = "1")]
    pub without: Vec<u32>,
}

/// The initial members of a new cluster.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Founders {
    #[prost(btree_map = "uint32, fixed64", tag = "1")]
    boot_ids: BTreeMap<u32, u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct CommandMessage {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(message, required, tag = "2")]
    precondition: Precondition,
    #[prost(
        oneof = "AdminCommand",
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22"
    )]
    command: Option<AdminCommand>,
}

impl AdminMessage {
    /// Encodes the message.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Query(query) => query.encode(),
            Self::Command(command, precondition) => command.encode_with(*precondition),
        }
    }

    /// Decodes a message from untrusted bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidCommand> {
        if let Some(query) = Query::decode(bytes) {
            return Ok(Self::Query(query));
        }
        if bytes.len() > COMMAND_LEN_MAX {
            return Err(InvalidCommand::TooLong { len: bytes.len() });
        }

        let message = CommandMessage::decode(bytes).map_err(|_| InvalidCommand::Malformed)?;
        match message.version {
            0 => Err(InvalidCommand::Malformed),
            1..=VERSION => {
                let command = message.command.ok_or(InvalidCommand::Unknown)?;
                Ok(Self::Command(command, message.precondition))
            }
            version => Err(InvalidCommand::Newer { version }),
        }
    }
}

impl Query {
    /// Encodes the query.
    pub fn encode(self) -> Bytes {
        Bytes::from_static(match self {
            Self::Status => b"status",
            Self::Members => b"members",
            Self::Service => b"service",
            Self::Snapshots => b"snapshots",
        })
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::Status);
        }
        [Self::Status, Self::Members, Self::Service, Self::Snapshots]
            .into_iter()
            .find(|query| query.encode() == bytes)
    }
}

impl AdminCommand {
    /// Encodes the command together with its precondition.
    pub fn encode_with(&self, precondition: Precondition) -> Bytes {
        let message = CommandMessage {
            version: VERSION,
            precondition,
            command: Some(self.clone()),
        };
        message.encode_to_vec().into()
    }

    /// Whether the command is subject to its [`Precondition`].
    ///
    /// `Init` and a process's own `Add` rely on boot ids instead, since their senders have no
    /// cluster yet. The others are read-only.
    pub fn has_precondition(&self) -> bool {
        match self {
            Self::Init(_) | Self::Chunk(_) | Self::Entries(_) | Self::KeyUse(_) | Self::Data(_) => {
                false
            }
            Self::Add(application) => application.announced_node().is_some(),
            _ => true,
        }
    }
}

impl Founders {
    /// Creates the list from the boot id of each founder's waiting process. The cluster starts
    /// without any node marked [`UNCLAIMED`](crate::membership::UNCLAIMED).
    pub fn new(boot_ids: &BTreeMap<NodeId, u64>) -> Self {
        Self {
            boot_ids: boot_ids
                .iter()
                .map(|(node, boot_id)| ((*node).into(), *boot_id))
                .collect(),
        }
    }

    /// Returns the boot id of each initial member.
    pub fn boot_ids(&self) -> Result<BTreeMap<NodeId, u64>, InvalidCommand> {
        self.boot_ids
            .iter()
            .map(|(node, boot_id)| Ok((parse_node_id(*node)?, *boot_id)))
            .collect()
    }
}

/// Derives a new cluster's provisional id from its founders' boot ids, so that repeating an `Init`
/// starts the same cluster. The first leader completes the id later.
pub fn provisional_cluster_id(boot_ids: &BTreeMap<NodeId, u64>) -> ClusterId {
    let words: Vec<u64> = boot_ids
        .iter()
        .flat_map(|(node, boot_id)| [node.0.into(), *boot_id])
        .collect();
    ClusterId::from_origin(mix(&words) as u32)
}

/// An error decoding a command.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidCommand {
    /// The command exceeds [`COMMAND_LEN_MAX`].
    #[error("the command is {len} bytes long; the maximum is {COMMAND_LEN_MAX}")]
    TooLong {
        /// Actual length in bytes.
        len: usize,
    },
    /// The bytes are not a command.
    #[error("malformed command; use the same version of the binary as this node")]
    Malformed,
    /// The command is from a newer protocol version.
    #[error(
        "the command has version {version}, and this node understands versions up to {VERSION}; \
         upgrade the node, or use the same version of the binary as the node"
    )]
    Newer {
        /// The command's version.
        version: u32,
    },
    /// This build doesn't recognize the command.
    #[error(
        "this node does not know the command; upgrade the node, or use the same version of the \
         binary"
    )]
    Unknown,
    /// An argument is missing or invalid.
    #[error("the argument `{what}` of the command is missing or invalid")]
    Invalid {
        /// The argument's name.
        what: &'static str,
    },
}

impl InvalidCommand {
    /// Returns the reason to refuse the command with.
    ///
    /// A command that may come from a newer build is unsupported rather than invalid.
    pub(crate) fn refusal_reason(&self) -> RefusalReason {
        match self {
            Self::Newer { .. } | Self::Unknown => RefusalReason::Unsupported,
            Self::TooLong { .. } | Self::Malformed | Self::Invalid { .. } => {
                RefusalReason::InvalidCommand
            }
        }
    }
}

/// Validates a node id in a command.
pub fn parse_node_id(number: u32) -> Result<NodeId, InvalidCommand> {
    u16::try_from(number)
        .ok()
        .filter(|number| (1..=NodeId::MAX).contains(number))
        .map(NodeId)
        .ok_or(InvalidCommand::Invalid { what: "node" })
}

pub(super) fn parse_host_address(text: &str) -> Option<Address> {
    text.parse().ok().filter(Address::is_host)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::admin::Applicant;
    use crate::membership::{Addresses, UNCLAIMED};

    const SEEN: Precondition = Precondition::new(ClusterId(7), 2, 5);

    fn all() -> Vec<AdminMessage> {
        let at = |port| Address::new([10, 0, 0, 4], port);
        let addresses = Addresses {
            requests: at(1),
            group_requests: Some(at(2)),
            peers: at(3),
        };
        let commands = [
            AdminCommand::Add(Applicant::announced(NodeId(4), addresses, true).into()),
            AdminCommand::Remove(255),
            AdminCommand::Transfer(0),
            AdminCommand::Snapshot(7),
            AdminCommand::Recover(4),
            AdminCommand::Chunk(Chunk {
                id: u64::MAX,
                number: 7,
            }),
            AdminCommand::Set(Setting {
                name: "limits.sessions_max".into(),
                value: 9,
            }),
            AdminCommand::Skip(Operation {
                index: 12,
                position: 3,
            }),
            AdminCommand::Init(Founders::new(
                &[(NodeId(1), 9), (NodeId(4), UNCLAIMED)].into(),
            )),
            AdminCommand::Revoke(u64::MAX),
            AdminCommand::Reinstate(1),
            AdminCommand::KeyUse(7),
            AdminCommand::Quota(0),
            AdminCommand::DefaultQuota(()),
            AdminCommand::AcceptTime(()),
            AdminCommand::AcceptState(2),
            AdminCommand::Hold(()),
            AdminCommand::Entries(Entries {
                first: 4,
                last: Some(9),
                offset: 8192,
            }),
            AdminCommand::Release(Release {
                without: vec![3, 4],
            }),
        ];
        let queries = [
            Query::Status,
            Query::Members,
            Query::Service,
            Query::Snapshots,
        ]
        .map(AdminMessage::Query);
        commands
            .into_iter()
            .map(|command| AdminMessage::Command(command, SEEN))
            .chain(queries)
            .collect()
    }

    #[test]
    fn messages_are_decoded_unchanged() {
        for message in all() {
            assert_eq!(AdminMessage::decode(&message.encode()), Ok(message));
        }
        assert_eq!(
            AdminMessage::decode(b""),
            Ok(AdminMessage::Query(Query::Status))
        );
    }

    #[test]
    fn commands_of_later_versions_are_refused_as_unsupported() {
        for (version, expected) in [
            (2, InvalidCommand::Newer { version: 2 }),
            (1, InvalidCommand::Unknown),
        ] {
            let message = CommandMessage {
                version,
                precondition: SEEN,
                command: None,
            };
            assert_eq!(
                AdminMessage::decode(&message.encode_to_vec()),
                Err(expected.clone())
            );
            assert_eq!(expected.refusal_reason(), RefusalReason::Unsupported);
        }
    }

    #[test]
    fn length_at_the_limit_and_one_past_it() {
        let with_name = |len| {
            AdminCommand::Set(Setting {
                name: "x".repeat(len),
                value: 1,
            })
            .encode_with(SEEN)
        };
        let overhead = with_name(900).len() - 900;
        assert!(AdminMessage::decode(&with_name(COMMAND_LEN_MAX - overhead)).is_ok());

        let len = COMMAND_LEN_MAX + 1;
        assert_eq!(
            AdminMessage::decode(&with_name(len - overhead)),
            Err(InvalidCommand::TooLong { len })
        );
    }

    proptest! {
        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(message) = AdminMessage::decode(&bytes) {
                prop_assert_eq!(AdminMessage::decode(&message.encode()), Ok(message));
            }
        }

        #[test]
        fn damaged_commands_are_safe(
            which in 0..all().len(),
            at in any::<prop::sample::Index>(),
            byte: u8,
            cut in 0..60usize,
        ) {
            let mut bytes = all()[which].encode().to_vec();
            let place = at.index(bytes.len());
            bytes[place] = byte;
            bytes.truncate(bytes.len().saturating_sub(cut).max(1));
            if let Ok(message) = AdminMessage::decode(&bytes) {
                prop_assert_eq!(AdminMessage::decode(&message.encode()), Ok(message));
            }
        }
    }
}
