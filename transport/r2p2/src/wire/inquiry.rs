//! The inquiry, with which a client asks which packets of its request are missing, and the ACK that
//! names them (docs/internals/protocol/wire.md#multi-packet-messages).
//!
//! An inquiry is a request of one packet with the rid and the session of the long request. Its
//! extension *entry index* is the client's time in ns, and its body the number of packets as u16.
//! The ACK repeats that extension, and its body is a list of [`Pull`]s.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::control::write_control;
use super::{Digest, Extensions, Header, MessageType, Policy, Pull};
use crate::Instant;
use crate::message::MessageHead;

/// Limit on the `Pull`s (bitmaps of missing packets) in one ACK, which keeps it short. The next ACK
/// lists further packets.
const PULLS_MAX: usize = 32;

/// Returns an inquiry, which asks the servers which packets of a request they lack. `request` is
/// the head of that request, and `packets` its number of packets.
pub(crate) fn write_inquiry(request: &MessageHead, now: Instant, packets: u16) -> Bytes {
    let Extensions {
        session, cluster, ..
    } = request.extensions;
    // The wrong digest keeps a receiver that knows no inquiries from taking this one for the
    // request.
    let entry_index = Some(now.as_nanos());
    let digest = Some(Digest(0));
    let extensions = Extensions {
        session,
        cluster,
        entry_index,
        digest,
        ..Extensions::default()
    };
    write_control(
        MessageType::Request,
        request.policy,
        request.rid,
        extensions,
        &packets.to_be_bytes(),
    )
}

/// If the packet is an inquiry about the missing packets of a request, returns the number of
/// packets that this request has.
#[inline]
pub(crate) fn inquired_packets(header: &Header, body: &[u8]) -> Option<u16> {
    header
        .extensions
        .entry_index
        .and(header.extensions.session)?;
    body.try_into().ok().map(u16::from_be_bytes)
}

/// Returns the ACK that answers the packet with `header` by listing the `missing` packets, which
/// must be ascending. If they are too many, it lists only the first ones.
pub(crate) fn write_lacking(header: &Header, missing: impl Iterator<Item = u16>) -> Bytes {
    let mut missing = missing.peekable();
    let pulls = std::iter::from_fn(|| {
        let end = usize::from(*missing.peek()?) + Pull::PACKETS_MAX;
        Pull::of(std::iter::from_fn(|| {
            missing.next_if(|packet| usize::from(*packet) < end)
        }))
    });
    let body = Vec::from_iter(pulls.take(PULLS_MAX).flat_map(Pull::emit));
    write_control(
        MessageType::Ack,
        Policy::Fixed,
        header.rid,
        header.extensions.echo(),
        &body,
    )
}

/// The decoded contents of an ACK that lists the missing packets of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Lacking {
    /// Time at which the client sent the inquiry (a query for missing packets) that this ACK
    /// answers. `None` if the request's last packet has triggered the ACK instead.
    pub(crate) inquired: Option<Instant>,
    pub(crate) missing: BTreeSet<u16>,
    /// Number of the first packet of the request that the ACK does not cover. The ACK does not say
    /// whether this packet or later ones are missing.
    pub(crate) end: usize,
}

impl Lacking {
    /// Decodes an ACK, in which a server lists the packets of a request that it lacks. Returns
    /// `None` if the ACK lists no packet. Malformed input is safe to pass.
    pub(crate) fn parse(header: &Header, body: &[u8]) -> Option<Self> {
        let pulls = body.chunks(Pull::LEN).take(PULLS_MAX);
        let missing: BTreeSet<u16> = pulls
            .filter_map(Pull::parse)
            .flat_map(Pull::packets)
            .collect();
        let after_last = usize::from(*missing.last()?) + 1;
        let end = if body.len() >= PULLS_MAX * Pull::LEN {
            after_last
        } else {
            usize::MAX
        };
        Some(Self {
            inquired: header.extensions.entry_index.map(Instant::from_nanos),
            missing,
            end,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Packet, Session};

    fn parsed(bytes: &[u8]) -> (Header, &[u8]) {
        let packet = Packet::new_checked(bytes).unwrap();
        (
            Header::parse(&packet).unwrap(),
            &bytes[packet.header_len()..],
        )
    }

    #[test]
    fn an_ack_repeats_the_time_of_its_inquiry_and_says_where_it_is_cut() {
        let session = Some(Session {
            client: 1,
            seq: 2,
            first_unacked: 2,
        });
        let now = Instant::from_nanos(77);
        let extensions = Extensions {
            session,
            ..Extensions::default()
        };
        let head = MessageHead {
            kind: MessageType::Request,
            policy: Policy::Replicated,
            rid: 7,
            extensions,
        };
        let inquiry = write_inquiry(&head, now, 5000);
        let (header, body) = parsed(&inquiry);
        assert_eq!(inquired_packets(&header, body), Some(5000));
        for (named, end) in [(0..100, usize::MAX), (0..5000, 2048)] {
            let ack = write_lacking(&header, named.clone());
            let (header, body) = parsed(&ack);
            let missing = named.take(end).collect();
            assert_eq!(
                Lacking::parse(&header, body),
                Some(Lacking {
                    inquired: Some(now),
                    missing,
                    end
                })
            );
        }
    }
}
