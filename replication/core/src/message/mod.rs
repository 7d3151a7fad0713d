//! Messages between nodes (docs/internals/protocol/messages.md). They have fixed layouts in network
//! byte order, with terms and indices of 64 bits.
//!
//! Every message is the body of one R2P2 message of type RAFT_MSG. It starts with an [`Envelope`],
//! and the rest depends on its kind. The layouts that the aggregator and the gateway also read are
//! in [`hovercraft_multicast::message`].
//!
//! Parsing never panics, and never allocates more than the length of the message. The meaning of
//! the messages is implemented in [`crate::node`].

mod append;
mod bodies;
mod kind;
mod located;
pub mod pending_appends;
mod read_index;
mod repair;
mod snapshot;

use std::cell::OnceCell;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::Packet;

pub use append::{Append, AppendEntries, AppendEntry};
pub use bodies::{Bodies, Fetch, FetchItem, ForwardIds, ITEMS_MAX, PIECE_LEN, Piece};
pub use hovercraft_multicast::message::{
    APPEND_LEN, AggCommit, AppendAck, Arm, ArmMember, Armed, ENVELOPE_LEN, Envelope, Figures,
    MessageError, NUMBER_MAX, Reject, VERSION,
};
use hovercraft_multicast::message::{Reader, Writer};
pub use located::Located;
pub use read_index::{ReadAck, ReadIndex, ReadQuery, ReadRound};
pub use repair::{Holding, RepairFetch, RepairReply};
pub use snapshot::{
    Behind, CHUNKS_MAX, Hold, Installed, SnapshotChunk, SnapshotFetch, SnapshotMissing,
};

use crate::id::{LogIndex, Program, Term};
use crate::membership::Membership;
pub use crate::storage::hashes::StateHash;
use crate::storage::starts::{STARTS_MAX, Start, Starts};

/// Buffer size in bytes that is enough for most messages, not counting their envelope.
const USUAL_LEN: usize = 80;

/// A message between nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    /// Entries for the log.
    Append(Append),
    /// Reply to an Append or a Heartbeat.
    AppendAck(AppendAck),
    /// Sign of life from the leader.
    Heartbeat(Heartbeat),
    /// Tells a follower the leader's commit index. It is sent when there is no upcoming Append
    /// message to carry that index.
    CommitNotice(CommitNotice),
    /// The leader asks for a confirmation of its term, or sends read indexes.
    ReadRound(ReadRound),
    /// A follower confirms the leader's term, or asks for a read index.
    ReadAck(ReadAck),
    /// Request for a vote or a pre-vote.
    Vote(Vote),
    /// Reply to a Vote.
    VoteReply(VoteReply),
    /// The leader asks the receiver to start an election at once.
    TimeoutNow,
    /// Request for missing bodies.
    Fetch(Fetch),
    /// Reply to a Fetch.
    Bodies(Bodies),
    /// A follower reports requests that have had no log entry for too long, because the leader may
    /// have missed them.
    ForwardIds(ForwardIds),
    /// Request for the current membership. It also introduces the sending process.
    MembersQuery(MembersQuery),
    /// The latest committed membership that the sender knows.
    Members(Membership),
    /// Tells a newly started node process that the sender accepts it as a member. As far as the
    /// sender knows, the receiver has not forgotten any vote or acknowledgement that it gave
    /// earlier (docs/internals/protocol/restart.md).
    PeerHelloAck(PeerHelloAck),
    /// The sender refuses the receiver's messages (docs/internals/protocol/restart.md). The
    /// receiver's member id, its boot id (the random id of its copy of the data) or its stored data
    /// is not what the sender expects.
    Refused(Refused),
    /// Challenge to a member that sends from an unknown address. The member proves that it receives
    /// there by echoing the number (docs/internals/protocol/networks.md#members-that-move).
    Locate(u64),
    /// Reply to a Locate, the challenge that verifies a member's new address. It echoes the
    /// challenge number.
    Located(Located),
    /// Tests whether a datagram with the given number of padding bytes arrives
    /// (docs/internals/protocol/networks.md#length-of-datagrams).
    Probe(u16),
    /// Reply to a Probe, with the number of padding bytes that arrived.
    Probed(u16),
    /// The leader is transferring leadership because it does not receive the clients' multicast.
    /// The value is the number of recent transfers for that reason, this one included.
    Deaf(u8),
    /// Tells the receiver that it is too far behind to catch up from the log, and needs a snapshot.
    Behind(Behind),
    /// Hash of the sender's replicated state.
    StateHash(StateHash),
    /// Request for chunks of a snapshot.
    SnapshotFetch(SnapshotFetch),
    /// A chunk of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// The sender does not have the requested snapshot, or not yet.
    SnapshotMissing(SnapshotMissing),
    /// A request to keep log entries for the sender.
    Hold(Hold),
    /// The sender has all state up to a committed entry, for example after installing a snapshot.
    Installed(Installed),
    /// Request for entries that the sender's disk has lost.
    RepairFetch(RepairFetch),
    /// Reply to a RepairFetch.
    RepairReply(RepairReply),
    /// The leader asks the aggregator to combine acknowledgements.
    Arm(Arm),
    /// The aggregator confirms the leader's `Arm` message, which has asked it to combine the
    /// followers' acknowledgements.
    Armed(Armed),
    /// The aggregator announces the index that a majority has acknowledged.
    AggCommit(AggCommit),
}

