//! Snapshot reports for backups, in fixed big-endian layouts.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};

use crate::snapshot::{CHUNK_LEN, Chunk, SnapshotInfo, held_micros};

/// More than a node retains.
const SNAPSHOTS_MAX: usize = 16;

/// A node's snapshots, encoded in 32 bytes each by [`SnapshotInfo::emit`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotsReport {
    /// Oldest first.
    pub snapshots: Vec<SnapshotInfo>,
}

/// A snapshot chunk, encoded as 0xfe, the snapshot info, the chunk's number and checksum (`u64`
/// each), the held time in microseconds (`u32`), and its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkReport {
    /// The snapshot that contains the chunk.
    pub info: SnapshotInfo,
    /// The chunk.
    pub chunk: Chunk,
    /// How long the node had the request, so that its disk isn't mistaken for a network queue.
    pub held: Duration,
}

/// Distinguishes a chunk from a protobuf refusal, and from the earlier layout that began with 0xff.
const CHUNK_PREFIX: u8 = 0xfe;

impl SnapshotsReport {
    /// Encodes the report.
    pub fn encode(&self) -> Bytes {
        let excess = self.snapshots.len().saturating_sub(SNAPSHOTS_MAX);
        self.snapshots[excess..]
            .iter()
            .flat_map(SnapshotInfo::emit)
            .collect()
    }

    /// Decodes a report.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (infos, rest) = bytes.as_chunks();
        if !rest.is_empty() || infos.len() > SNAPSHOTS_MAX {
            return None;
        }
        Some(Self {
            snapshots: infos.iter().map(SnapshotInfo::parse).collect(),
        })
    }
}

impl ChunkReport {
    /// Encodes the report.
    pub fn encode(&self) -> Bytes {
        let Chunk {
            number,
            checksum,
            ref bytes,
        } = self.chunk;

        let mut buf = Vec::with_capacity(1 + SnapshotInfo::LEN + 20 + bytes.len());
        buf.put_u8(CHUNK_PREFIX);
        buf.put_slice(&self.info.emit());
        buf.put_u64(number);
        buf.put_u64(checksum);
        buf.put_u32(held_micros(self.held));
        buf.put_slice(bytes);
        buf.into()
    }

    /// Decodes a report, without verifying the checksum.
    pub fn decode(mut buf: Bytes) -> Option<Self> {
        if buf.try_get_u8().ok()? != CHUNK_PREFIX {
            return None;
        }

        let info_bytes = buf.get(..SnapshotInfo::LEN)?;
        let info = SnapshotInfo::parse(info_bytes.try_into().ok()?);
        buf.advance(SnapshotInfo::LEN);
        let number = buf.try_get_u64().ok()?;
        let checksum = buf.try_get_u64().ok()?;
        let held = Duration::from_micros(buf.try_get_u32().ok()?.into());
        if buf.len() > CHUNK_LEN {
            return None;
        }

        let chunk = Chunk {
            number,
            checksum,
            bytes: buf,
        };
        Some(Self { info, chunk, held })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::admin::AdminReply;

    const INFO: SnapshotInfo = SnapshotInfo {
        id: 1,
        index: 2,
        term: 3,
        len: 4,
    };

    #[test]
    fn reports_are_decoded_unchanged() {
        for count in [0, 1, SNAPSHOTS_MAX] {
            let report = SnapshotsReport {
                snapshots: vec![INFO; count],
            };
            assert_eq!(SnapshotsReport::decode(&report.encode()), Some(report));
        }

        for len in [0, 1, CHUNK_LEN] {
            let chunk = Chunk {
                number: 5,
                checksum: 6,
                bytes: vec![7; len].into(),
            };
            let report = ChunkReport {
                info: INFO,
                chunk,
                held: Duration::from_micros(8),
            };
            assert_eq!(ChunkReport::decode(report.encode()), Some(report.clone()));
            assert_eq!(
                AdminReply::decode(&report.encode()),
                None,
                "a chunk is not mistaken for a refusal"
            );
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            _ = SnapshotsReport::decode(&bytes);
            _ = ChunkReport::decode(bytes.into());
        }
    }
}
