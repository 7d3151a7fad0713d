//! The selective acknowledgement (SACK), in which a client states which messages of the service it
//! lacks (docs/internals/protocol/services.md#events).

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

/// Size in bytes of a client's buffer for messages of the service that its application has not
/// taken. Each message counts with its body and [`MESSAGE_COST`].
pub const INBOX_BYTES: usize = 8 << 20;

/// Bytes of overhead that each message of the service counts in addition to its body, in budgets
/// and windows. It approximates both the length of its headers and the memory needed to keep it.
pub const MESSAGE_COST: usize = 128;

/// A selective acknowledgement, in which a client states which of the service's messages to its
/// session it lacks. It is the body of a request with sequence number 0.
///
/// On the wire it is `taken` u64, `newest` u64, `room` u64 and `label` u16. Each gap follows as two
/// numbers in LEB128: its distance from the previous gap or from `taken + 1`, and its length.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sack {
    /// Number of the last message pushed by the service that the client is done with. Its
    /// application has either consumed that message or missed it for good.
    pub taken: u64,
    /// Number of the last message that the SACK covers. Up to it, all messages outside of `gaps`
    /// have arrived.
    pub newest: u64,
    /// Free space in the client's buffer for messages, in bytes; at most [`INBOX_BYTES`].
    pub room: u64,
    /// Echo of the label on the latest labelled packet that the client has received, or 0. A label
    /// is a tag that the leader puts on its retransmissions and probes.
    pub label: u16,
    /// Ranges of the sequence numbers of the service's messages that the client lacks, in ascending
    /// order, after `taken` and up to `newest`.
    pub gaps: Vec<Range<u64>>,
}

impl Sack {
    /// Length in bytes of a SACK without gaps. It exceeds the length of an encrypted keep-alive or
    /// other session update, so that a gateway can tell the two apart by length.
    pub const LEN_MIN: usize = 26;
    /// Length limit of a SACK in bytes. A SACK of this length fits into one packet on every path,
    /// and holds about 500 gaps.
    pub const LEN_MAX: usize = 1024;
    /// Upper bound on the gaps in a SACK. With this many gaps, the encoding certainly exceeds
    /// `LEN_MAX` and is truncated.
    pub const GAPS_MAX: usize = Self::LEN_MAX / 2;

    /// Encodes the SACK in at most `len_max` bytes, but at least [`LEN_MIN`](Self::LEN_MIN). If a
    /// gap does not fit, the encoded SACK covers only the messages before that gap.
    pub fn emit(&self, len_max: usize) -> Bytes {
        let room = len_max.min(Self::LEN_MAX).saturating_sub(Self::LEN_MIN);
        let mut gaps = Vec::new();
        let mut newest = self.newest;
        let mut from = self.taken + 1;
        for gap in &self.gaps {
            let len = gaps.len();
            put_leb128(&mut gaps, gap.start - from);
            put_leb128(&mut gaps, gap.end - gap.start);
            if gaps.len() > room {
                gaps.truncate(len);
                newest = gap.start - 1;
                break;
            }
            from = gap.end;
        }
        let mut to = Vec::with_capacity(Self::LEN_MIN + gaps.len());
        [self.taken, newest, self.room]
            .into_iter()
            .for_each(|number| to.put_u64(number));
        to.put_u16(self.label);
        to.put_slice(&gaps);
        to.into()
    }

    /// Decodes a SACK. Any bytes are safe. `None` if they are too few or too many, or if a gap is
    /// empty or ends after `newest`.
    pub fn parse(mut bytes: &[u8]) -> Option<Self> {
        if !(Self::LEN_MIN..=Self::LEN_MAX).contains(&bytes.len()) {
            return None;
        }
        let taken = bytes.get_u64();
        let newest = bytes.get_u64();
        let room = bytes.get_u64();
        let label = bytes.get_u16();
        let mut gaps = Vec::new();
        let mut from = taken.checked_add(1)?;
        while !bytes.is_empty() {
            let start = from.checked_add(get_leb128(&mut bytes)?)?;
            from = start
                .checked_add(get_leb128(&mut bytes)?)
                .filter(|end| *end > start && end - 1 <= newest)?;
            gaps.push(start..from);
        }
        Some(Self {
            taken,
            newest,
            room,
            label,
            gaps,
        })
    }

    /// Returns whether this SACK reports the service's message `number` as missing, that is, lists
    /// it in one of its gaps.
    pub fn lacks(&self, number: u64) -> bool {
        self.gaps
            .get(self.gaps.partition_point(|gap| gap.end <= number))
            .is_some_and(|gap| gap.start <= number)
    }
}

fn put_leb128(to: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        to.push(number as u8 | 0x80);
        number >>= 7;
    }
    to.push(number as u8);
}

fn get_leb128(from: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = from.try_get_u8().ok()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_sack_is_decoded_unchanged() {
        let gaps = vec![8..9, 200..70_000, 70_001..u64::MAX];
        let sack = Sack {
            taken: 7,
            newest: u64::MAX - 1,
            room: 5,
            label: 9,
            gaps,
        };
        assert_eq!(Sack::parse(&sack.emit(usize::MAX)).as_ref(), Some(&sack));
        assert_eq!(
            [7, 8, 9, 69_999, 70_000].map(|number| sack.lacks(number)),
            [false, true, false, true, false]
        );
        assert_eq!(
            Sack::parse(&Sack { newest: 9, ..sack }.emit(usize::MAX)),
            None
        );
    }

    #[test]
    fn gaps_at_the_limit_and_one_past_it() {
        let fitting = (Sack::LEN_MAX - Sack::LEN_MIN) as u64 / 2;
        for (count, newest) in [(fitting, 5000), (fitting + 1, 2 * fitting + 1)] {
            let gaps = (1..=count).map(|gap| 2 * gap..2 * gap + 1).collect();
            let decoded = Sack::parse(
                &Sack {
                    newest: 5000,
                    gaps,
                    ..Sack::default()
                }
                .emit(2000),
            )
            .unwrap();
            assert_eq!(
                (decoded.gaps.len() as u64, decoded.newest),
                (fitting, newest)
            );
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            if let Some(sack) = Sack::parse(&bytes) {
                prop_assert_eq!(Sack::parse(&sack.emit(usize::MAX)), Some(sack));
            }
        }
    }
}
