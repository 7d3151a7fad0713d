use crate::wire::ParseError;

/// Why a packet was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Reject {
    /// The packet is malformed.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// The message exceeds `message_max`. Reported once per reassembly attempt.
    #[error("the message has at least {len} bytes, the limit is {limit}")]
    MessageTooLong {
        /// Lower bound on the body length.
        len: usize,
        /// The applicable limit, usually `message_max`.
        limit: usize,
    },
    /// The packet's message was already rejected as too large.
    #[error("the packet belongs to a message that was rejected as too large")]
    RestOfTooLong,
    /// The message alone would exceed `bytes_max`. Reported once per reassembly attempt.
    #[error("the message needs {needed} bytes of memory, the limit is {limit}")]
    BytesFull {
        /// Bytes needed so far, including overhead.
        needed: usize,
        /// The value of `bytes_max`.
        limit: usize,
    },
    /// The packet count contradicts earlier packets.
    #[error("the packet implies a total of {stated} packets, but earlier ones imply {known}")]
    TotalMismatch {
        /// The count according to this packet.
        stated: u32,
        /// The count, or its lower bound, according to earlier packets.
        known: u32,
    },
    /// The packet index is out of range.
    #[error("packet index {index} in a message of {total} packets")]
    IndexBeyondTotal {
        /// Index of the packet.
        index: u16,
        /// Number of packets in the message.
        total: u32,
    },
    /// The middle packets differ in length, or the last is longer than they are.
    #[error("the packet has a {len}-byte body, but others in its message have {others}")]
    LengthMismatch {
        /// Body length of this packet.
        len: usize,
        /// Body length of the other packets.
        others: usize,
    },
    /// The message doesn't match its digest.
    #[error("the message does not match its digest")]
    DigestMismatch,
}

impl Reject {
    /// Number of distinct reasons.
    pub const COUNT: usize = ParseError::COUNT + NAMES.len();

    /// Returns a stable index below [`COUNT`](Self::COUNT).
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

    /// Returns the counter name for an [`index`](Self::index).
    ///
    /// # Panics
    ///
    /// Panics if `index` is out of range.
    pub const fn name(index: usize) -> &'static str {
        if index < ParseError::COUNT {
            ParseError::NAMES[index]
        } else {
            NAMES[index - ParseError::COUNT]
        }
    }
}

/// Rejected packets, counted by reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rejects([u64; Reject::COUNT]);

impl Default for Rejects {
    fn default() -> Self {
        Self([0; Reject::COUNT])
    }
}

impl Rejects {
    /// Counts one rejection.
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
