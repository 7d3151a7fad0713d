//! Messages for the transfer of snapshots, to nodes that need entries which the leader has removed
//! (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).

use hovercraft_multicast::message::{Reader, Writer};

use super::MessageError;
use crate::id::{LogIndex, Term};
use crate::snapshot::{CHUNK_LEN, Chunk, SnapshotInfo};

/// Maximum number of chunks that one message requests.
pub const CHUNKS_MAX: u32 = 256;

/// Request for consecutive chunks of a snapshot.
///
/// The receiver answers with chunks or with [`SnapshotMissing`]. If it is overloaded, it answers in
/// part or not at all, and the sender retransmits the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotFetch {
    /// Id of the snapshot; 0 for any snapshot with an index of at least `min`.
    pub id: u64,
    /// Lowest log index that the snapshot must cover to be of use to the requesting node.
    pub min: LogIndex,
    /// Number of the first chunk.
    pub first: u64,
    /// Number of chunks, at most [`CHUNKS_MAX`].
    pub count: u32,
}

/// A chunk of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotChunk {
    /// The snapshot to which the chunk belongs.
    pub info: SnapshotInfo,
    /// The chunk. Parsing does not verify its checksum.
    pub chunk: Chunk,
}

/// The sender does not have the requested snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotMissing {
    /// Id of the requested snapshot.
    pub id: u64,
    /// Number of bytes that the sender has written of the snapshot that it is taking, as far as it
    /// knows. The receiver waits for as long as this number rises.
    pub written: u64,
    /// Whether the sender is currently taking a suitable snapshot. The receiver should then ask
    /// again shortly.
    pub soon: bool,
}

/// The leader has removed log entries that the receiver needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Behind {
    /// Minimum index of a snapshot from which the receiver can continue with the leader's log.
    pub min: LogIndex,
}

/// Asks a member to keep its log while the sender receives a snapshot and catches up from it
/// (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hold {
    /// The sender needs the entries after this index. `None` releases its hold.
    pub after: Option<LogIndex>,
}

impl Hold {
    pub(super) fn emit(&self, to: &mut Writer) {
        to.u64(self.after.map_or(0, |index| index + 1));
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            after: from.number()?.checked_sub(1),
        })
    }
}

/// Reports that the sender has all state up to a committed entry, from a snapshot or otherwise.
///
/// This does not mean that the sender's log matches the leader's. The leader itself checks whether
/// it has this entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Installed {
    /// Index of the committed log entry up to which the sender has the state.
    pub index: LogIndex,
    /// Term of the committed entry up to which the sender has all state.
    pub term: Term,
}

impl SnapshotFetch {
    pub(super) fn emit(&self, to: &mut Writer) {
        for number in [self.id, self.min, self.first] {
            to.u64(number);
        }
        to.u32(self.count);
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let fetch = Self {
            id: from.u64()?,
            min: from.number()?,
            first: from.number()?,
            count: from.u32()?,
        };
        if fetch.count > CHUNKS_MAX {
            Err(MessageError::BadValue("number of chunks"))
        } else {
            Ok(fetch)
        }
    }
}

impl SnapshotChunk {
    pub(super) fn emit(&self, to: &mut Writer) {
        to.bytes(&self.info.emit());
        to.u64(self.chunk.number);
        to.u64(self.chunk.checksum);
        to.u32(self.chunk.bytes.len() as u32);
        to.bytes(&self.chunk.bytes);
    }

    /// Parses the fields after the envelope. `from` reads `message`, whose memory the result
    /// shares.
    pub(super) fn parse(
        message: &super::Source<'_>,
        from: &mut Reader<'_>,
    ) -> Result<Self, MessageError> {
        let info = SnapshotInfo::parse(&from.array()?);
        if info.index >= super::NUMBER_MAX
            || info.term >= super::NUMBER_MAX
            || info.id == 0
            || info.len == 0
        {
            return Err(MessageError::BadValue("snapshot"));
        }
        let number = from.number()?;
        let checksum = from.u64()?;
        let len = from.u32()? as usize;
        if len > CHUNK_LEN {
            return Err(MessageError::BadValue("length of a chunk"));
        }
        Ok(Self {
            info,
            chunk: Chunk {
                number,
                checksum,
                bytes: message.slice_ref(from.slice(len)?),
            },
        })
    }
}

impl SnapshotMissing {
    pub(super) fn emit(&self, to: &mut Writer) {
        to.u64(self.id);
        to.u64(self.written);
        to.u8(u8::from(self.soon));
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            id: from.u64()?,
            written: from.number()?,
            soon: from.bool()?,
        })
    }
}
