use std::net::{Ipv4Addr, SocketAddrV4};

use etherparse::{
    EtherType, Ethernet2Header, IpDscp, IpNumber, Ipv4Header, Ipv4Slice, UdpHeader, UdpSlice,
};

pub(crate) type Mac = [u8; 6];

pub(crate) const IP_HEADERS_LEN: usize = Ipv4Header::MIN_LEN + UdpHeader::LEN;
pub(crate) const HEADERS_LEN: usize = Ethernet2Header::LEN + IP_HEADERS_LEN;
/// Larger IP packets use the sockets.
pub(crate) const MTU: usize = 1500;
pub(crate) const FRAME_MAX: usize = Ethernet2Header::LEN + MTU;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Headers {
    pub(crate) source_mac: Mac,
    pub(crate) destination_mac: Mac,
    pub(crate) source: SocketAddrV4,
    pub(crate) destination: SocketAddrV4,
    pub(crate) ttl: u8,
    pub(crate) dscp: IpDscp,
}

impl Headers {
    /// `buffer` must be large enough. Returns the frame's length.
    pub(crate) fn write(&self, payload: &[u8], buffer: &mut [u8]) -> usize {
        let frame = &mut buffer[..HEADERS_LEN + payload.len()];

        let ethernet = Ethernet2Header {
            source: self.source_mac,
            destination: self.destination_mac,
            ether_type: EtherType::IPV4,
        };
        let mut ip = Ipv4Header {
            dscp: self.dscp,
            total_len: (IP_HEADERS_LEN + payload.len()) as u16,
            // Unfragmented packets don't need unique ids (RFC 6864).
            dont_fragment: true,
            time_to_live: self.ttl,
            protocol: IpNumber::UDP,
            source: self.source.ip().octets(),
            destination: self.destination.ip().octets(),
            ..Ipv4Header::default()
        };
        ip.header_checksum = ip.calc_header_checksum();
        let udp = UdpHeader::with_ipv4_checksum(
            self.source.port(),
            self.destination.port(),
            &ip,
            payload,
        )
        .expect("a frame is smaller than the largest UDP datagram");

        let (ethernet_bytes, rest) = frame.split_at_mut(Ethernet2Header::LEN);
        let (ip_bytes, rest) = rest.split_at_mut(Ipv4Header::MIN_LEN);
        let (udp_bytes, payload_bytes) = rest.split_at_mut(UdpHeader::LEN);
        ethernet_bytes.copy_from_slice(&ethernet.to_bytes());
        ip_bytes.copy_from_slice(&ip.to_bytes());
        udp_bytes.copy_from_slice(&udp.to_bytes());
        payload_bytes.copy_from_slice(payload);
        frame.len()
    }
}

/// A frame redirected by the [program](crate::program).
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Datagram<'a> {
    /// Arrival time in `CLOCK_MONOTONIC` nanoseconds.
    pub(crate) timestamp: u64,
    pub(crate) source: SocketAddrV4,
    pub(crate) destination_port: u16,
    pub(crate) payload: &'a [u8],
}

impl<'a> Datagram<'a> {
    /// Rejects frames that the kernel would, except that the UDP checksum isn't verified.
    pub(crate) fn parse(frame: &'a [u8]) -> Option<Self> {
        let timestamp = u64::from_ne_bytes(*frame.first_chunk()?);
        let packet = Ipv4Slice::from_slice(frame.get(Ethernet2Header::LEN..)?).ok()?;
        let ip = packet.header();
        let is_whole_udp = ip.protocol() == IpNumber::UDP && !ip.is_fragmenting_payload();
        if !is_whole_udp || ip.to_header().calc_header_checksum() != ip.header_checksum() {
            return None;
        }

        let udp = UdpSlice::from_slice(packet.payload().payload).ok()?;
        let is_martian = is_martian(ip.source_addr()) || ip.source() == ip.destination();
        if is_martian || usize::from(udp.length()) < UdpHeader::LEN {
            return None;
        }
        Some(Self {
            timestamp,
            source: SocketAddrV4::new(ip.source_addr(), udp.source_port()),
            destination_port: udp.destination_port(),
            payload: udp.payload(),
        })
    }
}

/// Whether `source` can't be a remote host. This matters because callers may trust loopback.
fn is_martian(source: Ipv4Addr) -> bool {
    source.is_loopback()
        || source.is_multicast()
        || source.is_broadcast()
        || source.is_unspecified()
}

