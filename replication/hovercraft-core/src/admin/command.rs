//! Commands of an operator to a node.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use r2p2::Address;

use super::RefusalReason;
use crate::id::{ClusterId, Incarnation, LogIndex, NodeId};
use crate::membership::{Addresses, HostName, Membership, UNCLAIMED};
use crate::mixing::mix;

/// Version of the commands and replies of this program. A node refuses commands of newer versions.
pub const VERSION: u32 = 1;

/// Maximum length of a command in bytes.
pub const COMMAND_LEN_MAX: usize = 1024;

/// A command of an operator to a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminCommand {
    /// Report the node's status. The reply is a [`StatusReport`](crate::node::StatusReport).
    Status,
    /// Report the members of the group that the node knows. The reply is a
    /// [`MembersReport`](super::MembersReport).
    Members,
    /// Report the service that the group executes. The reply is a
    /// [`ServiceReport`](super::ServiceReport).
    Service,
    /// Add a node to the group. The sender repeats the command until the reply contains the member
    /// identity that was assigned to the node.
    Add(Applicant),
    /// Initialise a new cluster. The receiving node obeys only if it has no data yet, and if
    /// `boot_ids` contains the random id that it drew at startup.
    Init {
        /// Maps each initial member to its boot id, the random id of the process that is waiting to
        /// start as that member. The value [`UNCLAIMED`] means that the cluster starts without that
        /// node.
        boot_ids: BTreeMap<NodeId, u64>,
    },
    /// Remove a node from the group.
    Remove {
        /// The node to remove.
        node: NodeId,
        /// The node's last incarnation that the sender knows; 0 if there is none. The leader
        /// removes no later one, so a late copy of the command has no effect. `None` means any.
        up_to: Option<Incarnation>,
    },
    /// Transfer leadership.
    Transfer {
        /// The new leader. If `None`, the leader chooses the follower with the longest log among
        /// those that keep up and may lead.
        to: Option<NodeId>,
    },
    /// Change a setting of the cluster (see [`crate::log::settings::Settings::with`]).
    Set {
        /// Name of the setting.
        name: String,
        /// The new value.
        value: u64,
    },
    /// Keep the active version of the service, even if all members run a newer program.
    Hold,
    /// Allow upgrades of the service again, after `Hold` has blocked them. The cluster then
    /// switches to the newer service version once all members run the same newer executable.
    Release {
        /// Nodes that are down. If the list is not empty, the version changes immediately without
        /// waiting for these nodes, or the command is refused.
        without: Vec<NodeId>,
    },
    /// Skip an operation on which the service panics.
    Skip {
        /// Index of the log entry that contains the operation to skip.
        index: LogIndex,
        /// Position of the operation in the entry. It is 0 unless the entry is a bundle of several
        /// operations.
        position: u8,
    },
    /// Set the quota on the size of the tables.
    Quota {
        /// The quota in bytes, or `None` for the default.
        bytes: Option<u64>,
    },
    /// Revoke the key of a client, and end its sessions.
    Revoke {
        /// Number that identifies the client key (credential) to revoke.
        key: u32,
        /// If `true`, undoes the revocation, so that the key is accepted again.
        undo: bool,
    },
    /// Take a snapshot of the present state.
    Snapshot {
        /// Lowest log index that the snapshot must cover. If a snapshot already covers it, no new
        /// one is taken, so a retry is harmless. 0 means all entries that the node has executed.
        enough: u64,
    },
    /// Confirm that the receiving node's clock is correct, although it has jumped. If that node is
    /// the leader, it briefly allows the cluster's agreed time of day to jump forwards or backwards
    /// to match the clocks.
    AcceptTime,
    /// Let the receiving node replace its state by that of its leader. This applies if no majority
    /// agrees on a state, or if the node has diverged and waits for an operator's decision
    /// (protocol.md §7.13).
    AcceptState {
        /// The node whose replicated state the operator declares correct. The command is refused
        /// unless that node is the leader.
        node: NodeId,
    },
    /// List the node's snapshots. The reply is a [`SnapshotsReport`](super::SnapshotsReport).
    Snapshots,
    /// Read a chunk of a snapshot. The reply is a [`ChunkReport`](super::ChunkReport), or a
    /// refusal if there is no such chunk.
    Chunk {
        /// Id of the snapshot.
        id: u64,
        /// Number of the chunk, from 0.
        number: u64,
    },
    /// Let the receiving node continue alone, after a majority of the group was lost for ever.
    Recover {
        /// Id of the node that is to continue. It must be the receiving node, as a safeguard
        /// against a wrong address.
        node: NodeId,
    },
}

