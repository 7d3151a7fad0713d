//! Messages between nodes (docs/internals/protocol/messages.md): an [`Envelope`], then a fixed
//! big-endian layout.
//!
//! Parsing never panics or allocates more than the message's length.

mod append;
mod bodies;
mod execution;
mod kind;
mod located;
mod occupation;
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
pub use execution::{Execution, ExecutionReport, FailedCalls};
pub use hovercraft_multicast::message::{
    APPEND_LEN, AggCommit, AppendAck, Arm, ArmMember, Armed, ENVELOPE_LEN, Envelope,
    MemberProgress, MessageError, NUMBER_MAX, Reject, VERSION,
};
use hovercraft_multicast::message::{Reader, Writer};
pub use located::Located;
pub use occupation::Occupation;
pub use read_index::{ReadAck, ReadIndex, ReadQuery, ReadRound};
pub use repair::{RepairFetch, RepairOffer, RepairReply};
pub use snapshot::{
    Behind, CHUNKS_MAX, Hold, Installed, SnapshotChunk, SnapshotFetch, SnapshotMissing,
};

use crate::id::{BuildInfo, LogIndex, Term};
use crate::membership::Membership;
pub use crate::storage::hashes::StateHash;
use crate::storage::starts::{STARTS_MAX, Start, Starts};

const TYPICAL_LEN: usize = 80;

/// A message between nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    /// Log entries.
    Append(Append),
    /// Reply to an Append or a Heartbeat.
    AppendAck(AppendAck),
    /// The leader is alive.
    Heartbeat(Heartbeat),
    /// The commit index, when there is no Append to carry it.
    CommitNotice(CommitNotice),
    /// The leader asks to confirm its term, or returns read indexes.
    ReadRound(ReadRound),
    /// A follower confirms the term, or requests a read index.
    ReadAck(ReadAck),
    /// The reads in which the sender is stuck, if any. Only sent in format 2.
    Occupation(Occupation),
    /// Request for a vote or pre-vote.
    Vote(Vote),
    /// Reply to a Vote.
    VoteReply(VoteReply),
    /// The leader asks the receiver to campaign immediately.
    TimeoutNow,
    /// Request for missing bodies.
    Fetch(Fetch),
    /// Reply to a Fetch.
    Bodies(Bodies),
    /// Requests that the leader may have missed.
    ForwardIds(ForwardIds),
    /// Requests the membership, and introduces the sending process.
    MembersQuery(MembersQuery),
    /// The sender's latest committed membership.
    Members(Membership),
    /// Accepts a new process: as far as the sender knows, it has forgotten no vote or
    /// acknowledgement.
    PeerHelloAck(PeerHelloAck),
    /// The receiver's member id, boot id or stored data isn't what the sender expects.
    Refused(Refused),
    /// A nonce that a member at an unknown address must echo.
    Locate(u64),
    /// Reply to a Locate.
    Located(Located),
    /// Tests the path MTU with this many padding bytes.
    Probe(u16),
    /// Reply to a Probe, echoing its padding length.
    Probed(u16),
    /// A deaf leader is stepping down. Counts the recent transfers for that reason, including this
    /// one.
    Deaf(u8),
    /// Only sent by release 0.1, and ignored.
    SlowService,
    /// The receiver is too far behind for the log, and needs a snapshot.
    Behind(Behind),
    /// Hash of the sender's replicated state.
    StateHash(StateHash),
    /// A replica's latest hash of its service's plain fields.
    FieldHash(FieldHash),
    /// The sender's build, and any calls that have failed on it.
    ExecutionReport(ExecutionReport),
    /// Another member has executed this entry, so the receiver must fetch its state.
    Stands(LogIndex),
    /// Request for snapshot chunks.
    SnapshotFetch(SnapshotFetch),
    /// A snapshot chunk.
    SnapshotChunk(SnapshotChunk),
    /// The requested snapshot is unavailable.
    SnapshotMissing(SnapshotMissing),
    /// Request to retain log entries.
    Hold(Hold),
    /// The sender has all state up to a committed entry.
    Installed(Installed),
    /// Request for entries lost from the sender's disk.
    RepairFetch(RepairFetch),
    /// Reply to a RepairFetch.
    RepairReply(RepairReply),
    /// The leader asks the aggregator to combine acknowledgements.
    Arm(Arm),
    /// Reply to an Arm.
    Armed(Armed),
    /// The aggregator announces the index acknowledged by a majority.
    AggCommit(AggCommit),
}

