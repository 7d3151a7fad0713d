//! Raw datagrams with a spoofed source, which let a server reply directly to the client of a
//! forwarded request even without R2P2's *forwarded* extension.

use std::net::SocketAddrV4;

use bytes::{BufMut, Bytes, BytesMut};

const IPV4_HEADER_LEN: usize = 20;
const UDP_HEADER_LEN: usize = 8;
const VERSION_AND_HEADER_LEN: u8 = 0x45;
const PROTOCOL_UDP: u8 = 17;
const TTL: u8 = 64;
const DO_NOT_FRAGMENT: u16 = 0x4000;

// Field positions in the packet.
const IP_CHECKSUM: std::ops::Range<usize> = 10..12;
const IP_ADDRESSES: std::ops::Range<usize> = 12..IPV4_HEADER_LEN;
const UDP_CHECKSUM: std::ops::Range<usize> = IPV4_HEADER_LEN + 6..IPV4_HEADER_LEN + 8;

/// Builds an IPv4 packet containing a UDP datagram.
pub fn write_datagram(from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Bytes {
    let udp_len = UDP_HEADER_LEN + payload.len();
    let mut packet = BytesMut::with_capacity(IPV4_HEADER_LEN + udp_len);

    packet.put_slice(&[VERSION_AND_HEADER_LEN, 0]);
    packet.put_u16((IPV4_HEADER_LEN + udp_len) as u16);
    packet.put_u16(0); // The kernel fills in the identification.
    packet.put_u16(DO_NOT_FRAGMENT);
    packet.put_slice(&[TTL, PROTOCOL_UDP]);
    packet.put_u16(0); // Checksum
    packet.put_slice(&from.ip().octets());
    packet.put_slice(&to.ip().octets());
    let checksum = !fold_carries(sum_words(&packet));
    packet[IP_CHECKSUM].copy_from_slice(&checksum.to_be_bytes());

    packet.put_u16(from.port());
    packet.put_u16(to.port());
    packet.put_u16(udp_len as u16);
    packet.put_u16(0); // Checksum
    packet.put_slice(payload);

    // The checksum includes a pseudo-header. 0 means "no checksum", so it's sent as all ones.
    let pseudo_header = sum_words(&packet[IP_ADDRESSES]) + u32::from(PROTOCOL_UDP) + udp_len as u32;
    let checksum = match !fold_carries(pseudo_header + sum_words(&packet[IPV4_HEADER_LEN..])) {
        0 => u16::MAX,
        checksum => checksum,
    };
    packet[UDP_CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
    packet.freeze()
}

/// Sums 16-bit words, zero-padding an odd byte. Can't overflow for up to 2^16 words.
fn sum_words(bytes: &[u8]) -> u32 {
    let (words, rest) = bytes.as_chunks::<2>();
    let words: u32 = words
        .iter()
        .map(|word| u32::from(u16::from_be_bytes(*word)))
        .sum();
    words + rest.first().map_or(0, |last| u32::from(*last) << 8)
}

fn fold_carries(sum: u32) -> u16 {
    let once = (sum & 0xffff) + (sum >> 16);
    ((once & 0xffff) + (once >> 16)) as u16
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
    use std::time::Duration;

    use hovercraft_platform::network::raw_socket;

    use super::*;
    use crate::{Clock, Provider, Setup, SocketOptions, TransmitBatch};

    /// The words of a correct packet add up to all ones (RFC 1071).
    #[test]
    fn ip_and_udp_checksums_are_correct() {
        let from = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 40_000);
        let to = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 255), 53);
        for payload in [&b""[..], b"x", b"even", b"odder", &[0xff; 1472]] {
            let packet = write_datagram(from, to, payload);
            assert_eq!(
                (packet.len(), packet[2..4].to_vec()),
                (
                    28 + payload.len(),
                    (packet.len() as u16).to_be_bytes().into()
                )
            );
            assert_eq!(fold_carries(sum_words(&packet[..20])), 0xffff);
            assert_eq!(
                fold_carries(
                    sum_words(&packet[12..20])
                        + 17
                        + (packet.len() - 20) as u32
                        + sum_words(&packet[20..])
                ),
                0xffff
            );
            assert_eq!(&packet[28..], payload);
        }

        // The expected bytes were checked with tcpdump, which reports both checksums as correct.
        let known = write_datagram(
            SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1),
            SocketAddrV4::new(Ipv4Addr::LOCALHOST, 2),
            b"",
        );
        assert_eq!(
            known[..],
            [
                0x45, 0, 0, 28, 0, 0, 0x40, 0, 64, 17, 0x3c, 0xcf, 127, 0, 0, 1, 127, 0, 0, 1, 0,
                1, 0, 2, 0, 8, 0x01, 0xd9,
            ]
        );
    }

    #[test]
    fn a_raw_socket_receives_nothing() {
        let raw = prerequisites::require!("raw-sockets", raw_socket());
        let sender = raw_socket().expect("the first raw socket was permitted");
        let mut stray = write_datagram(
            SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1),
            SocketAddrV4::new(Ipv4Addr::LOCALHOST, 2),
            b"",
        )
        .to_vec();
        // The kernel recomputes the checksum.
        stray[9] = libc::IPPROTO_RAW as u8;
        sender
            .send_to(&stray, (Ipv4Addr::LOCALHOST, 0))
            .expect("the packet is sent");

        raw.set_nonblocking(true).expect("the socket is open");
        // On loopback the packet arrives before `send_to` returns.
        let error = raw
            .recv(&mut [0; 100])
            .expect_err("the filter drops every packet");
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn the_receiver_sees_the_stated_sender() {
        let raw = prerequisites::require!("raw-sockets", raw_socket());
        let receiver = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
        // Keeps a failing test from hanging.
        receiver
            .set_read_timeout(Some(Duration::from_secs(60)))
            .expect("the timeout is valid");
        let SocketAddr::V4(to) = receiver.local_addr().expect("the socket is bound") else {
            unreachable!("the socket is bound to an IPv4 address")
        };
        let named = SocketAddrV4::new(Ipv4Addr::new(127, 9, 8, 7), 6543);

        let mut setup = Setup::new(Clock::new());
        let id = setup.add_socket(
            raw,
            SocketOptions {
                runs: false,
                ..SocketOptions::default()
            },
        );
        let mut datapath = Provider::default()
            .open(setup)
            .expect("the sockets are valid");

        let mut batch = TransmitBatch::new();
        for payload in [&b"one"[..], b"", b"two"] {
            batch.push(
                id,
                SocketAddr::V4(to).into(),
                write_datagram(named, to, payload),
            );
        }
        datapath.transmit(&mut batch).expect("the socket is usable");

        let mut buffer = [0; 100];
        for payload in [&b"one"[..], b"", b"two"] {
            let (len, from) = receiver
                .recv_from(&mut buffer)
                .expect("the datagram arrives");
            assert_eq!((&buffer[..len], from), (payload, named.into()));
        }
    }
}
