//! Replies of a node to commands.

use bytes::Bytes;
use prost::Message as _;
use r2p2::Address;

use super::command::{VERSION, host};
use crate::id::{MemberId, NodeId};

/// Reply of a node to a command that changes something.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminReply {
    /// The desired state is reached, or the change towards it has begun.
    Accepted {
        /// Epoch (version number) of the membership in which the command was accepted.
        epoch: u64,
        /// For an `Add` command, the new member id of the node, once it is certain. Otherwise
        /// `None`.
        member: Option<MemberId>,
    },
    /// The command is refused.
    Refused(Refusal),
}

/// Refusal of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// Machine-readable reason why the command was refused.
    pub reason: RefusalReason,
    /// The reason in one sentence that says what to do.
    pub text: String,
    /// The leader, if the node knows it.
    pub leader: Option<LeaderHint>,
}

/// Machine-readable reason why a node has refused an admin command.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum RefusalReason {
    /// Another reason; see the text. Reasons of newer versions are decoded as this one.
    Other = 0,
    /// This node is not the leader. Send the command to the leader.
    NotLeader = 1,
    /// Another change is in progress. Repeat the command later.
    Busy = 2,
    /// The group has no such node.
    UnknownNode = 3,
    /// The group would have no voter left.
    LastVoter = 4,
    /// The leader does not hear from a majority of the voters that the group would have after the
    /// requested change.
    NoQuorum = 5,
    /// The command contradicts the present membership, for example because another member has the
    /// same address.
    Conflict = 6,
    /// This node cannot carry out the command in its mode or version, even as the leader.
    Unsupported = 7,
    /// The command is malformed, or has an invalid argument.
    InvalidCommand = 8,
    /// The sender's key has no right to operate the cluster.
    Forbidden = 9,
    /// The node is not a member yet. It has no data, and waits until it is added or a cluster is
    /// initialised.
    Waiting = 10,
    /// The node has not enough disk space to carry out the command.
    NoRoom = 11,
    /// The command's [`Precondition`](super::Precondition) does not hold. Read the node's state
    /// again before repeating the command.
    Outdated = 12,
}

/// The leader, and the address for commands to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderHint {
    /// The leader.
    pub node: NodeId,
    /// The leader's unicast address for requests.
    pub requests: Address,
}

impl AdminReply {
    /// Creates a refusal that does not name the leader.
    pub fn refused(reason: RefusalReason, text: impl Into<String>) -> Self {
        Self::Refused(Refusal {
            reason,
            text: text.into(),
            leader: None,
        })
    }

    /// Encodes the reply.
    pub fn encode(&self) -> Bytes {
        let message = match self {
            Self::Accepted { epoch, member } => {
                let accepted = AcceptedMessage {
                    epoch: *epoch,
                    member: member.map_or(0, MemberId::raft),
                };
                ReplyMessage {
                    version: VERSION,
                    accepted: Some(accepted),
                    refused: None,
                }
            }
            Self::Refused(Refusal {
                reason,
                text,
                leader,
            }) => ReplyMessage {
                version: VERSION,
                accepted: None,
                refused: Some(RefusedMessage {
                    reason: (*reason).into(),
                    text: text.clone(),
                    leader: leader.map_or(0, |leader| leader.node.0.into()),
                    leader_requests: leader
                        .map_or_else(String::new, |leader| leader.requests.to_string()),
                }),
            },
        };
        message.encode_to_vec().into()
    }

    /// Returns the refusal, if `bytes` say that the sender's key does not permit the command. A
    /// node sends that in place of any report, so check this before you decode one.
    pub fn forbidden(bytes: &[u8]) -> Option<Refusal> {
        Self::refusal(bytes, RefusalReason::Forbidden)
    }

    /// Decodes the reply `bytes` as a refusal with the reason "this node is not a member yet".
    /// Returns `None` for any other reply. Such a node answers all queries with this refusal,
    /// except a query for its status.
    pub fn waiting(bytes: &[u8]) -> Option<Refusal> {
        Self::refusal(bytes, RefusalReason::Waiting)
    }

