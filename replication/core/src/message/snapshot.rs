//! Snapshot transfer.

use std::time::Duration;

use hovercraft_multicast::message::{Reader, Writer};

use super::MessageError;
use crate::id::{LogIndex, Term};
use crate::snapshot::{CHUNK_LEN, Chunk, SnapshotInfo, held_micros};

/// Maximum chunks per request.
pub const CHUNKS_MAX: u32 = 256;

/// Requests consecutive snapshot chunks, which an overloaded receiver may ignore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotFetch {
    /// The snapshot's id, or 0 for any that covers `min`.
    pub id: u64,
    /// The lowest useful snapshot index.
    pub min: LogIndex,
    /// The first chunk's number.
    pub first: u64,
    /// Number of chunks, at most [`CHUNKS_MAX`].
    pub count: u32,
}

/// A chunk of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotChunk {
    /// The snapshot that contains the chunk.
    pub info: SnapshotInfo,
    /// The chunk. Parsing does not verify its checksum.
    pub chunk: Chunk,
    /// How long the sender had the request, so that its disk isn't mistaken for a network queue.
    pub held: Duration,
}

/// The requested snapshot is unavailable, at least for now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotMissing {
    /// The requested id.
    pub id: u64,
    /// Bytes written of a snapshot in progress. The receiver waits while this grows.
    pub written: u64,
    /// Whether the sender is still taking a suitable snapshot or reading the requested chunks, so
    /// the receiver should retry shortly.
    pub is_in_progress: bool,
}

/// The leader has compacted entries that the receiver needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Behind {
    /// The lowest snapshot index from which the receiver can catch up.
    pub min: LogIndex,
}

/// Asks a member to retain its log while the sender installs a snapshot and catches up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hold {
    /// Retain entries after this index. `None` releases the hold.
    pub after: Option<LogIndex>,
}

impl Hold {
    pub(super) fn emit(&self, to: &mut Writer) {
        // Offset by one, so that 0 can stand for `None`.
        to.u64(self.after.map_or(0, |index| index + 1));
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            after: from.term_or_index()?.checked_sub(1),
        })
    }
}

/// Reports that the sender has all state up to a committed entry. This doesn't imply that the logs
/// match; the leader checks for the entry itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Installed {
    /// The entry's index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
}

impl SnapshotFetch {
    pub(super) fn emit(&self, to: &mut Writer) {
        to.u64(self.id);
        to.u64(self.min);
        to.u64(self.first);
        to.u32(self.count);
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let fetch = Self {
            id: from.u64()?,
            min: from.term_or_index()?,
            first: from.term_or_index()?,
            count: from.u32()?,
        };
        if fetch.count > CHUNKS_MAX {
            return Err(MessageError::BadValue("number of chunks"));
        }
        Ok(fetch)
    }
}

impl SnapshotChunk {
    pub(super) fn emit(&self, to: &mut Writer) {
        to.bytes(&self.info.emit());
        to.u64(self.chunk.number);
        to.u64(self.chunk.checksum);
        to.u32(held_micros(self.held));
        to.u32(self.chunk.bytes.len() as u32);
        to.bytes(&self.chunk.bytes);
    }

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

        let number = from.term_or_index()?;
        let checksum = from.u64()?;
        let held = Duration::from_micros(from.u32()?.into());
        let len = from.u32()? as usize;
        if len > CHUNK_LEN {
            return Err(MessageError::BadValue("length of a chunk"));
        }

        Ok(Self {
            info,
            held,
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
        to.u8(u8::from(self.is_in_progress));
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            id: from.u64()?,
            written: from.term_or_index()?,
            is_in_progress: from.bool()?,
        })
    }
}