/// A node that is to become a member (protocol.md §7.5).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Applicant {
    /// The node.
    pub node: NodeId,
    /// Addresses of the node.
    pub addresses: Addresses,
    /// Host name of the node, if it has one.
    pub name: Option<HostName>,
    /// Random id that the joining process drew when it started without data. It is [`UNCLAIMED`] if
    /// an operator adds the node before the node has started.
    pub boot_id: u64,
    /// The node's previous incarnation number, as far as the joining process knows; 0 if there is
    /// none. A node's incarnation number increases each time it rejoins after losing its storage.
    /// The leader removes the old member with this incarnation, if it still exists. It never
    /// removes a later incarnation, and does not add the node if a later one was removed. So a
    /// delayed duplicate of the command has no effect.
    pub after: Incarnation,
    /// Whether the node stays a learner. Otherwise it becomes a voter when it has caught up.
    pub learner: bool,
    /// Whether the node may join as a newcomer. If false, the node is added only if the membership
    /// awaits its id, or already lists that id with this address or host name.
    pub join: bool,
}

impl Applicant {
    /// Creates the request with which an operator adds `node` to the cluster before that node has
    /// been started.
    pub fn announced(node: NodeId, addresses: Addresses, learner: bool) -> Self {
        Self { node, addresses, name: None, boot_id: UNCLAIMED, after: Incarnation(0), learner, join: true }
    }
}

/// Derives the provisional id of a new cluster from `boot_ids`, the random ids of its initial
/// members' processes. Two `Init` commands that name the same processes therefore start the same
/// cluster. The result is only part of the cluster id; the first leader adds the rest later.
pub fn cluster_of(boot_ids: &BTreeMap<NodeId, u64>) -> ClusterId {
    let words: Vec<u64> = boot_ids.iter().flat_map(|(node, boot_id)| [node.0.into(), *boot_id]).collect();
    ClusterId::of_origin(mix(&words) as u32)
}

