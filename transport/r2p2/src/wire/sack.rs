use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

/// Size of a client's buffer for unconsumed events, counting [`MESSAGE_COST`] for each.
pub const INBOX_BYTES: usize = 8 << 20;

/// Bytes charged per event on top of its body, approximating both header and memory overhead.
pub const MESSAGE_COST: usize = 128;

/// A selective acknowledgement of events, sent as a request with sequence number 0.
///
/// Encoded as `taken`, `newest`, `room` and `label`, followed by two LEB128 numbers per gap: its
/// distance from the previous gap (or `taken + 1`) and its length. See
/// docs/internals/protocol/services.md#events.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sack {
    /// The last event that the application has consumed or permanently missed.
    pub taken: u64,
    /// The last event covered. Everything up to it has arrived, except for `gaps`.
    pub newest: u64,
    /// Free buffer space in bytes, at most [`INBOX_BYTES`].
    pub room: u64,
    /// The latest label received, or 0. The leader labels its retransmissions and probes.
    pub label: u16,
    /// Missing events, in ascending order.
    pub gaps: Vec<Range<u64>>,
}

impl Sack {
    /// Length without gaps. Longer than an encrypted session update, so that gateways can tell them
    /// apart.
    pub const LEN_MIN: usize = 26;
    /// Maximum length, which fits one packet on any path and holds about 500 gaps.
    pub const LEN_MAX: usize = 1024;
    /// Upper bound on the number of gaps that can be encoded.
    pub const GAPS_MAX: usize = Self::LEN_MAX / 2;

    /// Encodes the SACK, covering fewer events if its gaps don't fit in `len_max` bytes. The result
    /// is never shorter than [`LEN_MIN`](Self::LEN_MIN).
    pub fn emit(&self, len_max: usize) -> Bytes {
        let gaps_len_max = len_max.min(Self::LEN_MAX).saturating_sub(Self::LEN_MIN);
        let mut gaps = Vec::new();
        let mut newest = self.newest;
        let mut previous_end = self.taken + 1;
        for gap in &self.gaps {
            let len = gaps.len();
            put_leb128(&mut gaps, gap.start - previous_end);
            put_leb128(&mut gaps, gap.end - gap.start);
            if gaps.len() > gaps_len_max {
                gaps.truncate(len);
                newest = gap.start - 1;
                break;
            }
            previous_end = gap.end;
        }

        let mut buf = Vec::with_capacity(Self::LEN_MIN + gaps.len());
        buf.put_u64(self.taken);
        buf.put_u64(newest);
        buf.put_u64(self.room);
        buf.put_u16(self.label);
        buf.put_slice(&gaps);
        buf.into()
    }

    /// Decodes a SACK, or returns `None` if it's malformed.
    pub fn parse(mut bytes: &[u8]) -> Option<Self> {
        if !(Self::LEN_MIN..=Self::LEN_MAX).contains(&bytes.len()) {
            return None;
        }

        let taken = bytes.get_u64();
        let newest = bytes.get_u64();
        let room = bytes.get_u64();
        let label = bytes.get_u16();

        let mut gaps = Vec::new();
        let mut previous_end = taken.checked_add(1)?;
        while !bytes.is_empty() {
            let start = previous_end.checked_add(get_leb128(&mut bytes)?)?;
            let end = start.checked_add(get_leb128(&mut bytes)?)?;
            if end <= start || end - 1 > newest {
                return None;
            }
            gaps.push(start..end);
            previous_end = end;
        }

        Some(Self {
            taken,
            newest,
            room,
            label,
            gaps,
        })
    }

    /// Returns whether event `number` lies in a gap.
    pub fn is_missing(&self, number: u64) -> bool {
        self.gaps
            .get(self.gaps.partition_point(|gap| gap.end <= number))
            .is_some_and(|gap| gap.start <= number)
    }
}

fn put_leb128(buf: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        buf.push(number as u8 | 0x80);
        number >>= 7;
    }
    buf.push(number as u8);
}

fn get_leb128(buf: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = buf.try_get_u8().ok()?;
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
            [7, 8, 9, 69_999, 70_000].map(|number| sack.is_missing(number)),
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
