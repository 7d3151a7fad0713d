//! Queries and commands that an operator sends to a node.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use r2p2::Address;

use super::{Application, Entries, Precondition, RefusalReason};
use crate::id::{ClusterId, LogIndex, NodeId};
use crate::mixing::mix;

/// Version of the commands and replies of this build. A node refuses commands of newer versions.
pub const VERSION: u32 = 1;

/// Maximum length of a command in bytes.
pub const COMMAND_LEN_MAX: usize = 1024;

/// The body of an admin request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminMessage {
    /// A request for a report.
    Query(Query),
    /// A command, with the state that its sender has seen.
    Command(AdminCommand, Precondition),
}

/// A request for a report. It is sent as a plain word, which every version understands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Query {
    /// Asks for a [`StatusReport`](crate::node::StatusReport).
    Status,
    /// Asks for a [`MembersReport`](super::MembersReport).
    Members,
    /// Asks for a [`ServiceReport`](super::ServiceReport).
    Service,
    /// Asks for a [`SnapshotsReport`](super::SnapshotsReport).
    Snapshots,
}

/// A command to a node. Protobuf has no 16-bit integers, so node ids are `u32` here.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum AdminCommand {
    /// Adds a node to the group. The sender repeats the command until the reply contains the member
    /// id that was assigned to the node.
    #[prost(message, tag = "3")]
    Add(Application),
    /// Removes this node from the group.
    #[prost(uint32, tag = "4")]
    Remove(u32),
    /// Transfers leadership to this node. With 0, the leader chooses the follower with the longest
    /// log among those that keep up and may lead.
    #[prost(uint32, tag = "5")]
    Transfer(u32),
    /// Takes a snapshot, unless one covers this log index already. 0 stands for all entries that
    /// the node has executed.
    #[prost(uint64, tag = "6")]
    Snapshot(LogIndex),
    /// Lets this node continue alone, after a majority of the group was lost for good. It must be
    /// the receiving node, as a safeguard against a wrong address.
    #[prost(uint32, tag = "7")]
    Recover(u32),
    /// Reads a chunk of a snapshot. The reply is a [`ChunkReport`](super::ChunkReport), or a
    /// refusal if there is no such chunk.
    #[prost(message, tag = "8")]
    Chunk(Chunk),
    /// Changes a setting of the cluster.
    #[prost(message, tag = "9")]
    Set(Setting),
    /// Skips an operation on which the service panics.
    #[prost(message, tag = "10")]
    Skip(Operation),
    /// Initializes a new cluster. A node obeys only if it has no data and is one of the founders.
    #[prost(message, tag = "11")]
    Init(Founders),
    /// Revokes the client key with this number, and ends its sessions.
    #[prost(fixed32, tag = "12")]
    Revoke(u32),
    /// Accepts the revoked client key with this number again.
    #[prost(fixed32, tag = "13")]
    Reinstate(u32),
    /// Sets the quota on the size of the tables, in bytes.
    #[prost(uint64, tag = "14")]
    Quota(u64),
    /// Returns to the default quota.
    #[prost(message, tag = "15")]
    DefaultQuota(()),
    /// Confirms that the receiving node's clock is correct, although it has jumped. A leader then
    /// briefly allows the cluster's time of day to jump to match the clocks.
    #[prost(message, tag = "16")]
    AcceptTime(()),
    /// Lets the receiving node replace its state with that of this node, which must be the leader.
    /// It applies if no majority agrees on a state, or if the receiver has diverged and is waiting
    /// for an operator's decision (docs/internals/protocol/divergence.md#replicas-that-differ).
    #[prost(uint32, tag = "17")]
    AcceptState(u32),
    /// Keeps the active version of the service, even if all members run a newer build.
    #[prost(message, tag = "18")]
    Hold(()),
    /// Allows upgrades again after `Hold`.
    #[prost(message, tag = "19")]
    Release(Release),
    /// Reads executed log entries. The reply is an [`EntriesReport`](super::EntriesReport) or a
    /// refusal.
    #[prost(message, tag = "20")]
    Entries(Entries),
}

/// A chunk of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Chunk {
    /// Id of the snapshot.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Number of the chunk, from 0.
    #[prost(uint64, tag = "2")]
    pub number: u64,
}

/// A new value for one of the [`Settings`](crate::log::settings::Settings).
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Setting {
    /// Name of the setting.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new value.
    #[prost(uint64, tag = "2")]
    pub value: u64,
}

