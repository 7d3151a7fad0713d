/// Number of packets of a response that are sent up front to a client with a session. It must pull
/// the rest.
pub const UNASKED_PACKETS: u16 = 32;

/// A set of response packets that a client asks for, in a request with that response's session and
/// log index.
///
/// Encoded as `first` (u16) and `bits` (u64), where bit n stands for packet `first + n`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pull {
    first: u16,
    bits: u64,
}

impl Pull {
    /// Encoded length in bytes.
    pub const LEN: usize = 10;
    /// Maximum number of packets per pull.
    pub const PACKETS_MAX: usize = u64::BITS as usize;

    /// Covers as many of the ascending `packets` as fit. Returns `None` if there are none.
    pub fn of(mut packets: impl Iterator<Item = u16>) -> Option<Self> {
        let first = packets.next()?;
        let mut bits = 1;
        for packet in packets {
            match packet.checked_sub(first) {
                Some(offset) if usize::from(offset) < Self::PACKETS_MAX => bits |= 1 << offset,
                _ => break,
            }
        }
        Some(Self { first, bits })
    }

    /// Returns the packets in ascending order.
    pub fn packets(self) -> impl DoubleEndedIterator<Item = u16> + Clone {
        (0..u64::BITS as u16)
            .filter(move |bit| self.bits >> bit & 1 == 1)
            .filter_map(move |bit| self.first.checked_add(bit))
    }

    /// Encodes the pull.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..2].copy_from_slice(&self.first.to_be_bytes());
        bytes[2..].copy_from_slice(&self.bits.to_be_bytes());
        bytes
    }

    /// Decodes a pull, or returns `None` if the length is wrong.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (first, bits) = bytes.split_first_chunk()?;
        Some(Self {
            first: u16::from_be_bytes(*first),
            bits: u64::from_be_bytes(bits.try_into().ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pull_names_the_packets_within_64_of_its_first() {
        let pull = Pull::of([7, 9, 70, 71].into_iter()).unwrap();
        assert_eq!(pull.emit(), [0, 7, 0x80, 0, 0, 0, 0, 0, 0, 5]);
        assert_eq!(
            Vec::from_iter(Pull::parse(&pull.emit()).unwrap().packets()),
            [7, 9, 70]
        );
        assert_eq!(
            (
                Pull::of([].into_iter()),
                Pull::parse(&[0; 9]),
                Pull::parse(&[0; 11])
            ),
            (None, None, None)
        );
    }

    #[test]
    fn no_pull_names_a_packet_beyond_the_last_possible_one() {
        assert_eq!(
            Vec::from_iter(Pull::parse(&[0xff; 10]).unwrap().packets()),
            [u16::MAX]
        );
    }
}
