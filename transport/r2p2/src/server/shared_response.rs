use bytes::Bytes;

use super::response_head;
use crate::Address;
use crate::message::{MessageHead, write_packets};
use crate::wire::{
    BundleWriter, Extensions, ITEM_LEN, MessageType, ReplyStatus, SEAL_GROWTH, Session,
};

/// Coalesces replies to operations of one session into a single packet.
///
/// Replies can share a packet if they have the same destination and differ only in request id,
/// sequence number, status and body. Call [`flush`](Self::flush) before blocking. See
/// docs/internals/protocol/bundles.md.
#[derive(Debug)]
pub struct SharedResponse {
    kind: MessageType,
    packet_max: usize,
    first: Option<FirstReply>,
    items: BundleWriter,
}

#[derive(Debug)]
struct FirstReply {
    to: Address,
    rid: u16,
    extensions: Extensions,
}

impl SharedResponse {
    /// Creates a sender of packets up to `packet_max` bytes.
    pub fn new(packet_max: usize) -> Self {
        Self {
            kind: MessageType::Response,
            packet_max,
            first: None,
            items: BundleWriter::default(),
        }
    }

    /// Like [`new`](Self::new), but for the events of a client that
    /// [packs](Extensions::packs).
    pub fn for_events(packet_max: usize) -> Self {
        Self {
            kind: MessageType::Event,
            ..Self::new(packet_max)
        }
    }

    /// Queues a reply, first flushing the pending packet if the reply can't join it.
    ///
    /// Returns `false` if the reply is too large or has no session. The caller must then send it
    /// separately.
    #[inline]
    pub fn push(
        &mut self,
        (to, rid): (Address, u16),
        extensions: &Extensions,
        body: &[u8],
        send: &mut dyn FnMut(Address, Bytes),
    ) -> bool {
        let capacity = self.capacity();
        let Some(session) = extensions.session else {
            return false;
        };
        if ITEM_LEN + body.len() > capacity {
            return false;
        }

        let id = (rid, session.seq);
        // Compare the headers, ignoring the fields that each item carries itself.
        let is_compatible = self.first.as_ref().is_some_and(|first| {
            let session = first.extensions.session.map(|first| Session {
                seq: first.seq,
                ..session
            });
            let normalized = Extensions {
                session,
                status: first.extensions.status,
                ..*extensions
            };
            first.to == to && first.extensions == normalized
        });
        if is_compatible && self.items.push(id, extensions.status, body, capacity) {
            return true;
        }

        self.flush(send);
        if !self.items.push(id, extensions.status, body, capacity) {
            return false;
        }
        self.first = Some(FirstReply {
            to,
            rid,
            extensions: *extensions,
        });
        true
    }

    /// Fast path of [`push`](Self::push) for a reply known to be compatible with the previous one.
    /// Returns `false` if no packet is pending or the reply can't join it.
    #[inline]
    pub fn push_alike(
        &mut self,
        (rid, seq): (u16, u64),
        status: Option<ReplyStatus>,
        body: &[u8],
    ) -> bool {
        self.first.is_some() && self.items.push((rid, seq), status, body, self.capacity())
    }

    #[inline]
    const fn capacity(&self) -> usize {
        self.packet_max
            .saturating_sub(Extensions::HEADER_LEN_MAX + SEAL_GROWTH)
    }

    /// Returns whether no replies are pending.
    pub const fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    /// Sends the pending replies. A single one goes out as an ordinary response.
    #[inline]
    pub fn flush(&mut self, send: &mut dyn FnMut(Address, Bytes)) {
        if self.first.is_some() {
            self.send_pending(send);
        }
    }

    fn send_pending(&mut self, send: &mut dyn FnMut(Address, Bytes)) {
        let Some(FirstReply {
            to,
            rid,
            mut extensions,
        }) = self.first.take()
        else {
            return;
        };

        let mut body = self.items.as_bytes();
        if self.items.count() == 1 {
            body = &body[ITEM_LEN..];
        } else {
            extensions.bundle = Some(self.items.count());
            extensions.status = None;
        }
        let head = MessageHead {
            kind: self.kind,
            ..response_head(rid, extensions)
        };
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

    /// Pushes `(seq, entry index, length)` replies and returns the seqs in each packet.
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