/// Sign of life from the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heartbeat {
    /// Whether this is a unicast copy of the heartbeat, for a follower that multicast may not
    /// reach.
    pub is_copy: bool,
    /// Whether a follower may omit its reply. It does so only if it has acknowledged entries since
    /// the previous heartbeat, has all entries up to `commit`, and buffers no Append. Always false
    /// in a unicast copy of a multicast heartbeat.
    pub is_optional: bool,
    /// The leader's last index. A follower that is behind answers with the index up to which its
    /// log matches.
    pub last: LogIndex,
    /// The leader's commit index.
    pub commit: LogIndex,
    /// Log time (the clock that leaders write into entries) at which the leader sent this
    /// heartbeat. The next leader continues from this time.
    pub time: Instant,
}

/// A message that tells a follower the leader's commit index, without carrying any entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommitNotice {
    /// The leader's commit index.
    pub commit: LogIndex,
}

/// Request for a vote or a pre-vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Vote {
    /// Whether it is a pre-vote: the receiver only says whether it would vote for the sender.
    pub pre: bool,
    /// Whether the election results from a leader transfer. The receiver then votes although it
    /// still knows a leader.
    pub transfer: bool,
    /// Index of the candidate's last entry.
    pub last: LogIndex,
    /// Term of the candidate's last entry.
    pub last_term: Term,
    /// The candidate's commit index.
    pub commit: LogIndex,
    /// Term of the entry at the commit index.
    pub commit_term: Term,
}

/// Reply to a request for a vote or a pre-vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoteReply {
    /// Whether it answers a pre-vote.
    pub pre: bool,
    /// Whether the vote is refused.
    pub reject: bool,
    /// The voter's commit index.
    pub commit: LogIndex,
    /// Term of the entry at the commit index.
    pub commit_term: Term,
    /// Boot id of the candidate that requested the vote. A node draws this random number when it
    /// starts without data, and keeps it as long as its data.
    pub boot_id: u64,
    /// Random id that the candidate's process has drawn at its start. Unlike `boot_id`, which a
    /// durable node keeps on disk, it changes with every restart.
    pub process: u32,
}

/// Request for the current membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MembersQuery {
    /// The sending node's record of its most recent process starts, as stored on its disk, oldest
    /// first. The last item describes the running process.
    pub starts: Starts,
}

/// Tells a process that has introduced itself with a `MembersQuery` (its PeerHello) that the sender
/// accepts it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerHelloAck {
    /// Boot id of the accepted process: the random id that a node draws when it starts without
    /// data, and then keeps with its data.
    pub boot_id: u64,
    /// Random id that the process to which this acknowledgement is addressed drew when it started.
    /// It distinguishes that process from earlier runs of the same node.
    pub process: u32,
}

/// A message with which one node tells another that it rejects the messages of that node's process,
/// and why.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refused {
    /// Reason of the refusal.
    pub reason: Refusal,
    /// Boot id of the node whose messages the sender refuses. A node draws this random id when it
    /// starts without data, and keeps it with its data. A receiver with a different boot id ignores
    /// this message.
    pub boot_id: u64,
    /// Identifies the process whose messages the sender rejects. A node draws this random id each
    /// time it starts, so the id distinguishes the current run from earlier runs of the same node.
    pub process: u32,
    /// Sequence number of the last write batch that the receiver had persisted in its write-ahead
    /// log, as the sender remembers it. It matters only if the sender rejects the receiver for
    /// having outdated data ([`Refusal::StaleStore`]).
    pub stored: u64,
}

