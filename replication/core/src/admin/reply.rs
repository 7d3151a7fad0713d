use bytes::Bytes;
use prost::Message as _;
use r2p2::Address;

use super::command::{VERSION, parse_host_address};
use crate::id::{MemberId, NodeId};

/// A node's reply to a mutating command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminReply {
    /// The desired state has been reached, or the change has started.
    Accepted {
        /// The membership epoch in which the command was accepted.
        epoch: u64,
        /// For `Add`, the node's new member id once it is final.
        member: Option<MemberId>,
    },
    /// The command was refused.
    Refused(Refusal),
}

/// Details of a refused command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// Machine-readable reason.
    pub reason: RefusalReason,
    /// A sentence telling the operator what to do.
    pub text: String,
    /// The leader, if known.
    pub leader: Option<LeaderHint>,
}

/// Why a node refused an admin command.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum RefusalReason {
    /// See the text. Unknown reasons from newer versions also decode to this.
    Other = 0,
    /// The command must be sent to the leader.
    NotLeader = 1,
    /// Another change is in progress; retry later.
    Busy = 2,
    /// The group has no such node.
    UnknownNode = 3,
    /// The change would remove the last voter.
    LastVoter = 4,
    /// The leader can't reach a majority of the resulting voters.
    NoQuorum = 5,
    /// The command conflicts with the current membership, such as by reusing an address.
    Conflict = 6,
    /// The node's mode or version doesn't support the command, even as leader.
    Unsupported = 7,
    /// The command is malformed, or has an invalid argument.
    InvalidCommand = 8,
    /// The sender's key doesn't have operator permission.
    Forbidden = 9,
    /// The node has no data, and is waiting to be added or for a cluster to be initialized.
    Waiting = 10,
    /// The node doesn't have enough disk space.
    NoSpace = 11,
    /// The [`Precondition`](super::Precondition) failed. Reread the node's state before retrying.
    Outdated = 12,
}

/// Where to redirect a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderHint {
    /// The leader's id.
    pub node: NodeId,
    /// The leader's unicast address for requests.
    pub requests: Address,
}

impl AdminReply {
    /// Creates a refusal without a leader hint.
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

    /// Decodes a [`RefusalReason::Forbidden`] refusal. It can replace any report, so check for it
    /// first.
    pub fn decode_forbidden(bytes: &[u8]) -> Option<Refusal> {
        Self::decode_refusal(bytes, RefusalReason::Forbidden)
    }

    /// Decodes a [`RefusalReason::Waiting`] refusal, with which a node that isn't a member yet
    /// answers every query except `status`.
    pub fn decode_waiting(bytes: &[u8]) -> Option<Refusal> {
        Self::decode_refusal(bytes, RefusalReason::Waiting)
    }

    fn decode_refusal(bytes: &[u8], reason: RefusalReason) -> Option<Refusal> {
        match Self::decode(bytes)? {
            Self::Refused(refusal) if refusal.reason == reason => Some(refusal),
            Self::Refused(_) | Self::Accepted { .. } => None,
        }
    }

    /// Decodes a reply.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let reply = ReplyMessage::decode(bytes).ok()?;
        if reply.version == 0 {
            return None;
        }

        match (reply.accepted, reply.refused) {
            (Some(AcceptedMessage { epoch, member }), None) => {
                let member = match member {
                    0 => None,
                    id => Some(MemberId::from_raft(id)),
                };
                Some(Self::Accepted { epoch, member })
            }
            (None, Some(refused)) => {
                let leader = parse_host_address(&refused.leader_requests).and_then(|requests| {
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
        let mut later = AdminReply::refused(RefusalReason::Busy, "no")
            .encode()
            .to_vec();
        let at = later.len() - 5;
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
