//! Collects the replies to the operations of a bundle in one packet
//! (docs/internals/protocol/bundles.md).

use bytes::Bytes;

use super::response_head;
use crate::Address;
use crate::message::write_packets;
use crate::wire::{BundleWriter, Extensions, ITEM_LEN, ReplyStatus, SEAL_GROWTH, Session};

/// Collects replies to operations of one session, to send them together in one packet.
///
/// # Contract
///
/// Replies share a packet if they go to the same address, and differ only in request id, sequence
/// number, status and body. Pushing any other reply first sends the waiting ones. The caller must
/// [`flush`](Self::flush) before it waits for anything.
#[derive(Debug)]
pub struct SharedResponse {
    packet_max: usize,
    /// Destination, request id and header extensions of the first reply in the packet that is being
    /// filled.
    first: Option<(Address, u16, Extensions)>,
    items: BundleWriter,
}

impl SharedResponse {
    /// Creates a sender whose packets have at most `packet_max` bytes.
    pub fn new(packet_max: usize) -> Self {
        Self {
            packet_max,
            first: None,
            items: BundleWriter::default(),
        }
    }

    /// Adds the reply `body` for the request `rid` of the client `to` to a packet that several
    /// replies share. If the reply cannot join the current packet, that packet first goes to
    /// `send`. Returns `false` if the reply is too long to share a packet, or `extensions` names no
    /// session. The caller must then send the reply separately.
    #[inline]
    pub fn push(
        &mut self,
        (to, rid): (Address, u16),
        extensions: &Extensions,
        body: &[u8],
        send: &mut dyn FnMut(Address, Bytes),
    ) -> bool {
        let room = self.room();
        let Some(session) = extensions.session.filter(|_| ITEM_LEN + body.len() <= room) else {
            return false;
        };
        let is_alike = self.first.as_ref().is_some_and(|(receiver, _, first)| {
            let session = first.session.map(|first| Session {
                seq: first.seq,
                ..session
            });
            *receiver == to
                && *first
                    == Extensions {
                        session,
                        status: first.status,
                        ..*extensions
                    }
        });
        if is_alike
            && self
                .items
                .push((rid, session.seq), extensions.status, body, room)
        {
            return true;
        }
        self.flush(send);
        let is_added = self
            .items
            .push((rid, session.seq), extensions.status, body, room);
        self.first = is_added.then_some((to, rid, *extensions));
        is_added
    }

    /// Adds a reply to the packet that holds the previously pushed reply. The caller guarantees
    /// that both have the same receiver and header, except for `rid`, `seq` and `status`. Returns
    /// `false` if that packet has already been sent, or if the new reply cannot be added to it.
    #[inline]
    pub fn push_alike(
        &mut self,
        (rid, seq): (u16, u64),
        status: Option<ReplyStatus>,
        body: &[u8],
    ) -> bool {
        self.first.is_some() && self.items.push((rid, seq), status, body, self.room())
    }

    #[inline]
    const fn room(&self) -> usize {
        self.packet_max
            .saturating_sub(Extensions::HEADER_LEN_MAX + SEAL_GROWTH)
    }

    /// Returns whether no reply waits.
    pub const fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    /// Sends the waiting replies. A single one leaves as an ordinary response.
    #[inline]
    pub fn flush(&mut self, send: &mut dyn FnMut(Address, Bytes)) {
        if self.first.is_some() {
            self.send(send);
        }
    }

    fn send(&mut self, send: &mut dyn FnMut(Address, Bytes)) {
        let Some((to, rid, first)) = self.first.take() else {
            return;
        };
        let (extensions, body) = match self.items.count() {
            1 => (first, &self.items.as_bytes()[ITEM_LEN..]),
            count => (
                Extensions {
                    bundle: Some(count),
                    status: None,
                    ..first
                },
                self.items.as_bytes(),
            ),
        };
        let head = response_head(rid, extensions);
        let written = write_packets(&head, body, self.packet_max, &mut |packet| send(to, packet));
        verify!(
            written.is_ok(),
            "the items leave room for any header: {written:?}"
        );
        self.items.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Header, Items, Packet, ReplyStatus};

    /// Pushes replies, given as seq, entry index and length. Returns the seqs of each packet.
    fn packets(replies: &[(u64, u64, usize)]) -> Vec<Vec<u64>> {
        let mut shared = SharedResponse::new(1000);
        let mut sent = Vec::new();
        let mut send = |_, packet: Bytes| sent.push(packet);
        for &(seq, index, len) in replies {
            let extensions = Extensions {
                session: Some(Session {
                    client: 3,
                    seq,
                    first_unacked: 1,
                }),
                entry_index: Some(index),
                status: (seq == 1).then_some(ReplyStatus::ServiceError),
                ..Extensions::default()
            };
            assert_eq!(
                shared.push(
                    (Address::NONE, seq as u16),
                    &extensions,
                    &vec![0; len],
                    &mut send
                ),
                len < 900
            );
        }
        shared.flush(&mut send);
        let seqs = |bytes: &Bytes| {
            let packet = Packet::new_checked(&bytes[..]).unwrap();
            let header = Header::parse(&packet).unwrap();
            let first = header.extensions.session.unwrap().seq;
            let items = Items::of_packet(&header, packet.payload());
            let status = items.clone().map_or(header.extensions.status, |mut items| {
                items.next().unwrap().status
            });
            assert_eq!(status.is_some(), first == 1);
            items.map_or(vec![first], |items| {
                items.map(|item| first + u64::from(item.offset)).collect()
            })
        };
        sent.iter().map(seqs).collect()
    }

    #[test]
    fn answers_share_a_packet_until_it_is_full_or_they_differ() {
        assert_eq!(packets(&[(1, 5, 10), (2, 5, 10), (4, 5, 0)]), [[1, 2, 4]]);
        assert_eq!(
            packets(&[(1, 5, 10), (2, 6, 10), (3, 6, 10)]),
            [vec![1], vec![2, 3]]
        );
        assert_eq!(
            packets(&[(1, 5, 300), (2, 5, 300), (3, 5, 300)]),
            [vec![1, 2], vec![3]]
        );
    }

    #[test]
    fn a_long_reply_does_not_part_the_others() {
        assert_eq!(packets(&[(1, 5, 10), (2, 5, 900), (3, 5, 10)]), [[1, 3]]);
    }
}
