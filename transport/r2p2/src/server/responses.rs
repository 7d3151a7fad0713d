//! Multi-packet responses, kept so that their clients can pull (request) the remaining or lost
//! packets (docs/internals/protocol/wire.md#multi-packet-messages).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::response_head;
use crate::Shares;
use crate::message::{MessageHead, TooLong, write_chosen_packets};
use crate::wire::{Extensions, Pull, UNASKED_PACKETS};

/// Default limit on the bytes of all kept responses. A reply of a replicated service has at most 16
/// MiB.
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Bytes of overhead that each kept response counts in addition to its body: its head, and its
/// entries in two trees.
const RESPONSE_COST: usize = 512;

/// Sends responses to clients, and keeps multi-packet responses so that clients can pull (request)
/// the remaining or lost packets.
///
/// # Contract
///
/// If a response belongs to a session and has a log index, [`send`](Self::send) emits only its
/// first [`UNASKED_PACKETS`] packets. If such a response has several packets, it is kept for
/// [`pull`](Self::pull). All other responses are emitted in full.
///
/// A kept response is dropped once a later kept response of its session shows that the client has
/// acknowledged it. When the total exceeds [its limit](Self::with_limit), the least recently used
/// response is evicted, and its client retransmits the request. Eviction prefers the client
/// credentials whose responses take at least an average share of the bytes.
#[derive(Debug)]
pub struct Responses {
    packet_max: usize,
    bytes_max: usize,
    kept: BTreeMap<Name, Kept>,
    /// The keys of the responses in `kept`, least recently used first.
    by_use: BTreeMap<u64, Name>,
    uses: u64,
    bytes: Shares,
    evicted: u64,
}

/// Identifies a kept response by client key, session, sequence number and log index. The order of
/// the fields keeps the responses of a session together, sorted by sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Name {
    key: u32,
    client: u64,
    seq: u64,
    index: u64,
}

impl Name {
    fn of(extensions: &Extensions) -> Option<Self> {
        let session = extensions.session?;
        let key = extensions.key.map_or(0, |key| key.number);
        Some(Self {
            key,
            client: session.client,
            seq: session.seq,
            index: extensions.entry_index?,
        })
    }
}

#[derive(Debug)]
struct Kept {
    head: MessageHead,
    body: Box<[u8]>,
    used: u64,
}

impl Responses {
    /// Creates a sender whose packets have at most `packet_max` bytes.
    pub fn new(packet_max: usize) -> Self {
        Self {
            packet_max,
            bytes_max: RESPONSE_BYTES_MAX,
            kept: BTreeMap::new(),
            by_use: BTreeMap::new(),
            uses: 0,
            bytes: Shares::default(),
            evicted: 0,
        }
    }

