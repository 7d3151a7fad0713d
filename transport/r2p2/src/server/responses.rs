use std::collections::BTreeMap;

use bytes::Bytes;

use super::response_head;
use crate::Shares;
use crate::message::{MessageHead, TooLong, write_chosen_packets};
use crate::wire::{Extensions, Pull, Session, UNASKED_PACKETS};

/// Default memory limit for retained responses. For comparison, a replicated reply is at most 16
/// MiB.
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Bytes charged per response for its head and two tree entries.
const RESPONSE_COST: usize = 512;

/// Sends responses, retaining multi-packet ones so that clients can [`pull`](Self::pull) further or
/// lost packets.
///
/// Only responses with a session and a log index are retained, and [`send`](Self::send) emits just
/// their first [`UNASKED_PACKETS`] packets. Others are sent in full.
///
/// A response is dropped once a later one shows that the client has acknowledged it. At the
/// [limit](Self::with_limit), responses are evicted in LRU order, starting with client keys that
/// use at least an average share, and their clients retransmit the request. Responses to waiting
/// reads go first, because no client acknowledges those.
#[derive(Debug)]
pub struct Responses {
    packet_max: usize,
    bytes_max: usize,
    retained: BTreeMap<ResponseId, RetainedResponse>,
    lru_order: BTreeMap<u64, ResponseId>,
    lru_clock: u64,
    bytes: Shares,
    evicted: u64,
}

/// The field order keeps a session's responses adjacent and sorted by `seq`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ResponseId {
    key: u64,
    /// The retained packets are sealed in this epoch, so a client that has moved on to another one
    /// can't open them, and has to retransmit its request.
    key_epoch: u8,
    client: u64,
    seq: u64,
    index: u64,
}

impl ResponseId {
    fn has_waited(&self) -> bool {
        Session::is_waiting_seq(self.seq)
    }

    fn of(extensions: &Extensions) -> Option<Self> {
        let session = extensions.session?;
        let key = extensions.key.map_or(0, |key| key.number);
        Some(Self {
            key,
            key_epoch: extensions.key.map_or(0, |key| key.epoch),
            client: session.client,
            seq: session.seq,
            index: extensions.entry_index?,
        })
    }
}

#[derive(Debug)]
struct RetainedResponse {
    head: MessageHead,
    body: Box<[u8]>,
    lru_stamp: u64,
}

impl Responses {
    /// Creates a sender of packets up to `packet_max` bytes.
    pub fn new(packet_max: usize) -> Self {
        Self {
            packet_max,
            bytes_max: RESPONSE_BYTES_MAX,
            retained: BTreeMap::new(),
            lru_order: BTreeMap::new(),
            lru_clock: 0,
            bytes: Shares::default(),
            evicted: 0,
        }
    }