impl AdminCommand {
    /// Name of the command on the command line.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Status => "status",
            Self::Members => "members",
            Self::Service => "service",
            Self::Add(_) => "add",
            Self::Init { .. } => "init",
            Self::Remove { .. } => "remove",
            Self::Transfer { .. } => "transfer",
            Self::Set { .. } => "set",
            Self::Hold => "upgrade hold",
            Self::Release { .. } => "upgrade release",
            Self::Skip { .. } => "skip",
            Self::Quota { .. } => "quota",
            Self::Revoke { .. } => "revoke",
            Self::Snapshot { .. } => "snapshot",
            Self::AcceptTime => "accept-time",
            Self::AcceptState { .. } => "accept-state",
            Self::Snapshots => "snapshots",
            Self::Chunk { .. } => "chunk",
            Self::Recover { .. } => "recover",
        }
    }

    /// Returns the command for the incarnations that `membership` knows, if it is an operator's
    /// `add` or `remove`. A late copy of it then cannot undo the opposite command. Other commands
    /// stay as they are.
    pub(crate) fn as_of(&self, membership: &Membership) -> Self {
        match *self {
            Self::Add(ref applicant) if applicant.boot_id == UNCLAIMED => {
                // A present member does not count, because it may be the result of this command.
                let after = membership.removed.get(&applicant.node).copied().unwrap_or(Incarnation(0));
                Self::Add(Applicant { after, ..applicant.clone() })
            }
            Self::Remove { node, .. } => {
                let last = membership.last_incarnations().get(&node).copied().unwrap_or(Incarnation(0));
                Self::Remove { node, up_to: Some(last) }
            }
            _ => self.clone(),
        }
    }

    /// Encodes the command.
    pub fn encode(&self) -> Bytes {
        let arguments = match *self {
            // These commands are plain words, which every version understands.
            Self::Status | Self::Members | Self::Service | Self::Snapshots => {
                return Bytes::from_static(self.name().as_bytes());
            }
            Self::Add(Applicant { node, addresses, ref name, boot_id, after, learner, join }) => {
                Arguments::Add(AddMessage {
                    node: node.0.into(),
                    after: after.0,
                    requests: addresses.requests.to_string(),
                    group_requests: addresses.group_requests.map_or_else(String::new, |address| address.to_string()),
                    peers: addresses.peers.to_string(),
                    learner,
                    name: name.as_ref().map(|name| name.as_str().to_owned()),
                    boot_id,
                    join,
                })
            }
            Self::Init { ref boot_ids } => Arguments::Init(InitMessage {
                boot_ids: boot_ids.iter().map(|(node, boot_id)| (node.0.into(), *boot_id)).collect(),
            }),
            Self::Remove { node, up_to } => {
                Arguments::Remove(RemoveMessage { node: node.0.into(), up_to: up_to.map(|last| last.0) })
            }
            Self::Transfer { to } => Arguments::Transfer(NodeMessage { node: to.map_or(0, |to| to.0.into()) }),
            Self::Set { ref name, value } => Arguments::Set(SetMessage { name: name.clone(), value }),
            Self::Hold => Arguments::Hold(NoArguments {}),
            Self::Release { ref without } => {
                Arguments::Release(ReleaseMessage { without: without.iter().map(|node| node.0.into()).collect() })
            }
            Self::Skip { index, position } => Arguments::Skip(SkipMessage { index, position: position.into() }),
            Self::Quota { bytes } => Arguments::Quota(QuotaMessage { bytes }),
            Self::Revoke { key, undo } => Arguments::Revoke(RevokeMessage { key, undo }),
            Self::Snapshot { enough } => Arguments::Snapshot(SnapshotMessage { enough }),
            Self::AcceptTime => Arguments::AcceptTime(NoArguments {}),
            Self::AcceptState { node } => Arguments::AcceptState(NodeMessage { node: node.0.into() }),
            Self::Chunk { id, number } => Arguments::Chunk(ChunkMessage { id, number }),
            Self::Recover { node } => Arguments::Recover(NodeMessage { node: node.0.into() }),
        };
        let message = CommandMessage { version: VERSION, name: self.name().to_owned(), arguments: Some(arguments) };
        message.encode_to_vec().into()
    }

    /// Decodes a command. It is safe to call with arbitrary bytes.
    ///
    /// # Errors
    /// See [`InvalidCommand`].
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidCommand> {
        match bytes {
            b"" | b"status" => return Ok(Self::Status),
            b"members" => return Ok(Self::Members),
            b"service" => return Ok(Self::Service),
            b"snapshots" => return Ok(Self::Snapshots),
            _ => {}
        }
        if bytes.len() > COMMAND_LEN_MAX {
            return Err(InvalidCommand::TooLong { len: bytes.len() });
        }
        let message = CommandMessage::decode(bytes).map_err(|_| InvalidCommand::Malformed)?;
        if message.version > VERSION {
            return Err(InvalidCommand::Newer { version: message.version, name: printable(&message.name) });
        }
        if message.version == 0 {
            return Err(InvalidCommand::Malformed);
        }
        let Some(arguments) = message.arguments else {
            return Err(InvalidCommand::Unknown { name: printable(&message.name) });
        };
        Ok(match arguments {
            Arguments::Add(add) => Self::Add(Applicant {
                node: node_id(add.node)?,
                addresses: add.addresses()?,
                name: add.name.and_then(|name| HostName::parse(name.as_bytes())),
                boot_id: add.boot_id,
                after: Incarnation(add.after),
                learner: add.learner,
                join: add.join,
            }),
            Arguments::Init(InitMessage { boot_ids }) => {
                let boot_ids = boot_ids.into_iter().map(|(node, boot_id)| Ok((node_id(node)?, boot_id)));
                Self::Init { boot_ids: boot_ids.collect::<Result<_, _>>()? }
            }
            Arguments::Remove(RemoveMessage { node, up_to }) => {
                Self::Remove { node: node_id(node)?, up_to: up_to.map(Incarnation) }
            }
            Arguments::Transfer(NodeMessage { node: 0 }) => Self::Transfer { to: None },
            Arguments::Transfer(node) => Self::Transfer { to: Some(node_id(node.node)?) },
            Arguments::Set(SetMessage { name, value }) => Self::Set { name, value },
            Arguments::Hold(NoArguments {}) => Self::Hold,
            Arguments::Release(ReleaseMessage { without }) => {
                Self::Release { without: without.into_iter().map(node_id).collect::<Result<_, _>>()? }
            }
            Arguments::Skip(SkipMessage { index, position }) => {
                Self::Skip { index, position: position.try_into().map_err(|_| InvalidCommand::Malformed)? }
            }
            Arguments::Quota(QuotaMessage { bytes }) => Self::Quota { bytes },
            Arguments::Revoke(RevokeMessage { key, undo }) => Self::Revoke { key, undo },
            Arguments::Snapshot(SnapshotMessage { enough }) => Self::Snapshot { enough },
            Arguments::AcceptTime(NoArguments {}) => Self::AcceptTime,
            Arguments::AcceptState(node) => Self::AcceptState { node: node_id(node.node)? },
            Arguments::Chunk(ChunkMessage { id, number }) => Self::Chunk { id, number },
            Arguments::Recover(node) => Self::Recover { node: node_id(node.node)? },
        })
    }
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
    #[error("malformed command; use the program of this node's version")]
    Malformed,
    /// The command has a newer version.
    #[error(
        "the command `{name}` has version {version}, and this node understands versions up to {VERSION}; upgrade the \
         node, or use the program of its version"
    )]
    Newer {
        /// Version of the command.
        version: u32,
        /// Name of the command.
        name: String,
    },
    /// The program version that this node runs does not know the command.
    #[error("this node does not know the command `{name}`; upgrade the node, or use the program of its version")]
    Unknown {
        /// Name of the command.
        name: String,
    },
    /// An argument is missing or invalid.
    #[error("the argument `{what}` of the command is missing or invalid")]
    Invalid {
        /// Name of the argument.
        what: &'static str,
    },
}

