//! Replies about a node's snapshots, for backups. They have fixed layouts in network byte order.

use bytes::{Buf, BufMut, Bytes};

use crate::snapshot::{CHUNK_LEN, Chunk, SnapshotInfo};

/// Maximum number of snapshots in a report. It is more than a node keeps.
const SNAPSHOTS_MAX: usize = 16;

/// List of a node's snapshots, oldest first, with 32 bytes for each ([`SnapshotInfo::emit`]).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotsReport {
    /// The snapshots.
    pub snapshots: Vec<SnapshotInfo>,
}

/// A chunk of a snapshot. It is encoded as the byte 0xff, the snapshot's identification, the
/// chunk's number and checksum (u64 each), and the chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkReport {
    /// The snapshot to which the chunk belongs.
    pub info: SnapshotInfo,
    /// The chunk.
    pub chunk: Chunk,
}

/// First byte of a reply that carries a snapshot chunk. It distinguishes such a reply from a
/// refusal, which is encoded as protobuf.
const CHUNK_MARK: u8 = 0xff;

impl SnapshotsReport {
    /// Encodes the report.
    pub fn encode(&self) -> Bytes {
        self.snapshots
            .iter()
            .rev()
            .take(SNAPSHOTS_MAX)
            .rev()
            .flat_map(SnapshotInfo::emit)
            .collect()
    }

    /// Decodes a report from arbitrary bytes. Returns `None` if they are not a valid report.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (names, rest) = bytes.as_chunks();
        let valid = rest.is_empty() && names.len() <= SNAPSHOTS_MAX;
        valid.then(|| Self {
            snapshots: names.iter().map(SnapshotInfo::parse).collect(),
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
        let mut to = Vec::with_capacity(1 + SnapshotInfo::LEN + 16 + bytes.len());
        to.put_u8(CHUNK_MARK);
        to.put_slice(&self.info.emit());
        to.put_u64(number);
        to.put_u64(checksum);
        to.put_slice(bytes);
        to.into()
    }

    /// Decodes a report from arbitrary bytes. Returns `None` if they are not a valid report. The
    /// chunk's checksum is not verified here; the snapshot store does that.
    pub fn decode(mut from: Bytes) -> Option<Self> {
        if from.try_get_u8().ok()? != CHUNK_MARK {
            return None;
        }
        let name = from.get(..SnapshotInfo::LEN)?.try_into().ok()?;
        let info = SnapshotInfo::parse(name);
        from.advance(SnapshotInfo::LEN);
        let number = from.try_get_u64().ok()?;
        let checksum = from.try_get_u64().ok()?;
        (from.len() <= CHUNK_LEN).then_some(Self {
            info,
            chunk: Chunk {
                number,
                checksum,
                bytes: from,
            },
        })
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
            let report = ChunkReport { info: INFO, chunk };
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