    /// Overrides [`RESPONSE_BYTES_MAX`]. The newest response is retained even if it's larger.
    #[must_use]
    pub fn with_limit(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Sends the reply to `rid`. Arguments and errors are as for
    /// [`write_response`](super::write_response).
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

    /// Sends a multi-packet response.
    #[inline(never)]
    fn send_large(
        &mut self,
        head: &MessageHead,
        body: &[u8],
        emit: &mut dyn FnMut(Bytes),
    ) -> Result<(), TooLong> {
        let head = head.with_digest(body, self.packet_max);
        let id = ResponseId::of(&head.extensions);
        let packets_max = if id.is_some() {
            UNASKED_PACKETS
        } else {
            u16::MAX
        };

        write_chosen_packets(&head, body, self.packet_max, 0..packets_max, emit)?;
        if let Some(id) = id {
            self.retain(id, head, body);
        }
        Ok(())
    }

    /// Emits the packets requested by `pull`. Returns `false` if the response isn't retained or
    /// belongs to another client key.
    pub fn pull(&mut self, request: &Extensions, pull: Pull, emit: &mut dyn FnMut(Bytes)) -> bool {
        let Some(id) = ResponseId::of(request) else {
            return false;
        };
        let Some(kept) = self.retained.get_mut(&id) else {
            return false;
        };

        self.lru_clock += 1;
        self.lru_order.remove(&kept.lru_stamp);
        kept.lru_stamp = self.lru_clock;
        self.lru_order.insert(self.lru_clock, id);
        write_chosen_packets(
            &kept.head,
            &kept.body,
            self.packet_max,
            pull.packets(),
            emit,
        )
        .is_ok()
    }

    /// Returns the bytes retained, including overhead.
    pub fn held_bytes(&self) -> usize {
        self.bytes.total()
    }

    /// Returns the number of responses evicted by the limit.
    pub const fn evicted(&self) -> u64 {
        self.evicted
    }

    /// Checks internal invariants, for tests and simulations. An error describes the first
    /// violation.
    pub fn check(&self) -> Result<(), String> {
        let is_ordered = self
            .retained
            .iter()
            .all(|(id, kept)| self.lru_order.get(&kept.lru_stamp) == Some(id));
        invariant!(
            is_ordered && self.lru_order.len() == self.retained.len(),
            "the LRU order doesn't match the retained responses"
        );

        let costs = self
            .retained
            .iter()
            .map(|(id, kept)| (id.key, kept.body.len() + RESPONSE_COST));
        invariant!(
            self.bytes.matches(costs),
            "the retained responses don't add up to {} bytes",
            self.held_bytes()
        );
        Ok(())
    }

    /// Retains a response for later pulls, evicting others to stay within the limit.
    fn retain(&mut self, id: ResponseId, mut head: MessageHead, body: &[u8]) {
        // Drop this session's responses that the client has acknowledged.
        let first_unacked = head
            .extensions
            .session
            .map_or(0, |session| session.first_unacked);
        let start = ResponseId {
            seq: 0,
            index: 0,
            ..id
        };
        let end = ResponseId {
            seq: first_unacked,
            ..start
        };
        while let Some((&old, _)) = self.retained.range(start..end).next() {
            self.remove(old);
        }
        self.remove(id);

        let cost = body.len() + RESPONSE_COST;
        while self.bytes.total() + cost > self.bytes_max
            && let Some(old) = self.eviction_candidate()
        {
            self.remove(old);
            self.evicted += u64::from(!old.has_waited());
        }

        // The timing would be stale by the time a packet is pulled.
        head.extensions.timing = None;
        self.lru_clock += 1;
        self.lru_order.insert(self.lru_clock, id);
        self.bytes.add(id.key, cost);
        self.retained.insert(
            id,
            RetainedResponse {
                head,
                body: body.into(),
                lru_stamp: self.lru_clock,
            },
        );
    }

    /// Picks the least recently used response, preferring waiting reads and heavy client keys.
    ///
    /// The search is bounded because it runs for every new response while we're full.
    fn eviction_candidate(&self) -> Option<ResponseId> {
        const SEARCH_MAX: usize = 64;

        let oldest = || self.lru_order.values().take(SEARCH_MAX);
        (oldest().find(|old| old.has_waited()))
            .or_else(|| oldest().find(|old| self.bytes.is_heavy(old.key)))
            .or_else(|| oldest().next())
            .copied()
    }

    fn remove(&mut self, id: ResponseId) {
        if let Some(kept) = self.retained.remove(&id) {
            self.lru_order.remove(&kept.lru_stamp);
            self.bytes.remove(id.key, kept.body.len() + RESPONSE_COST);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::write_response;
    use crate::wire::ClientKey;

    fn named(key: u64, seq: u64, first_unacked: u64) -> Extensions {
        let session = Some(Session {
            client: 3,
            seq,
            first_unacked,
        });
        let key = ClientKey::of_reply(key, 1);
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
    fn a_subscriber_does_not_evict_the_response_to_a_write() {
        let mut responses = Responses::new(1000).with_limit(100_000);
        let seqs = (Session::FIRST_WAITING_SEQ..).take(100);
        for seq in std::iter::once(1).chain(seqs) {
            send(&mut responses, named(5, seq, 1), &[0; 5000]);
        }
        assert!(pull(&mut responses, named(5, 1, 1), &[0]).is_some());
        assert_eq!(responses.evicted(), 0);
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
