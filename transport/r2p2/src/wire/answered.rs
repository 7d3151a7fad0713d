use bytes::Bytes;

use super::control::feedback_packet_with_extension;
use super::{Feedback, HEADER_LEN, Packet, ParseError};

/// Extension 10, which numbers the [`Feedback`] items in a FEEDBACK packet.
///
/// Integers are big-endian.
///
/// | Bytes | Field |
/// |---|---|
/// | 0..8 | epoch |
/// | 8..16 | count |
/// | 16 | flags: 0x01 registers, 0x02 leaves; others are rejected |
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Answered {
    /// Random id that changes whenever `count` restarts from 0.
    pub epoch: u64,
    /// Requests answered in this epoch, which is also the number of the packet's last item.
    pub count: u64,
    /// The sender is registering as a router's worker.
    pub registers: bool,
    /// The sender accepts no further requests.
    pub leaves: bool,
}

const KIND: u8 = 10;
const LEN: usize = 17;
const REGISTERS: u8 = 0x01;
const LEAVES: u8 = 0x02;

impl Answered {
    /// Length of a header with this extension, in bytes.
    pub const HEADER_LEN: usize = HEADER_LEN + 2 + LEN;

    /// Extracts the extension, if present. Fails if it's malformed or repeated.
    pub fn of(packet: &Packet<&[u8]>) -> Result<Option<Self>, ParseError> {
        packet.unique_extension(KIND)?.map(Self::parse).transpose()
    }

    fn parse(value: &[u8]) -> Result<Self, ParseError> {
        let malformed = ParseError::BadExtension {
            kind: KIND,
            len: value.len() as u8,
        };
        let Some((&epoch, rest)) = value.split_first_chunk::<8>() else {
            return Err(malformed);
        };
        let Some((&count, &[flags])) = rest.split_first_chunk::<8>() else {
            return Err(malformed);
        };
        if flags & !(REGISTERS | LEAVES) != 0 {
            return Err(malformed);
        }

        let registers = flags & REGISTERS != 0;
        let leaves = flags & LEAVES != 0;
        Ok(Self {
            epoch: u64::from_be_bytes(epoch),
            count: u64::from_be_bytes(count),
            registers,
            leaves,
        })
    }
}

/// Builds a FEEDBACK packet that reports `items`, oldest first.
pub fn write_answered<'a>(
    answered: &Answered,
    items: impl ExactSizeIterator<Item = &'a Feedback>,
) -> Bytes {
    let Answered {
        epoch,
        count,
        registers,
        leaves,
    } = *answered;
    let mut value = [0; LEN];
    value[..8].copy_from_slice(&epoch.to_be_bytes());
    value[8..16].copy_from_slice(&count.to_be_bytes());
    if registers {
        value[16] |= REGISTERS;
    }
    if leaves {
        value[16] |= LEAVES;
    }

    let mut packet = feedback_packet_with_extension(KIND, &value, items.len() * Feedback::LEN);
    let (slots, _) = packet[Answered::HEADER_LEN..].as_chunks_mut::<{ Feedback::LEN }>();
    for (item, slot) in items.zip(slots) {
        item.emit(slot);
    }
    packet.into()
}

const _: () = assert!(Answered::HEADER_LEN <= super::HEADER_LEN_MAX);

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;
    use crate::Address;
    use crate::wire::Header;

    const BYTES: [u8; 47] = [
        0xcc, 27, 0x20, 0xc0, 0, 0, 0, 1, // FEEDBACK load-balanced, first and last
        0x0a, 17, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 0, 0, 0, 0, 9, 0x02, // answered
        0x12, 0x34, 0x1f, 0x90, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 10, 0, 0,
        1, // rid, port, address
    ];
    const VALUE: Answered = Answered {
        epoch: 0x0102_0304_0506_0708,
        count: 9,
        registers: false,
        leaves: true,
    };

    fn item() -> Feedback {
        Feedback {
            rid: 0x1234,
            client: Address::v4(Ipv4Addr::new(10, 0, 0, 1), 8080),
        }
    }

    #[test]
    fn writes_and_parses_the_same_packet() {
        assert_eq!(write_answered(&VALUE, [item()].iter()), BYTES[..]);
        let packet = Packet::new_checked(&BYTES[..]).unwrap();
        assert_eq!(Answered::of(&packet), Ok(Some(VALUE)));
        assert_eq!(Feedback::parse(packet.payload()), Ok(item()));
        assert!(
            Header::parse(&packet).is_ok(),
            "parsers that do not know the extension skip it"
        );
    }

    #[test]
    fn absent_repeated_and_malformed_extensions() {
        let c = super::super::write_feedback(&item());
        assert_eq!(
            Answered::of(&Packet::new_checked(&c[..]).unwrap()),
            Ok(None)
        );

        let mut twice = BYTES[..27].to_vec();
        twice.extend_from_slice(&BYTES[8..27]);
        twice[1] = 46;
        let twice = Packet::new_checked(&twice[..]).unwrap();
        assert_eq!(Answered::of(&twice), Err(ParseError::RepeatedExtension(10)));

        for (at, value) in [(9, 16), (26, 4)] {
            let mut bytes = BYTES;
            bytes[at] = value;
            let packet = Packet::new_checked(&bytes[..]).unwrap();
            assert!(matches!(
                Answered::of(&packet),
                Err(ParseError::BadExtension { .. })
            ));
        }
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(
            bytes in super::super::tests::plausible_packet(),
        ) {
            if let Ok(packet) = Packet::new_checked(&bytes[..]) {
                let _ = Answered::of(&packet);
            }
        }
    }
}
