//! Inquiries, with which a client asks which packets of its request are missing.
//!
//! An inquiry is a single-packet request with the same rid and session as the request that it asks
//! about. Its *entry index* extension holds the client's time in nanoseconds, and its body is the
//! original request's packet count (u16). The server's ACK echoes the time and lists the missing
//! packets as [`Pull`]s.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::control::write_control;
use super::{Digest, Extensions, Header, MessageType, Policy, Pull};
use crate::Instant;
use crate::message::MessageHead;

/// Keeps ACKs small. Further missing packets are left for the next one.
const PULLS_MAX: usize = 32;

pub(crate) fn write_inquiry(request: &MessageHead, now: Instant, packets: u16) -> Bytes {
    let Extensions {
        session, cluster, ..
    } = request.extensions;
    let entry_index = Some(now.as_nanos());
    // A deliberately wrong digest stops receivers that don't support inquiries from mistaking this
    // for the request.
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

/// If the packet is an inquiry, returns its request's packet count.
#[inline]
pub(crate) fn parse_inquiry(header: &Header, body: &[u8]) -> Option<u16> {
    if header.extensions.entry_index.is_none() || header.extensions.session.is_none() {
        return None;
    }
    body.try_into().ok().map(u16::from_be_bytes)
}

/// Lists as many of the `missing` packets as fit. They must be ascending.
pub(crate) fn write_missing_packets_ack(
    header: &Header,
    missing: impl Iterator<Item = u16>,
) -> Bytes {
    let mut missing = missing.peekable();
    let pulls = std::iter::from_fn(|| next_pull(&mut missing));
    let body = Vec::from_iter(pulls.take(PULLS_MAX).flat_map(Pull::emit));
    write_control(
        MessageType::Ack,
        Policy::Fixed,
        header.rid,
        header.extensions.echo(),
        &body,
    )
}

fn next_pull(missing: &mut std::iter::Peekable<impl Iterator<Item = u16>>) -> Option<Pull> {
    let end = usize::from(*missing.peek()?) + Pull::PACKETS_MAX;
    Pull::of(std::iter::from_fn(|| {
        missing.next_if(|packet| usize::from(*packet) < end)
    }))
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MissingPackets {
    /// When the inquiry was sent, or `None` if the request's last packet triggered the ACK.
    pub(crate) inquired_at: Option<Instant>,
    pub(crate) missing: BTreeSet<u16>,
    /// The ACK says nothing about packets from this index on.
    pub(crate) end: usize,
}

impl MissingPackets {
    /// Decodes an ACK, or returns `None` if it lists no packets.
    pub(crate) fn parse(header: &Header, body: &[u8]) -> Option<Self> {
        let pulls = body.chunks(Pull::LEN).take(PULLS_MAX);
        let missing: BTreeSet<u16> = pulls
            .filter_map(Pull::parse)
            .flat_map(Pull::packets)
            .collect();

        let after_last = usize::from(*missing.last()?) + 1;
        // A full ACK may have been truncated.
        let end = if body.len() >= PULLS_MAX * Pull::LEN {
            after_last
        } else {
            usize::MAX
        };
        Some(Self {
            inquired_at: header.extensions.entry_index.map(Instant::from_nanos),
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
        assert_eq!(parse_inquiry(&header, body), Some(5000));
        for (named, end) in [(0..100, usize::MAX), (0..5000, 2048)] {
            let ack = write_missing_packets_ack(&header, named.clone());
            let (header, body) = parsed(&ack);
            let missing = named.take(end).collect();
            assert_eq!(
                MissingPackets::parse(&header, body),
                Some(MissingPackets {
                    inquired_at: Some(now),
                    missing,
                    end
                })
            );
        }
    }
}