/// The leader's periodic liveness message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heartbeat {
    /// Whether this is a unicast copy, for a follower that multicast may not reach.
    pub is_copy: bool,
    /// Lets a follower skip its reply if it has acknowledged entries since the last heartbeat, is
    /// up to date with `commit` and has no Append buffered. Never set on a copy.
    pub is_optional: bool,
    /// The leader's last index. A lagging follower replies with its match index.
    pub last: LogIndex,
    /// The leader's commit index.
    pub commit: LogIndex,
    /// The log time when sent, from which the next leader continues.
    pub time: Instant,
}

/// A commit index without entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommitNotice {
    /// The leader's commit index.
    pub commit: LogIndex,
}

/// A request for a vote or pre-vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Vote {
    /// Whether this is a non-binding pre-vote.
    pub pre: bool,
    /// Set during a leader transfer, so that the receiver votes even if it has a leader.
    pub transfer: bool,
    /// Index of the candidate's last entry.
    pub last: LogIndex,
    /// Term of the candidate's last entry.
    pub last_term: Term,
    /// The candidate's commit index.
    pub commit: LogIndex,
    /// Term of the entry at `commit`.
    pub commit_term: Term,
}

/// The reply to a [`Vote`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoteReply {
    /// Whether this answers a pre-vote.
    pub pre: bool,
    /// Whether the vote was denied.
    pub reject: bool,
    /// The voter's commit index.
    pub commit: LogIndex,
    /// Term of the entry at `commit`.
    pub commit_term: Term,
    /// The candidate's boot id.
    pub boot_id: u64,
    /// The candidate's process id.
    pub process: u32,
}

/// A request for the membership, also known as PeerHello.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MembersQuery {
    /// The sender's recent starts as stored on disk, ending with the current one.
    pub starts: Starts,
}

/// Accepts a process that introduced itself with a [`MembersQuery`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerHelloAck {
    /// The accepted boot id.
    pub boot_id: u64,
    /// The accepted process id.
    pub process: u32,
}

/// Tells a process that its messages are being rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refused {
    /// Why they are rejected.
    pub reason: Refusal,
    /// The rejected boot id. A receiver with a different one ignores the message.
    pub boot_id: u64,
    /// The rejected process id.
    pub process: u32,
    /// For [`Refusal::StaleStore`], the last WAL batch that the receiver is known to have
    /// persisted.
    pub stored: u64,
}

/// Why a node rejects a peer process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Refusal {
    /// The group knows another process as this member.
    OtherProcess = 1,
    /// The group knows another incarnation of this node.
    OtherIncarnation = 2,
    /// The node was removed from the group.
    Removed = 3,
    /// The node's data directory was rolled back.
    StaleStore = 4,
    /// The sender remembers another process of this durable node, so the new one must send a
    /// [`MembersQuery`] first.
    NoPeerHello = 5,
}

