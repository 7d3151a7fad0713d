//! Exports a recorded run as a capture file for Wireshark and tcpdump.
//!
//! The capture is from the senders' point of view: every datagram appears in plaintext at the time
//! it was sent, even if it never arrived. A multicast is a single packet to its group, and
//! duplicates made by the network are omitted. A copy corrupted on the way to one receiver appears
//! as a separate packet.
//!
//! The format is classic pcap with nanosecond timestamps, raw IPv4 packets and valid checksums.
//! Each run starts at the Unix epoch.

use std::net::Ipv4Addr;

use r2p2::Address;
use r2p2::server::Via;

use crate::recording::{Datagram, Recording};

/// The destination shown for all multicasts, since the simulated network has no group addresses.
pub const GROUP: Ipv4Addr = Ipv4Addr::new(239, 0, 0, 1);

/// Selects nanosecond timestamps.
const MAGIC: u32 = 0xa1b2_3c4d;
const VERSION: [u16; 2] = [2, 4];
/// Packets start with their IP header.
const LINKTYPE_RAW: u32 = 101;
const SNAPLEN: u32 = 65_535;
const IP_HEADER_LEN: usize = 20;
const UDP_HEADER_LEN: usize = 8;
const PROTOCOL_UDP: u8 = 17;

/// Encodes the capture file.
pub fn pcap(recording: &Recording) -> Vec<u8> {
    let mut file = Vec::new();
    file.extend(MAGIC.to_le_bytes());
    for number in VERSION {
        file.extend(number.to_le_bytes());
    }
    // The time zone and accuracy are always 0.
    for word in [0, 0, SNAPLEN, LINKTYPE_RAW] {
        file.extend(word.to_le_bytes());
    }

    let originals = recording
        .datagrams()
        .filter(|datagram| datagram.copy_of.is_none());
    let mut last_multicast: Option<&Datagram> = None;
    for (number, datagram) in originals.enumerate() {
        let mut destination = datagram.destination;
        if datagram.via == Via::Group && !datagram.corrupted {
            // A multicast is recorded once per receiver, consecutively. Keep only the first.
            if last_multicast.is_some_and(|last| is_same_send(last, datagram)) {
                continue;
            }
            last_multicast = Some(datagram);
            destination = Address::new(GROUP, destination.port());
        }
        write_record(&mut file, datagram, destination, number as u16);
    }
    file
}

fn is_same_send(a: &Datagram, b: &Datagram) -> bool {
    a.sent_at == b.sent_at && a.source == b.source && a.packet == b.packet
}

fn write_record(
    file: &mut Vec<u8>,
    datagram: &Datagram,
    destination: Address,
    identification: u16,
) {
    let packet = ip_packet(
        datagram.source,
        destination,
        identification,
        &datagram.packet,
    );
    let seconds = datagram.sent_at.as_nanos() / 1_000_000_000;
    let nanos = datagram.sent_at.as_nanos() % 1_000_000_000;
    let len = packet.len() as u32;

    // The length appears twice: as captured, and as sent.
    for word in [seconds as u32, nanos as u32, len, len] {
        file.extend(word.to_le_bytes());
    }
    file.extend(packet);
}

fn ip_packet(
    source: Address,
    destination: Address,
    identification: u16,
    payload: &[u8],
) -> Vec<u8> {
    // A UDP payload is at most 65,507 bytes, so both lengths fit in 16 bits.
    let udp_len = (UDP_HEADER_LEN + payload.len()) as u16;
    let mut packet = Vec::with_capacity(IP_HEADER_LEN + usize::from(udp_len));

    // IPv4 header: version 4 with a length of 5 words, and no type of service.
    packet.extend([0x45, 0]);
    packet.extend((IP_HEADER_LEN as u16 + udp_len).to_be_bytes());
    packet.extend(identification.to_be_bytes());
    // Don't fragment, TTL 64, and a placeholder for the checksum.
    packet.extend([0x40, 0, 64, PROTOCOL_UDP, 0, 0]);
    packet.extend(&source.ipv6().octets()[12..]);
    packet.extend(&destination.ipv6().octets()[12..]);
    let ip_checksum = checksum(&packet);
    packet[10..12].copy_from_slice(&ip_checksum.to_be_bytes());

    // UDP header, again with a placeholder for the checksum.
    for word in [source.port(), destination.port(), udp_len, 0] {
        packet.extend(word.to_be_bytes());
    }
    packet.extend(payload);

    // The UDP checksum also covers both addresses, the protocol and the length.
    let mut covered = packet[12..IP_HEADER_LEN].to_vec();
    covered.extend([0, PROTOCOL_UDP]);
    covered.extend(udp_len.to_be_bytes());
    covered.extend(&packet[IP_HEADER_LEN..]);
    // Zero is reserved for "no checksum".
    let udp_checksum = match checksum(&covered) {
        0 => u16::MAX,
        sum => sum,
    };
    packet[IP_HEADER_LEN + 6..IP_HEADER_LEN + 8].copy_from_slice(&udp_checksum.to_be_bytes());
    packet
}

/// The Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes
        .chunks(2)
        .map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let mut sum: u64 = words.map(u64::from).sum();

    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From RFC 1071, §3.
    #[test]
    fn checksum_matches_the_example_of_the_rfc() {
        assert_eq!(
            checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]),
            !0xddf2
        );
        assert_eq!(
            checksum(&[0x01]),
            !0x0100,
            "an odd last byte is the upper half of a word"
        );
    }

    /// Summing data together with its checksum gives zero.
    #[test]
    fn checksums_and_lengths_of_packets_are_correct() {
        let [a, b] = [1, 2].map(|last| Address::v4(Ipv4Addr::new(10, 0, 0, last), 9000));
        for payload in [&b""[..], b"x", b"whatever", &[0xff; 1464]] {
            let packet = ip_packet(a, b, 7, payload);
            assert_eq!(checksum(&packet[..IP_HEADER_LEN]), 0);
            let mut pseudo = packet[12..IP_HEADER_LEN].to_vec();
            pseudo.extend([0, PROTOCOL_UDP]);
            pseudo.extend((packet.len() as u16 - IP_HEADER_LEN as u16).to_be_bytes());
            pseudo.extend(&packet[IP_HEADER_LEN..]);
            assert_eq!(checksum(&pseudo), 0);
            assert_eq!(
                usize::from(u16::from_be_bytes([packet[2], packet[3]])),
                packet.len()
            );
            assert_eq!(&packet[IP_HEADER_LEN + UDP_HEADER_LEN..], payload);
        }
    }
}