/// See RFC 1112 §6.4.
pub(crate) fn multicast_mac(group: Ipv4Addr) -> Mac {
    let [_, b, c, d] = group.octets();
    [0x01, 0x00, 0x5e, b & 0x7f, c, d]
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    pub(crate) const HEADERS: Headers = Headers {
        source_mac: [2, 0, 0, 0, 0, 2],
        destination_mac: [2, 0, 0, 0, 0, 1],
        source: SocketAddrV4::new(Ipv4Addr::new(10, 9, 0, 2), 5000),
        destination: SocketAddrV4::new(Ipv4Addr::new(10, 9, 0, 1), 7400),
        ttl: 64,
        dscp: IpDscp::ZERO,
    };

    pub(crate) fn frame(headers: Headers, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0xaa; HEADERS_LEN + payload.len()];
        assert_eq!(headers.write(payload, &mut frame), frame.len());
        frame
    }

    /// The one's complement sum of RFC 1071. It is all ones for bytes that include their checksum.
    fn sum(bytes: &[u8]) -> u32 {
        let words = bytes
            .chunks(2)
            .map(|word| u32::from(word[0]) << 8 | u32::from(*word.get(1).unwrap_or(&0)));
        words.fold(0, |sum, word| {
            (sum + word) % 0x1_0000 + (sum + word) / 0x1_0000
        })
    }

    #[test]
    fn forged_sources_and_damaged_headers_are_dropped() {
        for source in [
            [127, 0, 0, 1],
            [224, 0, 0, 1],
            [255; 4],
            [0; 4],
            [10, 9, 0, 1],
        ] {
            let headers = Headers {
                source: SocketAddrV4::new(source.into(), 5000),
                ..HEADERS
            };
            assert_eq!(Datagram::parse(&frame(headers, b"x")), None, "{source:?}");
        }

        for at in Ethernet2Header::LEN..Ethernet2Header::LEN + Ipv4Header::MIN_LEN {
            let mut frame = frame(HEADERS, b"x");
            frame[at] ^= 1;
            assert_eq!(Datagram::parse(&frame), None, "byte {at}");
        }

        for udp_length in [0, 7, 10] {
            let mut frame = frame(HEADERS, b"x");
            frame[HEADERS_LEN - 3] = udp_length;
            assert_eq!(Datagram::parse(&frame), None, "length {udp_length}");
        }
    }

    #[test]
    fn a_group_maps_to_its_lower_23_bits() {
        assert_eq!(
            multicast_mac(Ipv4Addr::new(239, 137, 2, 3)),
            [1, 0, 0x5e, 9, 2, 3]
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(20_000, 200)))]

        #[test]
        fn a_written_frame_has_valid_checksums_and_parses_despite_padding(
            payload in vec(any::<u8>(), 0..=MTU - IP_HEADERS_LEN),
            padding in 0..20_usize,
        ) {
            let mut frame = frame(HEADERS, &payload);
            let pseudo_header = [&frame[26..34], &[0, 17], &frame[38..40]].concat();
            prop_assert_eq!(sum(&frame[14..34]), 0xffff);
            prop_assert_eq!(sum(&[&pseudo_header, &frame[34..]].concat()), 0xffff);

            frame.resize(frame.len() + padding, 0);
            let datagram = Datagram::parse(&frame).unwrap();
            prop_assert_eq!(datagram.source, HEADERS.source);
            prop_assert_eq!(datagram.destination_port, HEADERS.destination.port());
            prop_assert_eq!(datagram.payload, payload);
        }

        /// Repairs the header checksum, which would otherwise reject nearly every mutation.
        #[test]
        fn mutated_frames_never_panic_or_yield_bytes_of_their_headers(
            payload in vec(any::<u8>(), 0..64),
            mutations in vec((0..HEADERS_LEN, any::<u8>()), 0..4),
            len in 0..160_usize,
        ) {
            let mut frame = frame(HEADERS, &payload);
            for (at, byte) in mutations {
                frame[at] = byte;
            }
            frame[24..26].fill(0);
            let checksum = !(sum(&frame[14..34]) as u16);
            frame[24..26].copy_from_slice(&checksum.to_be_bytes());
            frame.resize(len, 0);

            if let Some(datagram) = Datagram::parse(&frame) {
                prop_assert!(datagram.payload.as_ptr() >= frame[HEADERS_LEN..].as_ptr());
                prop_assert!(!is_martian(*datagram.source.ip()));
            }
        }
    }
}