    fn refusal(bytes: &[u8], reason: RefusalReason) -> Option<Refusal> {
        match Self::decode(bytes)? {
            Self::Refused(refusal) if refusal.reason == reason => Some(refusal),
            Self::Refused(_) | Self::Accepted { .. } => None,
        }
    }

    /// Decodes a reply from arbitrary bytes. Returns `None` if they are not a valid reply.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let reply = ReplyMessage::decode(bytes)
            .ok()
            .filter(|reply| reply.version > 0)?;
        match (reply.accepted, reply.refused) {
            (Some(AcceptedMessage { epoch, member }), None) => {
                let member = Some(member).filter(|id| *id != 0).map(MemberId::from_raft);
                Some(Self::Accepted { epoch, member })
            }
            (None, Some(refused)) => {
                let leader = host(&refused.leader_requests).and_then(|requests| {
                    let node = NodeId(u16::try_from(refused.leader).ok()?);
                    Some(LeaderHint { node, requests })
                });
                let reason = refused.reason();
                Some(Self::Refused(Refusal {
                    reason,
                    text: refused.text,
                    leader,
                }))
            }
            _ => None,
        }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReplyMessage {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(message, optional, tag = "2")]
    accepted: Option<AcceptedMessage>,
    #[prost(message, optional, tag = "3")]
    refused: Option<RefusedMessage>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AcceptedMessage {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    /// Id of the added member as the `raft` crate encodes it, or 0 if no member was added.
    #[prost(uint64, tag = "2")]
    member: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RefusedMessage {
    #[prost(enumeration = "RefusalReason", tag = "1")]
    reason: i32,
    #[prost(string, tag = "2")]
    text: String,
    #[prost(uint32, tag = "3")]
    leader: u32,
    #[prost(string, tag = "4")]
    leader_requests: String,
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;
    use crate::id::Incarnation;

    #[test]
    fn replies_are_decoded_unchanged() {
        let leader = LeaderHint {
            node: NodeId(3),
            requests: Address::v4(Ipv4Addr::LOCALHOST, 7420),
        };
        let refusal = Refusal {
            reason: RefusalReason::NotLeader,
            text: "n3 leads".into(),
            leader: Some(leader),
        };
        for reply in [
            AdminReply::Accepted {
                epoch: 0,
                member: None,
            },
            AdminReply::Accepted {
                epoch: 7,
                member: Some(MemberId::new(NodeId(4), Incarnation(2))),
            },
            AdminReply::Refused(refusal),
            AdminReply::refused(RefusalReason::Other, ""),
        ] {
            assert_eq!(AdminReply::decode(&reply.encode()), Some(reply));
        }
    }

    #[test]
    fn the_encoding_of_version_one_does_not_change() {
        let accepted = AdminReply::Accepted {
            epoch: 7,
            member: None,
        };
        assert_eq!(accepted.encode(), b"\x08\x01\x12\x02\x08\x07"[..]);
        let refused = AdminReply::refused(RefusalReason::Busy, "no");
        assert_eq!(refused.encode(), b"\x08\x01\x1a\x06\x08\x02\x12\x02no"[..]);
    }

    #[test]
    fn an_unknown_reason_is_decoded_as_other() {
        let later = AdminReply::refused(RefusalReason::Busy, "no")
            .encode()
            .to_vec();
        let at = later.len() - 5;
        let mut later = later;
        assert_eq!(later[at], RefusalReason::Busy as u8);
        later[at] = 99;
        assert_eq!(
            AdminReply::decode(&later),
            Some(AdminReply::refused(RefusalReason::Other, "no"))
        );
    }

    proptest! {
        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            if let Some(reply) = AdminReply::decode(&bytes) {
                prop_assert_eq!(AdminReply::decode(&reply.encode()), Some(reply));
            }
        }
    }
}