impl InvalidCommand {
    /// Returns the reason code that a node sends when it refuses this invalid command. A command
    /// that may come from a later program version is reported as unsupported, because it is not the
    /// operator's mistake.
    pub(crate) fn reason(&self) -> RefusalReason {
        match self {
            Self::Newer { .. } | Self::Unknown { .. } => RefusalReason::Unsupported,
            Self::TooLong { .. } | Self::Malformed | Self::Invalid { .. } => RefusalReason::InvalidCommand,
        }
    }
}

/// Makes the name of an unknown command safe for terminals and logs: at most 32 printable
/// characters.
fn printable(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_graphic() { c } else { '?' }).take(32).collect()
}

fn node_id(number: u32) -> Result<NodeId, InvalidCommand> {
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

#[derive(Clone, PartialEq, prost::Message)]
struct CommandMessage {
    #[prost(uint32, tag = "1")]
    version: u32,
    /// Name of the command, so that a node that does not know the command can name it in its
    /// refusal.
    #[prost(string, tag = "2")]
    name: String,
    #[prost(oneof = "Arguments", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 15, 16, 20, 30, 40, 41")]
    arguments: Option<Arguments>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Arguments {
    #[prost(message, tag = "3")]
    Add(AddMessage),
    #[prost(message, tag = "4")]
    Remove(RemoveMessage),
    #[prost(message, tag = "5")]
    Transfer(NodeMessage),
    #[prost(message, tag = "6")]
    Snapshot(SnapshotMessage),
    #[prost(message, tag = "7")]
    Recover(NodeMessage),
    #[prost(message, tag = "8")]
    Chunk(ChunkMessage),
    #[prost(message, tag = "9")]
    Set(SetMessage),
    #[prost(message, tag = "10")]
    Skip(SkipMessage),
    #[prost(message, tag = "11")]
    Init(InitMessage),
    #[prost(message, tag = "15")]
    Revoke(RevokeMessage),
    #[prost(message, tag = "16")]
    Quota(QuotaMessage),
    #[prost(message, tag = "20")]
    AcceptTime(NoArguments),
    #[prost(message, tag = "30")]
    AcceptState(NodeMessage),
    #[prost(message, tag = "40")]
    Hold(NoArguments),
    #[prost(message, tag = "41")]
    Release(ReleaseMessage),
}

#[derive(Clone, PartialEq, prost::Message)]
struct QuotaMessage {
    #[prost(uint64, optional, tag = "1")]
    bytes: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RevokeMessage {
    #[prost(fixed32, tag = "1")]
    key: u32,
    #[prost(bool, tag = "2")]
    undo: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SetMessage {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint64, tag = "2")]
    value: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReleaseMessage {
    #[prost(uint32, repeated, tag = "1")]
    without: Vec<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SkipMessage {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint32, tag = "2")]
    position: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct NodeMessage {
    #[prost(uint32, tag = "1")]
    node: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RemoveMessage {
    #[prost(uint32, tag = "1")]
    node: u32,
    #[prost(uint32, optional, tag = "2")]
    up_to: Option<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ChunkMessage {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    number: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotMessage {
    #[prost(uint64, tag = "1")]
    enough: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct NoArguments {}

#[derive(Clone, PartialEq, prost::Message)]
struct AddMessage {
    #[prost(uint32, tag = "1")]
    node: u32,
    #[prost(uint32, tag = "2")]
    after: u32,
    #[prost(string, tag = "3")]
    requests: String,
    #[prost(string, tag = "4")]
    group_requests: String,
    #[prost(string, tag = "5")]
    peers: String,
    #[prost(bool, tag = "6")]
    learner: bool,
    #[prost(string, optional, tag = "7")]
    name: Option<String>,
    #[prost(fixed64, tag = "8")]
    boot_id: u64,
    #[prost(bool, tag = "9")]
    join: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct InitMessage {
    #[prost(btree_map = "uint32, fixed64", tag = "1")]
    boot_ids: BTreeMap<u32, u64>,
}

impl AddMessage {
    fn addresses(&self) -> Result<Addresses, InvalidCommand> {
        let address = |text: &str, what| host(text).ok_or(InvalidCommand::Invalid { what });
        Ok(Addresses {
            requests: address(&self.requests, "requests")?,
            group_requests: match self.group_requests.as_str() {
                "" => None,
                text => Some(address(text, "group_requests")?),
            },
            peers: address(&self.peers, "peers")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    fn at(port: u16) -> Address {
        Address::v4(Ipv4Addr::new(10, 0, 0, 4), port)
    }

    fn all() -> Vec<AdminCommand> {
        let node = NodeId(4);
        let addresses = Addresses { requests: at(1), group_requests: Some(at(2)), peers: at(3) };
        let without = Addresses { group_requests: None, ..addresses };
        vec![
            AdminCommand::Status,
            AdminCommand::Members,
            AdminCommand::Add(Applicant::announced(node, addresses, true)),
            AdminCommand::Add(Applicant {
                name: HostName::parse(b"four"),
                boot_id: 9,
                after: Incarnation(7),
                join: false,
                ..Applicant::announced(node, without, false)
            }),
            AdminCommand::Init { boot_ids: [(NodeId(1), 9), (node, UNCLAIMED)].into() },
            AdminCommand::Remove { node: NodeId(255), up_to: None },
            AdminCommand::Remove { node, up_to: Some(Incarnation(0)) },
            AdminCommand::Transfer { to: Some(NodeId(3)) },
            AdminCommand::Transfer { to: None },
            AdminCommand::Snapshot { enough: 7 },
            AdminCommand::AcceptTime,
            AdminCommand::AcceptState { node: NodeId(2) },
            AdminCommand::Recover { node: NodeId(4) },
            AdminCommand::Snapshots,
            AdminCommand::Chunk { id: u64::MAX, number: 7 },
            AdminCommand::Set { name: "limits.sessions_max".into(), value: 9 },
            AdminCommand::Skip { index: 12, position: 3 },
            AdminCommand::Service,
            AdminCommand::Hold,
            AdminCommand::Release { without: Vec::new() },
            AdminCommand::Release { without: vec![NodeId(3), node] },
            AdminCommand::Revoke { key: u32::MAX, undo: true },
            AdminCommand::Quota { bytes: Some(0) },
            AdminCommand::Quota { bytes: None },
        ]
    }

    #[test]
    fn commands_are_decoded_unchanged() {
        for command in all() {
            let bytes = command.encode();
            assert!(bytes.len() <= COMMAND_LEN_MAX);
            assert_eq!(AdminCommand::decode(&bytes), Ok(command));
        }
        assert_eq!(
            AdminCommand::decode(b""),
            Ok(AdminCommand::Status),
            "the first version sent an empty status command"
        );
    }

    #[test]
    fn the_encoding_of_version_one_does_not_change() {
        let transfer = AdminCommand::Transfer { to: Some(NodeId(3)) };
        assert_eq!(transfer.encode(), b"\x08\x01\x12\x08transfer\x2a\x02\x08\x03"[..]);
        assert_eq!(AdminCommand::Snapshot { enough: 0 }.encode(), b"\x08\x01\x12\x08snapshot\x32\x00"[..]);
        let remove = AdminCommand::Remove { node: NodeId(2), up_to: None };
        assert_eq!(remove.encode(), b"\x08\x01\x12\x06remove\x22\x02\x08\x02"[..]);
    }

    #[test]
    fn unknown_commands_are_refused_with_their_names() {
        let newer = CommandMessage { version: 2, name: "split".into(), arguments: None };
        let error = AdminCommand::decode(&newer.encode_to_vec());
        assert_eq!(error, Err(InvalidCommand::Newer { version: 2, name: "split".into() }));
        assert_eq!(error.unwrap_err().reason(), RefusalReason::Unsupported);
        let unknown = CommandMessage { version: 1, name: "spl\x1b[it".into(), arguments: None };
        let error = AdminCommand::decode(&unknown.encode_to_vec()).unwrap_err();
        assert_eq!(error, InvalidCommand::Unknown { name: "spl?[it".into() });
        assert!(error.to_string().contains("`spl?[it`"), "{error}");
        assert_eq!(error.reason(), RefusalReason::Unsupported);
        assert_eq!(InvalidCommand::Invalid { what: "node" }.reason(), RefusalReason::InvalidCommand);
    }

    #[test]
    fn length_at_the_limit_and_one_past_it() {
        let long = |len| {
            let name = "x".repeat(len);
            CommandMessage { version: 1, name, arguments: None }.encode_to_vec()
        };
        let overhead = long(1000).len() - 1000;
        let known = long(COMMAND_LEN_MAX - overhead);
        assert_eq!(AdminCommand::decode(&known), Err(InvalidCommand::Unknown { name: "x".repeat(32) }));
        let len = COMMAND_LEN_MAX + 1;
        assert_eq!(AdminCommand::decode(&long(len - overhead)), Err(InvalidCommand::TooLong { len }));
    }

    #[test]
    fn invalid_arguments_are_refused() {
        let add = AddMessage {
            node: 4,
            after: 0,
            requests: "10.0.0.4:1".into(),
            group_requests: String::new(),
            peers: "10.0.0.4:2".into(),
            learner: false,
            ..AddMessage::default()
        };
        let decode = |add: AddMessage| {
            let arguments = Some(Arguments::Add(add));
            AdminCommand::decode(&CommandMessage { version: 1, name: "add".into(), arguments }.encode_to_vec())
        };
        assert!(decode(add.clone()).is_ok());
        let wrong = [
            ("node", AddMessage { node: 0, ..add.clone() }),
            ("node", AddMessage { node: 256, ..add.clone() }),
            ("node", AddMessage { node: 1 << 16 | 1, ..add.clone() }),
            ("requests", AddMessage { requests: String::new(), ..add.clone() }),
            ("requests", AddMessage { requests: "10.0.0.4:0".into(), ..add.clone() }),
            ("requests", AddMessage { requests: "0.0.0.0:1".into(), ..add.clone() }),
            ("group_requests", AddMessage { group_requests: "239.0.0.1:1".into(), ..add.clone() }),
            ("peers", AddMessage { peers: "here".into(), ..add }),
        ];
        for (what, add) in wrong {
            assert_eq!(decode(add), Err(InvalidCommand::Invalid { what }));
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(command) = AdminCommand::decode(&bytes) {
                prop_assert_eq!(AdminCommand::decode(&command.encode()), Ok(command));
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
            if let Ok(command) = AdminCommand::decode(&bytes) {
                prop_assert_eq!(AdminCommand::decode(&command.encode()), Ok(command));
            }
        }
    }
}