impl Message {
    /// The message's name in metrics and traces.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Append(_) => "append",
            Self::AppendAck(_) => "append_ack",
            Self::Heartbeat(_) => "heartbeat",
            Self::CommitNotice(_) => "commit_notice",
            Self::ReadRound(_) => "read_round",
            Self::ReadAck(_) => "read_ack",
            Self::Occupation(_) => "occupation",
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
            Self::ExecutionReport(_) => "execution_report",
            Self::Stands(_) => "stands",
            Self::SlowService => "slow_service",
            Self::Behind(_) => "behind",
            Self::StateHash(_) | Self::FieldHash(_) => "state_hash",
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
        self.emit_with_headroom(0, envelope)
    }

    /// Encodes the message after `headroom` bytes reserved for the packet header.
    pub(crate) fn emit_with_headroom(&self, headroom: usize, envelope: &Envelope) -> Vec<u8> {
        // An exactly full `Vec` converts to a packet without another allocation.
        let len = match self {
            Self::Append(append) => append.encoded_len(),
            Self::AppendAck(ack) => ack.encoded_len(),
            Self::ReadRound(round) => round.encoded_len(),
            Self::ReadAck(_) => ReadAck::LEN,
            _ => TYPICAL_LEN,
        };
        let mut to = Writer::with_headroom(headroom, ENVELOPE_LEN + len);
        envelope.write(self.kind(), &mut to);

        match self {
            Self::Append(append) => append.emit(&mut to),
            Self::AppendAck(ack) => ack.emit(&mut to),
            Self::Heartbeat(heartbeat) => heartbeat.emit(&mut to),
            Self::CommitNotice(notice) => to.u64(notice.commit),
            Self::ReadRound(round) => round.emit(&mut to),
            Self::ReadAck(ack) => ack.emit(&mut to),
            Self::Occupation(occupation) => occupation.emit(&mut to),
            Self::Vote(vote) => vote.emit(&mut to),
            Self::VoteReply(reply) => reply.emit(&mut to),
            Self::TimeoutNow => {}
            Self::MembersQuery(query) => query.emit(&mut to),
            Self::PeerHelloAck(ack) => {
                to.u64(ack.boot_id);
                to.u32(ack.process);
            }
            Self::Members(membership) => {
                let bytes = membership.emit();
                to.u32(bytes.len() as u32);
                to.bytes(&bytes);
            }
            Self::Fetch(fetch) => fetch.emit(&mut to),
            Self::Bodies(bodies) => bodies.emit(&mut to),
            Self::ForwardIds(forward_ids) => forward_ids.emit(&mut to),
            Self::Refused(refused) => refused.emit(&mut to),
            Self::Locate(nonce) => to.u64(*nonce),
            Self::Located(located) => located.emit(&mut to),
            Self::Probe(padding) => {
                to.u16(*padding);
                to.bytes(&vec![0; usize::from(*padding)]);
            }
            Self::Deaf(count) => to.u8(*count),
            Self::ExecutionReport(report) => report.emit(&mut to),
            Self::Stands(index) => to.u64(*index),
            Self::SlowService => {}
            Self::Probed(padding) => to.u16(*padding),
            Self::Behind(behind) => to.u64(behind.min),
            Self::Hold(hold) => hold.emit(&mut to),
            Self::StateHash(hash) => emit_state_hash(hash, &mut to),
            Self::FieldHash(hash) => emit_field_hash(hash, &mut to),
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

    /// Decodes a message from untrusted bytes.
    pub fn parse(bytes: &Bytes) -> Result<(Envelope, Self), MessageError> {
        Self::parse_from(&Source {
            bytes,
            shared: OnceCell::from(bytes.clone()),
        })
    }

    /// Copies `bytes` if the message contains bodies.
    #[inline]
    pub(crate) fn parse_borrowed(bytes: &[u8]) -> Result<(Envelope, Self), MessageError> {
        Self::parse_from(&Source {
            bytes,
            shared: OnceCell::new(),
        })
    }

    fn parse_from(source: &Source<'_>) -> Result<(Envelope, Self), MessageError> {
        let mut from = Reader::new(source.bytes);
        let (envelope, kind) = Envelope::parse(&mut from)?;
        // `raft` treats term 0 as a local message, and skips all term checks.
        if envelope.term == 0 && !kind::allows_term_zero(kind) {
            return Err(MessageError::BadValue("term"));
        }

        let message = match kind {
            kind::APPEND => Self::Append(Append::parse(source, &mut from)?),
            kind::APPEND_ACK => Self::AppendAck(AppendAck::parse(&mut from)?),
            kind::HEARTBEAT => Self::Heartbeat(Heartbeat::parse(&mut from)?),
            kind::COMMIT_NOTICE => Self::CommitNotice(CommitNotice {
                commit: from.term_or_index()?,
            }),
            kind::READ_ROUND => Self::ReadRound(ReadRound::parse(&mut from)?),
            kind::READ_ACK => Self::ReadAck(ReadAck::parse(&mut from)?),
            kind::OCCUPATION => Self::Occupation(Occupation::parse(&mut from)?),
            kind::VOTE => Self::Vote(Vote::parse(&mut from)?),
            kind::VOTE_REPLY => Self::VoteReply(VoteReply::parse(&mut from)?),
            kind::TIMEOUT_NOW => Self::TimeoutNow,
            kind::FETCH => Self::Fetch(Fetch::parse(&mut from)?),
            kind::BODIES => Self::Bodies(Bodies::parse(source, &mut from)?),
            kind::FORWARD_IDS => Self::ForwardIds(ForwardIds::parse(&mut from)?),
            kind::REFUSED => Self::Refused(Refused::parse(&mut from)?),
            kind::MEMBERS_QUERY => Self::MembersQuery(MembersQuery::parse(&mut from)?),
            kind::PEER_HELLO_ACK => Self::PeerHelloAck(PeerHelloAck {
                boot_id: from.u64()?,
                process: from.u32()?,
            }),
            kind::MEMBERS => {
                let len = from.u32()? as usize;
                let membership = Membership::parse(from.slice(len)?);
                Self::Members(membership.ok_or(MessageError::BadValue("membership"))?)
            }
            kind::LOCATE => Self::Locate(from.u64()?),
            kind::LOCATED => Self::Located(Located::parse(&mut from)?),
            kind::PROBE => Self::Probe(from.padding()?),
            kind::DEAF => Self::Deaf(from.u8()?),
            kind::EXECUTION_REPORT => Self::ExecutionReport(ExecutionReport::parse(&mut from)?),
            kind::STANDS => Self::Stands(from.term_or_index()?),
            kind::SLOW_SERVICE => Self::SlowService,
            kind::PROBED => Self::Probed(from.u16()?),
            kind::BEHIND => Self::Behind(Behind {
                min: from.term_or_index()?,
            }),
            kind::STATE_HASH => parse_hash(&mut from)?,
            kind::SNAPSHOT_FETCH => Self::SnapshotFetch(SnapshotFetch::parse(&mut from)?),
            kind::SNAPSHOT_CHUNK => Self::SnapshotChunk(SnapshotChunk::parse(source, &mut from)?),
            kind::SNAPSHOT_MISSING => Self::SnapshotMissing(SnapshotMissing::parse(&mut from)?),
            kind::HOLD => Self::Hold(Hold::parse(&mut from)?),
            kind::INSTALLED => Self::Installed(Installed {
                index: from.term_or_index()?,
                term: from.term_or_index()?,
            }),
            kind::REPAIR_FETCH => Self::RepairFetch(RepairFetch::parse(&mut from)?),
            kind::REPAIR_REPLY => Self::RepairReply(RepairReply::parse(source, &mut from)?),
            kind::ARM => Self::Arm(Arm::parse(&mut from)?),
            kind::ARMED => Self::Armed(Armed::parse(&mut from)?),
            kind::AGG_COMMIT => Self::AggCommit(AggCommit::parse(&mut from)?),
            other => return Err(MessageError::UnknownKind(other)),
        };

        from.expect_end()?;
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
            Self::Occupation(_) => kind::OCCUPATION,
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
            Self::ExecutionReport(_) => kind::EXECUTION_REPORT,
            Self::Stands(_) => kind::STANDS,
            Self::SlowService => kind::SLOW_SERVICE,
            Self::Behind(_) => kind::BEHIND,
            Self::StateHash(_) | Self::FieldHash(_) => kind::STATE_HASH,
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

impl Heartbeat {
    const PLAIN: u8 = 0;
    const COPY: u8 = 1;
    const OPTIONAL: u8 = 2;

    fn emit(&self, to: &mut Writer) {
        let flag = if self.is_copy {
            Self::COPY
        } else if self.is_optional {
            Self::OPTIONAL
        } else {
            Self::PLAIN
        };
        to.u8(flag);
        to.u64(self.last);
        to.u64(self.commit);
        to.u64(self.time.as_nanos());
    }

    fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let flag = from.u8()?;
        if flag > Self::OPTIONAL {
            return Err(MessageError::BadValue("flag"));
        }

        Ok(Self {
            is_copy: flag == Self::COPY,
            is_optional: flag == Self::OPTIONAL,
            last: from.term_or_index()?,
            commit: from.term_or_index()?,
            time: Instant::from_nanos(from.term_or_index()?),
        })
    }
}

impl Vote {
    fn emit(&self, to: &mut Writer) {
        to.u8(u8::from(self.pre));
        to.u8(u8::from(self.transfer));
        to.u64(self.last);
        to.u64(self.last_term);
        to.u64(self.commit);
        to.u64(self.commit_term);
    }

    fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            pre: from.bool()?,
            transfer: from.bool()?,
            last: from.term_or_index()?,
            last_term: from.term_or_index()?,
            commit: from.term_or_index()?,
            commit_term: from.term_or_index()?,
        })
    }
}