/// Reason why a node rejects the messages of another node's process, instead of accepting that
/// process as a member of the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Refusal {
    /// The rejected process claims to be a certain member of the group, but the group knows a
    /// different process as that member.
    OtherProcess = 1,
    /// The group knows this node id with another incarnation number. That number increases when a
    /// node loses its storage and rejoins.
    OtherIncarnation = 2,
    /// The node was removed from the group.
    Removed = 3,
    /// The sender refuses the receiving node because that node's data directory has been rolled
    /// back. It lacks writes that the sender knows it once had.
    StaleStore = 4,
    /// The sender rejects a durable node's messages because it remembers a different process of
    /// that node, for example from before a restart. The new process must first introduce itself
    /// with a `MembersQuery`.
    NoPeerHello = 5,
}

impl Message {
    /// Name of the message's kind in counters and traces.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Append(_) => "append",
            Self::AppendAck(_) => "append_ack",
            Self::Heartbeat(_) => "heartbeat",
            Self::CommitNotice(_) => "commit_notice",
            Self::ReadRound(_) => "read_round",
            Self::ReadAck(_) => "read_ack",
            Self::Vote(vote) if vote.pre => "pre_vote",
            Self::Vote(_) => "vote",
            Self::VoteReply(_) => "vote_reply",
            Self::TimeoutNow => "timeout_now",
            Self::Fetch(_) => "fetch",
            Self::Bodies(_) => "bodies",
            Self::ForwardIds(_) => "forward_ids",
            Self::Refused(_) => "refused",
            Self::MembersQuery(_) => "members_query",
            Self::Members(_) => "members",
            Self::PeerHelloAck(_) => "peer_hello_ack",
            Self::Locate(_) => "locate",
            Self::Located(_) => "located",
            Self::Probe(_) => "probe",
            Self::Probed(_) => "probed",
            Self::Deaf(_) => "deaf",
            Self::Behind(_) => "behind",
            Self::StateHash(_) => "state_hash",
            Self::SnapshotFetch(_) => "snapshot_fetch",
            Self::SnapshotChunk(_) => "snapshot_chunk",
            Self::SnapshotMissing(_) => "snapshot_missing",
            Self::Hold(_) => "hold",
            Self::Installed(_) => "installed",
            Self::RepairFetch(_) => "repair_fetch",
            Self::RepairReply(_) => "repair_reply",
            Self::Arm(_) => "arm",
            Self::Armed(_) => "armed",
            Self::AggCommit(_) => "agg_commit",
        }
    }

    /// Encodes the message.
    pub fn emit(&self, envelope: &Envelope) -> Vec<u8> {
        self.emit_behind(0, envelope)
    }

    /// Encodes the message, and leaves `room` bytes in front of it for the packet header.
    pub(crate) fn emit_behind(&self, room: usize, envelope: &Envelope) -> Vec<u8> {
        // A vector that is exactly full becomes a packet without a second allocation.
        let len = match self {
            Self::Append(append) => append.encoded_len(),
            Self::AppendAck(ack) => ack.encoded_len(),
            Self::ReadRound(round) => round.encoded_len(),
            Self::ReadAck(_) => ReadAck::LEN,
            _ => USUAL_LEN,
        };
        let mut to = Writer::behind(room, ENVELOPE_LEN + len);
        envelope.write(self.kind(), &mut to);
        match self {
            Self::Append(append) => append.emit(&mut to),
            Self::AppendAck(ack) => ack.emit(&mut to),
            Self::Heartbeat(heartbeat) => {
                to.u8(if heartbeat.is_copy {
                    1
                } else {
                    2 * u8::from(heartbeat.is_optional)
                });
                to.u64(heartbeat.last);
                to.u64(heartbeat.commit);
                to.u64(heartbeat.time.as_nanos());
            }
            Self::CommitNotice(notice) => to.u64(notice.commit),
            Self::ReadRound(round) => round.emit(&mut to),
            Self::ReadAck(ack) => ack.emit(&mut to),
            Self::Vote(vote) => {
                to.u8(u8::from(vote.pre));
                to.u8(u8::from(vote.transfer));
                for number in [vote.last, vote.last_term, vote.commit, vote.commit_term] {
                    to.u64(number);
                }
            }
            Self::VoteReply(reply) => {
                to.u8(u8::from(reply.pre));
                to.u8(u8::from(reply.reject));
                to.u64(reply.commit);
                to.u64(reply.commit_term);
                to.u64(reply.boot_id);
                to.u32(reply.process);
            }
            Self::TimeoutNow => {}
            Self::MembersQuery(query) => {
                to.u8(query.starts.iter().len() as u8);
                for start in query.starts.iter() {
                    to.u32(start.process);
                    to.u64(start.loaded);
                }
            }
            Self::PeerHelloAck(peer_hello_ack) => {
                to.u64(peer_hello_ack.boot_id);
                to.u32(peer_hello_ack.process);
            }
            Self::Members(membership) => {
                let bytes = membership.emit();
                to.u32(bytes.len() as u32);
                to.bytes(&bytes);
            }
            Self::Fetch(fetch) => fetch.emit(&mut to),
            Self::Bodies(bodies) => bodies.emit(&mut to),
            Self::ForwardIds(forward_ids) => forward_ids.emit(&mut to),
            Self::Refused(refused) => {
                to.u8(refused.reason as u8);
                to.u64(refused.boot_id);
                to.u32(refused.process);
                to.u64(refused.stored);
            }
            Self::Locate(proof) => to.u64(*proof),
            Self::Located(located) => located.emit(&mut to),
            Self::Probe(padding) => {
                to.u16(*padding);
                to.bytes(&vec![0; usize::from(*padding)]);
            }
            Self::Deaf(count) => to.u8(*count),
            Self::Probed(padding) => to.u16(*padding),
            Self::Behind(Behind { min: index }) => to.u64(*index),
            Self::Hold(hold) => hold.emit(&mut to),
            Self::StateHash(state) => {
                to.u64(state.index);
                to.u64(state.replies);
                to.u32(state.program.version);
                to.u64(state.program.build);
                to.u8(u8::from(state.state.is_some()) | u8::from(state.is_of_tables) << 1);
                to.u64(state.state.unwrap_or(0));
            }
            Self::SnapshotFetch(fetch) => fetch.emit(&mut to),
            Self::SnapshotChunk(chunk) => chunk.emit(&mut to),
            Self::SnapshotMissing(missing) => missing.emit(&mut to),
            Self::Installed(installed) => {
                to.u64(installed.index);
                to.u64(installed.term);
            }
            Self::RepairFetch(fetch) => fetch.emit(&mut to),
            Self::RepairReply(reply) => reply.emit(&mut to),
            Self::Arm(arm) => arm.emit(&mut to),
            Self::Armed(armed) => armed.emit(&mut to),
            Self::AggCommit(commit) => commit.emit(&mut to),
        }
        to.finish()
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// See [`MessageError`], which says what is wrong with the bytes.
    pub fn parse(bytes: &Bytes) -> Result<(Envelope, Self), MessageError> {
        Self::parse_from(&Source {
            bytes,
            shared: OnceCell::from(bytes.clone()),
        })
    }

    /// Decodes a message in a borrowed datagram. It is copied only if the result contains bodies.
    #[inline]
    pub(crate) fn parse_borrowed(bytes: &[u8]) -> Result<(Envelope, Self), MessageError> {
        Self::parse_from(&Source {
            bytes,
            shared: OnceCell::new(),
        })
    }

    fn parse_from(bytes: &Source<'_>) -> Result<(Envelope, Self), MessageError> {
        let mut from = Reader::new(bytes.bytes);
        let (envelope, kind) = Envelope::parse(&mut from)?;
        // The raft crate treats term 0 as a local message and skips every check of terms.
        if envelope.term == 0
            && !matches!(
                kind,
                kind::FETCH
                    | kind::BODIES
                    | kind::FORWARD_IDS
                    | kind::REFUSED
                    | kind::MEMBERS_QUERY
                    | kind::MEMBERS
                    | kind::PEER_HELLO_ACK
                    | kind::LOCATE
                    | kind::LOCATED
                    | kind::PROBE
                    | kind::PROBED
                    | kind::REPAIR_REPLY
            )
        {
            return Err(MessageError::BadValue("term"));
        }
        let message = match kind {
            kind::APPEND => Self::Append(Append::parse(bytes, &mut from)?),
            kind::APPEND_ACK => Self::AppendAck(AppendAck::parse(&mut from)?),
            kind::HEARTBEAT => {
                let (is_copy, is_optional) = match from.u8()? {
                    0 => (false, false),
                    1 => (true, false),
                    2 => (false, true),
                    _ => return Err(MessageError::BadValue("flag")),
                };
                Self::Heartbeat(Heartbeat {
                    is_copy,
                    is_optional,
                    last: from.number()?,
                    commit: from.number()?,
                    time: Instant::from_nanos(from.number()?),
                })
            }
            kind::COMMIT_NOTICE => Self::CommitNotice(CommitNotice {
                commit: from.number()?,
            }),
            kind::READ_ROUND => Self::ReadRound(ReadRound::parse(&mut from)?),
            kind::READ_ACK => Self::ReadAck(ReadAck::parse(&mut from)?),
            kind::VOTE => Self::Vote(Vote {
                pre: from.bool()?,
                transfer: from.bool()?,
                last: from.number()?,
                last_term: from.number()?,
                commit: from.number()?,
                commit_term: from.number()?,
            }),
            kind::VOTE_REPLY => Self::VoteReply(VoteReply {
                pre: from.bool()?,
                reject: from.bool()?,
                commit: from.number()?,
                commit_term: from.number()?,
                boot_id: from.u64()?,
                process: from.u32()?,
            }),
            kind::TIMEOUT_NOW => Self::TimeoutNow,
            kind::FETCH => Self::Fetch(Fetch::parse(&mut from)?),
            kind::BODIES => Self::Bodies(Bodies::parse(bytes, &mut from)?),
            kind::FORWARD_IDS => Self::ForwardIds(ForwardIds::parse(&mut from)?),
            kind::REFUSED => {
                let reason = match from.u8()? {
                    1 => Refusal::OtherProcess,
                    2 => Refusal::OtherIncarnation,
                    3 => Refusal::Removed,
                    4 => Refusal::StaleStore,
                    5 => Refusal::NoPeerHello,
                    _ => return Err(MessageError::BadValue("refusal")),
                };
                Self::Refused(Refused {
                    reason,
                    boot_id: from.u64()?,
                    process: from.u32()?,
                    stored: from.u64()?,
                })
            }
            kind::MEMBERS_QUERY => {
                let count = usize::from(from.u8()?);
                if count > STARTS_MAX {
                    return Err(MessageError::BadValue("number of starts"));
                }
                let starts = (0..count).map(|_| {
                    Ok(Start {
                        process: from.u32()?,
                        loaded: from.number()?,
                    })
                });
                Self::MembersQuery(MembersQuery {
                    starts: starts.collect::<Result<_, MessageError>>()?,
                })
            }
            kind::PEER_HELLO_ACK => Self::PeerHelloAck(PeerHelloAck {
                boot_id: from.u64()?,
                process: from.u32()?,
            }),
            kind::MEMBERS => {
                let len = from.u32()? as usize;
                Self::Members(
                    Membership::parse(from.slice(len)?)
                        .ok_or(MessageError::BadValue("membership"))?,
                )
            }
            kind::LOCATE => Self::Locate(from.u64()?),
            kind::LOCATED => Self::Located(Located::parse(&mut from)?),
            kind::PROBE => Self::Probe(from.padding()?),
            kind::DEAF => Self::Deaf(from.u8()?),
            kind::PROBED => Self::Probed(from.u16()?),
            kind::BEHIND => Self::Behind(Behind {
                min: from.number()?,
            }),
            kind::STATE_HASH => {
                let index = from.number()?;
                let replies = from.u64()?;
                let program = Program {
                    version: from.u32()?,
                    build: from.u64()?,
                };
                let flags = from.u8()?;
                let state = from.u64()?;
                let state = (flags & 1 != 0).then_some(state);
                let is_of_tables = flags & 2 != 0;
                Self::StateHash(StateHash {
                    index,
                    replies,
                    state,
                    is_of_tables,
                    program,
                })
            }
            kind::SNAPSHOT_FETCH => Self::SnapshotFetch(SnapshotFetch::parse(&mut from)?),
            kind::SNAPSHOT_CHUNK => Self::SnapshotChunk(SnapshotChunk::parse(bytes, &mut from)?),
            kind::SNAPSHOT_MISSING => Self::SnapshotMissing(SnapshotMissing::parse(&mut from)?),
            kind::HOLD => Self::Hold(Hold::parse(&mut from)?),
            kind::INSTALLED => Self::Installed(Installed {
                index: from.number()?,
                term: from.number()?,
            }),
            kind::REPAIR_FETCH => Self::RepairFetch(RepairFetch::parse(&mut from)?),
            kind::REPAIR_REPLY => Self::RepairReply(RepairReply::parse(bytes, &mut from)?),
            kind::ARM => Self::Arm(Arm::parse(&mut from)?),
            kind::ARMED => Self::Armed(Armed::parse(&mut from)?),
            kind::AGG_COMMIT => Self::AggCommit(AggCommit::parse(&mut from)?),
            other => return Err(MessageError::UnknownKind(other)),
        };
        from.end()?;
        Ok((envelope, message))
    }

    fn kind(&self) -> u8 {
        match self {
            Self::Append(_) => kind::APPEND,
            Self::AppendAck(_) => kind::APPEND_ACK,
            Self::Heartbeat(_) => kind::HEARTBEAT,
            Self::CommitNotice(_) => kind::COMMIT_NOTICE,
            Self::ReadRound(_) => kind::READ_ROUND,
            Self::ReadAck(_) => kind::READ_ACK,
            Self::Vote(_) => kind::VOTE,
            Self::VoteReply(_) => kind::VOTE_REPLY,
            Self::TimeoutNow => kind::TIMEOUT_NOW,
            Self::Fetch(_) => kind::FETCH,
            Self::Bodies(_) => kind::BODIES,
            Self::ForwardIds(_) => kind::FORWARD_IDS,
            Self::Refused(_) => kind::REFUSED,
            Self::MembersQuery(_) => kind::MEMBERS_QUERY,
            Self::Members(_) => kind::MEMBERS,
            Self::PeerHelloAck(_) => kind::PEER_HELLO_ACK,
            Self::Locate(_) => kind::LOCATE,
            Self::Located(_) => kind::LOCATED,
            Self::Probe(_) => kind::PROBE,
            Self::Probed(_) => kind::PROBED,
            Self::Deaf(_) => kind::DEAF,
            Self::Behind(_) => kind::BEHIND,
            Self::StateHash(_) => kind::STATE_HASH,
            Self::SnapshotFetch(_) => kind::SNAPSHOT_FETCH,
            Self::SnapshotChunk(_) => kind::SNAPSHOT_CHUNK,
            Self::SnapshotMissing(_) => kind::SNAPSHOT_MISSING,
            Self::Hold(_) => kind::HOLD,
            Self::Installed(_) => kind::INSTALLED,
            Self::RepairFetch(_) => kind::REPAIR_FETCH,
            Self::RepairReply(_) => kind::REPAIR_REPLY,
            Self::Arm(_) => kind::ARM,
            Self::Armed(_) => kind::ARMED,
            Self::AggCommit(_) => kind::AGG_COMMIT,
        }
    }
}

/// The bytes of a message that is being parsed.
struct Source<'a> {
    bytes: &'a [u8],
    /// A reference-counted copy of `bytes`, created when the parsed message first needs to keep a
    /// part of them.
    shared: OnceCell<Bytes>,
}

impl Source<'_> {
    /// Returns `part`, a slice of the message, as reference-counted `Bytes` that outlive the
    /// borrowed datagram.
    fn slice_ref(&self, part: &[u8]) -> Bytes {
        let start = part.as_ptr().addr() - self.bytes.as_ptr().addr();
        self.shared
            .get_or_init(|| Bytes::copy_from_slice(self.bytes))
            .slice(start..start + part.len())
    }
}

/// Whether a datagram between nodes is a heartbeat, a Vote or a Vote reply.
pub(crate) fn is_urgent(packet: &[u8]) -> bool {
    // An envelope begins with the version and the kind.
    let has_urgent_kind = |body: &[u8]| {
        matches!(
            body,
            [_, kind::HEARTBEAT | kind::VOTE | kind::VOTE_REPLY, ..]
        )
    };
    Packet::new_checked(packet)
        .is_ok_and(|packet| packet.is_first() && has_urgent_kind(packet.payload()))
}

#[cfg(test)]
mod tests;