/// An operation in the log.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Operation {
    /// Index of the entry.
    #[prost(uint64, tag = "1")]
    pub index: LogIndex,
    /// Position in the entry: 0 unless the entry is a bundle.
    #[prost(uint32, tag = "2")]
    pub position: u32,
}

/// The conditions for releasing an upgrade.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Release {
    /// Nodes that are down. If there are any, the version changes immediately without waiting for
    /// them, or the command is refused.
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
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20"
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

    /// Decodes a message from arbitrary bytes.
    ///
    /// # Errors
    /// See [`InvalidCommand`].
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
            1..=VERSION => Ok(Self::Command(
                message.command.ok_or(InvalidCommand::Unknown)?,
                message.precondition,
            )),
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
    /// Encodes the command for a node whose state is `precondition`.
    pub fn encode_with(&self, precondition: Precondition) -> Bytes {
        CommandMessage {
            version: VERSION,
            precondition,
            command: Some(self.clone()),
        }
        .encode_to_vec()
        .into()
    }

    /// Returns whether the command only takes effect if its [`Precondition`] holds.
    ///
    /// `Init` and a process's own `Add` name boot ids instead, because their senders have no
    /// cluster yet. `Chunk` and `Entries` change nothing.
    pub fn has_precondition(&self) -> bool {
        match self {
            Self::Init(_) | Self::Chunk(_) | Self::Entries(_) => false,
            Self::Add(application) => application.announced_node().is_some(),
            _ => true,
        }
    }
}

impl Founders {
    /// Maps each initial member to the boot id of the process that is waiting to start as that
    /// member. With [`UNCLAIMED`](crate::membership::UNCLAIMED), the cluster starts without the
    /// node.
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
            .map(|(node, boot_id)| Ok((node_id(*node)?, *boot_id)))
            .collect()
    }
}

/// Derives the provisional id of a new cluster from `boot_ids`, the random ids of its initial
/// members' processes. Two `Init` commands that name the same processes therefore start the same
/// cluster. The result is only part of the cluster id; the first leader adds the rest later.
pub fn cluster_of(boot_ids: &BTreeMap<NodeId, u64>) -> ClusterId {
    let words: Vec<u64> = boot_ids
        .iter()
        .flat_map(|(node, boot_id)| [node.0.into(), *boot_id])
        .collect();
    ClusterId::of_origin(mix(&words) as u32)
}

/// Reason why a node cannot decode a command.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidCommand {
    /// The command is too long.
    #[error("the command has {len} bytes; the maximum is {COMMAND_LEN_MAX}")]
    TooLong {
        /// Length of the command in bytes.
        len: usize,
    },
    /// The bytes are not a command.
    #[error("malformed command; use the same version of the binary as this node")]
    Malformed,
    /// The command has a newer version.
    #[error(
        "the command has version {version}, and this node understands versions up to {VERSION}; \
         upgrade the node, or use the same version of the binary as the node"
    )]
    Newer {
        /// Version of the command.
        version: u32,
    },
    /// This build does not know the command.
    #[error(
        "this node does not know the command; upgrade the node, or use the same version of the \
         binary"
    )]
    Unknown,
    /// An argument is missing or invalid.
    #[error("the argument `{what}` of the command is missing or invalid")]
    Invalid {
        /// Name of the argument.
        what: &'static str,
    },
}

impl InvalidCommand {
    /// Returns the reason code of the refusal. A command that may come from a later version is
    /// reported as unsupported, because it is not the operator's mistake.
    pub(crate) fn reason(&self) -> RefusalReason {
        match self {
            Self::Newer { .. } | Self::Unknown => RefusalReason::Unsupported,
            Self::TooLong { .. } | Self::Malformed | Self::Invalid { .. } => {
                RefusalReason::InvalidCommand
            }
        }
    }
}

/// Validates a node id in a command.
pub fn node_id(number: u32) -> Result<NodeId, InvalidCommand> {
    u16::try_from(number)
        .ok()
        .filter(|number| (1..=NodeId::MAX).contains(number))
        .map(NodeId)
        .ok_or(InvalidCommand::Invalid { what: "node" })
}

/// Parses the address of a host.
pub(super) fn host(text: &str) -> Option<Address> {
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
            AdminCommand::Revoke(u32::MAX),
            AdminCommand::Reinstate(1),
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
            assert_eq!(expected.reason(), RefusalReason::Unsupported);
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