impl VoteReply {
    fn emit(&self, to: &mut Writer) {
        to.u8(u8::from(self.pre));
        to.u8(u8::from(self.reject));
        to.u64(self.commit);
        to.u64(self.commit_term);
        to.u64(self.boot_id);
        to.u32(self.process);
    }

    fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            pre: from.bool()?,
            reject: from.bool()?,
            commit: from.term_or_index()?,
            commit_term: from.term_or_index()?,
            boot_id: from.u64()?,
            process: from.u32()?,
        })
    }
}

impl MembersQuery {
    fn emit(&self, to: &mut Writer) {
        to.u8(self.starts.iter().len() as u8);
        for start in self.starts.iter() {
            to.u32(start.process);
            to.u64(start.last_loaded_batch);
        }
    }

    fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let count = usize::from(from.u8()?);
        if count > STARTS_MAX {
            return Err(MessageError::BadValue("number of starts"));
        }

        let starts = (0..count).map(|_| {
            Ok(Start {
                process: from.u32()?,
                last_loaded_batch: from.term_or_index()?,
            })
        });
        Ok(Self {
            starts: starts.collect::<Result<_, MessageError>>()?,
        })
    }
}

impl Refused {
    fn emit(&self, to: &mut Writer) {
        to.u8(self.reason as u8);
        to.u64(self.boot_id);
        to.u32(self.process);
        to.u64(self.stored);
    }

    fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let reason = match from.u8()? {
            1 => Refusal::OtherProcess,
            2 => Refusal::OtherIncarnation,
            3 => Refusal::Removed,
            4 => Refusal::StaleStore,
            5 => Refusal::NoPeerHello,
            _ => return Err(MessageError::BadValue("refusal")),
        };

        Ok(Self {
            reason,
            boot_id: from.u64()?,
            process: from.u32()?,
            stored: from.u64()?,
        })
    }
}

const HAS_STATE_FLAG: u8 = 0x01;
const TABLES_FLAG: u8 = 0x02;
const FIELDS_FLAG: u8 = 0x04;

/// The hash of a typed service's fields outside its tables, after an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FieldHash {
    /// Index of the entry.
    pub index: LogIndex,
    /// See [`FieldDigest`](crate::applier::FieldDigest).
    pub hash: u64,
    /// The service version and build that computed the hash.
    pub build_info: BuildInfo,
}

/// Uses the layout of a [`StateHash`] with index 0, which release 0.1 accepts and ignores.
fn emit_field_hash(hash: &FieldHash, to: &mut Writer) {
    to.u64(0);
    to.u64(hash.index);
    to.u32(hash.build_info.version);
    to.u64(hash.build_info.build);
    to.u8(FIELDS_FLAG);
    to.u64(hash.hash);
}

fn emit_state_hash(hash: &StateHash, to: &mut Writer) {
    let mut flags = 0;
    if hash.state.is_some() {
        flags |= HAS_STATE_FLAG;
    }
    if hash.is_table_hash {
        flags |= TABLES_FLAG;
    }

    to.u64(hash.index);
    to.u64(hash.replies);
    to.u32(hash.build_info.version);
    to.u64(hash.build_info.build);
    to.u8(flags);
    to.u64(hash.state.unwrap_or(0));
}

fn parse_hash(from: &mut Reader<'_>) -> Result<Message, MessageError> {
    let index = from.term_or_index()?;
    let replies = from.u64()?;
    let program = BuildInfo {
        version: from.u32()?,
        build: from.u64()?,
    };
    let flags = from.u8()?;
    let state = from.u64()?;

    if index == 0 && flags == FIELDS_FLAG {
        return Ok(Message::FieldHash(FieldHash {
            index: replies,
            hash: state,
            build_info: program,
        }));
    }
    Ok(Message::StateHash(StateHash {
        fields: None,
        index,
        replies,
        state: (flags & HAS_STATE_FLAG != 0).then_some(state),
        is_table_hash: flags & TABLES_FLAG != 0,
        build_info: program,
    }))
}

struct Source<'a> {
    bytes: &'a [u8],
    /// An owned copy of `bytes`, made only when the message needs to keep a slice.
    shared: OnceCell<Bytes>,
}

impl Source<'_> {
    fn slice_ref(&self, part: &[u8]) -> Bytes {
        let start = part.as_ptr().addr() - self.bytes.as_ptr().addr();
        self.shared
            .get_or_init(|| Bytes::copy_from_slice(self.bytes))
            .slice(start..start + part.len())
    }
}

/// Whether `packet` starts a heartbeat or vote message, whose delay could affect an election.
pub(crate) fn is_urgent(packet: &[u8]) -> bool {
    // The envelope starts with the version and kind.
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
