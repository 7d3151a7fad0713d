//! Reasons for refusing a packet.

use crate::wire::ParseError;

/// Reason why a packet was refused. Each reason has a stable [`index`](Self::index) and
/// [`name`](Self::name) for counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Reject {
    /// The packet is malformed.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// The packets received so far show that the message is longer than `message_max`. This is
    /// reported once per message, and again if the message is retransmitted after its reassembly
    /// state was dropped.
    #[error("the message has at least {len} bytes, the limit is {limit}")]
    MessageTooLong {
        /// Lower bound on the length of the body in bytes.
        len: usize,
        /// Length limit in bytes for the body of this message; usually `message_max`.
        limit: usize,
    },
    /// The packet belongs to a message that was refused for its length.
    #[error("the packet belongs to a message that was refused for its length")]
    RestOfTooLong,
    /// The message alone would exceed `bytes_max`, the memory limit for all incomplete messages.
    /// This is reported once per message, like `MessageTooLong`.
    #[error("the message needs {needed} bytes of memory, the limit is {limit}")]
    BytesFull {
        /// Bytes that the packets received so far would occupy, including bookkeeping.
        needed: usize,
        /// The limit on the memory for incomplete messages, in bytes: the value of `bytes_max`.
        limit: usize,
    },
    /// The number of packets contradicts earlier packets.
    #[error("the packet states {stated} packets, earlier ones state or imply {known}")]
    TotalMismatch {
        /// Total number of packets in the message, as the refused packet states or implies it.
        stated: u32,
        /// Number of packets in the message according to its earlier packets, or the lower bound
        /// that they imply.
        known: u32,
    },
    /// The packet's index in its message is not less than the message's number of packets.
    #[error("packet index {index} in a message of {total} packets")]
    IndexBeyondTotal {
        /// Index of the packet.
        index: u16,
        /// Number of packets in the message.
        total: u32,
    },
    /// The body length contradicts earlier packets. All packets between the first and the last have
    /// the same length, and the last one is not longer.
    #[error("the packet has {len} bytes of body, others of its message have {others}")]
    LengthMismatch {
        /// Body length of this packet in bytes.
        len: usize,
        /// Body length in bytes of the other packets of the same message.
        others: usize,
    },
    /// The digest of the complete message differs from the stated one.
    #[error("the message does not match its digest")]
    DigestMismatch,
}

impl Reject {
    /// Number of different reasons for which a packet can be rejected.
    pub const COUNT: usize = ParseError::COUNT + NAMES.len();

    /// Returns the reason's index, which is less than [`COUNT`](Self::COUNT).
    pub const fn index(&self) -> usize {
        let index = match self {
            Self::Parse(error) => return error.index(),
            Self::MessageTooLong { .. } => 0,
            Self::RestOfTooLong => 1,
            Self::BytesFull { .. } => 2,
            Self::TotalMismatch { .. } => 3,
            Self::IndexBeyondTotal { .. } => 4,
            Self::LengthMismatch { .. } => 5,
            Self::DigestMismatch => 6,
        };
        ParseError::COUNT + index
    }

    /// Returns the name of the reason with this index, for counters.
    ///
    /// # Panics
    ///
    /// If `index` is not less than [`COUNT`](Self::COUNT).
    pub const fn name(index: usize) -> &'static str {
        if index < ParseError::COUNT {
            ParseError::NAMES[index]
        } else {
            NAMES[index - ParseError::COUNT]
        }
    }
}

/// Number of refused packets by reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rejects([u64; Reject::COUNT]);

impl Default for Rejects {
    fn default() -> Self {
        Self([0; Reject::COUNT])
    }
}

impl Rejects {
    /// Increments the count of this reason.
    pub fn count(&mut self, reject: &Reject) {
        if let Some(count) = self.0.get_mut(reject.index()) {
            *count += 1;
        }
    }

    /// Returns every reason's name and count, in a fixed order.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        self.0
            .into_iter()
            .enumerate()
            .map(|(index, count)| (Reject::name(index), count))
    }
}

const NAMES: [&str; 7] = [
    "packets_refused_message_too_long",
    "packets_refused_rest_of_too_long",
    "packets_refused_bytes_full",
    "packets_refused_total_mismatch",
    "packets_refused_index_beyond_total",
    "packets_refused_length_mismatch",
    "packets_refused_digest_mismatch",
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn indexes_and_names_are_unique() {
        let names: BTreeSet<_> = (0..Reject::COUNT).map(Reject::name).collect();
        assert_eq!(names.len(), Reject::COUNT);
        let all = [
            Reject::Parse(ParseError::Truncated { len: 0 }),
            Reject::Parse(ParseError::BadMagic(0)),
            Reject::Parse(ParseError::BadHeaderSize {
                header_size: 0,
                len: 0,
            }),
            Reject::Parse(ParseError::UnknownType(0)),
            Reject::Parse(ParseError::UnknownPolicy(0)),
            Reject::Parse(ParseError::BadFlags(0)),
            Reject::Parse(ParseError::BadOrder { flags: 0, order: 0 }),
            Reject::Parse(ParseError::BadExtension { kind: 0, len: 0 }),
            Reject::Parse(ParseError::RepeatedExtension(0)),
            Reject::Parse(ParseError::UnknownStatus(0)),
            Reject::Parse(ParseError::BadFeedback { len: 0 }),
            Reject::MessageTooLong { len: 0, limit: 0 },
            Reject::RestOfTooLong,
            Reject::BytesFull {
                needed: 0,
                limit: 0,
            },
            Reject::TotalMismatch {
                stated: 0,
                known: 0,
            },
            Reject::IndexBeyondTotal { index: 0, total: 0 },
            Reject::LengthMismatch { len: 0, others: 0 },
            Reject::DigestMismatch,
        ];
        assert_eq!(
            all.map(|reject| reject.index()),
            std::array::from_fn(|index| index)
        );
        assert_eq!(all.len(), Reject::COUNT);
        for reject in all {
            if let Reject::Parse(error) = reject {
                assert_eq!(error.name(), Reject::name(reject.index()));
            }
        }
    }
}