    /// Replaces the limit [`RESPONSE_BYTES_MAX`]. The newest response is kept even if it is larger.
    #[must_use]
    pub fn with_limit(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Answers the request `rid`. The arguments are those of
    /// [`write_response`](super::write_response).
    ///
    /// # Errors
    ///
    /// [`TooLong`] if the body does not fit one message. Then `emit` is never called.
    #[inline]
    pub fn send(
        &mut self,
        rid: u16,
        extensions: Extensions,
        body: &[u8],
        emit: &mut dyn FnMut(Bytes),
    ) -> Result<(), TooLong> {
        let head = response_head(rid, extensions);
        let Some(packet) = head.single_packet(body, self.packet_max) else {
            return self.send_large(&head, body, emit);
        };
        emit(packet);
        Ok(())
    }

    /// Sends a response that does not fit into one packet, and keeps it if its client can pull it.
    #[inline(never)]
    fn send_large(
        &mut self,
        head: &MessageHead,
        body: &[u8],
        emit: &mut dyn FnMut(Bytes),
    ) -> Result<(), TooLong> {
        let head = head.with_digest(body, self.packet_max);
        let name = Name::of(&head.extensions);
        let unasked = if name.is_some() {
            UNASKED_PACKETS
        } else {
            u16::MAX
        };
        write_chosen_packets(&head, body, self.packet_max, 0..unasked, emit)?;
        if let Some(name) = name {
            self.keep(name, head, body);
        }
        Ok(())
    }

    /// Passes to `emit` the packets of a cached response that a client asks for in `pull`.
    /// `request` has the header extensions of the client's request, which identify the response.
    /// Returns `false` if the response is not cached, or was meant for a client with another
    /// credential.
    pub fn pull(&mut self, request: &Extensions, pull: Pull, emit: &mut dyn FnMut(Bytes)) -> bool {
        let Some((name, kept)) =
            Name::of(request).and_then(|name| Some((name, self.kept.get_mut(&name)?)))
        else {
            return false;
        };
        self.uses += 1;
        self.by_use
            .remove(&std::mem::replace(&mut kept.used, self.uses));
        self.by_use.insert(self.uses, name);
        write_chosen_packets(
            &kept.head,
            &kept.body,
            self.packet_max,
            pull.packets(),
            emit,
        )
        .is_ok()
    }

    /// Returns the bytes of the kept responses, including bookkeeping.
    pub fn held_bytes(&self) -> usize {
        self.bytes.total()
    }

    /// Returns the number of stored responses that were evicted to keep their total size within the
    /// limit.
    pub const fn evicted(&self) -> u64 {
        self.evicted
    }

    /// Checks that the least-recently-used order and the byte counts match the responses that are
    /// kept for retransmission. For tests and simulations.
    ///
    /// # Errors
    ///
    /// A description of the first invariant that does not hold.
    pub fn check(&self) -> Result<(), String> {
        let is_ordered = self
            .kept
            .iter()
            .all(|(name, kept)| self.by_use.get(&kept.used) == Some(name));
        invariant!(
            is_ordered && self.by_use.len() == self.kept.len(),
            "the order of use has other responses"
        );
        let costs = self
            .kept
            .iter()
            .map(|(name, kept)| (name.key, kept.body.len() + RESPONSE_COST));
        invariant!(
            self.bytes.are(costs),
            "the kept responses do not have {} bytes",
            self.held_bytes()
        );
        Ok(())
    }

    fn keep(&mut self, name: Name, mut head: MessageHead, body: &[u8]) {
        let first_unacked = head
            .extensions
            .session
            .map_or(0, |session| session.first_unacked);
        let acknowledged = Name {
            seq: 0,
            index: 0,
            ..name
        }..Name {
            seq: first_unacked,
            index: 0,
            ..name
        };
        while let Some((&old, _)) = self.kept.range(acknowledged.clone()).next() {
            self.remove(old);
        }
        self.remove(name);
        let cost = body.len() + RESPONSE_COST;
        while self.bytes.total() + cost > self.bytes_max
            && let Some(old) = self.dispensable()
        {
            self.remove(old);
            self.evicted += 1;
        }
        // The time for which the request was held says nothing about a packet that is sent later.
        head.extensions.timing = None;
        self.uses += 1;
        self.by_use.insert(self.uses, name);
        self.bytes.add(name.key, cost);
        self.kept.insert(
            name,
            Kept {
                head,
                body: body.into(),
                used: self.uses,
            },
        );
    }

    /// Chooses the stored response to evict. Prefers the least recently used response of a heavy
    /// user: a client credential whose responses take at least the average number of bytes. Falls
    /// back to the least recently used response overall. The search for a heavy user is bounded,
    /// because it runs before each new response while the store is full.
    fn dispensable(&self) -> Option<Name> {
        let greedy = self
            .by_use
            .values()
            .take(64)
            .find(|old| self.bytes.is_heavy(old.key));
        greedy.or_else(|| self.by_use.values().next()).copied()
    }

    fn remove(&mut self, name: Name) {
        if let Some(kept) = self.kept.remove(&name) {
            self.by_use.remove(&kept.used);
            self.bytes.remove(name.key, kept.body.len() + RESPONSE_COST);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::write_response;
    use crate::wire::{ClientKey, Session};

    fn named(key: u32, seq: u64, first_unacked: u64) -> Extensions {
        let session = Some(Session {
            client: 3,
            seq,
            first_unacked,
        });
        let key = ClientKey::of_reply(key);
        Extensions {
            session,
            entry_index: Some(9),
            key,
            ..Extensions::default()
        }
    }

    fn send(responses: &mut Responses, extensions: Extensions, body: &[u8]) -> Vec<Bytes> {
        let mut packets = Vec::new();
        responses
            .send(7, extensions, body, &mut |packet| packets.push(packet))
            .unwrap();
        packets
    }

    fn pull(
        responses: &mut Responses,
        extensions: Extensions,
        wanted: &[u16],
    ) -> Option<Vec<Bytes>> {
        let pull = Pull::of(wanted.iter().copied()).unwrap();
        let mut packets = Vec::new();
        responses
            .pull(&extensions, pull, &mut |packet| packets.push(packet))
            .then_some(packets)
    }

    #[test]
    fn only_the_owner_pulls_the_rest_and_gets_the_packets_of_the_whole_response() {
        let mut responses = Responses::new(1000);
        let body = Vec::from_iter((0..40_000).map(|at| (at / 7) as u8));
        let mut whole = Vec::new();
        write_response(7, named(5, 1, 1), &body, 1000, &mut |packet| {
            whole.push(packet)
        })
        .unwrap();
        assert_eq!(send(&mut responses, named(5, 1, 1), &body), whole[..32]);
        let last = whole.len() - 1;
        let pulled = pull(
            &mut responses,
            named(5, 1, 1),
            &[0, 33, last as u16, last as u16 + 1],
        );
        assert_eq!(pulled.unwrap(), [0, 33, last].map(|at| whole[at].clone()));
        assert_eq!(pull(&mut responses, named(6, 1, 1), &[0]), None);
    }

    #[test]
    fn responses_around_the_size_of_one_packet_equal_those_of_write_response() {
        for extensions in [Extensions::default(), named(0, 1, 1), named(5, 1, 1)] {
            for len in 0..300 {
                let body = vec![1; len];
                let mut expected = Vec::new();
                write_response(7, extensions, &body, 256, &mut |packet| {
                    expected.push(packet)
                })
                .unwrap();

                let mut responses = Responses::new(256);
                assert_eq!(send(&mut responses, extensions, &body), expected);
                assert_eq!(
                    responses.held_bytes() > 0,
                    extensions.session.is_some() && expected.len() > 1
                );
            }
        }
    }

    #[test]
    fn a_response_without_a_session_is_sent_completely_and_neither_it_nor_a_short_one_is_kept() {
        let mut responses = Responses::new(1008);
        assert_eq!(
            send(&mut responses, Extensions::default(), &[0; 40_000]).len(),
            40
        );
        assert_eq!(
            (
                send(&mut responses, named(0, 1, 1), b"short").len(),
                responses.held_bytes()
            ),
            (1, 0)
        );
    }

    #[test]
    fn a_later_response_drops_those_that_the_client_has_acknowledged() {
        let mut responses = Responses::new(1000);
        for (seq, first_unacked) in [(1, 1), (2, 1), (3, 2), (3, 2)] {
            send(&mut responses, named(0, seq, first_unacked), &[0; 2000]);
        }
        assert_eq!(
            [1, 2, 3].map(|seq| pull(&mut responses, named(0, seq, 1), &[1]).is_some()),
            [false, true, true]
        );
        assert_eq!(
            (responses.held_bytes(), responses.evicted()),
            (2 * (2000 + RESPONSE_COST), 0)
        );
    }

    #[test]
    fn the_limit_drops_the_least_recently_used_response_of_a_greedy_key() {
        let mut responses = Responses::new(1000).with_limit(90_000);
        let long = vec![0; 30_000];
        send(&mut responses, named(1, 1, 1), &[0; 2000]);
        send(&mut responses, named(2, 1, 1), &long);
        send(&mut responses, named(2, 2, 1), &long);
        pull(&mut responses, named(2, 1, 1), &[1]);
        send(&mut responses, named(2, 3, 1), &long);
        let is_kept = [(1, 1), (2, 1), (2, 2)]
            .map(|(key, seq)| pull(&mut responses, named(key, seq, 1), &[1]).is_some());
        assert_eq!((is_kept, responses.evicted()), ([true, true, false], 1));
    }
}
